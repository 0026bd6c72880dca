//! After any changes, every Service has the addresses that it may have. The rules are written a second time
//! here, after MetalLB's (internal/allocator/allocator.go: `checkSharing`, `isPoolCompatibleWithService`,
//! `findBestPoolForService`), and read only the objects.

use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;

use super::*;

/// The addresses of each pool.
const POOLS: [(&str, &[&str]); 3] = [
    ("a", &["10.0.0.1", "10.0.0.2"]),
    ("b", &["10.0.1.1", "fd00:1::1", "fd00:1::2"]),
    ("c", &["10.0.2.1", "fd00:2::1"]),
];
const NAMESPACES: [&str; 2] = ["x", "y"];
const SERVICES: usize = 6;

#[derive(Debug, Clone)]
struct Wish {
    is_load_balancer: bool,
    /// ClusterIPs, which determine the families.
    families: &'static [&'static str],
    prefers: bool,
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
    /// Only for Services that name it.
    Named,
    Namespace,
    NamespaceLabel,
    ServiceLabel,
}

#[derive(Debug, Clone)]
enum Step {
    Service(usize, Option<Wish>),
    Pool(usize, Option<Access>),
    Team(usize, bool),
    Node(Option<&'static str>),
    Restart,
}

fn wish() -> impl Strategy<Value = Wish> {
    let families = select(vec![
        &["10.96.0.9"][..],
        &["fd00:96::9"],
        &["10.96.0.9", "fd00:96::9"],
        &["fd00:96::9", "10.96.0.9"],
    ]);
    let ports = subsequence(vec![("TCP", 53), ("UDP", 53), ("TCP", 80)], 1..3);
    let addresses = prop_oneof![
        4 => Just(None),
        1 => select(vec!["10.0.0.1", "10.0.1.1", "fd00:1::1", "10.0.1.1,fd00:1::1", "10.9.9.9", "bad"]).prop_map(Some),
    ];
    let pool = prop_oneof![3 => Just(None), 1 => select(vec!["a", "b", "none"]).prop_map(Some)];
    let flags = (
        prop::bool::weighted(0.9),
        any::<bool>(),
        prop::bool::weighted(0.2),
        any::<bool>(),
    );
    let sharing = select(vec!["", "k", "k", "m"]);
    (families, ports, addresses, pool, flags, sharing).prop_map(
        |(families, ports, addresses, pool, flags, sharing)| Wish {
            is_load_balancer: flags.0,
            families,
            prefers: flags.1,
            ports,
            sharing,
            is_local: flags.2,
            pool,
            addresses,
            is_front: flags.3,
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
    prop_oneof![
        12 => (0..SERVICES, prop::option::weighted(0.8, wish())).prop_map(|(n, wish)| Step::Service(n, wish)),
        3 => (0..POOLS.len(), prop::option::weighted(0.8, access)).prop_map(|(n, access)| Step::Pool(n, access)),
        1 => (0..NAMESPACES.len(), any::<bool>()).prop_map(|(n, team)| Step::Team(n, team)),
        1 => prop::option::of(select(vec!["10.0.0.1", "10.0.1.1"])).prop_map(Step::Node),
        1 => Just(Step::Restart),
    ]
}

struct Cluster {
    controller: LoadBalancerController,
    queue: VecDeque<ObjectKey>,
    revision: u64,
    services: BTreeMap<usize, (Wish, Record)>,
    /// How often each Service was deleted: a new one has another uid.
    deleted: [u32; SERVICES],
    pools: BTreeMap<usize, Access>,
    teams: [bool; 2],
    node: Option<&'static str>,
}

fn key(service: usize) -> ObjectKey {
    ObjectKey::new(NAMESPACES[service % 2], format!("s{service}"))
}

/// An object of the type that the place of use needs.
macro_rules! object {
    ($($json:tt)+) => { Arc::new(serde_json::from_value(json!($($json)+)).unwrap()) };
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

    fn hear(&mut self, event: Event) {
        let queue = &mut self.queue;
        self.controller.observe(event, &mut |key| queue.push_back(key));
    }

    fn service(&mut self, n: usize) -> Arc<Service> {
        self.revision += 1;
        let (wish, record) = &self.services[&n];
        let (key, uid) = (key(n), format!("{n}-{}", self.deleted[n]));
        let mut annotations = BTreeMap::from([("metallb.io/allow-shared-ip", wish.sharing)]);
        annotations.extend(wish.pool.map(|pool| ("metallb.io/address-pool", pool)));
        annotations.extend(wish.addresses.map(|ip| ("metallb.io/loadBalancerIPs", ip)));
        annotations.extend(
            record
                .pool
                .as_deref()
                .map(|pool| (service::ANNOTATION_POOL, pool)),
        );
        let ingress: Vec<Value> = record.addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let policy = if wish.prefers {
            "PreferDualStack"
        } else {
            "RequireDualStack"
        };
        let ports = wish.ports.iter();
        let ports: Vec<Value> = ports
            .map(|(protocol, port)| json!({"protocol": protocol, "port": port}))
            .collect();
        object!({
            "metadata": {
                "name": key.name, "namespace": key.namespace, "uid": uid, "resourceVersion": self.revision.to_string(),
                "annotations": annotations, "labels": if wish.is_front { json!({"tier": "front"}) } else { json!({}) },
                "creationTimestamp": format!("2026-01-01T00:00:0{n}Z"),
            },
            "spec": {
                "type": if wish.is_load_balancer { "LoadBalancer" } else { "ClusterIP" },
                "clusterIPs": wish.families, "ipFamilyPolicy": policy, "ports": ports, "selector": {"app": key.name},
                "externalTrafficPolicy": if wish.is_local { "Local" } else { "Cluster" },
            },
            "status": {"loadBalancer": {"ingress": ingress}},
        })
    }

    fn pool(&self, n: usize) -> Arc<IPAddressPool> {
        let (name, addresses) = POOLS[n];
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
            "spec": {"addresses": ranges, "autoAssign": self.pools[&n] != Access::Named, "serviceAllocation": allocation},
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
        let node = |ip| object!({"metadata": {"name": "n1"}, "status": {"addresses": [{"type": "InternalIP", "address": ip}]}});
        self.node.map(node).into_iter().collect()
    }

    fn restart(&mut self) {
        self.controller = LoadBalancerController::new(Recorder::new("test").0, None, false);
        self.queue.clear();
        let services: Vec<usize> = self.services.keys().copied().collect();
        let services = services.into_iter().map(|n| self.service(n)).collect();
        self.hear(Event::Service(Change::Reset(services)));
        let namespaces = (0..NAMESPACES.len()).map(|n| self.namespace(n)).collect();
        self.hear(Event::Namespace(Change::Reset(namespaces)));
        let pools = self.pools.keys().map(|n| self.pool(*n)).collect();
        self.hear(Event::Pool(Change::Reset(pools)));
        self.hear(Event::ConfigMap(Change::Reset(Vec::new())));
        self.hear(Event::Reserved(Change::Reset(Vec::new())));
        self.hear(Event::Node(Change::Reset(self.nodes())));
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Service(n, Some(wish)) => {
                let record = self.services.remove(&n).map(|(_, record)| record);
                self.services.insert(n, (wish, record.unwrap_or_default()));
                let service = self.service(n);
                self.hear(Event::Service(Change::Apply(service)));
            }
            Step::Service(n, None) if self.services.contains_key(&n) => {
                let service = self.service(n);
                self.services.remove(&n);
                self.deleted[n] += 1;
                self.hear(Event::Service(Change::Delete(service)));
            }
            Step::Pool(n, Some(access)) => {
                self.pools.insert(n, access);
                self.hear(Event::Pool(Change::Apply(self.pool(n))));
            }
            Step::Pool(n, None) if self.pools.contains_key(&n) => {
                let pool = self.pool(n);
                self.pools.remove(&n);
                self.hear(Event::Pool(Change::Delete(pool)));
            }
            Step::Service(_, None) | Step::Pool(_, None) => {}
            Step::Team(n, is_team) => {
                self.teams[n] = is_team;
                self.hear(Event::Namespace(Change::Apply(self.namespace(n))));
            }
            Step::Node(address) => {
                self.node = address;
                self.hear(Event::Node(Change::Reset(self.nodes())));
            }
            Step::Restart => self.restart(),
        }
    }

    /// Does what the engine does, until nothing is left to do.
    fn settle(&mut self) {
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
                self.services.get_mut(&n).unwrap().1 = record;
                let service = self.service(n);
                self.hear(Event::Service(Change::Apply(service)));
            }
        }
        panic!("the Services never settle");
    }

