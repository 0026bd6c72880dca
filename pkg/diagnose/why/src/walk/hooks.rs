//! Netfilter's hooks: the base chains of all tables in the order of their priority, with connection tracking
//! and NAT between them.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use anyhow::anyhow;
use serde::{Deserialize, Serialize};
use svcnet_firewall::{DroppedAt, Flow, Owner};
use svcnet_netlink::link::Link;
use svcnet_netlink::nft::{
    self, ActiveTable, BaseChain, Decision, NfFamily, ObservedRule, PRIORITY_DSTNAT, PRIORITY_SRCNAT, Socket,
    Table,
};

use super::host::WalkError;
use super::machine::{Interpreter, Outcome};
use super::routing::Routing;
use super::{HopDetails, Loss, NamespaceState, Options, Packet};

/// `NF_IP_PRI_CONNTRACK`
const PRIORITY_CONNTRACK: i32 = -200;
/// The maximum number of paths through one base chain that rules with unknown results may open.
const BRANCHES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    /// The hooks of the bridge family that a frame passes on its way up to the bridge.
    BridgeIn,
    Ingress,
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
    Egress,
    BridgeOut,
}

/// A conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConntrackEntry {
    pub(super) original: Packet,
    pub(super) reply: Packet,
    pub(super) mark: u32,
    /// Whether it was open before the simulated packet.
    pub(super) is_established: bool,
    /// Whether the NAT chains have run, indexed by [`DNAT`] and [`SNAT`].
    #[serde(rename = "decided")]
    nat_done: [bool; 2],
}

const DNAT: usize = 0;
const SNAT: usize = 1;

impl ConntrackEntry {
    pub(super) fn has_dnat(&self) -> bool {
        self.original.to != self.reply.from
    }

    pub(super) fn has_snat(&self) -> bool {
        self.original.from != self.reply.to
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConntrackState {
    /// Before conntrack's hook, or a reply that no connection expects.
    Invalid,
    Untracked,
    Original(ConntrackEntry),
    Reply(ConntrackEntry),
}

/// A packet with the kernel's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Skb {
    pub(super) packet: Packet,
    pub(super) mark: u32,
    pub(super) priority: u32,
    pub(super) ct_state: ConntrackState,
    pub(super) in_link: Option<Link>,
    pub(super) out_link: Option<Link>,
    pub(super) gateway: Option<IpAddr>,
    pub(super) needs_rerouting: bool,
    /// The address that a NAT statement has chosen, until the hook applies it.
    pub(super) translation: Option<SocketAddr>,
}

impl Skb {
    pub(super) fn new(packet: Packet) -> Self {
        Self {
            packet,
            mark: 0,
            priority: 0,
            ct_state: ConntrackState::Invalid,
            in_link: None,
            out_link: None,
            gateway: None,
            needs_rerouting: false,
            translation: None,
        }
    }
}

/// The kernel's rules, read as packets reach their chains.
pub(super) struct Rules {
    pub(super) socket: Socket,
    chains: HashMap<(Table, String), Rc<[ObservedRule]>>,
}

impl Rules {
    pub(super) fn of(&mut self, table: &Table, chain: &str) -> Result<Rc<[ObservedRule]>, nft::Error> {
        let key = (table.clone(), chain.to_string());
        if let Some(rules) = self.chains.get(&key) {
            return Ok(Rc::clone(rules));
        }

        let mut rules = self.socket.rules_in(table, Some(chain))?;
        rules.retain(|rule| rule.chain == chain);
        Ok(Rc::clone(self.chains.entry(key).or_insert(rules.into())))
    }
}

pub(super) struct Netfilter<'a> {
    tables: Rc<[ActiveTable]>,
    rules: Rules,
    options: &'a Options,
    state: &'a mut NamespaceState,
}

