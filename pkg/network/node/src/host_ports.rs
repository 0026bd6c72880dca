//! Ports that other programs or objects use on this host. A node port with the same number would have to wait
//! for them. The Node lists them in an annotation, so that the node port allocator avoids them.

use std::collections::BTreeSet;
use std::path::Path;

use svcnet_netlink::listeners::{self, Listener, Protocol};
use svcnet_ports::{Holder, Ledger};

use crate::load_balancer_ports::NODE_PORTS;

/// Lower ports belong to the system's services and are never node ports.
const PORT_MIN: u16 = 1024;
/// The range from which the kernel assigns ports itself. UDP sockets in it appear and disappear with every
/// DNS query.
const EPHEMERAL: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// Bounds the length of the annotation.
const PORTS_MAX: usize = 1000;

/// The value of the annotation.
pub(crate) fn read(ledger: &Ledger) -> Result<String, listeners::Error> {
    let listeners = listeners::list()?;
    let range = std::fs::read_to_string(EPHEMERAL).unwrap_or_default();
    Ok(format_ports(
        &listeners,
        &own_sockets(),
        parse_port_range(&range),
        &ledger_ports(ledger),
    ))
}

/// The ports that are reserved for a program, or held by an object other than as a node port.
fn ledger_ports(ledger: &Ledger) -> BTreeSet<u16> {
    let mut ports: BTreeSet<u16> = ledger
        .reservations()
        .iter()
        .map(|reservation| reservation.port.0)
        .collect();
    for entry in ledger.entries() {
        if !matches!(entry.claim.holder, Holder::NodePort(_) | Holder::Svcnet(_)) {
            ports.extend(entry.held.iter().map(|port| port.0));
        }
    }
    ports
}

fn format_ports(
    listeners: &BTreeSet<Listener>,
    own: &BTreeSet<u32>,
    ephemeral: Option<(u16, u16)>,
    recorded: &BTreeSet<u16>,
) -> String {
    let mut ports = BTreeSet::new();
    for listener in listeners {
        let is_transient = listener.protocol == Protocol::Udp
            && ephemeral.is_some_and(|(first, last)| (first..=last).contains(&listener.port));
        // The kernel's own sockets (VXLAN) have no inode.
        let is_foreign = listener.inode != 0 && !own.contains(&listener.inode);
        if listener.port >= PORT_MIN && is_foreign && !is_transient {
            ports.insert(listener.port);
        }
    }

    // Tenants can hold many ports, which must not displace those of programs.
    for port in recorded.range(NODE_PORTS).chain(recorded.range(PORT_MIN..)) {
        if ports.len() < PORTS_MAX {
            ports.insert(*port);
        }
    }

    let ports: Vec<String> = ports.into_iter().take(PORTS_MAX).map(|p| p.to_string()).collect();
    ports.join(",")
}

/// The inodes of this process's sockets, since it listens for Services itself (relays, health checks).
fn own_sockets() -> BTreeSet<u32> {
    let Ok(files) = std::fs::read_dir("/proc/self/fd") else {
        return BTreeSet::new();
    };
    files
        .flatten()
        .filter_map(|file| socket_inode(&file.path()))
        .collect()
}

fn socket_inode(descriptor: &Path) -> Option<u32> {
    let target = std::fs::read_link(descriptor).ok()?;
    target
        .to_str()?
        .strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

fn parse_port_range(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split_whitespace();
    let first: u16 = numbers.next()?.parse().ok()?;
    let last: u16 = numbers.next()?.parse().ok()?;
    Some((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(protocol: Protocol, port: u16, inode: u32) -> Listener {
        Listener {
            protocol,
            port,
            inode,
        }
    }

    #[test]
    fn lasting_ports_of_other_programs_are_listed_once() {
        let all = BTreeSet::from([
            listener(Protocol::Tcp, 22, 1),
            listener(Protocol::Tcp, 30080, 2),
            listener(Protocol::Udp, 30080, 3),
            listener(Protocol::Tcp, 31000, 4),
            listener(Protocol::Udp, 40000, 5),
            listener(Protocol::Udp, 8472, 0),
            listener(Protocol::Tcp, 40001, 6),
        ]);

        assert_eq!(
            format_ports(
                &all,
                &BTreeSet::from([4]),
                parse_port_range("32768\t60999\n"),
                &[80, 30022].into()
            ),
            "30022,30080,40001"
        );

        assert_eq!(
            format_ports(&BTreeSet::new(), &BTreeSet::new(), None, &BTreeSet::new()),
            ""
        );

        assert_eq!(parse_port_range(""), None);
        assert_eq!(parse_port_range("1 x"), None);
    }
}