    /// Whether the pool is for a Service.
    fn admits(&self, pool: usize, service: usize) -> bool {
        match self.pools.get(&pool) {
            None => false,
            Some(Access::All | Access::Named) => true,
            Some(Access::Namespace) => service.is_multiple_of(2),
            Some(Access::NamespaceLabel) => self.teams[service % 2],
            Some(Access::ServiceLabel) => self.services[&service].0.is_front,
        }
    }

    /// Whether other Services let this one use an address.
    fn is_shareable(&self, service: usize, address: IpAddr) -> bool {
        let (wish, _) = &self.services[&service];
        self.services.iter().all(|(n, (other, record))| {
            let backend = |n: usize, wish: &Wish| wish.is_local.then_some(n);
            let shares = !wish.sharing.is_empty()
                && wish.sharing == other.sharing
                && backend(service, wish) == backend(*n, other)
                && wish.ports.iter().all(|port| !other.ports.contains(port));
            *n == service || !record.addresses.contains(&address) || shares
        })
    }

    /// The families of which the pool has an address for the Service.
    fn free(&self, pool: usize, service: usize) -> BTreeSet<bool> {
        let addresses = POOLS[pool].1.iter().filter(|ip| self.node != Some(**ip));
        let addresses = addresses.map(|ip| ip.parse::<IpAddr>().unwrap());
        addresses
            .filter(|ip| self.admits(pool, service) && self.is_shareable(service, *ip))
            .map(|ip| ip.is_ipv6())
            .collect()
    }

