//! Permanent neighbor entries with a link-layer address that no host has.

use std::net::Ipv4Addr;

use rand::RngExt as _;

use super::{FaultGenerator, names};
use crate::faults::random::connection::{Source, Target};
use crate::faults::random::fault::{Action, Class, Fault, Impact, Subject};
use crate::faults::random::world::NODES;

const ABSENT_MAC: &str = "02:00:00:00:00:99";

impl FaultGenerator<'_> {
    pub(super) fn neighbour(&mut self) -> Option<Fault> {
        let (node, pod) = match self.connection.source {
            Source::Pod(node) if self.random.random_bool(0.5) => (node, node.pod()),
            _ => (self.connection.backend, self.connection.backend_pod()),
        };
        let node = node.name();
        let address = self.fixture.pod_ips[&pod];
        let [a, b, c, _] = address.octets();

        match self.random.random_range(0..3) {
            0 => Some(wrong_entry(&pod, Ipv4Addr::new(a, b, c, 1), "eth0")),
            1 => Some(wrong_entry(&node, address, "svcnet0")),
            _ => self.wrong_entry_for_node(),
        }
    }

    /// Never involves the server, because `why` and `status` need its API. The entry also drops the
    /// heartbeats of the announcers, so the connection must not depend on their election.
    fn wrong_entry_for_node(&mut self) -> Option<Fault> {
        let is_announced = self.connection.is_through_ingress()
            || matches!(self.connection.target, Target::LoadBalancer | Target::LanName(_));
        if is_announced {
            return None;
        }

        let (node, peer) = self.pick(&[(NODES[1], NODES[2]), (NODES[2], NODES[1])]);
        Some(wrong_entry(&node.name(), peer.address(), "eth0"))
    }
}

/// `member` is a node or a pod.
fn wrong_entry(member: &str, address: Ipv4Addr, link: &str) -> Fault {
    let inject = format!("ip neigh replace {address} lladdr {ABSENT_MAC} nud permanent dev {link}");
    let revert = format!("ip neigh del {address} dev {link}");
    Fault {
        class: Class::Neighbour,
        subject: Subject::Neighbour {
            member: member.to_string(),
            address,
        },
        names: names(&[&[member, format!("{address} lladdr {ABSENT_MAC}").as_str()]]),
        inject: vec![Action::shell(member, inject)],
        revert: vec![Action::shell(member, revert)],
        impact: Impact::Broken,
    }
}
