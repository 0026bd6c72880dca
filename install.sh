#!/bin/sh
# Obtains the svcnet binary, which then installs, upgrades or removes itself.
#
#   ./install.sh server [FLAGS]    install svcnet and run `svcnet server` as a service, with these flags
#                                  With --cluster-init, additional servers can join it; `svcnet token create --role server` says how
#   ./install.sh agent [FLAGS]     the same with `svcnet agent`: --server URL and --token-file FILE, or SVCNET_SERVER and
#                                  SVCNET_TOKEN, say which cluster to join
#                                  With --with-kubelet, this host also runs containers. What it lacks of the kubelet, containerd,
#                                  runc and kubectl comes from a bundle beside this script, from the server, or from upstream
#                                  With --core, either installs the network-only build, without the lab, workload controllers,
#                                  ingress and dashboard; --full switches back. Upgrades keep the installed build
#                                  --restore FILE restores a backup first; --dry-run only prints the plan
#   ./install.sh stop              stop the service and the kubelet's pods, and remove what they set up in the kernel; data and
#                                  settings stay (--force although other containers run); `svcnet start` undoes it
#   ./install.sh uninstall         remove svcnet from this host: service, kernel state, data, volumes, settings and binary
#                                  (--keep-data keeps data, volumes and settings; --dry-run only lists; --force although other
#                                  containers run; --keep-member leaves a server's etcd member in its cluster)
#   ./install.sh lab               bring up a cluster of three network namespaces and show that it works. Installs curl and
#                                  kubectl if they are missing; kubectl comes from dl.k8s.io, or from SVCNET_RUNTIME_MIRROR
#
# Run it again to change flags or to upgrade: settings stay unless they are given again, and an upgrade that does not
# become ready is rolled back. --no-start installs the service without starting it, --no-enable without starting it at boot.
#
# The binary is SVCNET_BIN, else the one beside this script, else one built here, else the installed one. With
# SVCNET_URL_BASE it is downloaded from there and compared with SHA256SUMS.
set -eu
# Other users must be able to run what is installed.
umask 022

caller_dir=$PWD
script=""
if [ -f "$0" ]; then
  cd "$(dirname "$0")"
  script=$PWD/${0##*/}
fi

target=${CARGO_TARGET_DIR:-target}

say() { printf '\n== %s\n' "$*"; }
fail() {
  printf 'install.sh: %s\n' "$*" >&2
  exit 1
}
warn() { printf 'install.sh: warning: %s\n' "$*" >&2; }
have() { command -v "$1" >/dev/null 2>&1; }

usage() {
  [ -n "$script" ] || fail "give a command: server, agent, stop, uninstall or lab"
  sed -n '2,/^set -eu/{/^set -eu/d;s/^# \{0,1\}//;p;}' "$script"
  exit "$1"
}

# /usr is read-only on some systems.
bin_dir=${SVCNET_BIN_DIR:-/usr/local/bin}
if [ -z "${SVCNET_BIN_DIR:-}" ] && [ -d "$bin_dir" ] && ! [ -w "$bin_dir" ] && [ "$(id -u)" = 0 ]; then
  bin_dir=/opt/bin
fi
bin=$bin_dir/svcnet

# service_file ROLE: prints the file of the role's service, if it is installed.
service_file() {
  for file in "/etc/systemd/system/svcnet-$1.service" "/etc/init.d/svcnet-$1"; do
    if [ -e "$file" ]; then echo "$file"; fi
  done
}

# An installation stays in the directory that its service names.
find_installed() {
  if [ -n "${SVCNET_BIN_DIR:-}" ]; then return 0; fi
  for file in $(service_file server) $(service_file agent); do
    named=$(sed -n 's/^\(ExecStart\|command\)=\(\/[^ ]*\)\/svcnet\( .*\)\{0,1\}$/\2/p' "$file")
    if [ -n "$named" ]; then bin_dir=$named; fi
  done
  bin=$bin_dir/svcnet
}

# completion SHELL: a file with which the shell gets the candidates from svcnet itself.
completion() {
  case "$1" in
  bash) echo 'source <(svcnet completion bash)' ;;
  zsh) printf '#compdef svcnet\nsource <(svcnet completion zsh)\n' ;;
  fish) echo 'svcnet completion fish | source' ;;
  *) fail "there is no completion for $1" ;;
  esac
}

