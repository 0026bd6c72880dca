//! Allocates the addresses of one network.

use std::net::IpAddr;

use ipnet::IpNet;

use super::number_range::{AllocationError, NumberRange};
use crate::family::{add, to_bits};

/// The shortest IPv6 prefix, so that offsets fit into 64 bits.
const PREFIX_V6_MIN: u8 = 64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressRangeError {
    #[error("service network {0} has no usable address; use a larger one, such as 10.96.0.0/12")]
    TooSmall(IpNet),
    #[error("service network {0} is too large: an IPv6 prefix must not be shorter than /64")]
    TooLarge(IpNet),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AddressAllocator {
    net: IpNet,
    numbers: NumberRange,
}

impl AddressAllocator {
    pub(super) fn new(net: IpNet, reserved: &[IpAddr]) -> Result<Self, AddressRangeError> {
        let bits = net.max_prefix_len() - net.prefix_len();

        if matches!(net, IpNet::V6(_)) && net.prefix_len() < PREFIX_V6_MIN {
            return Err(AddressRangeError::TooLarge(net));
        }

        let size = 1u64.checked_shl(u32::from(bits)).unwrap_or(u64::MAX);
        // Neither the network's own address nor the broadcast address is allocated. IPv6 has no broadcast
        // address.
        let end = if matches!(net, IpNet::V4(_)) {
            size.saturating_sub(1)
        } else {
            size
        };

        if end <= 1 {
            return Err(AddressRangeError::TooSmall(net));
        }

        let mut allocator = Self {
            net,
            numbers: NumberRange::new(0..0, 0, Vec::new()),
        };
        let reserved: Vec<u64> = reserved
            .iter()
            .filter_map(|address| allocator.offset(*address))
            .collect();
        allocator.numbers = NumberRange::new(1..end, static_band(size) + 1, reserved);

        Ok(allocator)
    }

    pub(super) fn allocate(&mut self, address: IpAddr) -> Result<(), AllocationError> {
        let offset = self.offset(address).ok_or(AllocationError::OutOfRange)?;
        self.numbers.allocate(offset)
    }

    pub(super) fn allocate_next(&mut self, random: u64) -> Result<IpAddr, AllocationError> {
        self.numbers
            .allocate_next(random)
            .map(|offset| self.address(offset))
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.offset(address)
            .is_some_and(|offset| self.numbers.contains(offset))
    }

    pub(super) fn release(&mut self, address: IpAddr) {
        if let Some(offset) = self.offset(address) {
            self.numbers.release(offset);
        }
    }

    pub(super) fn net(&self) -> IpNet {
        self.net
    }

    pub(super) fn allocated(&self) -> u64 {
        self.numbers.allocated()
    }

    fn offset(&self, address: IpAddr) -> Option<u64> {
        if !self.net.contains(&address) {
            return None;
        }

        let offset = to_bits(address) - to_bits(self.net.network());
        offset.try_into().ok()
    }

    fn address(&self, offset: u64) -> IpAddr {
        add(self.net.network(), offset.into())
    }
}

/// Number of addresses at the start of a range that are only assigned on request: `min(max(16, size/16),
/// 256)` (KEP-3070), but none if that is the whole range.
fn static_band(size: u64) -> u64 {
    if size <= 16 { 0 } else { (size / 16).clamp(16, 256) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocator(net: &str) -> AddressAllocator {
        AddressAllocator::new(net.parse().unwrap(), &[]).unwrap()
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn bands_are_the_same_as_in_kubernetes() {
        for (net, first_dynamic) in [
            ("10.0.0.0/24", "10.0.0.17"),
            ("10.0.0.0/16", "10.0.1.1"),
            ("10.96.0.0/12", "10.96.1.1"),
        ] {
            assert_eq!(
                allocator(net).allocate_next(0),
                Ok(address(first_dynamic)),
                "{net}"
            );
        }

        assert_eq!(allocator("10.0.0.0/28").allocate_next(0), Ok(address("10.0.0.1")));
        assert_eq!(allocator("fd00::/108").allocate_next(0), Ok(address("fd00::101")));
    }

    #[test]
    fn network_and_broadcast_addresses_are_never_allocated() {
        let mut small = allocator("10.0.0.0/29");
        let assigned: Vec<IpAddr> = std::iter::from_fn(|| small.allocate_next(5).ok()).collect();

        assert_eq!(assigned.len(), 6);
        assert!(!assigned.contains(&address("10.0.0.0")));
        assert!(!assigned.contains(&address("10.0.0.7")));

        assert_eq!(small.allocate_next(0), Err(AllocationError::Full));
        assert_eq!(
            small.allocate(address("10.0.0.0")),
            Err(AllocationError::OutOfRange)
        );
        assert_eq!(
            small.allocate(address("10.0.0.7")),
            Err(AllocationError::OutOfRange)
        );
        assert_eq!(
            small.allocate(address("10.0.0.8")),
            Err(AllocationError::OutOfRange)
        );
        assert_eq!(
            small.allocate(address("10.0.0.3")),
            Err(AllocationError::AlreadyAllocated)
        );
    }

    #[test]
    fn ipv6_has_no_broadcast_address() {
        assert_eq!(allocator("fd00::/112").allocate(address("fd00::ffff")), Ok(()));

        let mut subnet = allocator("fd00::/64");
        let assigned = subnet.allocate_next(u64::MAX / 3).unwrap();
        assert_eq!(subnet.allocate(assigned), Err(AllocationError::AlreadyAllocated));

        subnet.release(assigned);
        assert_eq!(subnet.allocate(assigned), Ok(()));
        assert_eq!(subnet.allocated(), 1);
    }

    #[test]
    fn reserved_addresses_are_given_only_on_request() {
        let dns = address("10.0.0.2");
        let mut range = AddressAllocator::new("10.0.0.0/29".parse().unwrap(), &[dns]).unwrap();
        let assigned: Vec<IpAddr> = std::iter::from_fn(|| range.allocate_next(0).ok()).collect();

        assert_eq!(assigned.len(), 5);
        assert!(!assigned.contains(&dns));
        assert_eq!(range.allocate(dns), Ok(()));
    }

    #[test]
    fn impossible_ranges_are_refused() {
        for net in ["10.0.0.0/32", "10.0.0.0/31", "fd00::1/128"] {
            let net: IpNet = net.parse().unwrap();
            assert_eq!(
                AddressAllocator::new(net, &[]),
                Err(AddressRangeError::TooSmall(net))
            );
        }

        let wide: IpNet = "fd00::/56".parse().unwrap();
        assert_eq!(
            AddressAllocator::new(wide, &[]),
            Err(AddressRangeError::TooLarge(wide))
        );
    }
}
