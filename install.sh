#!/bin/sh
# Installs svcnet, upgrades it, and removes it.
#
#   ./install.sh server [FLAGS]    install svcnet and run `svcnet server` as a service, with these flags
#   ./install.sh agent [FLAGS]     the same with `svcnet agent`: --server URL and --token-file FILE, or SVCNET_SERVER and
#                                  SVCNET_TOKEN, say which cluster to join
#                                  With --with-kubelet, this host also runs containers: it needs a kubelet, containerd and runc,
#                                  and the script says how to install what is missing
#                                  With --core, either installs the network-only build, without the lab, workload controllers,
#                                  ingress and dashboard; --full switches back. Upgrades keep the installed build
#   ./install.sh stop              stop the service and the kubelet's pods, and remove what they set up in the kernel; data and
#                                  settings stay (--force although other containers run)
#   ./install.sh uninstall         remove svcnet from this host: service, kernel state, data, settings and binary
#                                  (--keep-data keeps data, volumes and settings; --dry-run only lists; --force although other
#                                  containers run)
#   ./install.sh lab               bring up a cluster of three network namespaces and show that it works
#
# Run it again to change flags or to upgrade: settings stay unless they are given again, and an upgrade that does not
# become ready is taken back. --no-start installs the service without starting it, --no-enable without starting it at boot.
#
# The binary is SVCNET_BIN, else the one beside this script, else one built here, else the installed one. With
# SVCNET_URL_BASE it is downloaded from there and compared with SHA256SUMS.
set -eu

if [ -f "$0" ]; then cd "$(dirname "$0")"; fi

etc=/etc/svcnet
config=${SVCNET_CONFIG:-$etc/config.yaml}
target=${CARGO_TARGET_DIR:-target}
ready_timeout_usual=60s
ready_timeout=${SVCNET_READY_TIMEOUT:-$ready_timeout_usual}

say() { printf '\n== %s\n' "$*"; }
fail() {
  printf 'install.sh: %s\n' "$*" >&2
  exit 1
}
have() { command -v "$1" >/dev/null 2>&1; }

# setting KEY DEFAULT: what the configuration file says.
setting() {
  value=$(sed -n "s/^$1: *[\"']\{0,1\}\([^\"'# ]*\).*/\1/p" "$config" 2>/dev/null) || value=""
  printf '%s\n' "${value:-$2}"
}
data_dir() { setting data-dir /var/lib/svcnet; }

usage() {
  [ -f "$0" ] || fail "give a command: server, agent, stop, uninstall or lab"
  sed -n '2,/^set -eu/{/^set -eu/d;s/^# \{0,1\}//;p;}' "$0"
  exit "$1"
}

# /usr is read-only on some systems.
bin_dir=${SVCNET_BIN_DIR:-/usr/local/bin}
if [ -z "${SVCNET_BIN_DIR:-}" ] && [ -d "$bin_dir" ] && ! [ -w "$bin_dir" ] && [ "$(id -u)" = 0 ]; then
  bin_dir=/opt/bin
fi
bin=$bin_dir/svcnet

# completion SHELL: a file with which the shell gets the candidates from svcnet itself.
completion() {
  case "$1" in
  bash) echo 'source <(svcnet completion bash)' ;;
  zsh) printf '#compdef svcnet\nsource <(svcnet completion zsh)\n' ;;
  fish) echo 'svcnet completion fish | source' ;;
  *) fail "there is no completion for $1" ;;
  esac
}
completion_file() {
  case "$1" in
  bash) echo /usr/local/share/bash-completion/completions/svcnet ;;
  zsh) echo /usr/local/share/zsh/site-functions/_svcnet ;;
  fish) echo /usr/local/share/fish/vendor_completions.d/svcnet.fish ;;
  esac
}

# put_completion: for the shells on this host. svcnet works without it, so a read-only /usr does not matter.
put_completion() {
  for shell in bash zsh fish; do
    file=$(completion_file $shell)
    if have $shell && mkdir -p "${file%/*}" 2>/dev/null && [ -w "${file%/*}" ]; then completion $shell >"$file"; fi
  done
}

