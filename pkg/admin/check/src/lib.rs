//! Checks what svcnet needs of a host by trying it: `svcnet check`, and the start of a node.
//!
//! | module | what |
//! |---|---|
//! | `kernel_features` | links, nf_tables and connection tracking, in a temporary namespace |
//! | [`rules`] | the nftables rules of the roles, in a temporary namespace |
//! | `kernel` | the kernel's version, and the remedy for a missing option |
//! | `host` | disk space, ports, other software, programs |
//! | `data_dir` | tells a missing data directory from a new one, and waits for it |
//! | `etcd` | the ports of managed etcd: their listeners and firewalls |
//! | `range_overlaps` | the cluster's address ranges against this host's network: pure |
//! | `cluster_ranges` | refuses conflicting ranges when a node starts, and new gateways later |
//! | `pod_network` | faults that the probes of a running agent found |
//! | `features` | the state of its optional features |
//! | [`services`] | the state of svcnet's services, and their control through systemd or OpenRC |
//! | [`settings`] | the properties of each setting, for commands that check, copy or save settings |

pub mod cluster_ranges;
mod compat;
pub mod data_dir;
mod etcd;
mod features;
mod finding;
mod host;
mod kernel;
mod kernel_features;
mod pod_network;
pub mod range_overlaps;
pub mod rules;
pub mod services;
pub mod settings;

use svcnet_firewall::Settings;
use svcnet_model::wellknown::WIREGUARD_PORT;
use svcnet_overlay::Mode;
use svcnet_runtime::Status;

pub use etcd::etcd_ports;
pub use features::features;
pub use finding::{Finding, Verdict};
pub use host::{KUBECTL, Locations, full_disk, ranges, ranges_at};
pub use kernel_features::ipvs;
pub use pod_network::pod_network;

/// Checks what `svcnet lab` needs. Labs do not use this host's network.
pub fn lab() -> Vec<Finding> {
    run_checks(&Locations::default(), Mode::Vxlan, Vec::new)
}

/// Runs all checks, in the order in which svcnet needs the features. `status` is the status of the local
/// agent, if one is running.
pub fn host(settings: &Settings, status: &Status) -> Vec<Finding> {
    host_with_overlay(settings, status, Mode::Vxlan, WIREGUARD_PORT)
}

/// Like [`host`], for any mode of the overlay.
pub fn host_with_overlay(
    settings: &Settings,
    status: &Status,
    mode: Mode,
    wireguard_port: u16,
) -> Vec<Finding> {
    host_at(&Locations::default(), settings, status, mode, wireguard_port)
}

/// Like [`host_with_overlay`], for any directories and API port.
pub fn host_at(
    locations: &Locations,
    settings: &Settings,
    status: &Status,
    mode: Mode,
    wireguard_port: u16,
) -> Vec<Finding> {
    let (_vni, vxlan_port) = settings.vxlan;
    run_checks(locations, mode, || {
        let ports = match mode {
            Mode::Vxlan | Mode::Auto => vec![host::vxlan_port(vxlan_port)],
            Mode::Direct => Vec::new(),
            Mode::Wireguard => host::wireguard_ports(wireguard_port),
        };
        host::network(
            settings,
            locations.api_port,
            ports,
            pod_network::is_healthy(status),
        )
    })
}

/// Returns a finding unless the caller is root, which the checks require.
pub fn missing_root() -> Option<Finding> {
    let detail = "svcnet creates interfaces and nftables rules: run it (and this check) as root";
    (!nix::unistd::geteuid().is_root()).then(|| Finding::new("root", Verdict::Missing, detail))
}

