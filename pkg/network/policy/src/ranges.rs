//! Converts networks with exceptions into disjoint address ranges, as the kernel's interval sets require.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use svcnet_netlink::nft::Family;

use crate::model::Block;

/// First and last address, as numbers for both families.
pub type Range = (u128, u128);

/// All addresses of the blocks as sorted ranges that neither overlap nor are adjacent.
pub fn union(family: Family, blocks: &[&Block]) -> Vec<Range> {
    let mut all: Vec<Range> = blocks
        .iter()
        .filter(|block| Family::of(block.net.addr()) == family)
        .flat_map(|block| subtract(range(block.net), &block.except))
        .collect();
    merge(&mut all);
    all
}

/// Sorts ranges and merges overlapping or adjacent ones.
pub fn merge<T: Copy + Ord + Into<u128>>(ranges: &mut Vec<(T, T)>) {
    ranges.sort();
    ranges.dedup_by(|(next_first, next_last), (_, last)| {
        let is_contiguous = (*next_first).into() <= (*last).into().saturating_add(1);
        if is_contiguous {
            *last = (*last).max(*next_last);
        }
        is_contiguous
    });
}

fn range(net: IpNet) -> Range {
    (number(net.network()), number(net.broadcast()))
}

fn subtract(whole: Range, holes: &[IpNet]) -> Vec<Range> {
    let mut holes: Vec<Range> = holes.iter().map(|net| range(*net)).collect();
    merge(&mut holes);

    let mut remaining = Vec::new();
    let (mut from, end) = whole;
    for (first, last) in holes {
        if from > end {
            break;
        }
        if first > from {
            remaining.push((from, end.min(first - 1)));
        }

        let Some(after_hole) = last.checked_add(1) else {
            return remaining;
        };
        from = from.max(after_hole);
    }

    if from <= end {
        remaining.push((from, end));
    }
    remaining
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

pub fn address(family: Family, number: u128) -> IpAddr {
    match family {
        Family::Ip => IpAddr::V4(Ipv4Addr::from_bits(u32::try_from(number).unwrap_or(u32::MAX))),
        Family::Ip6 => IpAddr::V6(Ipv6Addr::from_bits(number)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Few addresses, so that exceptions overlap, including at both ends of the address space.
    fn any_address() -> impl Strategy<Value = IpAddr> {
        let base = prop_oneof![Just(0u32), Just(0xffff_ff00), Just(0x0a00_0000)];
        (base, any::<u8>()).prop_map(|(base, low)| IpAddr::V4(Ipv4Addr::from_bits(base | u32::from(low))))
    }

    fn net() -> impl Strategy<Value = IpNet> {
        (any_address(), 24u8..=32).prop_map(|(address, length)| IpNet::new(address, length).unwrap().trunc())
    }

    proptest! {
        #[test]
        fn ranges_contain_exactly_the_addresses_of_the_blocks(
            blocks in prop::collection::vec((net(), prop::collection::vec(net(), 0..4)), 0..4),
            address in any_address(),
        ) {
            let blocks: Vec<Block> = blocks.into_iter().map(|(net, except)| Block { net, except }).collect();
            let ranges = union(Family::Ip, &blocks.iter().collect::<Vec<_>>());

            let expected = blocks.iter().any(|block| {
                block.net.contains(&address) && !block.except.iter().any(|net| net.contains(&address))
            });
            let is_in_ranges = ranges.iter().any(|(first, last)| (*first..=*last).contains(&number(address)));
            prop_assert_eq!(is_in_ranges, expected);

            prop_assert!(ranges.iter().all(|(first, last)| first <= last));
            for ((_, last), (next_first, _)) in ranges.iter().zip(ranges.iter().skip(1)) {
                prop_assert!(last + 1 < *next_first);
            }
        }
    }

    #[test]
    fn the_whole_of_a_family_is_one_range() {
        let all = Block {
            net: "::/0".parse().unwrap(),
            except: Vec::new(),
        };
        assert_eq!(union(Family::Ip6, &[&all]), [(0, u128::MAX)]);
        assert_eq!(union(Family::Ip, &[&all]), []);

        let half = Block {
            net: "::/0".parse().unwrap(),
            except: vec!["8000::/1".parse().unwrap()],
        };
        assert_eq!(union(Family::Ip6, &[&half]), [(0, u128::MAX >> 1)]);
    }
}