# need PROGRAM PACKAGE WHY: installs the package if the program is missing.
need() {
  if have "$1"; then return 0; fi
  if ! have apt-get; then
    fail "$1 is missing ($3): install it first (Debian package: $2)"
  fi
  say "installing the Debian package $2 ($3)"
  if [ -z "${updated:-}" ]; then
    apt-get update -qq || fail "apt-get update failed: install $2 by hand"
    updated=1
  fi
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null ||
    fail "cannot install the package $2: install $1 by hand ($3)"
}

need_certificates() {
  if have apt-get && ! [ -e /etc/ssl/certs/ca-certificates.crt ]; then
    need update-ca-certificates ca-certificates "to verify downloads"
  fi
}

# The profile to build with: `lab`, for a first look, builds faster, but is larger and slower.
profile=release

# The build to install: full or core. If empty, a supplied binary may be either, and anything else is full.
wanted_build=""

# build_of BINARY: prints full or core. Releases that do not report it are full builds.
build_of() {
  if "$1" version 2>/dev/null | grep -qx 'build: core'; then echo core; else echo full; fi
}

# Set if the host is to run containers.
with_kubelet=""

# built PROFILE: prints the path of an existing binary of the wanted build.
built() {
  for root in "$target/core" "$target"; do
    for candidate in "$root/x86_64-unknown-linux-gnu/$1/svcnet" \
      "$root/aarch64-unknown-linux-gnu/$1/svcnet" "$root/$1/svcnet"; do
      if [ -x "$candidate" ] && [ "$(build_of "$candidate")" = "${wanted_build:-full}" ]; then
        printf '%s\n' "$candidate"
        return 0
      fi
    done
  done
  return 1
}

# Whether a source file is newer than the binary.
stale() {
  [ -n "$(find Cargo.toml Cargo.lock cmd pkg -newer "$1" \( -name '*.rs' -o -name 'Cargo.*' \) -print -quit 2>/dev/null)" ]
}

# reuse PROFILE: sets `binary` to an existing build, unless it is outdated and can be built again.
reuse() {
  binary=$(built "$1") && { ! have cargo || ! stale "$binary"; }
}

# The same as rust-version in Cargo.toml.
rust_min=1.100

# An older cargo fails on this workspace's configuration before it compares versions.
check_rust() {
  found=$(rustc --version) || fail "rustc does not run: install Rust $rust_min or later, see https://rustup.rs"
  minor=${found#rustc 1.}
  [ "${minor%%.*}" -ge "${rust_min#1.}" ] || fail "svcnet needs Rust $rust_min or later, and this is $found: see https://rustup.rs"
}

# check_before_build: reports what can be known without a binary, before the user waits for one.
check_before_build() {
  check_rust
  if [ -n "$with_kubelet" ] && ! grep -qsw memory /sys/fs/cgroup/cgroup.controllers && [ ! -d /sys/fs/cgroup/memory ]; then
    fail "a kubelet needs the memory cgroup: add cgroup_enable=memory to the kernel's command line, and reboot"
  fi
  if [ "$command" = server ] || [ "$command" = agent ]; then
    [ -d /run/systemd/system ] || have rc-service ||
      warn "this host has neither systemd nor OpenRC, so you will have to start svcnet by hand; \`$0 lab\` needs neither"
  fi
  case "$(uname -r)" in
  [1-4].* | 5.[0-9].* | 5.[0-9]-*) warn "svcnet needs Linux 5.10 or later, and this is $(uname -r)" ;;
  esac

  if [ "$profile" != release ]; then return 0; fi
  memory_kb=0
  while read -r name amount _; do
    case "$name" in MemTotal: | SwapTotal:) memory_kb=$((memory_kb + amount)) ;; esac
  done </proc/meminfo
  [ "$memory_kb" -gt 2400000 ] || warn "the build needs 2.5 GB of memory: build on another machine, and name the binary in SVCNET_BIN"
}

