//! The namespaces, bridges and routers of a topology. The test's own namespace holds the bridge of the public
//! network.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::process::Command;

use svcnet_e2e::CommandOutput;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::packet::Mac;

use super::topology::{Host, Role, Topology};

pub(crate) const BRIDGE: &str = "lan";
/// The number of the test itself on the public network.
pub(crate) const OBSERVER: u8 = 2;
pub(crate) const OBSERVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, OBSERVER);
const SITE_GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 1);

pub(crate) fn mac(number: u8) -> Mac {
    [2, 0, 0, 0, 0, number]
}

/// Runs a shell script on a host, or in the test's own namespace.
pub(crate) fn try_shell(host: Option<&str>, script: &str) -> CommandOutput {
    let run = || Command::new("sh").args(["-ec", script]).output().unwrap().into();
    match host {
        Some(host) => NetNs::open(host).unwrap().run(run).unwrap(),
        None => run(),
    }
}

#[track_caller]
pub(crate) fn shell(host: Option<&str>, script: &str) -> String {
    let ran = try_shell(host, script);
    assert!(ran.ok, "{script}: {}", ran.err);
    ran.out
}

pub(crate) fn build(topology: &Topology) {
    let mut script = format!(
        "ip link set lo up
         echo 0 >/proc/sys/net/ipv4/ip_forward
         ip link add {BRIDGE} address 02:00:00:00:00:{OBSERVER:02x} up type bridge
         ip address add {OBSERVER_ADDRESS}/24 dev {BRIDGE}\n"
    );
    for host in &topology.hosts {
        _ = writeln!(script, "ip netns add {}", host.name);
    }
    shell(None, &script);

    // Routers precede the hosts of their sites.
    for host in &topology.hosts {
        connect(host);
        if let Role::Router { random_ports } = host.role {
            start_router(host, random_ports);
        }
    }
}

/// The cable of a host is the bridge port `to-NAME`.
fn connect(host: &Host) {
    let name = host.name;
    let number = host.number;
    let address = host.address();
    let cable = format!(
        "ip link add to-{name} master {BRIDGE} up type veth \
         peer name eth0 address 02:00:00:00:00:{number:02x} netns {name}"
    );
    shell(host.site, &cable);

    // The public network's gateway is the test's namespace, which drops what it gets.
    let gateway = host.site.map_or(OBSERVER_ADDRESS, |_| SITE_GATEWAY);
    let script = format!(
        "ip link set lo up
         ip link set eth0 up
         ip address add {address}/24 dev eth0
         ip route add default via {gateway} proto static"
    );
    shell(Some(name), &script);
}

fn start_router(router: &Host, random_ports: bool) {
    let flags = if random_ports { "fully-random" } else { "" };
    let script = format!(
        "ip link add {BRIDGE} address 02:00:00:00:00:01 up type bridge
         ip address add {SITE_GATEWAY}/24 dev {BRIDGE}
         echo 1 >/proc/sys/net/ipv4/ip_forward
         nft 'table ip router {{
           chain prerouting {{ type nat hook prerouting priority dstnat; iifname eth0 drop; }}
           chain postrouting {{ type nat hook postrouting priority srcnat; oifname eth0 masquerade {flags}; }}
         }}'"
    );
    shell(Some(router.name), &script);
}

/// Applies `ip link set` to the switch's end of a host's cable.
pub(crate) fn set_port(host: &Host, setting: &str) {
    shell(host.site, &format!("ip link set to-{} {setting}", host.name));
}
