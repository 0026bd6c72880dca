#!/bin/sh
# Downloads svcnet from the server that sent this script, and runs `svcnet install` with the script's arguments.
# It needs only coreutils and curl. The server sets these variables:
#   JOIN_URL      its endpoints for installation
#   JOIN_KEY      the hash of its public key
#   JOIN_BUILD    its build: full or core
#   JOIN_ROLE     what to install: agent or server
#   JOIN_SERVERS  the URLs at which this host reaches the cluster
#   JOIN_TOKEN    the token with which the script was requested
set -eu

fail() {
  printf 'svcnet: %s\n' "$*" >&2
  exit 1
}

# field NAME FILE: prints a string from a JSON object without escapes.
field() {
  json=$(cat "$2")
  json=${json#*\""$1"\":\"}
  printf '%s' "${json%%\"*}"
}

# request PATH FILE METER: gets what FILE lacks. Sets `status` to the HTTP status, and `code` to curl's.
request() {
  : >"$2.part"
  code=0
  status=$(printf 'Authorization: Bearer %s\n' "$JOIN_TOKEN" |
    curl -q "$3" -Sk -H @- --noproxy '*' --pinnedpubkey "sha256//$JOIN_KEY" --connect-timeout 10 --speed-limit 1 \
      --speed-time 60 --max-filesize 1073741824 -r "$(wc -c <"$2")-" -w '%{http_code}' -o "$2.part" "$JOIN_URL$1") ||
    code=$?
  case "$status" in
  200) mv "$2.part" "$2" ;;
  206) if [ -s "$2" ]; then cat "$2.part" >>"$2" || code=23; else mv "$2.part" "$2"; fi ;;
  esac
}

# download PATH FILE METER: retries for a minute without progress, and for ten while the server is busy with other hosts.
download() {
  : >"$2"
  polls=0 delay=1 reached=0
  while :; do
    request "$@"
    size=$(wc -c <"$2")
    if [ "$size" -gt "$reached" ]; then reached=$size delay=1; fi

    case "$code:$status" in
    0:200 | 0:206) return 0 ;;
    0:429)
      polls=$((polls + 1))
      [ "$polls" -lt 300 ] || break
      sleep 2
      ;;
    # These exit codes are failures of the network.
    0:50[234] | [67]:* | 1[68]:* | 28:* | 35:* | 5[256]:* | 92:*)
      [ "$delay" -le 32 ] || break
      printf 'retrying in %s s\n' "$delay" >&2
      sleep "$delay"
      delay=$((delay * 2))
      ;;
    *) break ;;
    esac
  done
  [ "$code" != 0 ] || fail "the server answered $status: $(field message "$2.part")"
  fail "cannot download $JOIN_URL$1: check the network and the free space in ${directory%/*} (TMPDIR), and try again"
}

# Sets `directory` to a new private one in which programs can run. Hardened hosts mount /tmp with noexec.
make_directory() {
  for parent in "${TMPDIR:-/var/tmp}" /tmp /var/lib /run; do
    directory=$(mktemp -d "$parent/svcnet-join.XXXXXX" 2>/dev/null) || continue
    if printf '#!/bin/sh\n' >"$directory/test" && chmod 0700 "$directory/test" && "$directory/test" 2>/dev/null; then
      return 0
    fi
    rm -rf "$directory"
  done
  fail "no temporary directory allows running programs: set TMPDIR to one without the mount option noexec"
}

[ "$(id -u)" = 0 ] || fail "the installation needs root: run the command as root, or put sudo before its sh"
case "$(uname -sm)" in
"Linux x86_64") architecture=amd64 ;;
"Linux aarch64") architecture=arm64 ;;
*) fail "there is no binary for $(uname -sm): build svcnet from its sources" ;;
esac

build=$JOIN_BUILD
for flag in "$@"; do
  case "$flag" in --core | --full) build=${flag#--} ;; esac
done
name=svcnet-$architecture
if [ "$build" = core ]; then name=svcnet-core-$architecture; fi

make_directory
trap 'rm -rf "$directory"' EXIT
trap 'exit 1' HUP INT TERM

meter=--silent
if [ -t 2 ]; then meter=--progress-bar; fi

download "binaries/$name" "$directory/offer" --silent
printf 'downloading %s %s\n' "$name" "$(field version "$directory/offer")" >&2
download "binaries/$name/content" "$directory/svcnet" "$meter"
[ "$(sha256sum <"$directory/svcnet")" = "$(field sha256 "$directory/offer")  -" ] ||
  fail "$name does not match its checksum, so nothing was installed: try again"
chmod 0755 "$directory/svcnet"
"$directory/svcnet" version >/dev/null </dev/null || fail "the server's $name does not run on this host"

SVCNET_SERVER=$JOIN_SERVERS SVCNET_TOKEN=$JOIN_TOKEN "$directory/svcnet" install "$JOIN_ROLE" "$@" </dev/null