build() {
  check_before_build
  need cc gcc "to build"
  if have apt-get && ! [ -f "$(cc -print-file-name=libc.a)" ]; then need libc.a libc6-dev "to link a static binary"; fi
  need_certificates
  if [ "$command" = lab ]; then need_lab_programs; fi
  say "building svcnet (the README says how long this takes)"
  [ "$profile" != lab ] || say "this quick build is for labs: \`./install.sh server\` builds a smaller and faster one"
  if [ "$wanted_build" = core ]; then
    # A separate directory keeps it from overwriting the full binary.
    cargo build --profile "$profile" --locked -p svcnet --no-default-features --target-dir "$target/core"
  else
    cargo build --profile "$profile" --locked -p svcnet
  fi
  binary=$(built "$profile") || fail "the build produced no binary under $target"
}

machine() {
  case "$(uname -m)" in
  x86_64) echo amd64 ;;
  aarch64) echo arm64 ;;
  *) fail "there is no binary for $(uname -m): build svcnet from its sources" ;;
  esac
}

# download: from SVCNET_URL_BASE, compared with the checksums there.
download() {
  name=svcnet-$(machine)
  if [ "$wanted_build" = core ]; then name=svcnet-core-$(machine); fi
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  say "downloading $SVCNET_URL_BASE/$name"
  for file in "$name" SHA256SUMS; do
    if have curl; then
      curl -fsSL --retry 6 -o "$scratch/$file" "$SVCNET_URL_BASE/$file" || fail "cannot download $SVCNET_URL_BASE/$file"
    elif have wget; then
      wget -q -O "$scratch/$file" "$SVCNET_URL_BASE/$file" || fail "cannot download $SVCNET_URL_BASE/$file"
    else
      fail "neither curl nor wget is installed: download $name by hand and name it in SVCNET_BIN"
    fi
  done
  (cd "$scratch" && grep " [ *]\{0,1\}$name\$" SHA256SUMS | sha256sum -c - >/dev/null 2>&1) ||
    fail "$name does not match its checksum in SHA256SUMS: nothing was installed"
  chmod 0755 "$scratch/$name"
  binary=$scratch/$name
}

# find_binary: sets `binary` to what is to be installed.
find_binary() {
  if [ -n "${SVCNET_BIN:-}" ]; then
    [ -f "$SVCNET_BIN" ] || fail "SVCNET_BIN: there is no file $SVCNET_BIN"
    binary=$SVCNET_BIN
  elif [ -n "${SVCNET_URL_BASE:-}" ]; then
    download
  elif [ -n "$script" ] && [ -f ./svcnet ]; then
    binary=./svcnet
  elif reuse dist || reuse release || reuse "$profile"; then
    :
  elif have cargo && [ -n "$script" ] && [ -f cmd/svcnet/Cargo.toml ]; then
    build
  elif [ -x "$bin" ]; then
    binary=$bin
  elif [ -n "$script" ] && [ -f cmd/svcnet/Cargo.toml ]; then
    fail "there is no svcnet to install, and no cargo on root's PATH to build it: install Rust $rust_min or later, see https://rustup.rs, or name a binary in SVCNET_BIN"
  else
    fail "there is no svcnet to install: name a binary in SVCNET_BIN, or put Rust $rust_min or later on root's PATH and run this in a checkout"
  fi
  case "$binary" in /*) ;; *) binary=$PWD/$binary ;; esac
  "$binary" version >/dev/null 2>&1 || fail "$binary does not run on this machine ($(uname -m))"
}

can_install() { [ -x "$1" ] && "$1" install --help >/dev/null 2>&1; }

# find_installer: sets `installer` to the binary that installs `binary`. Earlier releases cannot install themselves.
find_installer() {
  if can_install "$binary"; then
    installer=$binary
  elif can_install "$bin"; then
    installer=$bin
  else
    fail "$binary is older than this script: use the install.sh of that version"
  fi
}

# run COMMAND…: shows a command as one would type it, and runs it.
run() {
  printf '\n$ %s\n' "$*"
  "$@"
}

# type_in_lab COMMAND…: shows a command as one would type it in a shell on n1, and runs it there. What an earlier run has created stays.
type_in_lab() {
  printf '\n$ %s\n' "$*"
  if said=$("$bin" lab exec n1 -- "$@" 2>&1); then
    printf '%s\n' "$said"
    return 0
  fi
  case "$said" in
  *"already exists"*) printf '%s\n' "$said" ;;
  *) fail "$said" ;;
  esac
}

# ask ANSWER CURL-ARGUMENT…: requests http://shop.test from outside the cluster until the answer contains ANSWER: pods and rules take a
# moment.
ask() {
  wanted=$1
  shift
  printf '\n$ curl %s http://shop.test\n' "$*"
  tries=0
  while :; do
    answer=$("$bin" lab exec client -- curl -sS --noproxy '*' --max-time 2 --resolve shop.test:80:172.30.0.11 "$@" \
      http://shop.test 2>&1) || :
    case "$answer" in
    *"$wanted"*)
      printf '%s\n' "$answer"
      return 0
      ;;
    esac
    tries=$((tries + 1))
    [ "$tries" -lt 300 ] || fail "http://shop.test does not answer with $wanted: $answer"
    sleep 0.1
  done
}

# The oldest minor version of kubectl that is tested. Debian 12 has 1.20.
kubectl_min=28

is_recent_kubectl() {
  minor=$("$1" version --client --output json 2>/dev/null | sed -n 's/.*"gitVersion": *"v1\.\([0-9]*\).*/\1/p')
  [ "${minor:-0}" -ge "$kubectl_min" ]
}

