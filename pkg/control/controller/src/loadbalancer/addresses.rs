//! The table of addresses in use, and the rules for sharing one (MetalLB's internal/allocator).
//!
//! Services with the same sharing key may share an address if their ports differ, and if they select the same
//! pods or any node may announce them. As in Cilium, its key is valid only in the namespaces that both list.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use svcnet_model::metallb::SpecialRange;
use svcnet_model::types::{Family, ObjectKey, Protocol};

use super::pool::Pool;
use super::pools::PoolSet;
use super::reservations::Holder;
use super::service::LbService;
use crate::multimap::remove_member;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UsedPort {
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl fmt::Display for UsedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.protocol, self.port)
    }
}

/// The values that must be equal for two Services to share an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SharingKey {
    /// The annotation `allow-shared-ip`, or empty.
    pub(super) sharing: String,
    /// The selector, with `externalTrafficPolicy: Local`. Empty if any node may announce the address.
    pub(super) backend: String,
}

/// The namespaces with whose Services a Service shares its address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum SharingScope {
    #[default]
    Cluster,
    /// Its own namespace, and these.
    Namespaces(Vec<String>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) ports: Vec<UsedPort>,
    pub(super) key: SharingKey,
    pub(super) scope: SharingScope,
}

impl SharingScope {
    /// Whether the Service `own`, which has this scope, shares with `other`.
    pub(super) fn admits(&self, own: &ObjectKey, other: &ObjectKey) -> bool {
        match self {
            Self::Cluster => true,
            Self::Namespaces(listed) => own.namespace == other.namespace || listed.contains(&other.namespace),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnassignedReason {
    #[error("no available IPs")]
    Exhausted,
    #[error("no available IPs: {0}")]
    NoUsablePool(String),
    #[error("no available IPs in pool {0:?}")]
    PoolEmpty(String),
    #[error("unknown pool {0:?}")]
    UnknownPool(String),
    #[error("pool {0} not compatible for ip assignment")]
    PoolNotAllowed(String),
    #[error("pool {0:?} assigns no new addresses: {1}")]
    PoolDisabled(String, String),
    #[error("{} is not allowed in config", quoted_list(.0))]
    NotInConfig(Vec<IpAddr>),
    #[error("{address} is the address of {holder}")]
    Reserved { address: IpAddr, holder: Holder },
    #[error("{address} is {range}")]
    Special { address: IpAddr, range: SpecialRange },
    #[error("can't change sharing key for {service:?}, address also in use by {others}: {reason}")]
    NotShared {
        service: String,
        others: String,
        reason: SharingConflict,
    },
    #[error("port {port} is already in use on \"{address}\"")]
    PortInUse { port: UsedPort, address: IpAddr },
    #[error(
        "requested loadBalancer IP(s) {} is not compatible with requested address pool {pool}",
        quoted_list(.addresses)
    )]
    WrongPool { addresses: Vec<IpAddr>, pool: String },
}

/// Why two Services cannot share.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SharingConflict {
    #[error("existing service does not allow sharing")]
    Existing,
    #[error("new service does not allow sharing")]
    New,
    #[error("sharing key {new:?} does not match existing sharing key {existing:?}")]
    Key { new: String, existing: String },
    #[error("backend key {new:?} does not match existing sharing key {existing:?}")]
    Backend { new: String, existing: String },
    #[error("different and not permitted namespace")]
    Namespace,
}

/// Formats addresses as Go prints a list with %q.
pub(super) fn quoted_list(addresses: &[IpAddr]) -> String {
    let quoted: Vec<String> = addresses.iter().map(|address| format!("\"{address}\"")).collect();
    format!("[{}]", quoted.join(" "))
}

/// The addresses of one Service, and how it uses them.
#[derive(Debug, Clone)]
struct Assignment {
    addresses: Vec<IpAddr>,
    usage: Usage,
}

#[derive(Debug, Default)]
pub(super) struct Addresses {
    by_service: BTreeMap<ObjectKey, Assignment>,
    by_address: BTreeMap<IpAddr, BTreeSet<ObjectKey>>,
    /// By pool and range, the offset below which all addresses are in use.
    search_offsets: BTreeMap<(String, usize), usize>,
    /// Whether a Service released an address or a port, or changed its sharing key, since
    /// [`take_released`](Self::take_released).
    has_released: bool,
}