/// A function that runs at a priority of a hook. Chains precede the kernel's own functions of the same
/// priority, which registered earlier.
#[derive(Clone, Copy)]
enum Stage<'t> {
    Chain(&'t ActiveTable, &'t BaseChain),
    Conntrack,
    Nat,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainType {
    Filter,
    Nat,
    Route,
}

impl ChainType {
    fn of(chain: &BaseChain) -> Self {
        match chain.kind.as_str() {
            "nat" => Self::Nat,
            "route" => Self::Route,
            _ => Self::Filter,
        }
    }
}

/// The chain and the rule or policy that drop a packet, and the packet at that point.
struct DropVerdict {
    chain: String,
    by: Decision,
    packet: Packet,
}

impl<'a> Netfilter<'a> {
    pub(super) fn open(options: &'a Options, state: &'a mut NamespaceState) -> Result<Self, nft::Error> {
        let mut socket = Socket::open()?;
        let mut tables = socket.active_tables()?;
        // The bridge table only drops spoofed frames, which the simulated ones are not.
        tables.retain(|active| {
            active.table.name != svcnet_policy::layout::TABLE
                || (!options.is_relayed && active.table.family != NfFamily::Bridge)
        });

        Ok(Self {
            tables: tables.into(),
            rules: Rules {
                socket,
                chains: HashMap::new(),
            },
            options,
            state,
        })
    }

    pub(super) fn run(
        &mut self,
        hook: Hook,
        skb: &mut Skb,
        routing: &mut Routing,
        details: &mut HopDetails,
    ) -> Result<(), WalkError> {
        if matches!(hook, Hook::Prerouting | Hook::Output)
            && let Some(text) = legacy_iptables(skb.packet.to.ip())
        {
            details.unchecked.push(text);
        }

        let tables = Rc::clone(&self.tables);
        let mut chains: Vec<_> = tables
            .iter()
            .flat_map(|table| table.base_chains.iter().map(move |chain| (table, chain)))
            .filter(|(table, chain)| is_on_hook(table, chain, hook, skb))
            .collect();
        chains.sort_by_key(|(_, chain)| chain.priority);
        let (nat, filters): (Vec<_>, Vec<_>) = chains
            .into_iter()
            .partition(|(_, chain)| ChainType::of(chain) == ChainType::Nat);

        let mut stages: Vec<_> = filters
            .into_iter()
            .map(|(table, chain)| (chain.priority, Stage::Chain(table, chain)))
            .collect();
        match hook {
            Hook::Prerouting | Hook::Output => {
                stages.extend([
                    (PRIORITY_CONNTRACK, Stage::Conntrack),
                    (PRIORITY_DSTNAT, Stage::Nat),
                ]);
            }
            Hook::Input | Hook::Postrouting => stages.push((PRIORITY_SRCNAT, Stage::Nat)),
            _ => {}
        }

        stages.sort_by_key(|(priority, _)| *priority);

        for (_, stage) in stages {
            match stage {
                Stage::Conntrack => self.track(skb),
                Stage::Nat => self.translate(hook, &nat, skb, routing, details)?,
                Stage::Chain(table, chain) => {
                    let before = (skb.packet, skb.mark);
                    self.run_base_chain(table, chain, skb, routing, details)?;
                    if ChainType::of(chain) == ChainType::Route && before != (skb.packet, skb.mark) {
                        skb.needs_rerouting = true;
                    }
                }
            }
        }

        self.confirm_entry(skb);
        Ok(())
    }

    fn track(&mut self, skb: &mut Skb) {
        if skb.ct_state != ConntrackState::Invalid {
            return;
        }

        let packet = skb.packet;
        let known = self.state.connections.iter().find(|entry| entry.reply == packet);

        skb.ct_state = match known {
            Some(entry) => ConntrackState::Reply(*entry),
            None if packet.is_reply => ConntrackState::Invalid,
            None => ConntrackState::Original(ConntrackEntry {
                original: packet,
                reply: packet.reversed(),
                mark: 0,
                is_established: self.options.is_established
                    && packet.protocol == svcnet_netlink::ip_protocol::TCP,
                nat_done: [false; 2],
            }),
        };
    }