remove_completion() {
  for shell in bash zsh fish; do
    file=$(completion_file $shell)
    if [ ! -e "$file" ]; then continue; fi
    rm -f "$file"
    # The directories too, if nothing else is in them.
    (cd /usr/local/share && dir=${file%/*} && rmdir -p "${dir#/usr/local/share/}" 2>/dev/null) || :
  done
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

# The profile to build with: `lab`, for a first look, builds faster, but is larger and slower.
profile=release

# The build to install: full or core. If empty, a supplied binary may be either, and anything else is full.
wanted_build=""

# build_of BINARY: prints full or core. Releases that do not report it are full builds.
build_of() {
  if "$1" version 2>/dev/null | grep -qx 'build: core'; then echo core; else echo full; fi
}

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

build() {
  need cc gcc "to build"
  say "building svcnet (the first build takes some minutes)"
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
      curl -fsSL -o "$scratch/$file" "$SVCNET_URL_BASE/$file" || fail "cannot download $SVCNET_URL_BASE/$file"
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
  elif [ -f "$0" ] && [ -f ./svcnet ]; then
    binary=./svcnet
  elif binary=$(built release) && { ! have cargo || ! stale "$binary"; }; then
    :
  elif [ "$profile" = lab ] && binary=$(built lab) && { ! have cargo || ! stale "$binary"; }; then
    :
  elif have cargo && [ -f "$0" ] && [ -f cmd/svcnet/Cargo.toml ]; then
    build
  elif [ -x "$bin" ]; then
    binary=$bin
  else
    fail "there is no svcnet to install: name a binary in SVCNET_BIN, or install Rust 1.90 or later and run this in a checkout"
  fi
  "$binary" version >/dev/null 2>&1 || fail "$binary does not run on this machine ($(uname -m))"
  found=$(build_of "$binary")
  [ "$found" = "${wanted_build:-$found}" ] ||
    fail "$binary is the $found build, but $wanted_because the $wanted_build build: nothing was changed.
  Supply a binary of the $wanted_build build, or install the $found build with \`$0 server --$found\` (or agent)"
}

# put_binary: installs `binary`, and keeps the one before as svcnet.old. Sets `changed` if they differ.
put_binary() {
  if [ "$binary" = "$bin" ] || { [ -x "$bin" ] && cmp -s "$binary" "$bin"; }; then
    say "$bin is up to date"
  else
    say "installing $bin"
    mkdir -p "$bin_dir"
    if [ -x "$bin" ]; then ln -f "$bin" "$bin.old"; fi
    # Renamed into place: a running svcnet keeps the file that it was started from.
    cp "$binary" "$bin.new"
    chmod 0755 "$bin.new"
    mv -f "$bin.new" "$bin"
    changed="the binary"
  fi
  put_completion
  "$bin" version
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

lab() {
  [ $# -eq 0 ] || fail "lab takes no flags: \`svcnet lab up --help\` lists those of labs"
  need kubectl kubernetes-client "to talk to the cluster's API"
  need curl curl "to try the Services"
  # A service on this host runs the same binary.
  if [ ! -e "$(unit_file server)" ] && [ ! -e "$(unit_file agent)" ]; then
    profile=lab
  elif [ -x "$bin" ] && [ "$(build_of "$bin")" = core ]; then
    fail "labs need the full build, and this host's service runs the core build: switch with \`$0 server --full\` (or agent)"
  fi
  wanted_build=full
  wanted_because="labs need"
  find_binary
  put_binary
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

# rotate NAME: limits the size of a service's log with logrotate, if installed.
rotate() {
  if [ ! -d /etc/logrotate.d ]; then return 0; fi
  cat >"/etc/logrotate.d/$1" <<ROTATE
/var/log/$1.log {
  size 10M
  rotate 4
  missingok
  notifempty
  compress
  copytruncate
}
ROTATE
}

systemd_unit() {
  after=network-online.target
  if [ "$1" = kubelet ]; then after="$after containerd.service crio.service svcnet-server.service svcnet-agent.service"; fi
  stop_post="
# When the host shuts down, the keeper must send clients to other nodes while the network is still up.
ExecStopPost=-/bin/sh -c 'if systemctl is-system-running | grep -qx stopping; then $bin stop-keeper; fi'"
  if [ "$1" = kubelet ]; then stop_post=""; fi
  cat <<UNIT
[Unit]
Description=svcnet $1
Wants=network-online.target
After=$after
# No restart limit: the network may come up late.
StartLimitIntervalSec=0

[Service]
ExecStart=$bin $1
Restart=always
RestartSec=5
LimitNOFILE=1048576
# Pods survive a restart, and so does the keeper, which serves clients meanwhile.
KillMode=process$stop_post

[Install]
WantedBy=multi-user.target
UNIT
}

openrc_unit() {
  after=firewall
  if [ "$1" = kubelet ]; then after="$after containerd crio svcnet-server svcnet-agent"; fi
  cat <<UNIT
#!/sbin/openrc-run
description="svcnet $1"
supervisor=supervise-daemon
command=$bin
command_args=$1
output_log=/var/log/svcnet-$1.log
error_log=/var/log/svcnet-$1.log
# No restart limit: the network may come up late.
respawn_delay=5
respawn_max=0
depend() {
  want net
  after $after
}
UNIT
  [ "$1" = kubelet ] || cat <<UNIT
stop_post() {
  if yesno "\$RC_GOINGDOWN"; then $bin stop-keeper || :; fi
}
UNIT
}

# Which program starts services here: systemd, openrc or none.
init() {
  if [ -d /run/systemd/system ]; then
    echo systemd
  elif have rc-service && [ -d /etc/init.d ]; then
    echo openrc
  else
    echo none
  fi
}

unit_file() {
  case "$(init)" in
  systemd) echo "/etc/systemd/system/svcnet-$1.service" ;;
  openrc) echo "/etc/init.d/svcnet-$1" ;;
  none) echo /nonexistent ;;
  esac
}

# write_unit ROLE: sets `changed` if the unit is new or differs.
write_unit() {
  unit=$(unit_file "$1")
  case "$(init)" in
  systemd) systemd_unit "$1" >"$unit.new" ;;
  openrc)
    openrc_unit "$1" >"$unit.new"
    chmod 0755 "$unit.new"
    rotate "svcnet-$1"
    ;;
  none) return 0 ;;
  esac
  if cmp -s "$unit.new" "$unit"; then
    rm -f "$unit.new"
  else
    mv -f "$unit.new" "$unit"
    changed="${changed:+$changed and }the service"
    if [ "$(init)" = systemd ]; then systemctl daemon-reload; fi
  fi
}

is_running() {
  case "$(init)" in
  systemd) systemctl is-active --quiet "svcnet-$1" || [ "$(systemctl is-active "svcnet-$1")" = activating ] ;;
  openrc) rc-service --quiet "svcnet-$1" status >/dev/null 2>&1 ;;
  none) false ;;
  esac
}

# control VERB ROLE: start, restart or stop.
control() {
  case "$(init)" in
  systemd) systemctl "$1" "svcnet-$2" ;;
  openrc) rc-service "svcnet-$2" "$1" ;;
  none) ;;
  esac
}

enable_at_boot() {
  case "$(init)" in
  systemd) systemctl enable --quiet "svcnet-$1" ;;
  openrc) rc-update add "svcnet-$1" default >/dev/null ;;
  none) ;;
  esac
}

# remove_service ROLE: stops it and removes its unit.
remove_service() {
  unit=$(unit_file "$1")
  [ -e "$unit" ] || return 0
  control stop "$1" || :
  case "$(init)" in
  systemd) systemctl disable --quiet "svcnet-$1" ;;
  openrc) rc-update del "svcnet-$1" >/dev/null 2>&1 || : ;;
  none) ;;
  esac
  rm -f "$unit" "/etc/logrotate.d/svcnet-$1"
  if [ "$(init)" = systemd ]; then systemctl daemon-reload; fi
}

show_log() {
  case "$(init)" in
  systemd) journalctl --no-pager --output=cat --lines=20 --unit="svcnet-$1" || : ;;
  openrc) tail -n 20 "/var/log/svcnet-$1.log" || : ;;
  none) ;;
  esac
}

# snapshot: a copy of the server's data, named after the version that wrote it.
snapshot() {
  version=$("$bin" version | head -n 1 | tr ' ' '-')
  file=$(data_dir)/before-upgrade-$version.snapshot
  rm -f "$file.new"
  "$bin" store snapshot --kubeconfig "$(setting kubeconfig-out $etc/kubeconfig.yaml)" "$file.new" >/dev/null ||
    fail "cannot write a snapshot of the server's data before the upgrade: nothing was changed"
  mv -f "$file.new" "$file"
  say "the data before the upgrade: $file"
}

# take_back ROLE: the binary and settings before this run, after an upgrade that does not become ready.
take_back() {
  show_log "$1"
  if [ -f "$config.before" ]; then mv -f "$config.before" "$config"; fi
  if [ -n "${upgraded:-}" ]; then mv -f "$bin.old" "$bin"; fi
  if "$bin" stop-keeper --help >/dev/null 2>&1; then
    control restart "$1"
  else
    # That version cannot take over from a keeper, whose ports it needs.
    control stop "$1" || :
    "$binary" stop-keeper >/dev/null 2>&1 || :
    control start "$1"
  fi
  # The previous version may not have this command. It gets the usual time, however little the new one had.
  if "$binary" wait --timeout "$ready_timeout_usual"; then
    fail "svcnet-$1 did not become ready (its log is above): the previous version and settings run again"
  fi
  fail "svcnet-$1 did not become ready (its log is above), and neither did the previous version"
}

hint_k3s() {
  for pair in K3S_URL:SVCNET_SERVER K3S_TOKEN:SVCNET_TOKEN K3S_TOKEN_FILE:SVCNET_TOKEN_FILE \
    K3S_NODE_NAME:SVCNET_NODE_NAME INSTALL_K3S_BIN_DIR:SVCNET_BIN_DIR; do
    eval "value=\${${pair%%:*}:-}"
    if [ -n "$value" ]; then printf 'install.sh: %s has no effect here: use %s\n' "${pair%%:*}" "${pair##*:}" >&2; fi
  done
}

# choose_build BUILD: handles --core and --full.
choose_build() {
  [ "${wanted_build:-$1}" = "$1" ] || fail "--core and --full cannot be combined"
  wanted_build=$1
  wanted_because="--$1 selects"
}

# install_role ROLE OTHER-ROLE [--no-start] [--no-enable] [--with-kubelet] [--core|--full] [FLAGS]
install_role() {
  role=$1
  other=$2
  shift 2
  start=1
  enable=1
  # An upgrade keeps the kubelet.
  kubelet=""
  if [ -e "$(unit_file kubelet)" ]; then kubelet=1; fi
  while :; do
    case "${1:-}" in
    --no-start) start="" ;;
    --no-enable) enable="" ;;
    --with-kubelet) kubelet=1 ;;
    --core | --full) choose_build "${1#--}" ;;
    *) break ;;
    esac
    shift
  done
  # After other flags too.
  for flag in "$@"; do
    shift
    case "$flag" in
    --with-kubelet) kubelet=1 ;;
    --core | --full) choose_build "${flag#--}" ;;
    *) set -- "$@" "$flag" ;;
    esac
  done
  if [ -z "$wanted_build" ] && [ -x "$bin" ]; then
    wanted_build=$(build_of "$bin")
    wanted_because="this host has"
  fi
  hint_k3s
  # A joined agent removes the token from the settings, and cannot remove a file.
  if [ -n "${SVCNET_TOKEN_FILE:-}" ]; then
    SVCNET_TOKEN=$(cat "$SVCNET_TOKEN_FILE") || fail "cannot read SVCNET_TOKEN_FILE ($SVCNET_TOKEN_FILE)"
    export SVCNET_TOKEN
    unset SVCNET_TOKEN_FILE
  fi
  [ ! -e "$(unit_file "$other")" ] ||
    fail "this host runs svcnet-$other already, and a server contains an agent: \`$0 uninstall\` removes it first"
  if [ -e /usr/lib/systemd/system/svcnet-server.service ]; then
    fail "svcnet is installed as a package. Configure and start that one:
  svcnet config set $role FLAGS && systemctl enable --now svcnet-$role"
  fi
  find_binary
  "$binary" config --help >/dev/null 2>&1 || fail "$("$binary" version) is older than this script: use the script of that version"
  # Settings that the binary refuses change nothing here.
  "$binary" config check "$role" "$@"
  if [ -n "$kubelet" ] && ! "$binary" check --quiet --with-kubelet; then
    fail "this host cannot run containers yet, and nothing was changed: do what is marked MISSING, then run this again"
  fi
  changed=""
  upgraded=""
  was_running=""
  if is_running "$role"; then was_running=1; fi
  if [ -n "$was_running" ] && ! cmp -s "$binary" "$bin"; then
    upgraded=1
    if [ "$role" = server ]; then snapshot; fi
  fi
  put_binary
  if [ -z "$kubelet" ]; then "$bin" check --quiet; fi
  mkdir -p "$etc"
  rm -f "$config.before"
  if [ -f "$config" ]; then cp -p "$config" "$config.before"; fi
  runtimes "$role"
  "$bin" config set "$role" "$@"
  if ! cmp -s "$config" "$config.before"; then changed="${changed:+$changed and }the settings"; fi
  if [ "$role" = agent ] && [ ! -f "$(data_dir)/agent/kubeconfig.yaml" ] && ! grep -qs '^server:' "$config"; then
    fail "no cluster to join: run SVCNET_SERVER=https://BOX:6443 SVCNET_TOKEN=… $0 agent
  (on the server: svcnet token create --role join --node $(uname -n))"
  fi
  write_unit "$role"
  if [ -n "$kubelet" ]; then write_unit kubelet; fi
  if [ "$(init)" = none ]; then
    say "this host has neither systemd nor OpenRC. Start svcnet by hand:"
    printf '  %s %s\n' "$bin" "$role"
    if [ -n "$kubelet" ]; then printf '  %s kubelet\n' "$bin"; fi
    rm -f "$config.before"
    return 0
  fi
  if [ -n "$enable" ]; then
    enable_at_boot "$role"
    if [ -n "$kubelet" ]; then enable_at_boot kubelet; fi
  fi
  # A power cut must not take the new files away.
  sync
  if [ -z "$start" ]; then
    say "svcnet-$role is installed and not started"
    rm -f "$config.before"
    return 0
  fi
  if [ -z "$was_running" ]; then
    control start "$role"
  elif [ -n "$changed" ]; then
    say "restarting svcnet-$role: $changed changed"
    control restart "$role"
  fi
  if "$bin" wait --timeout "$ready_timeout"; then
    say "svcnet-$role is ready"
  elif [ -n "$was_running" ] && [ -n "$changed" ]; then
    take_back "$role"
  else
    show_log "$role"
    rm -f "$config.before"
    fail "svcnet-$role is not ready yet (its log is above); it keeps trying"
  fi
  rm -f "$config.before"
  if [ -n "$kubelet" ]; then start_kubelet; fi
}

# start_kubelet: starts it, or restarts it with changed settings. Its pods keep running.
start_kubelet() {
  if ! is_running kubelet; then
    control start kubelet
  elif [ -n "$changed" ]; then
    control restart kubelet
  fi
  if ! "$bin" wait --with-kubelet --timeout "$ready_timeout"; then
    show_log kubelet
    fail "the kubelet is not ready yet (its log is above); it keeps trying"
  fi
  say "the kubelet is ready: this host runs containers"
}

# runtimes ROLE: sets the directories in which containerd, CRI-O and podman look for their network, unless they are set.
runtimes() {
  for pair in cni-conf-dir=/etc/cni/net.d cni-bin-dir=/opt/cni/bin; do
    if ! grep -qs "^${pair%%=*}:" "$config"; then "$bin" config set "$1" "--$pair"; fi
  done
  if [ -z "$kubelet" ] || ! have containerd; then return 0; fi
  # containerd's configuration may name others, as that of Debian's package does.
  for pair in conf_dir=cni-conf-dir=/etc/cni/net.d bin_dir=cni-bin-dir=/opt/cni/bin; do
    flag=${pair#*=}
    dir=$(containerd config dump 2>/dev/null |
      sed -n "s/^ *${pair%%=*}s\{0,1\} = \[\{0,1\}[\"']\([^\"']\{1,\}\)[\"'].*/\1/p" | head -n 1)
    if [ -n "$dir" ] && [ "$(setting "${flag%%=*}" "")" = "${flag#*=}" ] && [ "$dir" != "${flag#*=}" ]; then
      "$bin" config set "$1" "--${flag%%=*}=$dir"
    fi
  done
}

server() {
  install_role server agent "$@"
  overlay=$(setting overlay vxlan)
  if [ "$overlay" = vxlan ]; then overlay=""; fi
  cat <<TEXT

Next:
  export KUBECONFIG=$(setting kubeconfig-out $etc/kubeconfig.yaml)
  kubectl get nodes,svc -o wide
  svcnet token create --role join --node NAME      # prints a token for ./install.sh agent${overlay:+ --overlay $overlay} on the host NAME
TEXT
  if [ -n "$kubelet" ] && [ "$(build_of "$bin")" = core ]; then
    echo "  kubectl run web --image=nginx      # runs a container here"
  elif [ -n "$kubelet" ]; then
    echo "  kubectl create deployment web --image=nginx      # runs a container here"
  fi
}

agent() {
  install_role agent server "$@"
}

# stop_services: stops what runs here, and sets `stopped` to its roles, in the order of their start.
stop_services() {
  stopped=""
  for role in kubelet server agent; do
    if is_running "$role"; then
      control stop "$role"
      stopped="$role $stopped"
    fi
  done
}

# go_on: after a cleanup that has refused, starts the service again. One that has removed the pods' network did not refuse.
go_on() {
  if [ -n "$stopped" ] && [ -e /sys/class/net/svcnet0 ]; then
    for role in $stopped; do
      control start "$role"
      say "svcnet-$role goes on"
    done
  fi
}

stop() {
  case "$*" in
  "" | --force) ;;
  *) fail "stop: unknown flags $*: use --force" ;;
  esac
  stop_services
  # Running pods would lose their network permanently.
  if ! "$bin" cleanup "$@"; then
    go_on
    fail "not everything was removed"
  fi
  say "svcnet is stopped, and no traces of it remain in the kernel; data and settings stay"
}

