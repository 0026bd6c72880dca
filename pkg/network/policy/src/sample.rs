//! Tables with every kind of rule, which `svcnet check` loads in a temporary network namespace.

use svcnet_netlink::nft::{Batch, Family};

use crate::desired::{ChainSpec, Content, PeerMatch, PortsMatch, RuleSpec, SetSpec};
use crate::model::{Direction, Protocol};
use crate::plan::Operation;
use crate::tiers::{self, TierOperation};
use crate::{apply, layout};

/// The rules of NetworkPolicies and ClusterNetworkPolicies.
pub fn sample_rules(family: Family) -> Batch {
    let mut batch = apply::empty_tables(&[family]);
    let directions = [Direction::Ingress, Direction::Egress];
    for direction in directions {
        apply::append_op(family, &Operation::Hook(direction), &mut batch);
    }
    tiers::apply::append(family, &TierOperation::AddSkeleton, &mut batch);
    for direction in directions {
        tiers::apply::append(family, &TierOperation::Hook(direction), &mut batch);
    }

    let blocks = SetSpec {
        name: "blocks".into(),
        content: Content::Blocks(vec![(1, 2)], vec![(1, 2)]),
    };
    layout::add_set(&mut batch, family, &blocks);

    let policy = ChainSpec {
        name: "sample".into(),
        rules: vec![RuleSpec::Accept {
            direction: Direction::Ingress,
            peer: PeerMatch::In(blocks.name),
            port: PortsMatch::Range(Protocol::Tcp, 1, 2),
            comment: "sample".to_string(),
        }],
    };
    apply::append_op(family, &Operation::AddChain(policy.name.clone()), &mut batch);
    apply::append_op(family, &Operation::SetRules(policy.into()), &mut batch);
    batch
}