# download_kubectl: the version that --with-kubelet installs. As there, a mirror also supplies the checksum.
download_kubectl() (
  remedy="install kubectl 1.$kubectl_min or later, or set SVCNET_RUNTIME_MIRROR"
  case "$(uname -m)" in
  x86_64) checksum=ebbd080e7c2e275093b55915722043257eb24004363e20acb3c4d71919f88336 ;;
  aarch64) checksum=3d86f24401c41ae5a46ac50eef8865fe891d3647d324a0836f6c63757a126e62 ;;
  *) fail "install kubectl 1.$kubectl_min or later first" ;;
  esac
  path=dl.k8s.io/release/v1.36.3/bin/linux/$(machine)/kubectl
  url=https://$path
  if [ -n "${SVCNET_RUNTIME_MIRROR:-}" ]; then
    remedy="install kubectl 1.$kubectl_min or later, or check the mirror in SVCNET_RUNTIME_MIRROR"
    url=${SVCNET_RUNTIME_MIRROR%/}/$path
    checksum=$(curl -fsSL --retry 6 --connect-timeout 30 "$url.sha256") || fail "cannot download $url.sha256: $remedy"
  fi

  say "installing $bin_dir/kubectl from $url"
  mkdir -p "$bin_dir"
  partial=$bin_dir/.kubectl.partial
  trap 'rm -f "$partial"' EXIT
  curl -fsSL --retry 6 --connect-timeout 30 --speed-time 60 -o "$partial" "$url" || fail "cannot download $url: $remedy"
  [ "$(sha256sum <"$partial")" = "${checksum%% *}  -" ] || fail "$url does not match its checksum: $remedy"
  chmod 0755 "$partial"
  mv "$partial" "$bin_dir/kubectl"
)

need_lab_programs() {
  need curl curl "to try the Services"
  if is_recent_kubectl kubectl; then return 0; fi

  if ! [ -e "$bin_dir/kubectl" ]; then
    need_certificates
    download_kubectl
  fi
  is_recent_kubectl "$bin_dir/kubectl" || fail "$bin_dir/kubectl is not kubectl 1.$kubectl_min or later: upgrade or remove it"
  if ! is_recent_kubectl kubectl; then
    warn "put $bin_dir first on your PATH to use its kubectl"
    PATH=$bin_dir:$PATH
  fi
}

lab() {
  [ $# -eq 0 ] || fail "lab takes no flags: \`svcnet lab up --help\` lists those of labs"
  if [ -n "${SVCNET_URL_BASE:-}" ]; then need_lab_programs; fi
  # A service on this host runs the same binary.
  if [ -z "$(service_file server)$(service_file agent)" ]; then
    profile=lab
  elif [ -x "$bin" ] && [ "$(build_of "$bin")" = core ]; then
    fail "labs need the full build, and this host's service runs the core build: switch with \`$0 server --full\` (or agent)"
  fi
  wanted_build=full
  find_binary
  [ "$(build_of "$binary")" = full ] || fail "$binary is the core build, but labs need the full build: nothing was changed"
  need_lab_programs
  find_installer
  "$installer" install binary --binary "$binary" --bin-dir "$bin_dir"
  "$bin" version
  "$bin" check --quiet --lab
  say "bringing up a lab of three nodes"
  "$bin" lab up >/dev/null
  run "$bin" lab list
  say "addresses for LoadBalancer Services, such as that of the ingress"
  type_in_lab kubectl apply -f - <<YAML
---
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: first, namespace: metallb-system},
 spec: {addresses: [172.30.0.240-172.30.0.250]}}
