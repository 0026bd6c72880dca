//! Maintains IPAddress objects for the ClusterIPs of Services, and finalizes ServiceCIDRs (KEP-1880).
//!
//! Services are the source of truth: their addresses are allocated when they are written (`alloc`). This
//! controller creates the matching IPAddresses shortly afterwards, for clients that expect them, and
//! recreates deleted ones. It ignores IPAddresses of other owners, such as a gateway; the allocator tracks
//! those. A deleted ServiceCIDR is removed once no address needs it, which the allocator verifies.
//!
//! The objects are stored rather than generated on read. Otherwise, one write of a Service could cause
//! several events with the same revision in the watch of another kind, and a client that resumes between them
//! would miss some. IPAddresses of other owners must be stored anyway. A crash between the two writes leaves
//! only the IPAddress to repair.

mod apply;
mod desired;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use kube::ResourceExt as _;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::FINALIZER_SERVICE_CIDR;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, Scope, Update};
use tokio::time::Instant;

use crate::multimap::remove_member;
use crate::versioned_index::{Version, VersionedIndex};

/// Label of the IPAddresses that this controller maintains, the same as kube-apiserver's.
const LABEL_MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const MANAGER: &str = "ipallocator.k8s.io";
/// The value of that label in earlier releases.
const LEGACY_MANAGER: &str = "ipallocator.svcnet.io";
const LABEL_FAMILY: &str = "ipaddress.kubernetes.io/ip-family";

#[derive(Default)]
pub(crate) struct AddressController {
    services: Index<Vec<IpAddr>>,
    /// The Services with each address. Stored Services may share one.
    holders: BTreeMap<IpAddr, BTreeSet<ObjectKey>>,
    addresses: VersionedIndex<IpAddressView>,
    cidrs: VersionedIndex<Cidr>,
}

/// An IPAddress.
#[derive(Debug, Clone, PartialEq, Eq)]
struct IpAddressView {
    address: IpAddr,
    /// The Service that it refers to; `None` if another owner maintains it.
    service: Option<ObjectKey>,
    /// Whether its label is [`LEGACY_MANAGER`].
    has_legacy_label: bool,
}

/// A ServiceCIDR.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Cidr {
    nets: Vec<IpNet>,
    is_deleted: bool,
    /// The ServiceCIDR's other finalizers; `None` if ours has been removed.
    other_finalizers: Option<Vec<String>>,
    /// Whether its condition reports that it is terminating.
    is_terminating: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Address(IpAddr),
    Cidr(ObjectKey),
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Cidr(key) => write!(f, "{key}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Plan {
    Create {
        address: IpAddr,
        service: ObjectKey,
    },
    Delete {
        address: IpAddr,
        uid: String,
    },
    Relabel {
        address: IpAddr,
    },
    /// The range no longer allocates addresses, but some are still in use.
    SetTerminating {
        cidr: String,
    },
    Finalize {
        cidr: String,
        version: Version,
        finalizers: Vec<String>,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { address, service } => write!(f, "create IPAddress {address} for {service}"),
            Self::Delete { address, .. } => write!(f, "delete IPAddress {address}"),
            Self::Relabel { address } => write!(f, "label IPAddress {address} as Kubernetes does"),
            Self::SetTerminating { cidr } => write!(f, "mark ServiceCIDR {cidr} as terminating"),
            Self::Finalize { cidr, .. } => write!(f, "finalize ServiceCIDR {cidr}"),
        }
    }
}

pub(crate) enum Event {
    Service(Change<Service>),
    Address(Change<IPAddress>),
    Cidr(Change<ServiceCIDR>),
}

impl AddressController {
    /// All addresses in use.
    fn in_use(&self) -> impl Iterator<Item = IpAddr> {
        // Our own IPAddresses only reflect their Services, and may be about to be deleted.
        let foreign = self
            .addresses
            .iter()
            .filter(|(_, view)| view.service.is_none())
            .map(|(_, view)| view.address);
        self.holders.keys().copied().chain(foreign)
    }

