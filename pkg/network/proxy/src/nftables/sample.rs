//! Tables with every kind of rule, which `svcnet check` loads in a temporary network namespace.

use ipnet::IpNet;
use svcnet_netlink::nft::{Batch, Family};

use super::apply::{Tables, add_affinity_timeouts, add_shared_chain, record_affinity_timeouts};
use super::choice::Choice;
use super::elements::FrontendKind;
use super::layout::{self, Networks};
use super::plan::AffinityTimeouts;
use super::shared_chain::{SharedChain, Spread};

/// The rules without which this mode does not work.
pub fn sample_rules(family: Family, pods: &[IpNet]) -> Batch {
    let choices = [Choice::Random, Choice::Turn { lane: 0 }];
    sample(family, pods, &choices, family == Family::Ip)
}

/// The rules that hash addresses: source hashing, and session affinity for IPv6.
pub fn sample_hashing_rules(family: Family, pods: &[IpNet]) -> Batch {
    sample(family, pods, &[Choice::Source], true)
}

fn sample(family: Family, pods: &[IpNet], choices: &[Choice], affinity: bool) -> Batch {
    let networks = Networks::sample(pods);
    let table = layout::table(family);
    let mut batch = Batch::new();
    batch.remove_table(&table);
    layout::ruleset(family, &networks).create(&mut batch);

    for kind in FrontendKind::ALL {
        for &choice in choices {
            let spread = Spread {
                count: 2,
                affinity,
                choice,
            };
            for chain in [SharedChain::Balance, SharedChain::Policy, SharedChain::Local] {
                add_shared_chain(
                    &mut batch,
                    &Tables::default(),
                    (family, kind, chain(spread)),
                    &networks,
                );
            }
        }
    }

    if affinity {
        let timeouts = AffinityTimeouts {
            new: [1].into(),
            all: [1].into(),
            ..AffinityTimeouts::default()
        };
        add_affinity_timeouts(&mut batch, &table, family, &timeouts);
        record_affinity_timeouts(&mut batch, &table, family, &timeouts);
    }
    batch
}
