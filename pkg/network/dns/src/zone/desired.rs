//! Computes the zone's entry for a Service.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::ServiceEntry;
use super::facts::{Endpoint, Key, Kind, ServiceFacts, SliceFacts};

pub(super) fn service(
    key: Key,
    facts: Arc<ServiceFacts>,
    slices: impl Iterator<Item = Arc<SliceFacts>>,
) -> ServiceEntry {
    let slices: Box<[Arc<SliceFacts>]> = match facts.kind {
        Kind::ClusterIp(_) | Kind::Headless => slices.collect(),
        // Endpoints of an ExternalName Service have no names.
        Kind::ExternalName(_) | Kind::Unusable => [].into(),
    };

    let (v4, v6) = match &facts.kind {
        Kind::ClusterIp(addresses) => split(addresses.iter().copied()),
        Kind::Headless => {
            let published = slices
                .iter()
                .flat_map(|slice| slice.endpoints.iter())
                .filter(|endpoint| endpoint.ready || facts.publish_not_ready)
                .map(|endpoint| endpoint.address);
            // An endpoint that moves between slices is briefly in both.
            let (mut v4, mut v6) = split(published);
            v4.sort_unstable();
            v4.dedup();
            v6.sort_unstable();
            v6.dedup();
            (v4, v6)
        }
        Kind::ExternalName(_) | Kind::Unusable => (Vec::new(), Vec::new()),
    };

    ServiceEntry {
        key,
        v4: v4.into(),
        v6: v6.into(),
        facts,
        slices,
    }
}

/// A pod alias acts like a headless Service. It includes pods that are not ready, since containers with a
/// common alias look for each other while they start.
pub(super) fn alias(key: Key, addresses: impl Iterator<Item = IpAddr>) -> ServiceEntry {
    let endpoints = addresses.map(|address| Endpoint {
        address,
        hostname: None,
        ready: true,
    });
    let facts = ServiceFacts {
        kind: Kind::Headless,
        ports: [].into(),
        publish_not_ready: true,
    };
    let slice = SliceFacts {
        endpoints: endpoints.collect(),
        ports: [].into(),
    };

    service(key, Arc::new(facts), std::iter::once(Arc::new(slice)))
}

/// Splits addresses by family.
fn split(addresses: impl Iterator<Item = IpAddr>) -> (Vec<Ipv4Addr>, Vec<Ipv6Addr>) {
    let mut v4 = Vec::new();
    let mut v6 = Vec::new();
    for address in addresses {
        match address {
            IpAddr::V4(ip) => v4.push(ip),
            IpAddr::V6(ip) => v6.push(ip),
        }
    }

    (v4, v6)
}