impl Addresses {
    pub(super) fn of(&self, service: &ObjectKey) -> Option<&[IpAddr]> {
        self.by_service
            .get(service)
            .map(|assignment| assignment.addresses.as_slice())
    }

    /// The addresses of a Service. This table takes precedence, because an assignment may not have reached
    /// the Service's status yet.
    pub(super) fn current<'a>(&'a self, key: &ObjectKey, service: &'a LbService) -> &'a [IpAddr] {
        self.of(key).unwrap_or(&service.record.addresses)
    }

    /// Assigns specific addresses. If that is not possible, the Service keeps its current ones.
    pub(super) fn assign(
        &mut self,
        service: &ObjectKey,
        addresses: &[IpAddr],
        usage: &Usage,
        pools: &PoolSet,
    ) -> Result<(), UnassignedReason> {
        self.check_all(service, addresses, usage, pools)?;
        self.insert(service, addresses.to_vec(), usage);
        Ok(())
    }

    /// Whether [`assign`](Self::assign) would succeed.
    pub(super) fn check_all(
        &self,
        service: &ObjectKey,
        addresses: &[IpAddr],
        usage: &Usage,
        pools: &PoolSet,
    ) -> Result<(), UnassignedReason> {
        if addresses.iter().any(|address| pools.of(*address).is_none()) {
            return Err(UnassignedReason::NotInConfig(addresses.to_vec()));
        }

        addresses
            .iter()
            .try_for_each(|address| self.check(service, *address, usage))
    }

    /// Assigns one address of each family from a pool. `None` if the pool has no free one.
    pub(super) fn allocate(
        &mut self,
        service: &ObjectKey,
        families: &[Family],
        pool: &Pool,
        pools: &PoolSet,
        usage: &Usage,
    ) -> Option<Vec<IpAddr>> {
        let found: Vec<IpAddr> = families
            .iter()
            .map(|family| self.search(service, *family, pool, pools, usage))
            .collect::<Option<_>>()?;

        self.insert(service, found.clone(), usage);
        Some(found)
    }

    /// Adds an address of the other family, from the pool of the Service's current address.
    pub(super) fn extend(&mut self, service: &ObjectKey, family: Family, pools: &PoolSet) -> Option<IpAddr> {
        let Assignment { mut addresses, usage } = self.by_service.get(service)?.clone();
        let entry = pools.of(*addresses.first()?)?;
        if entry.disabled_reason.is_some() {
            return None;
        }

        let added = self.search(service, family, &entry.pool, pools, &usage)?;

        addresses.push(added);
        self.insert(service, addresses, &usage);
        Some(added)
    }

    /// Frees the Service's addresses. Returns false if it had none.
    pub(super) fn release(&mut self, service: &ObjectKey) -> bool {
        let Some(Assignment { addresses, .. }) = self.by_service.remove(service) else {
            return false;
        };

        for address in addresses {
            remove_member(&mut self.by_address, &address, service);
        }

        self.search_offsets.clear();
        self.has_released = true;
        true
    }

    /// Whether an address may have become available to other Services since the last call.
    pub(super) fn take_released(&mut self) -> bool {
        std::mem::take(&mut self.has_released)
    }

    fn insert(&mut self, service: &ObjectKey, addresses: Vec<IpAddr>, usage: &Usage) {
        if self.of(service).is_some_and(|before| before != addresses) {
            self.release(service);
        }

        for address in &addresses {
            let services = self.by_address.entry(*address).or_default();
            services.insert(service.clone());
        }

        let assignment = Assignment {
            addresses,
            usage: usage.clone(),
        };
        let previous = self.by_service.insert(service.clone(), assignment);
        if previous.is_some_and(|previous| previous.usage != *usage) {
            self.has_released = true;
        }
    }

    /// The Services with an address, and how they use it.
    fn users(&self, address: IpAddr) -> impl Iterator<Item = (&ObjectKey, &Usage)> {
        self.by_address
            .get(&address)
            .into_iter()
            .flatten()
            .filter_map(|service| Some((service, &self.by_service.get(service)?.usage)))
    }