fn run_checks(locations: &Locations, mode: Mode, network: impl FnOnce() -> Vec<Finding>) -> Vec<Finding> {
    if let Some(finding) = missing_root() {
        return vec![finding];
    }

    let mut findings = vec![Finding::ok("root", "to create interfaces and nftables rules")];
    findings.extend(kernel_features::kernel_features(mode));
    findings.extend(host::directories(locations));
    findings.extend(network());
    findings.extend(host::programs());
    findings
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use svcnet_netlink::netns::OwnedNetNs;

    use super::kernel_features::{Tunnel, TunnelProbe};
    use super::*;

    #[test]
    fn the_checks_pass_on_a_kernel_that_runs_the_tests() {
        let findings = lab();

        let missing: Vec<_> = findings
            .iter()
            .filter(|finding| finding.verdict == Verdict::Missing)
            .collect();
        assert!(missing.is_empty(), "{missing:?}");
        for what in ["bridge", "VXLAN", "nf_tables, IPv4 nat", "connection tracking"] {
            assert!(findings.iter().any(|finding| finding.what == what), "{what}");
        }

        let namespaces = svcnet_netlink::netns::list().unwrap();
        let own = format!("svcnet-check-{}", std::process::id());
        assert!(
            !namespaces.iter().any(|name| name.starts_with(&own)),
            "{namespaces:?}"
        );
    }

    /// The problems that a host with this mode reports about the ports of any overlay.
    fn port_problems(mode: Mode) -> Vec<Finding> {
        let settings = Settings {
            pods: Vec::new(),
            dns: Vec::new(),
            vxlan: (1, 8472),
            cni_conf_dir: "/nonexistent".into(),
            cni_conf_file: String::new(),
            links: Vec::new(),
        };
        let mut port_findings = host::wireguard_ports(WIREGUARD_PORT);
        port_findings.push(host::vxlan_port(8472));

        let mut findings = host_with_overlay(&settings, &Status::default(), mode, WIREGUARD_PORT);
        findings.retain(|finding| finding.verdict != Verdict::Fine && port_findings.contains(finding));
        findings
    }

    #[test]
    fn only_the_ports_of_the_chosen_overlay_must_be_free() {
        let netns = OwnedNetNs::unique("check-ports").unwrap();
        let _sockets = netns
            .run(|| [8472, 51820, 51822].map(|port| UdpSocket::bind(("0.0.0.0", port)).unwrap()))
            .unwrap();

        let vxlan = netns.run(|| port_problems(Mode::Vxlan)).unwrap();
        assert_eq!(vxlan.len(), 1, "{vxlan:?}");
        assert_eq!(vxlan[0].what, "UDP port 8472");
        assert_eq!(vxlan[0].verdict, Verdict::Missing);

        let direct = netns.run(|| port_problems(Mode::Direct)).unwrap();
        assert!(direct.is_empty(), "{direct:?}");

        let wireguard = netns.run(|| port_problems(Mode::Wireguard)).unwrap();
        assert_eq!(wireguard.len(), 2, "{wireguard:?}");
        assert_eq!(wireguard[0].what, "UDP port 51820");
        assert_eq!(wireguard[0].verdict, Verdict::Missing);
        assert_eq!(wireguard[1].what, "UDP port 51822");
        assert_eq!(wireguard[1].verdict, Verdict::Optional);
    }

    /// The verdict on a kernel that lacks the tunnel.
    fn verdict_without(tunnel: Tunnel, mode: Mode) -> Verdict {
        let probe = TunnelProbe {
            tunnel,
            is_supported: false,
            detail: String::new(),
        };
        probe.into_finding(mode).verdict
    }

    #[test]
    fn a_kernel_without_a_tunnel_fails_only_the_modes_that_use_it() {
        assert_eq!(verdict_without(Tunnel::Vxlan, Mode::Auto), Verdict::Missing);
        assert_eq!(verdict_without(Tunnel::Vxlan, Mode::Direct), Verdict::Optional);
        assert_eq!(verdict_without(Tunnel::Vxlan, Mode::Wireguard), Verdict::Optional);

        assert_eq!(verdict_without(Tunnel::Wireguard, Mode::Auto), Verdict::Optional);
        assert_eq!(
            verdict_without(Tunnel::Wireguard, Mode::Direct),
            Verdict::Optional
        );
        assert_eq!(
            verdict_without(Tunnel::Wireguard, Mode::Wireguard),
            Verdict::Missing
        );
    }
}