    fn confirm_entry(&mut self, skb: &Skb) {
        if let ConntrackState::Original(entry) | ConntrackState::Reply(entry) = skb.ct_state {
            let connections = &mut self.state.connections;
            connections.retain(|known| known.original != entry.original);
            connections.push(entry);
        }
    }

    /// Runs the NAT chains for the first packet of a connection, and applies their decision to every packet.
    fn translate(
        &mut self,
        hook: Hook,
        chains: &[(&ActiveTable, &BaseChain)],
        skb: &mut Skb,
        routing: &mut Routing,
        details: &mut HopDetails,
    ) -> Result<(), WalkError> {
        let is_source = matches!(hook, Hook::Input | Hook::Postrouting);
        let nat_type = if is_source { SNAT } else { DNAT };
        if matches!(skb.ct_state, ConntrackState::Original(entry) if !entry.nat_done[nat_type]) {
            for (table, chain) in chains {
                self.run_base_chain(table, chain, skb, routing, details)?;
                if skb.translation.is_some() {
                    break;
                }
            }
        }

        let before = skb.packet;
        match (&mut skb.ct_state, skb.translation.take()) {
            (ConntrackState::Original(entry), translation) => {
                entry.nat_done[nat_type] = true;
                match translation {
                    Some(from) if is_source => {
                        entry.reply.to = from;
                        skb.packet.from = from;
                    }
                    Some(to) => {
                        entry.reply.from = to;
                        skb.packet.to = to;
                    }
                    None => {}
                }
            }
            (ConntrackState::Reply(entry), _) if is_source && entry.has_dnat() => {
                skb.packet.from = entry.original.to
            }
            (ConntrackState::Reply(entry), _) if !is_source && entry.has_snat() => {
                skb.packet.to = entry.original.from
            }
            _ => {}
        }

        if hook == Hook::Output && before.to.ip() != skb.packet.to.ip() {
            skb.needs_rerouting = true;
        }
        Ok(())
    }

    /// Runs a base chain. Where it is unknown whether a rule matches, both cases are tried: the result is
    /// certain if they agree.
    fn run_base_chain(
        &mut self,
        table: &ActiveTable,
        chain: &BaseChain,
        skb: &mut Skb,
        routing: &mut Routing,
        details: &mut HopDetails,
    ) -> Result<(), WalkError> {
        let name = table.table.to_string();
        if Owner::of(&table.table.name) != Owner::Svcnet && !details.foreign_tables.contains(&name) {
            details.foreign_tables.push(name.clone());
        }

        let mut pending = vec![Vec::new()];
        let mut accepted = None;
        let mut dropped = None;
        let mut uncertain = None;
        for _ in 0..BRANCHES_MAX {
            let Some(choices) = pending.pop() else { break };
            let fixed_choices = choices.len();
            let mut interpreter = Interpreter::new(table, &mut self.rules, routing, self.options);
            let run = interpreter.run(chain, skb.clone(), self.state.clone(), choices)?;

            for index in fixed_choices..run.choices.len() {
                pending.push([&run.choices[..index], &[true]].concat());
            }

            uncertain = uncertain.or(run.uncertain);

            match (run.outcome, &accepted) {
                (Outcome::Drop { chain, by }, _) => {
                    dropped.get_or_insert(DropVerdict {
                        chain,
                        by,
                        packet: run.skb.packet,
                    });
                }
                (Outcome::Accept, None) => accepted = Some((run.skb, run.state)),
                (Outcome::Accept, Some((other, _))) if *other == run.skb => {}
                (Outcome::Accept, Some(_)) => {
                    let rule = uncertain.unwrap_or_default();
                    return Err(anyhow!("a rule of {name} may change the packet: {rule}").into());
                }
            }
        }

        if !pending.is_empty() {
            return Err(anyhow!("too many rules of {name} cannot be evaluated for the packet").into());
        }

        match (accepted, dropped) {
            (Some((accepted_skb, state)), dropped) => {
                if dropped.is_some()
                    && let Some(rule) = uncertain
                {
                    details
                        .unchecked
                        .push(format!("{name} may drop the packet, depending on {rule}"));
                }
                *skb = accepted_skb;
                *self.state = state;
                Ok(())
            }
            (None, Some(verdict)) => Err(self.drop_error(table, chain, verdict)),
            (None, None) => Ok(()),
        }
    }