    fn search(
        &mut self,
        service: &ObjectKey,
        family: Family,
        pool: &Pool,
        pools: &PoolSet,
        usage: &Usage,
    ) -> Option<IpAddr> {
        if !usage.key.sharing.is_empty() {
            let shared = self.by_address.keys().copied().find(|address| {
                Family::of(*address) == family
                    && is_usable(*address, pool, pools)
                    && self.users(*address).any(|(_, other)| other.key == usage.key)
                    && self.check(service, *address, usage).is_ok()
            });
            if shared.is_some() {
                return shared;
            }
        }

        for (index, range) in pool.assignable.iter().enumerate() {
            if Family::of(range.first()) != family {
                continue;
            }

            let range_key = (pool.name().to_string(), index);
            let start = self.search_offsets.get(&range_key).copied().unwrap_or_default();
            let free = range.iter().enumerate().skip(start).find(|(_, address)| {
                is_usable(*address, pool, pools) && !self.by_address.contains_key(address)
            });

            let end = match free {
                Some((offset, _)) => offset,
                None => usize::try_from(range.size()).unwrap_or(usize::MAX),
            };
            self.search_offsets.insert(range_key, end);

            if let Some((_, address)) = free {
                return Some(address);
            }
        }

        None
    }

    fn check(&self, service: &ObjectKey, address: IpAddr, usage: &Usage) -> Result<(), UnassignedReason> {
        let others: Vec<_> = self
            .users(address)
            .filter(|(other, _)| *other != service)
            .collect();
        let Some((_, first)) = others.first() else {
            return Ok(());
        };

        let is_in_scope = others
            .iter()
            .all(|(other, theirs)| usage.scope.admits(service, other) && theirs.scope.admits(other, service));
        let sharing = match check_sharing(&first.key, &usage.key) {
            Ok(()) if !is_in_scope => Err(SharingConflict::Namespace),
            result => result,
        };

        if let Err(reason) = sharing {
            let others: Vec<String> = others.iter().map(|(other, _)| other.to_string()).collect();
            return Err(UnassignedReason::NotShared {
                service: service.to_string(),
                others: others.join(","),
                reason,
            });
        }

        for port in &usage.ports {
            if others.iter().any(|(_, other)| other.ports.contains(port)) {
                return Err(UnassignedReason::PortInUse {
                    port: port.clone(),
                    address,
                });
            }
        }
        Ok(())
    }
}

fn is_usable(address: IpAddr, pool: &Pool, pools: &PoolSet) -> bool {
    pool.is_assignable(address) && pools.reserved_for(address).is_none()
}

