//! Chains that many frontends share.
//!
//! The element of a frontend in the map `services` (or `ports`) holds the code of its chain, and the small
//! verdict map `dispatch` (or `port-dispatch`) sends a code to that chain. So there is a chain for each
//! number of endpoints that occurs, not for each Service.
//!
//! Such a chain only chooses the index of an endpoint. It must not look anything up: when a rule with a
//! lookup is added, the kernel walks the whole map (`nf_tables_bind_set`), which took 150 ms with 300,000
//! endpoints. The packet's priority carries the index to a rule that always exists. `affinity.rs` has the
//! chains for session affinity.

use std::borrow::Cow;
use std::fmt;

use ipnet::IpNet;
use svcnet_netlink::nft::{Family, Field, Rule, Verdict};

use super::choice::{COUNTER_SHARDS, Choice};
use super::elements::{FrontendKind, List, SetId, name_at};
use super::layout::of_family;

/// The prefix of every code, which distinguishes it from a priority that another program has set.
const MAGIC: u32 = 0x5000_0000;
const MAGIC_MASK: u32 = 0xf000_0000;
const COUNT_MASK: u32 = 0x7fff;
pub(super) const AFFINITY: u32 = 1 << 15;
const POLICY: u32 = 1 << 16;
const LOCAL: u32 = 1 << 17;
const DROP: u32 = 1 << 18;
const LOCAL_DROP: u32 = LOCAL | DROP;
const ROUND_ROBIN: u32 = 1 << 19;
const SOURCE: u32 = 1 << 20;
const SHARD_SHIFT: u32 = 21;
const _: () = assert!((COUNTER_SHARDS as u32) << SHARD_SHIFT == 1 << 28);

/// Index of the first endpoint for clients outside the cluster under policy `Local`. Lower indexes serve all
/// others.
pub(crate) const LOCAL_POOL: u32 = 1 << 15;
/// The maximum number of endpoints that a frontend uses.
pub(crate) const ENDPOINTS_MAX: usize = LOCAL_POOL as usize - 1;

/// A subset of a frontend's endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pool {
    All,
    /// The endpoints for clients outside the cluster, under policy `Local`.
    Local,
}

impl Pool {
    pub(crate) const ALL: [Self; 2] = [Self::All, Self::Local];

    /// The index of the pool's first endpoint.
    pub(super) fn first(self) -> u32 {
        match self {
            Self::All => 0,
            Self::Local => LOCAL_POOL,
        }
    }
}

impl FrontendKind {
    /// The verdict map from codes to chains.
    pub(crate) fn dispatch(self) -> &'static str {
        name_at!(self, "dispatch")
    }

    /// The verdict map for the codes in `external`. With a single map for both, the kernel would detect a
    /// loop.
    pub(crate) fn external_dispatch(self) -> &'static str {
        name_at!(self, "external-dispatch")
    }

    /// The chain for clients outside the cluster, under policy `Local`.
    pub(crate) fn outside_chain(self) -> &'static str {
        name_at!(self, "from-outside")
    }

    /// The chain that translates to the endpoint whose index is in the priority.
    pub(crate) fn endpoint_chain(self, pool: Pool) -> &'static str {
        match pool {
            Pool::All => name_at!(self, "endpoint"),
            Pool::Local => name_at!(self, "local-endpoint"),
        }
    }

    pub(crate) fn set(self, list: List) -> Cow<'static, str> {
        SetId::List(list, self).name()
    }
}

/// How connections are distributed over endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Spread {
    /// Number of indexes. An endpoint with several of them gets that many shares.
    pub count: u16,
    pub affinity: bool,
    pub choice: Choice,
}

impl Spread {
    /// The bits of a chain's code that describe the distribution.
    fn code(self) -> u32 {
        let affinity = if self.affinity { AFFINITY } else { 0 };
        let choice = match self.choice {
            Choice::Random => 0,
            Choice::Turn { lane: shard } => ROUND_ROBIN | (u32::from(shard) << SHARD_SHIFT),
            Choice::Source => SOURCE,
        };
        u32::from(self.count) | affinity | choice
    }

    /// Appends the rules that choose an endpoint for the packets that `matched` selects.
    fn push_rules(
        self,
        rules: &mut Vec<Rule>,
        matched: Rule,
        kind: FrontendKind,
        family: Family,
        pool: Pool,
    ) {
        let index = Field::Choice {
            by: self.choice.chosen_by(),
            modulus: u32::from(self.count),
            offset: index_code(pool.first()),
        };

        if self.affinity {
            rules.push(matched.clone().jump(kind.sticky_chain(pool)));
            rules.push(
                matched
                    .set_priority(family, index)
                    .goto(kind.sticky_endpoint_chain(pool)),
            );
        } else {
            rules.push(
                matched
                    .set_priority(family, index)
                    .goto(kind.endpoint_chain(pool)),
            );
        }
    }
}

