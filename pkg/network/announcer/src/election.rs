//! Elects the node that announces an address. All nodes with the same candidates elect the same one. Free
//! addresses are spread evenly, and an address moves only when its holder stops being a candidate, or another
//! node is preferred.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use sha2::{Digest, Sha256};

use crate::holdings::Rank;

/// The preference for each node, 0 by default.
pub(crate) type Scores = BTreeMap<Box<str>, i64>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) node: &'a str,
    /// The candidate's rank, if it holds the address.
    pub(crate) rank: Option<Rank>,
    /// Whether the candidate runs a release that does not track holders.
    pub(crate) is_legacy: bool,
}

/// Chooses the owner among the candidates with the highest score: the best holder, or else the winner of
/// [`elect`].
///
/// A node of an earlier release claims an address if and only if [`elect`] chooses it. So it wins in that
/// case, and otherwise the remaining nodes decide among themselves.
pub(crate) fn owner<'a>(
    address: IpAddr,
    scores: Option<&Scores>,
    candidates: &[Candidate<'a>],
) -> Option<&'a str> {
    let nodes = candidates.iter().map(|candidate| candidate.node);
    if candidates.iter().any(|c| c.is_legacy) {
        let winner = elect(address, scores, nodes.clone())?;
        if candidates.iter().any(|c| c.is_legacy && c.node == winner) {
            return Some(winner);
        }
    }

    let top = candidates.iter().map(|c| score(scores, c.node)).max()?;
    // Among holders of equal rank, the lowest node name wins.
    let holder = candidates
        .iter()
        .filter(|c| score(scores, c.node) == top)
        .filter_map(|c| Some((c.rank?, Reverse(c.node))))
        .max();

    match holder {
        Some((_, Reverse(node))) => Some(node),
        None => elect(address, scores, nodes),
    }
}

/// Elects the candidate with the highest score, breaking ties by the lowest `sha256(NODE#ADDRESS)`, as in
/// MetalLB.
pub(crate) fn elect<'a>(
    address: IpAddr,
    scores: Option<&Scores>,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    candidates
        .into_iter()
        .min_by_key(|node| (Reverse(score(scores, node)), hash(node, address)))
}

fn score(scores: Option<&Scores>, node: &str) -> i64 {
    scores.and_then(|all| all.get(node)).copied().unwrap_or_default()
}

fn hash(node: &str, address: IpAddr) -> [u8; 32] {
    Sha256::digest(format!("{node}#{address}")).into()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    const NODES: [&str; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];

    #[test]
    fn addresses_are_spread_over_the_nodes() {
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for i in 0..600u32 {
            let address = IpAddr::V4(Ipv4Addr::from_bits(0xac1e_0000 + i));
            *counts.entry(elect(address, None, NODES).unwrap()).or_default() += 1;
        }

        assert_eq!(counts.len(), NODES.len());
        assert!(
            counts.values().all(|&count| (60..=140).contains(&count)),
            "{counts:?}"
        );
    }

    #[test]
    fn without_candidates_there_is_no_owner() {
        assert_eq!(elect(IpAddr::V4(Ipv4Addr::LOCALHOST), None, []), None);
    }

    #[test]
    fn the_highest_score_wins() {
        let scores: Scores = [("n2".into(), 50), ("n5".into(), 110)].into();

        for i in 0..20 {
            let address = IpAddr::V4(Ipv4Addr::from_bits(i));
            assert_eq!(elect(address, Some(&scores), NODES), Some("n5"));
            assert_eq!(elect(address, Some(&scores), ["n1", "n2", "n3"]), Some("n2"));
            assert_eq!(
                elect(address, Some(&scores), ["n1", "n3"]),
                elect(address, None, ["n1", "n3"])
            );
        }
    }

    proptest! {
        #[test]
        fn order_does_not_matter_and_only_the_loss_of_the_owner_moves_an_address(
            bits: u32,
            mut candidates in subsequence(NODES.to_vec(), 1..=6).prop_shuffle(),
            gone in 0usize..6,
        ) {
            let address = IpAddr::V4(Ipv4Addr::from_bits(bits));
            let owner = elect(address, None, candidates.iter().copied()).unwrap();

            candidates.sort_unstable();
            prop_assert_eq!(elect(address, None, candidates.iter().copied()), Some(owner));

            let rest = candidates.iter().copied().filter(|node| *node != NODES[gone]);
            let next = elect(address, None, rest);
            if owner == NODES[gone] {
                prop_assert_ne!(next, Some(owner));
            } else {
                prop_assert_eq!(next, Some(owner));
            }
        }
    }
}
