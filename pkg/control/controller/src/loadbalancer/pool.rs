//! One pool: its addresses, and the Services that may use it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use svcnet_model::metallb::{AddressRange, IPAddressPool, Rank, ServiceAllocation, SpecialRange};
use svcnet_model::selector::{LabelSelector, SelectorError};
use svcnet_model::types::Family;

use super::configuration::ConfigError;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Pool {
    pub(super) rank: Rank,
    pub(super) ranges: Vec<AddressRange>,
    /// The ranges without loopback, multicast and other special addresses.
    pub(super) assignable: Vec<AddressRange>,
    pub(super) auto_assign: bool,
    avoid_buggy: bool,
    allocation: Option<Allocation>,
}

#[derive(Debug, Clone, PartialEq)]
struct Allocation {
    /// Lower values take precedence.
    priority: u64,
    namespaces: Vec<String>,
    namespace_selectors: Vec<LabelSelector>,
    service_selectors: Vec<LabelSelector>,
}

/// A Service that needs an address.
pub(super) struct Requester<'a> {
    pub(super) namespace: &'a str,
    pub(super) namespace_labels: Option<&'a BTreeMap<String, String>>,
    pub(super) labels: &'a BTreeMap<String, String>,
}

impl Pool {
    pub(super) fn read(object: &IPAddressPool) -> Result<Self, ConfigError> {
        let ranges = object.ranges().map_err(|(_, error)| invalid(object, &error))?;
        let allocation = match &object.spec.service_allocation {
            Some(spec) => Some(Allocation::read(spec).map_err(|error| invalid(object, &error))?),
            None => None,
        };

        Ok(Self {
            rank: Rank::of(&object.metadata),
            assignable: ranges
                .iter()
                .copied()
                .flat_map(SpecialRange::remove_from)
                .collect(),
            ranges,
            auto_assign: object.auto_assign(),
            avoid_buggy: object.avoid_buggy_ips(),
            allocation,
        })
    }

    pub(super) fn name(&self) -> &str {
        self.rank.name()
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        if self.avoid_buggy && is_buggy(address) {
            return false;
        }
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Whether a Service that does not have the address yet may get it, unless it is reserved.
    pub(super) fn is_assignable(&self, address: IpAddr) -> bool {
        self.contains(address) && SpecialRange::of(address).is_none()
    }

    /// Number of addresses of a family that the pool offers.
    pub(super) fn size(&self, family: Family) -> u128 {
        let mut size: u128 = 0;
        for range in self
            .assignable
            .iter()
            .filter(|range| Family::of(range.first()) == family)
        {
            let avoided = if self.avoid_buggy { buggy_in(*range) } else { 0 };
            size = size.saturating_add(range.size() - avoided);
        }
        size
    }

    pub(super) fn admits(&self, requester: &Requester<'_>) -> bool {
        self.allocation
            .as_ref()
            .is_none_or(|allocation| allocation.admits(requester))
    }

    /// Whether the pool is only for certain Services.
    pub(super) fn is_restricted(&self) -> bool {
        self.allocation.is_some()
    }

    /// The rank of this pool for a Service that requests none, lowest first. Pools for all Services come
    /// last. `None` if the pool is not used automatically.
    pub(super) fn priority(&self, requester: &Requester<'_>) -> Option<u64> {
        if !self.auto_assign {
            return None;
        }

        match &self.allocation {
            None => Some(u64::MAX),
            Some(allocation) if allocation.admits(requester) => Some(allocation.priority),
            Some(_) => None,
        }
    }
}

impl Allocation {
    fn read(spec: &ServiceAllocation) -> Result<Self, SelectorError> {
        let priority = spec
            .priority
            .and_then(|priority| u64::try_from(priority).ok())
            .filter(|p| *p > 0);

        Ok(Self {
            // A pool without a priority ranks just before the unrestricted pools.
            priority: priority.unwrap_or(u64::MAX - 1),
            namespaces: spec.namespaces.clone(),
            namespace_selectors: selectors(&spec.namespace_selectors)?,
            service_selectors: selectors(&spec.service_selectors)?,
        })
    }

    fn admits(&self, requester: &Requester<'_>) -> bool {
        let any_namespace = self.namespaces.is_empty() && self.namespace_selectors.is_empty();
        let namespace = any_namespace
            || self.namespaces.iter().any(|name| name == requester.namespace)
            || self
                .namespace_selectors
                .iter()
                .any(|selector| selector.matches_labels(requester.namespace_labels));

        let service = self.service_selectors.is_empty()
            || self
                .service_selectors
                .iter()
                .any(|selector| selector.matches_labels(Some(requester.labels)));

        namespace && service
    }
}

fn invalid(object: &IPAddressPool, error: &dyn fmt::Display) -> ConfigError {
    let name = object.metadata.name.as_deref().unwrap_or_default();
    ConfigError(format!("parsing address pool {name}: {error}"))
}

fn selectors(list: &[meta::LabelSelector]) -> Result<Vec<LabelSelector>, SelectorError> {
    list.iter().map(LabelSelector::try_from).collect()
}

/// Addresses that some home routers treat as a network or broadcast address.
fn is_buggy(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if matches!(v4.octets(), [_, _, _, 0 | 255]))
}

fn buggy_in(range: AddressRange) -> u128 {
    match (range.first(), range.last()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            let end = u64::from(last.to_bits()) + 1;
            u128::from(buggy_below(end) - buggy_below(first.to_bits().into()))
        }
        _ => 0,
    }
}

/// Counts the .0 and .255 addresses below `address`: one .0 in each started /24, one .255 in each complete
/// one.
fn buggy_below(address: u64) -> u64 {
    address.div_ceil(256) + address / 256
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn pool(addresses: &[&str], avoid: bool) -> Pool {
        let object = json!({
            "metadata": {"name": "a"},
            "spec": {"addresses": addresses, "avoidBuggyIPs": avoid},
        });
        Pool::read(&serde_json::from_value(object).unwrap()).unwrap()
    }

    fn contains(pool: &Pool, address: &str) -> bool {
        pool.contains(address.parse().unwrap())
    }

    #[test]
    fn buggy_addresses_are_left_out_on_request() {
        let pool = pool(&["10.0.0.0/23", "fd00::/64"], true);

        assert!(!contains(&pool, "10.0.0.255"));
        assert!(!contains(&pool, "10.0.1.0"));
        assert!(contains(&pool, "10.0.1.1"));
        assert_eq!(pool.size(Family::V4), 508);
        assert_eq!(pool.size(Family::V6), 1 << 64);
    }

    proptest! {
        #[test]
        fn the_size_counts_what_is_held(first: u32, length in 0u32..2000) {
            let last = first.saturating_add(length);
            let range = format!("{}-{}", std::net::Ipv4Addr::from(first), std::net::Ipv4Addr::from(last));

            let pool = pool(&[&range], true);
            let assignable = pool.ranges[0].iter().filter(|address| pool.is_assignable(*address)).count();
            prop_assert_eq!(pool.size(Family::V4), assignable as u128);
        }
    }
}