/// The action for a connection, regardless of the individual endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SharedChain {
    Balance(Spread),
    /// Balances clients in the cluster; the map `external` decides for all others.
    Policy(Spread),
    /// Balances external clients over this node's endpoints. A value of the map `external`.
    Local(Spread),
    Drop,
    /// Drops external clients. A value of the map `external`.
    LocalDrop,
}

impl SharedChain {
    /// The code that identifies the chain in maps.
    pub(crate) fn code(self) -> u32 {
        let code = match self {
            Self::Balance(spread) => spread.code(),
            Self::Policy(spread) => spread.code() | POLICY,
            Self::Local(spread) => spread.code() | LOCAL,
            Self::Drop => DROP,
            Self::LocalDrop => LOCAL_DROP,
        };
        MAGIC | code
    }

    pub(crate) fn from_code(code: u32) -> Option<Self> {
        let spread = Spread {
            count: u16::try_from(code & COUNT_MASK).ok()?,
            affinity: code & AFFINITY != 0,
            choice: match code & (ROUND_ROBIN | SOURCE) {
                0 => Choice::Random,
                ROUND_ROBIN => Choice::Turn {
                    lane: u8::try_from((code & !MAGIC_MASK) >> SHARD_SHIFT).ok()?,
                },
                SOURCE => Choice::Source,
                _ => return None,
            },
        };

        let shared_chain = match code & (POLICY | LOCAL | DROP) {
            0 => Self::Balance(spread),
            POLICY => Self::Policy(spread),
            LOCAL => Self::Local(spread),
            DROP => Self::Drop,
            LOCAL_DROP => Self::LocalDrop,
            _ => return None,
        };

        if shared_chain.code() != code {
            return None;
        }
        Some(shared_chain)
    }

    /// The verdict map that dispatches the code to the chain.
    pub(crate) fn dispatch(self, kind: FrontendKind) -> &'static str {
        match self {
            Self::Balance(_) | Self::Policy(_) | Self::Drop => kind.dispatch(),
            Self::Local(_) | Self::LocalDrop => kind.external_dispatch(),
        }
    }

    /// The chain's verdict in the dispatch map.
    pub(crate) fn verdict(self, kind: FrontendKind) -> Verdict {
        self.chain(kind).map_or(Verdict::Drop, Verdict::Goto)
    }

    pub(crate) fn chain(self, kind: FrontendKind) -> Option<String> {
        match self {
            Self::Balance(_) | Self::Policy(_) | Self::Local(_) => {
                Some(format!("{}{self}", name_at!(kind, "")))
            }
            Self::Drop | Self::LocalDrop => None,
        }
    }

    /// The rules of the chain.
    pub(crate) fn rules(self, kind: FrontendKind, family: Family, pod_networks: &[IpNet]) -> Vec<Rule> {
        let (pool, spread) = match self {
            Self::Balance(spread) | Self::Policy(spread) => (Pool::All, spread),
            Self::Local(spread) => (Pool::Local, spread),
            Self::Drop | Self::LocalDrop => return Vec::new(),
        };
        let rule = Rule::new(self.chain(kind).unwrap_or_default());

        let mut rules = Vec::new();
        if let Self::Policy(_) = self {
            for net in of_family(pod_networks, family) {
                spread.push_rules(&mut rules, rule.clone().saddr(net), kind, family, pool);
            }
            spread.push_rules(&mut rules, rule.clone().from_this_host(), kind, family, pool);
            rules.push(rule.goto(kind.outside_chain()));
        } else {
            spread.push_rules(&mut rules, rule, kind, family, pool);
        }
        rules
    }
}

/// Rules of a chain that translate to the endpoint whose index or id is in the priority.
///
/// Every lookup sees the newest generation of the sets. So a packet that found its chain before a change may
/// look for an index that is gone. The first index exists as long as there is any endpoint.
pub(crate) fn to_endpoint(chain: &'static str, kind: FrontendKind, family: Family, pool: Pool) -> [Rule; 2] {
    [
        translate(Rule::new(chain), kind, family).comment("translate to the chosen endpoint"),
        to_first(Rule::new(chain), kind, family, pool)
            .comment("the endpoint was just removed: use the first one"),
    ]
}

fn to_first(rule: Rule, kind: FrontendKind, family: Family, pool: Pool) -> Rule {
    translate(rule.set_priority_to(index_code(pool.first())), kind, family)
}

fn translate(rule: Rule, kind: FrontendKind, family: Family) -> Rule {
    let key = [kind.key(), &[Field::Priority]].concat();
    rule.dnat_map(family, &key, &SetId::Endpoints(kind).name())
}