    fn drop_error(&mut self, table: &ActiveTable, base: &BaseChain, verdict: DropVerdict) -> WalkError {
        let DropVerdict { chain, by, packet } = verdict;
        let dropped_at = DroppedAt {
            table: &table.table,
            base: &base.name,
            chain: &chain,
            by,
        };

        let from = packet.from.ip();
        let to = packet.to.ip();
        let flow = match packet.protocol {
            _ if packet.is_reply => Flow::between(from, to),
            svcnet_netlink::ip_protocol::UDP => Flow::between(from, to).udp(packet.to.port()),
            _ => Flow::between(from, to).tcp(packet.to.port()),
        };
        let flow = self.options.pods.map_or(flow, |pods| flow.within(pods));
        let traced = nft::Packet {
            from,
            to,
            protocol: packet.protocol,
            ports: Some((packet.from.port(), packet.to.port())),
        };

        match dropped_at.obstacle(&mut self.rules.socket, &flow, &traced) {
            Ok(obstacle) => WalkError::Lost(Loss::Dropped {
                packet,
                obstacle: Box::new(obstacle),
            }),
            Err(error) => error.into(),
        }
    }
}

/// Hook numbers are those of `NF_INET_…`, `NF_NETDEV_…` and `NF_BR_…`.
fn is_on_hook(table: &ActiveTable, chain: &BaseChain, hook: Hook, skb: &Skb) -> bool {
    let is_ipv6 = skb.packet.to.is_ipv6();
    match (table.table.family, hook, chain.hook) {
        (NfFamily::NetDev, Hook::Ingress, 0) | (NfFamily::INet, Hook::Ingress, 5) => {
            is_attached(chain, skb.in_link.as_ref())
        }
        (NfFamily::NetDev, Hook::Egress, 1) => is_attached(chain, skb.out_link.as_ref()),
        (NfFamily::Bridge, Hook::BridgeIn, 0 | 1) | (NfFamily::Bridge, Hook::BridgeOut, 3 | 4) => true,
        (
            family,
            Hook::Prerouting | Hook::Input | Hook::Forward | Hook::Output | Hook::Postrouting,
            number,
        ) => {
            let order = [
                Hook::Prerouting,
                Hook::Input,
                Hook::Forward,
                Hook::Output,
                Hook::Postrouting,
            ];
            let matches_family = match family {
                NfFamily::INet => true,
                NfFamily::IP => !is_ipv6,
                NfFamily::IP6 => is_ipv6,
                _ => false,
            };
            matches_family && order.get(number as usize) == Some(&hook)
        }
        _ => false,
    }
}

fn is_attached(chain: &BaseChain, link: Option<&Link>) -> bool {
    link.is_some_and(|link| chain.devices.contains(&link.name))
}

/// Describes the tables of legacy iptables, if it has any. They are not simulated.
fn legacy_iptables(address: IpAddr) -> Option<String> {
    let (file, program) = match address {
        IpAddr::V4(_) => ("ip_tables_names", "iptables-legacy"),
        IpAddr::V6(_) => ("ip6_tables_names", "ip6tables-legacy"),
    };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
    let names: Vec<&str> = names.lines().collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "the rules of {program} (tables {}) are not evaluated",
        names.join(", ")
    ))
}