    /// What is wrong with a Service's addresses.
    fn fault(&self, service: usize) -> Option<&'static str> {
        let (wish, record) = &self.services[&service];
        let owner = |ip: &IpAddr| {
            let text = ip.to_string();
            POOLS.iter().position(|(_, all)| all.contains(&text.as_str()))
        };
        let families: BTreeSet<bool> = wish.families.iter().map(|ip| ip.contains(':')).collect();
        let requested: Option<Vec<IpAddr>> = wish.addresses.map_or(Some(Vec::new()), |list| {
            list.split(',').map(|ip| ip.parse().ok()).collect()
        });
        let requested = requested.filter(|all| {
            all.is_empty() || all.iter().map(IpAddr::is_ipv6).collect::<BTreeSet<_>>() == families
        });
        let has: BTreeSet<bool> = record.addresses.iter().map(IpAddr::is_ipv6).collect();
        if !wish.is_load_balancer {
            return (!has.is_empty()).then_some("has an address without asking for one");
        }
        for ip in &record.addresses {
            if !owner(ip).is_some_and(|pool| self.admits(pool, service)) {
                return Some("has an address of a pool that is not for it");
            }
            if !self.is_shareable(service, *ip) {
                return Some("has an address that another Service does not share");
            }
        }
        // An invalid request changes nothing.
        let requested = requested?;
        let is_other = |ip: &IpAddr| {
            !requested.is_empty() && !requested.contains(ip)
                || wish
                    .pool
                    .is_some_and(|name| owner(ip).is_none_or(|pool| POOLS[pool].0 != name))
        };
        if record.addresses.iter().any(is_other) {
            return Some("has another address than requested");
        }
        if has == families {
            return None;
        }
        if let Some(first) = record.addresses.first() {
            let missing = families.difference(&has);
            let free = self.free(owner(first)?, service);
            let could_have = missing.into_iter().any(|family| free.contains(family));
            return match could_have {
                _ if !wish.prefers => Some("lacks a family"),
                true => Some("could have both families"),
                false => None,
            };
        }
        if !requested.is_empty() {
            let is_free = |ip: &IpAddr| {
                let named = |pool: usize| wish.pool.is_none_or(|name| name == POOLS[pool].0);
                owner(ip).is_some_and(|pool| named(pool) && self.admits(pool, service))
                    && self.is_shareable(service, *ip)
                    && self.node != Some(ip.to_string().as_str())
            };
            return requested
                .iter()
                .all(is_free)
                .then_some("could have the requested address");
        }
        let could_have = (0..POOLS.len()).any(|pool| {
            let is_open = match wish.pool {
                Some(name) => name == POOLS[pool].0,
                None => self.pools.get(&pool) != Some(&Access::Named),
            };
            let free = self.free(pool, service);
            is_open && (families.is_subset(&free) || wish.prefers && !families.is_disjoint(&free))
        });
        could_have.then_some("could have an address")
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn no_service_waits_for_what_it_could_have(steps in prop::collection::vec((step(), any::<bool>()), 1..40)) {
        let mut cluster = Cluster::new();
        for (step, settles) in steps {
            let text = format!("{step:?}");
            cluster.take(step);
            // Changes may come faster than the controller works.
            if !settles {
                continue;
            }
            cluster.settle();
            for n in cluster.services.keys() {
                prop_assert_eq!(cluster.fault(*n), None, "s{} after {}: {:?}", n, text, cluster.services);
            }
        }
    }
}
