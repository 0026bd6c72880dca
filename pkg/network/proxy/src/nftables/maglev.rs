//! Maglev's lookup table (Eisenbud et al., NSDI 2016, section 3.4): identical on all nodes with the same
//! endpoints, evenly distributed, and mostly unchanged when an endpoint is added or removed.
//!
//! Every slot is an element of a kernel map (about 200 bytes), so the length depends on the number of
//! endpoints. When the length changes, most clients move.

use std::net::SocketAddr;

use super::choice::hash;

/// Possible lengths: primes, so that every stride reaches every slot. The last is the largest prime below
/// `ENDPOINTS_MAX`.
const LENGTHS: [usize; 4] = [1021, 4093, 16381, 32749];
/// Minimum average number of slots for an endpoint, except at the last length.
const SLOTS_PER_ENDPOINT_MIN: usize = 64;

pub(crate) fn table_len(shares: &[u32]) -> usize {
    // Uneven weights need several slots for each share.
    let total: usize = shares.iter().map(|share| *share as usize).sum();
    let even = shares.windows(2).all(|pair| pair[0] == pair[1]);
    let mut minimum = shares.len() * SLOTS_PER_ENDPOINT_MIN;
    if !even {
        minimum = minimum.max(total * 8);
    }

    let longest = LENGTHS[LENGTHS.len() - 1];
    LENGTHS
        .into_iter()
        .find(|length| *length >= minimum)
        .unwrap_or(longest)
}

/// The endpoint in each slot, by its index. There must be at least as many slots as endpoints.
pub(crate) fn table(endpoints: &[SocketAddr], shares: &[u32]) -> Vec<usize> {
    let length = table_len(shares);
    let mut permutations: Vec<Permutation> =
        endpoints.iter().map(|at| Permutation::new(*at, length)).collect();
    let mut table: Vec<Option<usize>> = vec![None; length];
    let mut free = length;

    // In each round, an endpoint takes as many free slots of its permutation as its share, until the table is
    // full.
    while free > 0 && !permutations.is_empty() {
        for (index, permutation) in permutations.iter_mut().enumerate() {
            for _ in 0..shares.get(index).copied().unwrap_or(1) {
                if free == 0 {
                    break;
                }

                let mut slot = permutation.next(length);
                while table[slot].is_some() {
                    slot = permutation.next(length);
                }
                table[slot] = Some(index);
                free -= 1;
            }
        }
    }

    table.into_iter().flatten().collect()
}

/// The order in which an endpoint prefers slots.
struct Permutation {
    at: usize,
    stride: usize,
}

impl Permutation {
    fn new(endpoint: SocketAddr, length: usize) -> Self {
        Self {
            at: hash_below(endpoint, 1, length),
            stride: hash_below(endpoint, 2, length - 1) + 1,
        }
    }

    fn next(&mut self, length: usize) -> usize {
        let slot = self.at;
        self.at = (self.at + self.stride) % length;
        slot
    }
}

fn hash_below(endpoint: SocketAddr, salt: u64, bound: usize) -> usize {
    let bound = u64::try_from(bound).unwrap_or(u64::MAX).max(1);
    usize::try_from(hash(endpoint.ip(), endpoint.port(), salt) % bound).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn endpoints(count: u16) -> Vec<SocketAddr> {
        (0..count)
            .map(u16::to_be_bytes)
            .map(|[high, low]| SocketAddr::from(([10, 244, high, low], 8080)))
            .collect()
    }

    fn assignments(endpoints: &[SocketAddr], shares: &[u32]) -> Vec<SocketAddr> {
        table(endpoints, shares)
            .into_iter()
            .map(|index| endpoints[index])
            .collect()
    }

    #[test]
    fn table_lengths_are_increasing_primes() {
        for length in LENGTHS {
            assert!(
                (2..length)
                    .take_while(|n| n * n <= length)
                    .all(|n| length % n != 0),
                "{length}"
            );
        }

        assert_eq!(table_len(&[1; 3]), 1021);
        assert_eq!(table_len(&[1; 15]), 1021);
        assert_eq!(table_len(&[1; 16]), 4093);
        assert_eq!(table_len(&[1; 5000]), 32749);
    }

    #[test]
    fn endpoints_get_equal_shares() {
        for count in [1u16, 2, 3, 10, 60] {
            let slots = assignments(&endpoints(count), &vec![1; usize::from(count)]);
            let mut counts: HashMap<SocketAddr, usize> = HashMap::new();
            for at in &slots {
                *counts.entry(*at).or_default() += 1;
            }

            let fair_share = slots.len() / usize::from(count);
            assert!(
                counts.values().all(|n| n.abs_diff(fair_share) <= 1),
                "{count}: {counts:?}"
            );
        }
    }

    /// An endpoint that is added or removed moves almost no slots of other endpoints.
    #[test]
    fn removing_an_endpoint_moves_few_entries() {
        let ten = endpoints(10);
        let before = assignments(&ten, &[1; 10]);

        for removed in 0..10 {
            let mut nine = ten.clone();
            let at = nine.remove(removed);
            let after = assignments(&nine, &[1; 9]);

            let moved = before
                .iter()
                .zip(&after)
                .filter(|(old, new)| old != new && **old != at)
                .count();
            assert!(
                moved * 12 < before.len(),
                "{moved} of {} slots moved needlessly",
                before.len()
            );
        }
    }

    #[test]
    fn shares_follow_the_weights() {
        let three = endpoints(3);
        let slots = assignments(&three, &[3, 2, 1]);

        for (at, share) in three.iter().zip([3, 2, 1]) {
            let count = slots.iter().filter(|slot| *slot == at).count();
            assert!(count.abs_diff(slots.len() * share / 6) <= 3, "{count}");
        }
    }
}
