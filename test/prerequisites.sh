# shellcheck shell=bash
# Finds or installs what test/run needs: Rust's components, Debian's packages, and the programs of test/fetch.
# The functions expect the checkout as the working directory.

# PROGRAM:PACKAGE or FILE:PACKAGE, with names that Debian 12 and 13 share. The build and the downloads need these.
# shellcheck disable=SC2034 # for test/run
BUILD_PACKAGES=(cc:gcc /usr/include/stdio.h:libc6-dev curl:curl /etc/ssl/certs/ca-certificates.crt:ca-certificates git:git)
TEST_PACKAGES=(
  arping:arping avahi-daemon:avahi-daemon avahi-resolve:avahi-utils bird:bird2 busybox:busybox-static chromium:chromium
  conntrack:conntrack dbus-daemon:dbus debootstrap:debootstrap dig:bind9-dnsutils dnsmasq:dnsmasq-base etcd:etcd-server
  firewalld:firewalld ip:iproute2 iptables:iptables jq:jq knotd:knot mke2fs:e2fsprogs mount:mount nc:netcat-openbsd nft:nftables
  nginx:nginx-light openssl:openssl pebble:pebble ping:iputils-ping python3:python3 script:bsdutils shellcheck:shellcheck
  strip:binutils sysctl:procps tcpdump:tcpdump ufw:ufw unbound:unbound vtysh:frr wg:wireguard-tools wireguard-go:wireguard-go
  xz:xz-utils zbarimg:zbar-tools zstd:zstd /etc/protocols:netbase
)
# The oldest minor version of kubectl for the gate.
KUBECTL_MIN=32

have() { command -v "$1" >/dev/null; }

is_root() { [ "$(id -u)" = 0 ]; }

check_rust() {
  local wanted found
  wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  if ! have cargo || ! found=$(rustc --version); then
    echo "there is no working Rust on the PATH: install Rust $wanted or later, see https://rustup.rs"
    return 1
  fi
  if ! printf '%s\n' "rustc $wanted" "$found" | sort --version-sort --check=quiet; then
    echo "svcnet needs Rust $wanted or later, and this is $found: see https://rustup.rs"
    return 1
  fi
}

# install_component COMPONENT SUBCOMMAND
install_component() {
  cargo "$2" --version >/dev/null 2>&1 && return
  have rustup || { echo "this Rust lacks $1, and there is no rustup to add it"; return 1; }
  timeout 300 rustup component add "$1" || { echo "\`rustup component add $1\` failed"; return 1; }
}

install_target() {
  [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
  have rustup || { echo "there is no rustup to add the target $1"; return 1; }
  timeout 120 rustup target add "$1" || { echo "\`rustup target add $1\` failed"; return 1; }
}

missing_packages() {
  local pair
  for pair; do
    case $pair in
      /*) [ -e "${pair%:*}" ] ;;
      *) have "${pair%:*}" ;;
    esac || echo "${pair#*:}"
  done
}

missing_test_packages() {
  missing_packages "${TEST_PACKAGES[@]}"
  # Debian's Python cannot create virtual environments without this package.
  python3 -c 'import ensurepip' 2>/dev/null || echo python3-venv
  grep -qs mdns /etc/nsswitch.conf || echo libnss-mdns
}

# can_install PACKAGE…: updates apt's lists, and names the packages if they cannot be installed.
can_install() {
  [ $# -gt 0 ] || return 0
  have apt-get && apt-get update -qq && apt-get install --simulate --no-install-recommends --no-remove "$@" >/dev/null && return
  echo "install these Debian packages, or their equivalents, first: $*"
  return 1
}

# install_packages PACKAGE…: their services, which include a firewall and routing daemons, are neither started nor enabled.
install_packages() (
  [ $# -gt 0 ] || return 0
  policy=/usr/sbin/policy-rc.d
  preset=/run/systemd/system-preset/00-svcnet-tests.preset
  temporary=("$preset")
  trap 'rm -f "${temporary[@]}"' EXIT

  mkdir -p "${preset%/*}" && echo 'disable *' >"$preset" || return
  # An administrator's policy stays in force. If a killed run leaves this one behind, it permits every other installation.
  if [ ! -e $policy ] && [ ! -L $policy ]; then
    temporary+=("$policy")
    # shellcheck disable=SC2016 # the policy expands it
    printf '#!/bin/sh\nexit "${SVCNET_SERVICE_POLICY:-0}"\n' >$policy && chmod 0755 $policy || return
  fi

  echo "installing: $*"
  SVCNET_SERVICE_POLICY=101 DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -qq --no-install-recommends --no-remove -o DPkg::Lock::Timeout=300 "$@" >/dev/null
)

# Only this version of clang reproduces the committed eBPF object. Debian 13 lacks it.
install_bpf_compiler() {
  local missing
  mapfile -t missing < <(missing_packages clang-14:clang-14 /usr/include/bpf/bpf_helpers.h:libbpf-dev)
  can_install "${missing[@]}" && install_packages "${missing[@]}"
}

# Puts the downloaded programs on the PATH, including those that are installed later.
use_tools() {
  local tool
  for tool in kubectl helm cargo-nextest cargo-deny; do PATH=$PWD/target/tools/$tool/bin:$PATH; done
  PATH=$PATH:/usr/sbin:/sbin
}

install_tool() { have "$1" || timeout --verbose 600 test/fetch "target/tools/$1" "$1"; }

install_kubectl() {
  local minor
  minor=$(kubectl version --client --output json 2>/dev/null | sed -n 's/.*"gitVersion": *"v1\.\([0-9]*\).*/\1/p') || minor=0
  [ "${minor:-0}" -lt $KUBECTL_MIN ] || return 0
  echo "the tests need kubectl 1.$KUBECTL_MIN or later"
  test/fetch target/tools/kubectl kubectl
}