uninstall() {
  data=--data
  force=""
  dry=""
  for flag in "$@"; do
    case "$flag" in
    --keep-data) data="" ;;
    --force) force=--force ;;
    --dry-run) dry=--dry-run ;;
    *) fail "uninstall: unknown flag $flag: use --keep-data, --force or --dry-run" ;;
    esac
  done
  files="$bin $bin.old $etc/config.yaml.before"
  cni="$(setting cni-conf-dir /etc/cni/net.d) $(setting cni-bin-dir /opt/cni/bin)"
  state=""
  if [ -n "$data" ]; then
    files="$files $etc"
    state=$(data_dir)
  fi
  if [ -n "$dry" ]; then
    if [ -x "$bin" ]; then "$bin" cleanup $data --dry-run; fi
    for role in kubelet server agent; do files="$(unit_file $role) $files"; done
    for shell in bash zsh fish; do files="$files $(completion_file $shell)"; done
    for file in $files $state; do if [ -e "$file" ]; then echo "$file"; fi; done
    return 0
  fi
  if [ -x "$bin" ]; then
    # With its pods still running, cleanup removes nothing and says why; the service goes on then.
    stop_services
    # Cleanup deletes its own files alone, and may refuse: then the snapshots go back.
    aside=$(mktemp -d)
    if [ -n "$state" ]; then mv "$state"/before-upgrade-*.snapshot "$aside/" 2>/dev/null || :; fi
    # shellcheck disable=SC2086 # flags that may be absent
    if ! "$bin" cleanup $data $force; then
      if [ -n "$state" ]; then mv "$aside"/* "$state/" 2>/dev/null || :; fi
      rmdir "$aside" || :
      go_on
      fail "svcnet was not removed"
    fi
    rm -rf "$aside"
  fi
  for role in kubelet server agent; do remove_service "$role"; done
  remove_completion
  for dir in $cni; do rmdir "$dir" "${dir%/*}" 2>/dev/null || :; done
  # shellcheck disable=SC2086 # a list of words
  rm -rf $files
  left=""
  for file in $files $state $(unit_file kubelet) $(unit_file server) $(unit_file agent); do
    if [ -e "$file" ]; then left="$left $file"; fi
  done
  [ -z "$left" ] || fail "still there:$left"
  say "svcnet is removed: no traces of it remain on this host"
}

command=${1:-}
case "$command" in
lab | server | agent | stop | uninstall)
  shift
  [ "$(uname -s)" = Linux ] || fail "svcnet runs on Linux"
  [ "$(id -u)" = 0 ] || fail "run it as root: it installs $bin and creates network namespaces"
  "$command" "$@"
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
