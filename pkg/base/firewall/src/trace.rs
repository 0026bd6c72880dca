//! Traces packets through nf_tables, and reports what drops them.
//!
//! A table of our own marks packets as they arrive at this host or leave it, and the kernel reports each rule
//! and policy that decides about them. The table belongs to our socket: the kernel removes it with the
//! process.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use svcnet_netlink::iptables::{DropPolicy, legacy_drop_policies};
use svcnet_netlink::nft::{
    Batch, Chain, ChainKind, Decision, Family, Hook, ObservedChain, PRIORITY_RAW, Packet, Socket, Table,
    TraceEvent, Tracer,
};

use crate::remedy::{DropPoint, legacy_remedy, remedy};
use crate::{Error, Flow, Obstacle, Owner};

/// How long to wait for the last packets, which may still be traversing the host.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// Traces packets of these flows while `send` runs, and returns what dropped one of them on this host.
///
/// It blocks as long as `send` does; async code uses [`Trace`].
pub fn dropped_by(flows: &[Flow], send: impl FnOnce()) -> Result<Option<Obstacle>, Error> {
    let trace = Trace::start(flows)?;
    send();
    trace.finish()
}

/// Traces packets from [`Trace::start`] until it is dropped.
#[derive(Debug)]
pub struct Trace {
    flows: Vec<Flow>,
    /// Legacy iptables is invisible to nf_tables, so its counters are compared.
    legacy: Vec<(Family, DropPolicy)>,
    tracer: Tracer,
    /// Owns the table that marks the packets.
    socket: Socket,
}

struct DroppedPacket {
    event: TraceEvent,
    /// The base chain that the packet had entered.
    base: String,
    packet: Packet,
}

impl Trace {
    pub fn start(flows: &[Flow]) -> Result<Self, Error> {
        let tracer = Tracer::open()?;
        let mut socket = Socket::open()?;
        let mut batch = Batch::new();

        for family in [Family::Ip, Family::Ip6] {
            let flows: Vec<&Flow> = flows.iter().filter(|flow| flow.has_family(family)).collect();
            if flows.is_empty() {
                continue;
            }

            let table = Table {
                // Each trace has its own table.
                name: format!("svcnet-trace-{}", socket.port()).into(),
                ..Table::new(family, "")
            };
            batch.add_owned_table(&table, Some("svcnet packet trace (temporary)"));

            for (name, hook) in [("prerouting", Hook::Prerouting), ("output", Hook::Output)] {
                batch.add_chain(&table, &Chain::base(name, ChainKind::Filter, hook, PRIORITY_RAW));
                for flow in &flows {
                    batch.add_rule(&table, &flow.rule(name));
                }
            }
        }

        socket.commit(batch)?;
        Ok(Self {
            flows: flows.to_vec(),
            legacy: legacy_policies(),
            tracer,
            socket,
        })
    }

    /// Stops the trace, and returns what dropped the first packet.
    pub fn finish(mut self) -> Result<Option<Obstacle>, Error> {
        let start = Instant::now();
        // The packet of each trace ID, and the base chain that it is traversing.
        let mut packets = HashMap::new();
        let mut base_chains = HashMap::new();

        loop {
            let mut dropped = None;
            self.tracer.drain(|event| {
                if let Some(packet) = event.packet {
                    packets.insert(event.id, packet);
                }
                let base = base_chains
                    .entry(event.id)
                    .or_insert_with(|| event.chain.clone())
                    .clone();
                if event.ends {
                    base_chains.remove(&event.id);
                }

                if event.dropped
                    && dropped.is_none()
                    && let Some(&packet) = packets.get(&event.id)
                {
                    dropped = Some(DroppedPacket { event, base, packet });
                }
            })?;

            if let Some(DroppedPacket { event, base, packet }) = dropped {
                let obstacle = self.obstacle(&event, &base, &packet)?;
                return Ok(Some(obstacle));
            }

            if start.elapsed() >= DRAIN_TIMEOUT {
                return Ok(self.dropped_by_legacy());
            }

            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// A policy of legacy iptables that has dropped packets since the start. iptables does not report which
    /// ones.
    fn dropped_by_legacy(&self) -> Option<Obstacle> {
        let (family, policy) = legacy_policies()
            .into_iter()
            .find(|(family, policy)| self.has_dropped(*family, policy))?;
        let flow = self.flows.iter().find(|flow| flow.has_family(family)).copied();

        Some(Obstacle {
            family: family.to_string(),
            table: "filter".to_string(),
            chain: policy.chain.to_string(),
            rule: "policy DROP of iptables-legacy".to_string(),
            owner: Owner::Unknown,
            remedy: legacy_remedy(family, policy.chain, &flow.unwrap_or_default()),
            keep: Some("netfilter-persistent save".to_string()),
        })
    }

    /// Whether a legacy policy is new, or its counter has increased since the start.
    fn has_dropped(&self, family: Family, now: &DropPolicy) -> bool {
        self.legacy
            .iter()
            .find(|(other, before)| *other == family && before.chain == now.chain)
            .is_none_or(|(_, before)| before.packets < now.packets)
    }

    /// Describes what dropped a packet that had entered a base chain.
    fn obstacle(&mut self, event: &TraceEvent, base: &str, packet: &Packet) -> Result<Obstacle, Error> {
        // After NAT, the packet may match none of the flows.
        let flow = self
            .flows
            .iter()
            .find(|flow| flow.matches(packet))
            .or(self.flows.first())
            .copied()
            .unwrap_or_default();

        let drop_point = DroppedAt {
            table: &event.table,
            base,
            chain: &event.chain,
            by: event.by,
        };
        drop_point.obstacle(&mut self.socket, &flow, packet)
    }
}

/// The rule or policy that drops a packet.
#[derive(Debug, Clone, Copy)]
pub struct DroppedAt<'a> {
    pub table: &'a Table,
    /// The base chain that the packet has entered.
    pub base: &'a str,
    pub chain: &'a str,
    pub by: Decision,
}

impl DroppedAt<'_> {
    /// Describes the drop, with the command that allows the packet's flow.
    pub fn obstacle(&self, socket: &mut Socket, flow: &Flow, packet: &Packet) -> Result<Obstacle, Error> {
        let Self {
            table,
            base,
            chain,
            by,
        } = *self;
        let chains = socket.chains(table)?;
        let hook = chains
            .iter()
            .find(|chain| chain.name == base)
            .and_then(ObservedChain::base_hook);

        let rule = match by {
            Decision::Policy => "policy drop".to_string(),
            Decision::Rule(handle) => socket
                .rules(table)?
                .into_iter()
                .find(|rule| rule.handle == handle)
                .map_or_else(|| "a deleted rule".to_string(), |rule| rule.text()),
        };

        let owner = Owner::of_chain(&table.name, chain, chains.iter().map(|chain| chain.name.as_str()));
        let drop_point = DropPoint {
            table,
            base,
            hook,
            owner,
        };
        let remedy = remedy(drop_point, flow, packet);

        Ok(Obstacle {
            family: table.family_name().to_string(),
            table: table.name.to_string(),
            chain: chain.to_string(),
            rule,
            owner,
            remedy: remedy.command,
            keep: remedy.keep,
        })
    }
}

/// The drop policies of legacy iptables; none where the kernel does not report them.
pub(crate) fn legacy_policies() -> Vec<(Family, DropPolicy)> {
    let mut policies = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        for policy in legacy_drop_policies(family).unwrap_or_default() {
            policies.push((family, policy));
        }
    }
    policies
}
