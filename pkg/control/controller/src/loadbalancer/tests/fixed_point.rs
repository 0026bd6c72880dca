//! After any changes, every Service has the addresses that it may have. The rules are written a second time
//! here, after MetalLB's (internal/allocator/allocator.go: `checkSharing`, `isPoolCompatibleWithService`,
//! `findBestPoolForService`), and read only the objects.

use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;

use super::*;

struct PoolSpec {
    name: &'static str,
    addresses: &'static [&'static str],
}

const POOLS: [PoolSpec; 3] = [
    PoolSpec {
        name: "a",
        addresses: &["10.0.0.1", "10.0.0.2"],
    },
    PoolSpec {
        name: "b",
        addresses: &["10.0.1.1", "fd00:1::1", "fd00:1::2"],
    },
    PoolSpec {
        name: "c",
        addresses: &["10.0.2.1", "fd00:2::1"],
    },
];
const NAMESPACES: [&str; 2] = ["x", "y"];
const SERVICES: usize = 6;

#[derive(Debug, Clone)]
struct ServiceSpec {
    is_load_balancer: bool,
    /// ClusterIPs, which determine the families.
    families: &'static [&'static str],
    prefers_dual_stack: bool,
    ports: Vec<(&'static str, i32)>,
    sharing: &'static str,
    is_local: bool,
    pool: Option<&'static str>,
    addresses: Option<&'static str>,
    is_front: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Access {
    All,
    /// The pool is only for Services that name it.
    Named,
    Namespace,
    NamespaceLabel,
    ServiceLabel,
}

#[derive(Debug, Clone)]
enum Step {
    Service(usize, Option<ServiceSpec>),
    Pool(usize, Option<Access>),
    Team(usize, bool),
    Node(Option<&'static str>),
    Restart,
}

fn service_spec() -> impl Strategy<Value = ServiceSpec> {
    let families = select(vec![
        &["10.96.0.9"][..],
        &["fd00:96::9"],
        &["10.96.0.9", "fd00:96::9"],
        &["fd00:96::9", "10.96.0.9"],
    ]);

    let ports = subsequence(vec![("TCP", 53), ("UDP", 53), ("TCP", 80)], 1..3);
    let requests = select(vec![
        "10.0.0.1",
        "10.0.1.1",
        "fd00:1::1",
        "10.0.1.1,fd00:1::1",
        "10.9.9.9",
        "bad",
    ]);

    let addresses = prop_oneof![4 => Just(None), 1 => requests.prop_map(Some)];
    let pool = prop_oneof![3 => Just(None), 1 => select(vec!["a", "b", "none"]).prop_map(Some)];

    let flags = (
        prop::bool::weighted(0.9),
        any::<bool>(),
        prop::bool::weighted(0.2),
        any::<bool>(),
    );
    let sharing = select(vec!["", "k", "k", "m"]);

    (families, ports, addresses, pool, flags, sharing).prop_map(
        |(families, ports, addresses, pool, flags, sharing)| {
            let (is_load_balancer, prefers_dual_stack, is_local, is_front) = flags;
            ServiceSpec {
                is_load_balancer,
                families,
                prefers_dual_stack,
                ports,
                sharing,
                is_local,
                pool,
                addresses,
                is_front,
            }
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let access = select(vec![
        Access::All,
        Access::All,
        Access::Named,
        Access::Namespace,
        Access::NamespaceLabel,
        Access::ServiceLabel,
    ]);
    let spec = prop::option::weighted(0.8, service_spec());
    let access = prop::option::weighted(0.8, access);

    prop_oneof![
        12 => (0..SERVICES, spec).prop_map(|(n, spec)| Step::Service(n, spec)),
        3 => (0..POOLS.len(), access).prop_map(|(n, access)| Step::Pool(n, access)),
        1 => (0..NAMESPACES.len(), any::<bool>()).prop_map(|(n, team)| Step::Team(n, team)),
        1 => prop::option::of(select(vec!["10.0.0.1", "10.0.1.1"])).prop_map(Step::Node),
        1 => Just(Step::Restart),
    ]
}

/// A rule that the addresses of a Service break.
#[derive(Debug, PartialEq)]
enum Violation {
    HasUnrequestedAddress,
    PoolDoesNotAdmit,
    AddressNotShared,
    DiffersFromRequest,
    LacksFamily,
    CouldHaveBothFamilies,
    CouldHaveRequestedAddress,
    CouldHaveAddress,
}

struct Cluster {
    controller: LoadBalancerController,
    queue: VecDeque<ObjectKey>,
    revision: u64,
    services: BTreeMap<usize, (ServiceSpec, Record)>,
    /// How often each Service was deleted: a new one has another uid.
    deleted: [u32; SERVICES],
    pools: BTreeMap<usize, Access>,
    teams: [bool; 2],
    node: Option<&'static str>,
}

fn key(service: usize) -> ObjectKey {
    ObjectKey::new(NAMESPACES[service % 2], format!("s{service}"))
}

/// Deserializes JSON into the inferred object type.
macro_rules! object {
    ($($json:tt)+) => { Arc::new(serde_json::from_value(json!($($json)+)).unwrap()) };
}

fn pool_of(ip: &IpAddr) -> Option<usize> {
    let text = ip.to_string();
    POOLS
        .iter()
        .position(|pool| pool.addresses.contains(&text.as_str()))
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            controller: LoadBalancerController::new(Recorder::new("test").0, None, false),
            queue: VecDeque::new(),
            revision: 0,
            services: BTreeMap::new(),
            deleted: [0; SERVICES],
            pools: BTreeMap::new(),
            teams: [false; 2],
            node: None,
        };
        cluster.restart();
        cluster
    }

    fn observe(&mut self, event: Event) {
        let queue = &mut self.queue;
        self.controller.observe(event, &mut |key| queue.push_back(key));
    }

    fn service(&mut self, n: usize) -> Arc<Service> {
        self.revision += 1;
        let (spec, record) = &self.services[&n];
        let key = key(n);
        let uid = format!("{n}-{}", self.deleted[n]);

        let mut annotations = BTreeMap::from([("metallb.io/allow-shared-ip", spec.sharing)]);
        if let Some(pool) = spec.pool {
            annotations.insert("metallb.io/address-pool", pool);
        }
        if let Some(addresses) = spec.addresses {
            annotations.insert("metallb.io/loadBalancerIPs", addresses);
        }
        if let Some(pool) = &record.pool {
            annotations.insert(service::ANNOTATION_POOL, pool);
        }

        let ingress: Vec<Value> = record.addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let policy = if spec.prefers_dual_stack {
            "PreferDualStack"
        } else {
            "RequireDualStack"
        };
        let ports: Vec<Value> = spec
            .ports
            .iter()
            .map(|(protocol, port)| json!({"protocol": protocol, "port": port}))
            .collect();

        object!({
            "metadata": {
                "name": key.name,
                "namespace": key.namespace,
                "uid": uid,
                "resourceVersion": self.revision.to_string(),
                "annotations": annotations,
                "labels": if spec.is_front { json!({"tier": "front"}) } else { json!({}) },
                "creationTimestamp": format!("2026-01-01T00:00:0{n}Z"),
            },
            "spec": {
                "type": if spec.is_load_balancer { "LoadBalancer" } else { "ClusterIP" },
                "clusterIPs": spec.families,
                "ipFamilyPolicy": policy,
                "ports": ports,
                "selector": {"app": key.name},
                "externalTrafficPolicy": if spec.is_local { "Local" } else { "Cluster" },
            },
            "status": {"loadBalancer": {"ingress": ingress}},
        })
    }

    fn pool(&self, n: usize) -> Arc<IPAddressPool> {
        let PoolSpec { name, addresses } = &POOLS[n];
        let team = json!([{"matchLabels": {"team": "yes"}}]);
        let allocation = match self.pools[&n] {
            Access::All | Access::Named => Value::Null,
            Access::Namespace => json!({"namespaces": [NAMESPACES[0]]}),
            Access::NamespaceLabel => json!({"namespaceSelectors": team}),
            Access::ServiceLabel => json!({"serviceSelectors": [{"matchLabels": {"tier": "front"}}]}),
        };

        let ranges: Vec<String> = addresses.iter().map(|ip| format!("{ip}-{ip}")).collect();
        object!({
            "metadata": {"name": name, "namespace": "metallb-system", "uid": name},
            "spec": {
                "addresses": ranges,
                "autoAssign": self.pools[&n] != Access::Named,
                "serviceAllocation": allocation,
            },
        })
    }

    fn namespace(&self, n: usize) -> Arc<Namespace> {
        let labels = if self.teams[n] {
            json!({"team": "yes"})
        } else {
            json!({})
        };
        object!({"metadata": {"name": NAMESPACES[n], "labels": labels}})
    }

    fn nodes(&self) -> Vec<Arc<Node>> {
        let Some(ip) = self.node else {
            return Vec::new();
        };
        let status = json!({"addresses": [{"type": "InternalIP", "address": ip}]});
        vec![object!({"metadata": {"name": "n1"}, "status": status})]
    }

    fn restart(&mut self) {
        self.controller = LoadBalancerController::new(Recorder::new("test").0, None, false);
        self.queue.clear();

        let services: Vec<usize> = self.services.keys().copied().collect();
        let services = services.into_iter().map(|n| self.service(n)).collect();
        self.observe(Event::Service(Change::Reset(services)));

        let namespaces = (0..NAMESPACES.len()).map(|n| self.namespace(n)).collect();
        self.observe(Event::Namespace(Change::Reset(namespaces)));

        let pools = self.pools.keys().map(|n| self.pool(*n)).collect();
        self.observe(Event::Pool(Change::Reset(pools)));

        self.observe(Event::ConfigMap(Change::Reset(Vec::new())));
        self.observe(Event::Reserved(Change::Reset(Vec::new())));
        self.observe(Event::Node(Change::Reset(self.nodes())));
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Service(n, Some(spec)) => {
                let record = self.services.remove(&n).map(|(_, record)| record);
                self.services.insert(n, (spec, record.unwrap_or_default()));
                let service = self.service(n);
                self.observe(Event::Service(Change::Apply(service)));
            }
            Step::Service(n, None) if self.services.contains_key(&n) => {
                let service = self.service(n);
                self.services.remove(&n);
                self.deleted[n] += 1;
                self.observe(Event::Service(Change::Delete(service)));
            }
            Step::Pool(n, Some(access)) => {
                self.pools.insert(n, access);
                self.observe(Event::Pool(Change::Apply(self.pool(n))));
            }
            Step::Pool(n, None) if self.pools.contains_key(&n) => {
                let pool = self.pool(n);
                self.pools.remove(&n);
                self.observe(Event::Pool(Change::Delete(pool)));
            }
            Step::Service(_, None) | Step::Pool(_, None) => {}
            Step::Team(n, is_team) => {
                self.teams[n] = is_team;
                self.observe(Event::Namespace(Change::Apply(self.namespace(n))));
            }
            Step::Node(address) => {
                self.node = address;
                self.observe(Event::Node(Change::Reset(self.nodes())));
            }
            Step::Restart => self.restart(),
        }
    }

    /// Processes the queue until it is empty, as the controller runtime does.
    fn run_until_idle(&mut self) {
        for _ in 0..1000 {
            let Some(key) = self.queue.pop_front() else { return };
            let plan = self.controller.plan(&key);
            let queue = &mut self.queue;
            self.controller.mark_dependents(&mut |key| queue.push_back(key));

            if let Some(Plan {
                record: Some(record), ..
            }) = plan
            {
                let n: usize = key.name[1..].parse().unwrap();
                let (_, stored) = self.services.get_mut(&n).unwrap();
                *stored = record;
                let service = self.service(n);
                self.observe(Event::Service(Change::Apply(service)));
            }
        }

        panic!("the Services never settle");
    }

    /// Whether the pool admits a Service.
    fn admits(&self, pool: usize, service: usize) -> bool {
        match self.pools.get(&pool) {
            None => false,
            Some(Access::All | Access::Named) => true,
            Some(Access::Namespace) => service.is_multiple_of(2),
            Some(Access::NamespaceLabel) => self.teams[service % 2],
            Some(Access::ServiceLabel) => {
                let (spec, _) = &self.services[&service];
                spec.is_front
            }
        }
    }

    /// Whether other Services let this one use an address.
    fn is_shareable(&self, service: usize, address: IpAddr) -> bool {
        let (spec, _) = &self.services[&service];
        self.services.iter().all(|(n, (other, record))| {
            // Each Service selects its own pods, so one with a local traffic policy cannot share.
            let shares = !spec.sharing.is_empty()
                && spec.sharing == other.sharing
                && !spec.is_local
                && !other.is_local
                && spec.ports.iter().all(|port| !other.ports.contains(port));
            *n == service || !record.addresses.contains(&address) || shares
        })
    }

    /// The families of which the pool has an address for the Service.
    fn free_families(&self, pool: usize, service: usize) -> BTreeSet<Family> {
        POOLS[pool]
            .addresses
            .iter()
            .filter(|ip| self.node != Some(**ip))
            .map(|ip| ip.parse::<IpAddr>().unwrap())
            .filter(|ip| self.admits(pool, service) && self.is_shareable(service, *ip))
            .map(Family::of)
            .collect()
    }

    /// The rule that a Service's addresses violate, if any.
    fn violation(&self, service: usize) -> Option<Violation> {
        let (spec, record) = &self.services[&service];
        let families: BTreeSet<Family> = spec
            .families
            .iter()
            .map(|ip| Family::of(ip.parse().unwrap()))
            .collect();

        let requested: Option<Vec<IpAddr>> = match spec.addresses {
            Some(list) => list.split(',').map(|ip| ip.parse().ok()).collect(),
            None => Some(Vec::new()),
        };
        let requested = requested.filter(|all| {
            all.is_empty() || all.iter().copied().map(Family::of).collect::<BTreeSet<_>>() == families
        });
        let assigned_families: BTreeSet<Family> = record.addresses.iter().copied().map(Family::of).collect();

        if !spec.is_load_balancer {
            if assigned_families.is_empty() {
                return None;
            }
            return Some(Violation::HasUnrequestedAddress);
        }

        for ip in &record.addresses {
            if !pool_of(ip).is_some_and(|pool| self.admits(pool, service)) {
                return Some(Violation::PoolDoesNotAdmit);
            }
            if !self.is_shareable(service, *ip) {
                return Some(Violation::AddressNotShared);
            }
        }

        // An invalid request changes nothing.
        let requested = requested?;
        let violates_request = record.addresses.iter().any(|ip| {
            let is_other_address = !requested.is_empty() && !requested.contains(ip);
            let is_other_pool = spec
                .pool
                .is_some_and(|name| pool_of(ip).is_none_or(|pool| POOLS[pool].name != name));
            is_other_address || is_other_pool
        });
        if violates_request {
            return Some(Violation::DiffersFromRequest);
        }

        if assigned_families == families {
            return None;
        }

        if let Some(first) = record.addresses.first() {
            let pool = pool_of(first)?;
            let free_families = self.free_families(pool, service);
            let could_have = families
                .difference(&assigned_families)
                .any(|family| free_families.contains(family));

            if !spec.prefers_dual_stack {
                return Some(Violation::LacksFamily);
            }
            if could_have {
                return Some(Violation::CouldHaveBothFamilies);
            }
            return None;
        }

        if !requested.is_empty() {
            let are_all_free = requested.iter().all(|ip| {
                let is_admitted = pool_of(ip).is_some_and(|pool| {
                    spec.pool.is_none_or(|name| name == POOLS[pool].name) && self.admits(pool, service)
                });
                is_admitted && self.is_shareable(service, *ip) && self.node != Some(ip.to_string().as_str())
            });
            if are_all_free {
                return Some(Violation::CouldHaveRequestedAddress);
            }
            return None;
        }

        let could_have = (0..POOLS.len()).any(|pool| {
            let is_eligible = match spec.pool {
                Some(name) => name == POOLS[pool].name,
                None => self.pools.get(&pool) != Some(&Access::Named),
            };
            let free_families = self.free_families(pool, service);
            let has_all_families = families.is_subset(&free_families);
            let accepts_one_family = spec.prefers_dual_stack && !families.is_disjoint(&free_families);
            is_eligible && (has_all_families || accepts_one_family)
        });
        if could_have {
            Some(Violation::CouldHaveAddress)
        } else {
            None
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_service_waits_for_what_it_could_have(
        steps in prop::collection::vec((step(), any::<bool>()), 1..40),
    ) {
        let mut cluster = Cluster::new();
        for (step, reconciles) in steps {
            cluster.apply(step.clone());

            // Changes may come faster than the controller works.
            if !reconciles {
                continue;
            }

            cluster.run_until_idle();
            for n in cluster.services.keys() {
                let violation = cluster.violation(*n);
                prop_assert_eq!(violation, None, "s{} after {:?}: {:?}", n, step, cluster.services);
            }
        }
    }
}