fn check_sharing(existing: &SharingKey, new: &SharingKey) -> Result<(), SharingConflict> {
    if existing.sharing.is_empty() {
        Err(SharingConflict::Existing)
    } else if new.sharing.is_empty() {
        Err(SharingConflict::New)
    } else if existing.sharing != new.sharing {
        Err(SharingConflict::Key {
            new: new.sharing.clone(),
            existing: existing.sharing.clone(),
        })
    } else if existing.backend != new.backend {
        Err(SharingConflict::Backend {
            new: new.backend.clone(),
            existing: existing.backend.clone(),
        })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;
    use svcnet_model::metallb::IPAddressPool;

    use super::super::pools::set_of;
    use super::*;

    fn pools(ranges: &[&str]) -> PoolSet {
        let pool: IPAddressPool =
            serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": {"addresses": ranges}}))
                .unwrap();
        set_of(&[pool])
    }

    fn service(name: &str) -> ObjectKey {
        ObjectKey::new("default", name)
    }

    fn usage(port: u16, sharing: &str, backend: &str) -> Usage {
        Usage {
            ports: vec![UsedPort {
                protocol: Protocol::Tcp,
                port,
            }],
            key: SharingKey {
                sharing: sharing.to_string(),
                backend: backend.to_string(),
            },
            scope: SharingScope::Cluster,
        }
    }

    fn allocate(all: &mut Addresses, pools: &PoolSet, name: &str, usage: &Usage) -> Option<String> {
        let pool = &pools.get("a").unwrap().pool;
        let assigned = all.allocate(&service(name), &[Family::V4], pool, pools, usage)?;
        Some(assigned[0].to_string())
    }

    #[test]
    fn addresses_are_assigned_in_order_until_none_is_left() {
        let pools = pools(&["10.0.0.1-10.0.0.2"]);
        let mut all = Addresses::default();

        assert_eq!(
            allocate(&mut all, &pools, "a", &usage(80, "", "")),
            Some("10.0.0.1".to_string())
        );
        assert_eq!(
            allocate(&mut all, &pools, "b", &usage(80, "", "")),
            Some("10.0.0.2".to_string())
        );
        assert_eq!(allocate(&mut all, &pools, "c", &usage(80, "", "")), None);

        assert!(all.release(&service("a")));
        assert!(!all.release(&service("a")));
        assert_eq!(
            allocate(&mut all, &pools, "c", &usage(80, "", "")),
            Some("10.0.0.1".to_string())
        );
    }

    /// Why the Service `b` cannot have 10.0.0.1.
    fn assign_error(all: &mut Addresses, pools: &PoolSet, usage: &Usage) -> String {
        let address = IpAddr::from([10, 0, 0, 1]);
        let error = all.assign(&service("b"), &[address], usage, pools).unwrap_err();
        error.to_string()
    }

    #[test]
    fn services_share_an_address_by_rule() {
        let pools = pools(&["10.0.0.1-10.0.0.1"]);
        let mut all = Addresses::default();
        let address: [IpAddr; 1] = ["10.0.0.1".parse().unwrap()];

        all.assign(&service("a"), &address, &usage(80, "k", ""), &pools)
            .unwrap();

        assert_eq!(
            assign_error(&mut all, &pools, &usage(80, "k", "")),
            "port tcp/80 is already in use on \"10.0.0.1\""
        );

        let prefix = "can't change sharing key for \"default/b\", address also in use by default/a: ";
        assert_eq!(
            assign_error(&mut all, &pools, &usage(81, "", "")),
            format!("{prefix}new service does not allow sharing")
        );
        assert_eq!(
            assign_error(&mut all, &pools, &usage(81, "x", "")),
            format!("{prefix}sharing key \"x\" does not match existing sharing key \"k\"")
        );
        assert_eq!(
            assign_error(&mut all, &pools, &usage(81, "k", "app=b")),
            format!("{prefix}backend key \"app=b\" does not match existing sharing key \"\"")
        );

        assert_eq!(
            allocate(&mut all, &pools, "b", &usage(81, "k", "")),
            Some("10.0.0.1".to_string())
        );

        assert!(
            all.assign(&service("a"), &address, &usage(81, "k", ""), &pools)
                .is_err(),
            "b has it"
        );
        all.assign(&service("a"), &address, &usage(82, "k", ""), &pools)
            .unwrap();

        assert!(all.release(&service("b")));
        all.assign(&service("a"), &address, &usage(81, "other", ""), &pools)
            .expect("alone, it may change its key");
    }

    #[test]
    fn addresses_outside_the_pools_are_refused() {
        let pools = pools(&["10.0.0.0/28"]);
        let mut all = Addresses::default();
        let outside: [IpAddr; 1] = ["10.9.0.1".parse().unwrap()];

        let error = all
            .assign(&service("a"), &outside, &usage(80, "", ""), &pools)
            .unwrap_err();
        assert_eq!(error.to_string(), "[\"10.9.0.1\"] is not allowed in config");
    }

    /// Releases the address of a Service, and allocates a new one unless `is_release`.
    #[derive(Debug, Clone)]
    struct Step {
        service: usize,
        port: u16,
        sharing: &'static str,
        is_release: bool,
    }

    struct Held {
        address: String,
        port: u16,
        sharing: &'static str,
    }

    fn step() -> impl Strategy<Value = Step> {
        let sharing = prop::sample::select(vec!["", "k", "m"]);
        (0usize..6, 1u16..4, sharing, any::<bool>()).prop_map(|(service, port, sharing, is_release)| Step {
            service,
            port,
            sharing,
            is_release,
        })
    }

    proptest! {
        #[test]
        fn ports_of_one_address_have_one_owner(steps in prop::collection::vec(step(), 0..60)) {
            let pools = pools(&["10.0.0.1-10.0.0.3"]);
            let mut all = Addresses::default();
            let mut holders: BTreeMap<usize, Held> = BTreeMap::new();

            for Step { service: number, port, sharing, is_release } in steps {
                let name = format!("s{number}");
                prop_assert_eq!(all.release(&service(&name)), holders.remove(&number).is_some());
                if is_release {
                    continue;
                }

                if let Some(address) = allocate(&mut all, &pools, &name, &usage(port, sharing, "")) {
                    for other in holders.values().filter(|other| other.address == address) {
                        prop_assert!(!sharing.is_empty(), "{}", address);
                        prop_assert_eq!(other.sharing, sharing, "{}", address);
                        prop_assert_ne!(other.port, port, "{}", address);
                    }
                    holders.insert(number, Held { address, port, sharing });
                }
            }
        }
    }
}
