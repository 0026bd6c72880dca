//! Addresses at which no other host can reach a Service (RFC 6890, RFC 4291). Pools never assign them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::AddressRange;

/// A range of such addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpecialRange {
    range: AddressRange,
    /// Describes an address of the range, for messages.
    description: &'static str,
}

const UNSPECIFIED: &str = "the unspecified address";
const LOOPBACK: &str = "a loopback address";
const MULTICAST: &str = "a multicast address";
const BROADCAST: &str = "the broadcast address";

const ALL: [SpecialRange; 7] = [
    SpecialRange::v4([0; 4], [0; 4], UNSPECIFIED),
    SpecialRange::v4([127, 0, 0, 0], [127, 255, 255, 255], LOOPBACK),
    SpecialRange::v4([224, 0, 0, 0], [239, 255, 255, 255], MULTICAST),
    SpecialRange::v4([255; 4], [255; 4], BROADCAST),
    SpecialRange::v6(0, 0, UNSPECIFIED),
    SpecialRange::v6(1, 1, LOOPBACK),
    SpecialRange::v6(0xff << 120, u128::MAX, MULTICAST),
];

impl SpecialRange {
    /// The special range that contains an address.
    pub fn of(address: IpAddr) -> Option<Self> {
        ALL.into_iter().find(|special| special.range.contains(address))
    }

    /// Removes all special addresses from a range, and returns the remaining parts in ascending order.
    pub fn remove_from(range: AddressRange) -> Vec<AddressRange> {
        let mut parts = vec![range];
        for special in ALL {
            parts = parts
                .into_iter()
                .flat_map(|part| part.subtract(special.range))
                .collect();
        }

        parts
    }

    /// One warning for each special range with which a pool's ranges overlap.
    pub fn warnings(ranges: &[AddressRange]) -> Vec<String> {
        let mut warnings = Vec::new();
        for special in ALL {
            if let Some(range) = ranges.iter().find(|range| range.overlaps(special.range)) {
                warnings.push(format!(
                    "the range {range} contains {special}: such addresses are not assigned to any Service"
                ));
            }
        }

        warnings
    }

    const fn v4(first: [u8; 4], last: [u8; 4], description: &'static str) -> Self {
        let first = IpAddr::V4(Ipv4Addr::from_bits(u32::from_be_bytes(first)));
        let last = IpAddr::V4(Ipv4Addr::from_bits(u32::from_be_bytes(last)));
        Self {
            range: AddressRange::new(first, last),
            description,
        }
    }

    const fn v6(first: u128, last: u128, description: &'static str) -> Self {
        let first = IpAddr::V6(Ipv6Addr::from_bits(first));
        let last = IpAddr::V6(Ipv6Addr::from_bits(last));
        Self {
            range: AddressRange::new(first, last),
            description,
        }
    }
}

/// Completes the sentence "the address is ...".
impl fmt::Display for SpecialRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description)
    }
}