    fn observe_services(&mut self, change: Change<Service>, mark: Mark<'_, Key>) -> bool {
        let updates = self
            .services
            .take(change, |service| Some(service::cluster_ips(service).collect()));
        let is_changed = !updates.is_empty();

        for Update { key, old } in updates {
            if old.is_none() && self.services.get(&key).is_none() {
                // An undecodable Service was deleted, so only its IPAddresses identify its addresses.
                for (_, view) in self.addresses.iter() {
                    if view.service.as_ref() == Some(&key) {
                        mark(Key::Address(view.address));
                    }
                }
            }

            for address in old.into_iter().flatten() {
                remove_member(&mut self.holders, &address, &key);
                mark(Key::Address(address));
            }

            for address in self.services.get(&key).into_iter().flatten() {
                self.holders.entry(*address).or_default().insert(key.clone());
                mark(Key::Address(*address));
            }
        }

        is_changed
    }
}

impl Controller for AddressController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "addresses";
    const PERIOD: Duration = Duration::from_secs(10);

    fn watch(informers: &Informers) -> Events<Event> {
        Events::from_iter([
            changes(informers, Scope::default(), Event::Service),
            changes(informers, Scope::default(), Event::Address),
            changes(informers, Scope::default(), Event::Cidr),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        let is_changed = match event {
            Event::Service(change) => self.observe_services(change, mark),
            Event::Address(change) => {
                let updates = self.addresses.take(change, IpAddressView::of);
                let is_changed = !updates.is_empty();

                for Update { key, old } in updates {
                    let new = self.addresses.get(&key).map(|(_, view)| view);
                    if let Some(view) = new.or(old.as_ref()) {
                        mark(Key::Address(view.address));
                    }
                }

                is_changed
            }
            Event::Cidr(change) => {
                let updates = self.cidrs.take(change, |cidr| Some(Cidr::of(cidr)));
                !updates.is_empty()
            }
        };

        if is_changed {
            // This may have released the last address that blocks the removal of a deleted range.
            self.tick(Instant::now(), mark);
        }
    }

    fn is_synced(&self) -> bool {
        self.services.is_synced() && self.addresses.is_synced() && self.cidrs.is_synced()
    }

    fn plan(&mut self, key: &Key) -> Option<Plan> {
        match key {
            Key::Address(address) => {
                let holder = self.holders.get(address).and_then(BTreeSet::first);
                let view = self.addresses.get(&ObjectKey::new("", address.to_string()));
                let service = view.and_then(|(_, view)| view.service.as_ref());
                if service.is_some_and(|service| self.services.is_unknown(service)) {
                    return None;
                }

                desired::address(*address, holder, view)
            }
            Key::Cidr(key) => {
                let (version, _) = self.cidrs.get(key)?;
                let all: BTreeMap<&str, &Cidr> = self
                    .cidrs
                    .iter()
                    .map(|(key, cidr)| (key.name.as_str(), cidr))
                    .collect();
                desired::cidr(&key.name, version, &all, self.in_use())
            }
        }
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }

    fn tick(&mut self, _: Instant, mark: Mark<'_, Key>) {
        for (key, cidr) in self.cidrs.iter() {
            if cidr.is_deleted {
                mark(Key::Cidr(key.clone()));
            }
        }
    }
}

impl IpAddressView {
    fn of(object: &IPAddress) -> Option<Self> {
        let address = object.metadata.name.as_deref()?.parse().ok()?;
        let manager = object.labels().get(LABEL_MANAGED_BY).map(String::as_str);

        let parent = &object.spec.parent_ref;
        let service = match manager {
            Some(MANAGER | LEGACY_MANAGER) => Some(ObjectKey::new(
                parent.namespace.as_deref().unwrap_or_default(),
                &parent.name,
            )),
            _ => None,
        };

        Some(Self {
            address,
            service,
            has_legacy_label: manager == Some(LEGACY_MANAGER),
        })
    }
}

impl Cidr {
    fn of(object: &ServiceCIDR) -> Self {
        let nets = object
            .spec
            .iter()
            .flat_map(|spec| spec.cidrs.iter().flatten())
            .filter_map(|net| net.parse().ok())
            .collect();
        let is_terminating = object
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
            .any(|condition| condition.type_ == "Ready" && ConditionStatus::False.matches(&condition.status));

        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FINALIZER_SERVICE_CIDR);
        let has_own_finalizer = finalizers.len() < object.finalizers().len();

        Self {
            nets,
            is_deleted: object.metadata.deletion_timestamp.is_some(),
            other_finalizers: if has_own_finalizer { Some(finalizers) } else { None },
            is_terminating,
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.nets.iter().any(|net| net.contains(&address))
    }
}
