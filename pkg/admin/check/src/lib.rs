//! Checks what svcnet needs of a host by trying it: `svcnet check`, and the start of a node.
//!
//! | module | what |
//! |---|---|
//! | `kernel_features` | links, nf_tables and connection tracking, in a temporary namespace |
//! | `host` | disk space, ports, other software, programs |
//! | `etcd` | the ports of managed etcd: their listeners and firewalls |
//! | `range_overlaps` | the cluster's address ranges against this host's network: pure |
//! | `cluster_ranges` | refuses conflicting ranges when a node starts, and new gateways later |
//! | `pod_network` | faults that the probes of a running agent found |
//! | `features` | the state of its optional features |

pub mod cluster_ranges;
mod compat;
mod etcd;
mod features;
mod finding;
mod host;
mod kernel_features;
mod pod_network;
pub mod range_overlaps;

use svcnet_firewall::Settings;
use svcnet_model::wellknown::WIREGUARD_PORT;
use svcnet_overlay::Mode;
use svcnet_runtime::Status;

pub use etcd::etcd_ports;
pub use features::features;
pub use finding::{Finding, Verdict};
pub use host::{KUBECTL, full_disk, ranges};
pub use pod_network::pod_network;

/// Checks what `svcnet lab` needs. Labs do not use this host's network.
pub fn lab() -> Vec<Finding> {
    run_checks(Vec::new)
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
    let mut findings = run_checks(|| {
        let ports = match mode {
            Mode::Vxlan | Mode::Auto => vec![host::vxlan_port(settings.vxlan.1)],
            Mode::Direct => Vec::new(),
            Mode::Wireguard => host::wireguard_ports(wireguard_port),
        };
        host::network(settings, ports, pod_network::is_healthy(status))
    });
    kernel_features::require_for(mode, &mut findings);
    findings
}

fn run_checks(network: impl FnOnce() -> Vec<Finding>) -> Vec<Finding> {
    if !nix::unistd::geteuid().is_root() {
        let detail = "svcnet creates interfaces and nftables rules: run it (and this check) as root";
        return vec![Finding::new("root", Verdict::Missing, detail)];
    }

    let mut findings = vec![Finding::ok("root", "to create interfaces and nftables rules")];
    findings.extend(kernel_features::kernel_features());
    findings.extend(host::directories());
    findings.extend(network());
    findings.extend(host::programs());
    findings
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn only_the_ports_of_the_chosen_overlay_must_be_free() {
        let settings = Settings {
            pods: Vec::new(),
            dns: Vec::new(),
            vxlan: (1, 8472),
            cni_conf_dir: "/nonexistent".into(),
            cni_conf_file: String::new(),
            links: Vec::new(),
        };
        let netns = svcnet_netlink::netns::OwnedNetNs::unique("check-ports").unwrap();

        let blocked = netns.run(|| {
            let _sockets =
                [8472, 51820, 51822].map(|port| std::net::UdpSocket::bind(("0.0.0.0", port)).unwrap());
            [Mode::Vxlan, Mode::Direct, Mode::Wireguard].map(|mode| {
                let findings = host_with_overlay(&settings, &Status::default(), mode, WIREGUARD_PORT);
                let blocked = findings
                    .iter()
                    .filter(|finding| finding.what.starts_with("UDP") && finding.verdict != Verdict::Fine);
                blocked
                    .map(|finding| format!("{} {:?}", finding.what, finding.verdict))
                    .collect::<Vec<_>>()
                    .join(", ")
            })
        });

        assert_eq!(
            blocked.unwrap(),
            [
                "UDP port 8472 Missing",
                "",
                "UDP port 51820 Missing, UDP port 51822 Optional"
            ]
        );
    }

    /// The verdicts for VXLAN and WireGuard on a kernel that has neither.
    fn verdicts(mode: Mode) -> [Verdict; 2] {
        let mut findings = ["VXLAN", "WireGuard"].map(|what| Finding::new(what, Verdict::Optional, ""));
        kernel_features::require_for(mode, &mut findings);
        findings.map(|finding| finding.verdict)
    }

    #[test]
    fn a_kernel_without_a_tunnel_fails_only_the_modes_that_use_it() {
        assert_eq!(verdicts(Mode::Auto), [Verdict::Missing, Verdict::Optional]);
        assert_eq!(verdicts(Mode::Direct), [Verdict::Optional, Verdict::Optional]);
        assert_eq!(verdicts(Mode::Wireguard), [Verdict::Optional, Verdict::Missing]);
    }
}
