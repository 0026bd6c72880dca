//! Checks the ports of managed etcd.

use std::net::{Ipv4Addr, SocketAddr};

use svcnet_firewall::closed_ports;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};

use crate::finding::{Finding, Verdict};

/// Checks that the ports are free and open. `is_running` is whether svcnet's own etcd runs.
pub fn etcd_ports(client_port: u16, peer_port: u16, is_running: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (port, flag) in [(client_port, "etcd-port"), (peer_port, "etcd-peer-port")] {
        let mut listeners = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
        listeners.retain(ListeningProcess::is_tcp);
        findings.push(port_finding(port, flag, &listeners, is_running));
    }

    // The check for other software reports rules that cannot be read.
    for firewall in closed_ports(&[client_port, peer_port]).unwrap_or_default() {
        let detail = format!(
            "{}, at which the other servers reach etcd; remedy: {}",
            firewall.detail, firewall.remedy
        );
        findings.push(Finding::new(firewall.what, Verdict::Optional, detail));
    }
    findings
}

fn port_finding(port: u16, flag: &str, listeners: &[ListeningProcess], is_running: bool) -> Finding {
    let what = format!("TCP port {port}");
    let Some(listener) = listeners.first() else {
        return Finding::ok(what, "for etcd");
    };

    // The name of a program from `--etcd-path` may have a suffix.
    let is_etcd = listener.name.contains("etcd");
    if is_running && (is_etcd || listener.pid.is_none()) {
        return Finding::ok(what, "used by svcnet's etcd");
    }

    let remedy = if is_etcd {
        "svcnet runs an etcd of its own, so stop that one if nothing needs it (for a distribution's package: \
         systemctl disable --now etcd)"
    } else {
        "stop that program"
    };
    let detail = format!("in use by {listener}; {remedy}, or choose another --{flag}");
    Finding::new(what, Verdict::Missing, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(listener: Option<&str>, is_running: bool) -> Finding {
        let listener = listener.map(|name| ListeningProcess {
            pid: Some(7),
            name: name.to_string(),
            address: "127.0.0.1:2379".parse().unwrap(),
            protocol: "tcp",
        });
        port_finding(2379, "etcd-port", listener.as_slice(), is_running)
    }

    #[test]
    fn only_the_etcd_of_svcnet_may_hold_a_port() {
        assert_eq!(finding(None, false).verdict, Verdict::Fine);
        assert_eq!(finding(Some("etcd"), true).verdict, Verdict::Fine);
        assert_eq!(finding(Some("nginx"), true).verdict, Verdict::Missing);

        let packaged = finding(Some("etcd"), false);
        assert_eq!(packaged.verdict, Verdict::Missing);
        assert!(
            packaged.detail.contains("systemctl disable --now etcd"),
            "{packaged:?}"
        );
    }
}