---
{apiVersion: metallb.io/v1beta1, kind: L2Advertisement, metadata: {name: first, namespace: metallb-system}}
YAML
  say "a Deployment with two pods, a Service, and an Ingress that leads to it"
  type_in_lab kubectl create deployment shop --image=myapp:v1 --replicas=2
  type_in_lab kubectl expose deployment shop --port=80
  type_in_lab kubectl create ingress shop '--rule=shop.test/*=shop:80'
  say "a canary: version 2 for requests with the header X-Beta: always"
  type_in_lab kubectl create deployment beta --image=myapp:v2
  type_in_lab kubectl expose deployment beta --port=80
  type_in_lab kubectl create ingress beta '--rule=shop.test/*=beta:80' \
    --annotation=nginx.ingress.kubernetes.io/canary=true --annotation=nginx.ingress.kubernetes.io/canary-by-header=X-Beta
  say "requests from a host outside the cluster"
  ask v1 -s
  ask v2 -H X-Beta:always
  type_in_lab svcnet why outside http://shop.test
  type_in_lab kubectl get pods -o wide
  page=$("$bin" lab ui)
  cat <<TEXT

These pods run as processes on this machine. svcnet emulates the image myapp, as well as nginx and others; \`svcnet lab image add\` runs your
own program. The lab is still running. Try:
  svcnet lab exec n1                        # a shell in which kubectl talks to the lab; there:
  kubectl exec -it deploy/shop -- sh        # a shell in a pod: curl http://beta
  kubectl scale deployment shop --replicas=5
  kubectl set image deployment/shop myapp=myapp:v2
  exit
  svcnet lab kubeconfig > lab.yaml          # for kubectl and k9s on this machine: KUBECONFIG=lab.yaml k9s
  svcnet lab down

See its network, live, in a browser on this machine:
  $page
TEXT
}

# systemd_unit ROLE: for packages. A test compares it with the unit that `svcnet install` writes.
systemd_unit() {
  after=network-online.target
  runtimes="containerd.service crio.service svcnet-containerd.service dbus.service"
  at_shutdown="-/bin/sh -c 'if systemctl is-system-running | grep -qx stopping; then $bin"
  command=$1
  restart_seconds=5
  wanted_by=multi-user.target
  kill_mode="
# Pods survive a restart, and so does the keeper, which serves clients meanwhile.
KillMode=process"
  case "$1" in
  etcd)
    after="$after
Before=svcnet-server.service"
    command="etcd run"
    restart_seconds=1
    wanted_by=svcnet-server.service
    kill_mode=""
    extra="
OOMScoreAdjust=-999"
    ;;
  kubelet)
    after="$after $runtimes remote-fs.target svcnet-server.service svcnet-agent.service"
    extra="
# When the host shuts down, pods are terminated.
ExecStopPost=$at_shutdown prepare-shutdown; fi'
TimeoutStopSec=120"
    ;;
  containerd)
    extra="
Delegate=yes
TasksMax=infinity
OOMScoreAdjust=-999"
    ;;
  *)
    after="$after $runtimes"
    extra="
# When the host shuts down, pods are terminated first, even if the kubelet's service is down.
ExecStop=$at_shutdown prepare-shutdown; fi'
TimeoutStopSec=120
# Then the keeper must send clients to other nodes while the network is still up.
ExecStopPost=$at_shutdown stop-keeper; fi'"
    ;;
  esac
  cat <<UNIT
[Unit]
Description=svcnet $1
Wants=network-online.target
After=$after
# Not RequiresMountsFor: svcnet waits for its data directory, even after the mount has timed out.
After=var-lib-svcnet.mount var-lib.mount var.mount
# No restart limit: the network may come up late.
StartLimitIntervalSec=0

[Service]
ExecStart=$bin $command
Restart=always
RestartSec=$restart_seconds
LimitNOFILE=1048576$kill_mode$extra

[Install]
WantedBy=$wanted_by
UNIT
}

# install_role ROLE OTHER-ROLE [FLAGS]
install_role() {
  role=$1
  other=$2
  shift 2
  for flag in "$@"; do
    case "$flag" in
    -h | --help) usage 0 ;;
    --with-kubelet) with_kubelet=1 ;;
    --core | --full)
      [ "${wanted_build:-${flag#--}}" = "${flag#--}" ] || fail "--core and --full cannot be combined"
      wanted_build=${flag#--}
      ;;
    esac
  done
  if [ -z "$wanted_build" ] && [ -x "$bin" ]; then wanted_build=$(build_of "$bin"); fi

  # The binary checks this too, but may take long to build.
  [ -z "$(service_file "$other")" ] ||
    fail "this host runs svcnet-$other already, and a server contains an agent: \`$0 uninstall\` removes it first, and deletes its data and volumes"
  find_binary
  find_installer

  if [ -z "${SVCNET_BUNDLE:-}" ] && [ -n "$script" ]; then
    bundle=$PWD/svcnet-runtime-$(machine 2>/dev/null || :).tar.gz
    if [ -f "$bundle" ]; then export SVCNET_BUNDLE="$bundle"; fi
  fi
  cd "$caller_dir"
  "$installer" install "$role" --binary "$binary" --bin-dir "$bin_dir" "$@"
}

# remove stop|uninstall [FLAGS]
remove() {
  verb=$1
  shift
  for flag in "$@"; do
    case "$verb $flag" in
    *" --force" | *" --dry-run" | "uninstall --keep-data" | "uninstall --keep-member" | "uninstall --yes" | "uninstall -y") ;;
    stop*) fail "stop: unknown flag $flag: use --force or --dry-run" ;;
    *) fail "uninstall: unknown flag $flag: use --yes, --keep-data, --keep-member, --force or --dry-run" ;;
    esac
  done

  if can_install "$bin"; then
    binary=$bin
  elif ! has_traces; then
    say "svcnet is not installed: no traces of it remain on this host"
    return 0
  else
    # An earlier release is installed, or only data is left.
    profile=lab
    find_binary
    can_install "$binary" ||
      fail "$binary cannot remove itself: name a newer binary in SVCNET_BIN, or use the install.sh of that version"
  fi
  "$binary" "$verb" --bin-dir "$bin_dir" "$@"
}

has_traces() {
  for path in "$bin" /etc/svcnet /var/lib/svcnet /var/lib/svcnet-install /opt/svcnet/runtime /run/svcnet-install.lock \
    $(service_file server) $(service_file agent); do
    if [ -e "$path" ]; then return 0; fi
  done
  return 1
}

# An empty variable counts as unset.
[ -n "${SVCNET_BIN_DIR:-}" ] || unset SVCNET_BIN_DIR
[ -n "${SVCNET_READY_TIMEOUT:-}" ] || unset SVCNET_READY_TIMEOUT
[ -n "${SVCNET_BUNDLE:-}" ] || unset SVCNET_BUNDLE

command=${1:-}
case "$command" in
lab | server | agent | stop | uninstall)
  shift
  case "${1:-}" in -h | --help) usage 0 ;; esac
  [ "$(uname -s)" = Linux ] || fail "svcnet runs on Linux"
  [ "$(id -u)" = 0 ] || fail "run it as root: it installs $bin and creates network namespaces"
  find_installed
  case "$command" in
  lab) lab "$@" ;;
  server) install_role server agent "$@" ;;
  agent) install_role agent server "$@" ;;
  *) remove "$command" "$@" ;;
  esac
  ;;
unit)
  # For packages: prints the unit of a role.
  systemd_unit "${2:?}"
  ;;
completion)
  # For packages.
  completion "${2:?}"
  ;;
-h | --help) usage 0 ;;
"") usage 2 ;;
*) fail "unknown command $command: use server, agent, stop, uninstall or lab" ;;
esac
