//! Conflicts of LoadBalancer address pools with other addresses of the cluster: the checks of MetalLB's
//! webhook, and those against the addresses that servers reserve.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::Deserialize as _;
use serde_json::{Value, json};
use svcnet_api::metallb::{AddressRange, IPAddressPool, NamespaceEffect, Rank, ReservedRanges};
use svcnet_api::registry::by_resource;
use svcnet_api::reserved_addresses::{self, Reserved};
use svcnet_api::wellknown::NAMESPACE_SYSTEM;
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _};

use super::Registry;
use crate::object;

/// Maximum number of conflicts that one response reports.
const CONFLICTS_MAX: usize = 100;

/// The ranges of a pool that are not free, with their users. A pool whose addresses do not change is not
/// checked again, so that its labels can be changed.
pub(super) fn conflicts(registry: &Registry, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let unchanged = old.is_some_and(|old| old["spec"]["addresses"] == new["spec"]["addresses"]);
    let Ok(pool) = IPAddressPool::deserialize(new) else {
        return Vec::new();
    };
    if unchanged || NamespaceEffect::of(&pool.metadata) == NamespaceEffect::Ignored {
        return Vec::new();
    }

    let neighbours = neighbours(registry, &pool);
    // Searching all pools for each range is quadratic, so they are searched only for a range that overlaps
    // one.
    let pooled = Coverage::of(neighbours.pools.iter().flat_map(|(_, ranges)| ranges));
    let others = ReservedRanges {
        pools: Vec::new(),
        ..neighbours.clone()
    };

    let name = pool.metadata.name.as_deref().unwrap_or_default();
    let path = FieldPath::new("spec").child("addresses");
    let mut errors = Vec::new();
    for (index, text) in pool.spec.addresses.iter().enumerate() {
        let Ok(range) = text.parse() else {
            continue;
        };

        let searched = if pooled.overlaps(range) {
            &neighbours
        } else {
            &others
        };
        if let Some(conflict) = searched.conflict(name, range) {
            errors.push(FieldError::invalid(
                path.index(index),
                text.as_str(),
                conflict.to_string(),
            ));
            if errors.len() == CONFLICTS_MAX {
                break;
            }
        }
    }

    errors
}

/// The first address of each range in ascending order, with the highest last address up to that range.
struct Coverage {
    bounds: Vec<(IpAddr, IpAddr)>,
}

impl Coverage {
    fn of<'a>(ranges: impl Iterator<Item = &'a AddressRange>) -> Self {
        let mut bounds: Vec<_> = ranges.map(|range| (range.first(), range.last())).collect();
        bounds.sort();

        let mut highest = IpAddr::from([0; 4]);
        for (_, last) in &mut bounds {
            highest = highest.max(*last);
            *last = highest;
        }
        Self { bounds }
    }

    fn overlaps(&self, range: AddressRange) -> bool {
        let end = self.bounds.partition_point(|(first, _)| *first <= range.last());

        self.bounds[..end]
            .last()
            .is_some_and(|(_, last)| *last >= range.first())
    }
}

fn neighbours(registry: &Registry, pool: &IPAddressPool) -> ReservedRanges {
    let mut neighbours = ReservedRanges {
        pools: competing_pools(registry, pool),
        nodes: node_addresses(registry),
        servers: registry.servers.all(0).iter().map(SocketAddr::ip).collect(),
        ..ReservedRanges::default()
    };

    // With an invalid entry, the allocator assigns no address from any pool.
    let of_all_servers = reserved_by_servers(registry).unwrap_or_default();
    for reserved in [reserved_locally(registry), of_all_servers] {
        neighbours.servers.extend(reserved.api);
        neighbours.servers.extend(reserved.servers);
        neighbours.services.extend(reserved.services);
        neighbours.pods.extend(reserved.pods);
    }

    neighbours
}

/// The name and the ranges of each other pool with at least the precedence of this one.
fn competing_pools(registry: &Registry, pool: &IPAddressPool) -> Vec<(String, Vec<AddressRange>)> {
    let own = Rank::of(&pool.metadata);
    let mut pools = Vec::new();
    for other in registry.objects(by_resource("metallb.io", "v1beta1", "ipaddresspools"), None) {
        let Ok(other) = IPAddressPool::deserialize(&other) else {
            continue;
        };

        // A pool in another namespace has lower precedence: this may be the same pool, being moved to the
        // right namespace.
        let rank = Rank::of(&other.metadata);
        let is_same_pool = rank.namespace() == own.namespace() && rank.name() == own.name();
        let competes = rank.namespace_effect() != NamespaceEffect::Ignored
            && rank.namespace_effect() <= own.namespace_effect();
        if competes
            && !is_same_pool
            && let Ok(ranges) = other.ranges()
        {
            pools.push((rank.name().to_string(), ranges));
        }
    }
    pools
}

/// The internal addresses of all Nodes, each with the name of its Node.
fn node_addresses(registry: &Registry) -> Vec<(String, IpAddr)> {
    let mut addresses = Vec::new();
    for node in registry.objects(by_resource("", "v1", "nodes"), None) {
        for entry in node["status"].list("addresses") {
            if entry["type"] == "InternalIP"
                && let Ok(address) = entry.text("address").parse()
            {
                addresses.push((object::meta_text(&node, "name").to_string(), address));
            }
        }
    }
    addresses
}

/// This server's part of the ConfigMap from which the allocator learns the reserved addresses.
pub(crate) fn reservation(registry: &Registry) -> Value {
    let shared_by = registry.store.is_shared().then_some(registry.servers.address());
    json!({"data": {reserved_addresses::key(shared_by): reserved_locally(registry).to_string()}})
}

/// The addresses and networks that any server reserves, even one that is stopped.
pub(crate) fn reserved_in_cluster(registry: &Registry) -> Result<Reserved, ApiError> {
    let mut all = reserved_locally(registry);
    if let Some(map) = reservations(registry) {
        let others = Reserved::read(map.entries("data")).map_err(ApiError::internal)?;
        all.api.extend(others.api);
        all.servers.extend(others.servers);
        all.services.extend(others.services);
        all.pods.extend(others.pods);
    }
    Ok(all)
}

fn reserved_locally(registry: &Registry) -> Reserved {
    let mut reserved = Reserved::default();
    if let Some(Some(address)) = registry.servers.virtual_address.get() {
        reserved.api.insert(*address);
    }
    reserved.servers.insert(registry.servers.address());

    for net in registry.config.cluster_cidr.split(',') {
        if let Ok(net) = net.trim().parse::<IpNet>() {
            reserved.pods.insert(net);
        }
    }

    reserved.services.extend(&registry.config.service_cidrs);
    for cidr in registry.objects(by_resource("networking.k8s.io", "v1", "servicecidrs"), None) {
        for net in cidr["spec"].list("cidrs").iter().filter_map(Value::as_str) {
            if let Ok(net) = net.parse::<IpNet>() {
                reserved.services.insert(net);
            }
        }
    }

    reserved
}

fn reserved_by_servers(registry: &Registry) -> Option<Reserved> {
    let map = reservations(registry)?;
    Reserved::read(map.entries("data")).ok()
}

/// The ConfigMap with the reservations of all servers.
fn reservations(registry: &Registry) -> Option<Value> {
    let kind = by_resource("", "v1", "configmaps")?;
    let entry = registry.get(kind, NAMESPACE_SYSTEM, reserved_addresses::CONFIG_MAP)?;
    object::parse(&entry).ok()
}