/// The code for the index of an endpoint, used in packet priorities and map keys.
pub(crate) const fn index_code(index: u32) -> u32 {
    MAGIC | index
}

pub(crate) const fn index_of(code: u32) -> u32 {
    code & !MAGIC_MASK
}

/// Clears the priority after the last lookup. The rule belongs in a later chain, since a NAT rule is the last
/// one evaluated in its hook.
pub(crate) fn clear(rule: Rule) -> Rule {
    rule.priority_masked(MAGIC_MASK, MAGIC)
        .clear_priority()
        .comment("clear svcnet's scratch value")
}

/// The rule for a packet that matched policy `Local` just before a change removed the policy; see
/// [`to_endpoint`].
pub(crate) fn policy_removed_rule(kind: FrontendKind, family: Family) -> Rule {
    to_first(Rule::new(kind.outside_chain()), kind, family, Pool::All)
        .comment("the policy was just removed: use any endpoint")
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{}n{}",
            if self.affinity { "sticky-" } else { "" },
            self.choice,
            self.count
        )
    }
}

impl fmt::Display for SharedChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Balance(spread) => spread.fmt(f),
            Self::Policy(spread) => write!(f, "policy-{spread}"),
            Self::Local(spread) => write!(f, "local-{spread}"),
            Self::Drop => f.write_str("drop"),
            Self::LocalDrop => f.write_str("local-drop"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rules that choose one of three endpoints, with affinity, for the packets that `matched` selects.
    fn choosing_rules(matched: Rule, choice: Choice, pool: Pool) -> Vec<Rule> {
        let kind = FrontendKind::Address;
        let index = Field::Choice {
            by: choice.chosen_by(),
            modulus: 3,
            offset: index_code(pool.first()),
        };

        vec![
            matched.clone().jump(kind.sticky_chain(pool)),
            matched
                .set_priority(Family::Ip, index)
                .goto(kind.sticky_endpoint_chain(pool)),
        ]
    }

    fn empty_rule(shared_chain: SharedChain) -> Rule {
        Rule::new(shared_chain.chain(FrontendKind::Address).unwrap())
    }

    /// These chains only match sources, choose an index and jump. A lookup would make the kernel walk the
    /// whole map when they are added.
    #[test]
    fn short_lived_chains_contain_no_lookups() {
        let kind = FrontendKind::Address;
        let pods: IpNet = "10.244.0.0/16".parse().unwrap();

        for choice in [Choice::Random, Choice::Turn { lane: 1 }, Choice::Source] {
            let spread = Spread {
                count: 3,
                affinity: true,
                choice,
            };

            let balance = SharedChain::Balance(spread);
            let expected = choosing_rules(empty_rule(balance), choice, Pool::All);
            assert_eq!(balance.rules(kind, Family::Ip, &[pods]), expected);

            let local = SharedChain::Local(spread);
            let expected = choosing_rules(empty_rule(local), choice, Pool::Local);
            assert_eq!(local.rules(kind, Family::Ip, &[pods]), expected);

            let policy = SharedChain::Policy(spread);
            let mut expected = choosing_rules(empty_rule(policy).saddr(pods), choice, Pool::All);
            expected.extend(choosing_rules(
                empty_rule(policy).from_this_host(),
                choice,
                Pool::All,
            ));
            expected.push(empty_rule(policy).goto(kind.outside_chain()));
            assert_eq!(policy.rules(kind, Family::Ip, &[pods]), expected);
        }
    }

    #[test]
    fn shared_chain_codes_decode_and_foreign_ones_are_rejected() {
        let choices = [
            Choice::Random,
            Choice::Turn { lane: 0 },
            Choice::Turn {
                lane: COUNTER_SHARDS - 1,
            },
            Choice::Source,
        ];

        let mut codes = std::collections::BTreeSet::new();
        let mut shared_chains = vec![SharedChain::Drop, SharedChain::LocalDrop];
        for count in [1, 3, 4095, 32767] {
            for choice in choices {
                for affinity in [false, true] {
                    let spread = Spread {
                        count,
                        affinity,
                        choice,
                    };
                    shared_chains.push(SharedChain::Balance(spread));
                    shared_chains.push(SharedChain::Policy(spread));
                    shared_chains.push(SharedChain::Local(spread));
                }
            }
        }

        for shared_chain in shared_chains {
            assert_eq!(SharedChain::from_code(shared_chain.code()), Some(shared_chain));
            assert!(
                codes.insert(shared_chain.code()),
                "{shared_chain} has a code of its own"
            );
        }

        for foreign in [
            0,
            3,
            6,
            0x0001_0003,
            0x500c_0001,
            0x5018_0001,
            0x5020_0001,
            u32::MAX,
        ] {
            assert_eq!(SharedChain::from_code(foreign), None, "{foreign:#x}");
        }
    }
}
