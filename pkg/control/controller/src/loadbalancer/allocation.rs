//! Decides whether a Service keeps its addresses, and chooses new ones.

use std::collections::BTreeSet;
use std::net::IpAddr;

use svcnet_model::metallb::SpecialRange;
use svcnet_model::types::{Family, ObjectKey};

use super::addresses::{Addresses, UnassignedReason};
use super::pool::{Pool, Requester};
use super::pools::{PoolEntry, PoolSet};
use super::reservations::Holder;
use super::service::{AddressRequest, LbService, Request};

/// Whether a Service may keep its addresses: they match its request, and a pool still provides them. No
/// Service may keep the API address, because administrators would lose their access.
pub(super) fn may_keep(
    service: &LbService,
    requester: &Requester<'_>,
    addresses: &[IpAddr],
    pools: &PoolSet,
) -> bool {
    let is_requested = match &service.request {
        Request::Address(request) => std::iter::once(request)
            .chain(&service.earlier_request)
            .any(|request| matches_request(request, addresses, pools)),
        // The Service keeps its address until its request is valid.
        Request::Invalid(_) => true,
        Request::NotRequired | Request::OtherClass => false,
    };
    if !is_requested {
        return false;
    }

    addresses.iter().all(|address| {
        let is_admitted = pools
            .of(*address)
            .is_some_and(|entry| entry.pool.admits(requester));
        is_admitted && pools.reserved_for(*address) != Some(&Holder::Api)
    })
}

/// Whether addresses are what a Service requests.
fn matches_request(request: &AddressRequest, addresses: &[IpAddr], pools: &PoolSet) -> bool {
    let assigned: BTreeSet<Family> = addresses.iter().copied().map(Family::of).collect();
    let requested: BTreeSet<Family> = request.families.iter().copied().collect();
    let has_families =
        assigned == requested || (request.prefers_dual_stack && assigned.is_subset(&requested));
    if !has_families {
        return false;
    }

    if !request.addresses.is_empty() && as_set(&request.addresses) != as_set(addresses) {
        return false;
    }

    let Some(name) = &request.pool else {
        return true;
    };
    addresses
        .iter()
        .all(|address| pools.of(*address).is_some_and(|entry| entry.pool.name() == name))
}

fn as_set(addresses: &[IpAddr]) -> BTreeSet<IpAddr> {
    addresses.iter().copied().collect()
}

pub(super) fn allocate(
    all: &mut Addresses,
    key: &ObjectKey,
    service: &LbService,
    request: &AddressRequest,
    requester: &Requester<'_>,
    pools: &PoolSet,
) -> Result<Vec<IpAddr>, UnassignedReason> {
    if !request.addresses.is_empty() {
        return assign(all, key, service, request, requester, pools);
    }

    if let Some(name) = &request.pool {
        let Some(entry) = pools.get(name) else {
            return Err(UnassignedReason::UnknownPool(name.clone()));
        };

        check_pool(entry, requester)?;
        return allocate_from(all, key, service, request, &[&entry.pool], pools)
            .ok_or_else(|| UnassignedReason::PoolEmpty(name.clone()));
    }

    let candidates = pools.candidates(requester);
    for group in &candidates {
        if let Some(addresses) = allocate_from(all, key, service, request, group, pools) {
            return Ok(addresses);
        }
    }

    // Without candidates, the cause may be an invalid configuration.
    if candidates.iter().all(Vec::is_empty)
        && let Some(warning) = pools.warnings().first()
    {
        let reason = format!("{}: {}", warning.object, warning.message);
        return Err(UnassignedReason::NoUsablePool(reason));
    }

    Err(UnassignedReason::Exhausted)
}

/// Allocates from the first pool that has an address of every family. A Service that only prefers two
/// families gets one if no pool has both, of its first family if possible.
fn allocate_from(
    all: &mut Addresses,
    key: &ObjectKey,
    service: &LbService,
    request: &AddressRequest,
    candidates: &[&Pool],
    pools: &PoolSet,
) -> Option<Vec<IpAddr>> {
    let mut attempts = vec![request.families.as_slice()];
    if request.prefers_dual_stack {
        attempts.extend(request.families.chunks(1));
    }

    for families in attempts {
        for pool in candidates {
            if let Some(addresses) = all.allocate(key, families, pool, pools, &service.usage) {
                return Some(addresses);
            }
        }
    }
    None
}

/// Assigns the addresses that a Service requests.
fn assign(
    all: &mut Addresses,
    key: &ObjectKey,
    service: &LbService,
    request: &AddressRequest,
    requester: &Requester<'_>,
    pools: &PoolSet,
) -> Result<Vec<IpAddr>, UnassignedReason> {
    for address in request.addresses.iter().copied() {
        let Some(owner) = pools.of(address) else { continue };
        if let Some(holder) = pools.reserved_for(address).cloned() {
            return Err(UnassignedReason::Reserved { address, holder });
        }
        if let Some(range) = SpecialRange::of(address) {
            return Err(UnassignedReason::Special { address, range });
        }

        check_pool(owner, requester)?;
    }

    all.check_all(key, &request.addresses, &service.usage, pools)?;
    if !matches_request(request, &request.addresses, pools) {
        return Err(UnassignedReason::WrongPool {
            addresses: request.addresses.clone(),
            pool: request.pool.clone().unwrap_or_default(),
        });
    }

    all.assign(key, &request.addresses, &service.usage, pools)?;
    Ok(request.addresses.clone())
}

/// Whether a Service may get a new address from the pool.
fn check_pool(entry: &PoolEntry, requester: &Requester<'_>) -> Result<(), UnassignedReason> {
    let name = entry.pool.name();
    match &entry.disabled_reason {
        Some(reason) => Err(UnassignedReason::PoolDisabled(name.to_string(), reason.clone())),
        None if entry.pool.admits(requester) => Ok(()),
        None => Err(UnassignedReason::PoolNotAllowed(name.to_string())),
    }
}
