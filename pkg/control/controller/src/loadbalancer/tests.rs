use std::sync::Arc;

use serde_json::{Value, json};

use super::*;

mod fixed_point;
mod reserved;

struct World {
    controller: LoadBalancerController,
    marked: Vec<ObjectKey>,
    revision: u64,
    specs: BTreeMap<String, (Value, Value)>,
}

impl World {
    fn new() -> Self {
        Self::with(false)
    }

    /// `is_guest`: other controllers write statuses too.
    fn with(is_guest: bool) -> Self {
        let controller = LoadBalancerController::new(Recorder::new("test").0, None, is_guest);
        let mut world = Self {
            controller,
            marked: Vec::new(),
            revision: 0,
            specs: BTreeMap::new(),
        };
        world.hear(Event::Service(Change::Reset(vec![])));
        world.hear(Event::Namespace(Change::Reset(vec![])));
        world.hear(Event::ConfigMap(Change::Reset(vec![])));
        world.hear(Event::Pool(Change::Reset(vec![])));
        world.hear(Event::Node(Change::Reset(vec![])));
        assert!(
            !world.controller.is_synced(),
            "the reserved addresses are unknown"
        );
        world.hear(Event::Reserved(Change::Reset(vec![])));
        assert!(world.controller.is_synced());
        world
    }

    fn hear(&mut self, event: Event) {
        let marked = &mut self.marked;
        self.controller.observe(event, &mut |key| marked.push(key));
    }

    fn meta(&mut self, name: &str) -> Value {
        self.revision += 1;
        let revision = self.revision.to_string();
        json!({"name": name, "namespace": "default", "uid": format!("uid-{name}"), "resourceVersion": revision})
    }

    fn store(&mut self, name: &str, record: &Record) {
        let (mut annotations, spec) = self.specs.get(name).cloned().unwrap();
        if let Some(pool) = &record.pool {
            annotations["metallb.io/ip-allocated-from-pool"] = json!(pool);
        }
        let mut metadata = self.meta(name);
        metadata["annotations"] = annotations;
        let ingress: Vec<Value> = record.addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let condition = record.refusal.as_ref().map(|why| {
            let time = "2026-01-01T00:00:00Z";
            json!({"type": "svcnet.io/LoadBalancerAddress", "status": "False", "reason": "x", "message": why,
                   "lastTransitionTime": time})
        });
        let conditions: Vec<Value> = condition.into_iter().collect();
        let status = json!({"loadBalancer": {"ingress": ingress}, "conditions": conditions});
        let object = json!({"metadata": metadata, "spec": spec, "status": status});
        self.hear(Event::Service(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn service(&mut self, name: &str, annotations: Value, more: Value) {
        let mut spec = json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]});
        spec.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        self.specs.insert(name.to_string(), (annotations, spec));
        let current = self
            .controller
            .services
            .get(&ObjectKey::new("default", name))
            .map(|(_, service)| service.record.clone());
        self.store(name, &current.unwrap_or_default());
    }

    fn pool(&mut self, name: &str, addresses: &[&str]) {
        let mut metadata = self.meta(name);
        metadata["namespace"] = json!("metallb-system");
        let object = json!({"metadata": metadata, "spec": {"addresses": addresses}});
        self.hear(Event::Pool(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    /// The reported warnings that still hold.
    fn warnings(&self) -> Vec<String> {
        let name = |subject: &ReportedObject| match subject {
            ReportedObject::Pool(key) | ReportedObject::Service(key) => key.name.clone(),
            ReportedObject::ConfigMap => "the ConfigMap".to_string(),
        };
        let warnings = self.controller.reported.iter();
        let mut warnings: Vec<String> = warnings
            .map(|r| format!("{}: {}", name(&r.object), r.message))
            .collect();
        warnings.sort();
        warnings
    }

    /// Plans all marked keys and observes the result, as from a server. Returns the plans.
    fn settle(&mut self) -> Vec<String> {
        let mut plans = Vec::new();
        while !self.marked.is_empty() {
            let mut keys = std::mem::take(&mut self.marked);
            keys.sort();
            keys.dedup();
            for key in keys {
                let plan = self.controller.plan(&key);
                let marked = &mut self.marked;
                self.controller.mark_dependents(&mut |key| marked.push(key));
                let Some(plan) = plan else { continue };
                plans.push(format!("{}: {plan}", key.name));
                if let Some(record) = plan.record {
                    self.store(&key.name, &record);
                }
            }
        }
        plans
    }
}

#[tokio::test]
async fn services_wait_for_a_pool_and_keep_their_address() {
    let mut world = World::new();
    world.service("a", json!({}), json!({}));
    assert_eq!(world.settle(), ["a: keep the address; report: no available IPs"]);
    world.pool("p", &["172.30.0.240-172.30.0.241"]);
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.240\"]"]);
    world.service("b", json!({}), json!({}));
    world.service("c", json!({}), json!({}));
    assert_eq!(
        world.settle(),
        [
            "b: assign [\"172.30.0.241\"]",
            "c: keep the address; report: no available IPs"
        ]
    );
    world.service("a", json!({}), json!({"ports": [{"port": 81}]}));
    assert!(world.settle().is_empty());
    world.service("a", json!({}), json!({"type": "ClusterIP"}));
    assert_eq!(
        world.settle(),
        ["a: remove the address", "c: assign [\"172.30.0.240\"]"]
    );
}

#[tokio::test]
async fn an_address_follows_the_request() {
    let mut world = World::new();
    world.pool("p", &["172.30.0.240-172.30.0.250"]);
    world.pool("q", &["172.31.0.0/28"]);
    world.service(
        "a",
        json!({"metallb.universe.tf/loadBalancerIPs": "172.30.0.245"}),
        json!({}),
    );
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.245\"]"]);
    world.service("a", json!({"metallb.io/address-pool": "q"}), json!({}));
    assert_eq!(world.settle(), ["a: assign [\"172.31.0.0\"]"]);
    world.service("a", json!({"metallb.io/address-pool": "none"}), json!({}));
    assert_eq!(
        world.settle(),
        ["a: remove the address; report: unknown pool \"none\""]
    );
    world.service(
        "a",
        json!({"metallb.io/address-pool": "q"}),
        json!({"loadBalancerIP": "172.30.0.240"}),
    );
    assert_eq!(
        world.settle(),
        [
            "a: keep the address; report: requested loadBalancer IP(s) [\"172.30.0.240\"] is not compatible with requested \
          address pool q"
        ]
    );
    world.service("b", json!({}), json!({"loadBalancerClass": "example.com/lb"}));
    assert!(world.settle().is_empty());
}

#[tokio::test]
async fn an_invalid_pool_keeps_its_last_valid_state() {
    let mut world = World::new();
    world.pool("p", &["172.30.0.240/30"]);
    world.service("a", json!({}), json!({}));
    world.settle();
    world.pool("p", &["172.31.0.0/33"]);
    world.service("b", json!({}), json!({}));
    assert_eq!(world.settle(), ["b: assign [\"172.30.0.241\"]"]);
    assert_eq!(
        world.warnings(),
        [
            "p: parsing address pool p: invalid CIDR \"172.31.0.0/33\"; the last valid configuration stays in use"
        ]
    );
    world.pool("p", &["172.31.0.0/30"]);
    assert_eq!(
        world.settle(),
        ["a: assign [\"172.31.0.0\"]", "b: assign [\"172.31.0.1\"]"]
    );
    assert_eq!(world.warnings(), [""; 0]);
}

#[tokio::test]
async fn services_keep_their_addresses_after_a_restart() {
    let mut world = World::new();
    for (name, ip) in [("b", "172.30.0.240"), ("c", "172.30.0.241")] {
        world.specs.insert(
            name.to_string(),
            (
                json!({}),
                json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"]}),
            ),
        );
        let record = Record {
            addresses: vec![ip.parse().unwrap()],
            ..Record::default()
        };
        world.store(name, &record);
    }
    world.service("a", json!({}), json!({}));
    world.pool("p", &["172.30.0.240-172.30.0.250"]);
    assert_eq!(
        world.settle(),
        [
            "a: assign [\"172.30.0.242\"]",
            "b: record the pool p",
            "c: record the pool p"
        ]
    );
}

#[tokio::test]
async fn an_invalid_pool_after_a_restart_takes_no_address_away() {
    let mut world = World::new();
    let held = json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"]});
    world.specs.insert("a".to_string(), (json!({}), held));
    let record = Record {
        addresses: vec!["172.30.0.240".parse().unwrap()],
        ..Record::default()
    };
    world.store("a", &record);
    world.pool("p", &["172.30.0.240/99"]);
    world.pool("q", &["172.30.0.250/32"]);
    world.service("b", json!({}), json!({}));
    assert_eq!(world.settle(), ["b: assign [\"172.30.0.250\"]"]);
}

#[tokio::test]
async fn overlapping_pools_do_not_affect_others() {
    let mut world = World::new();
    world.pool("a", &["172.30.0.220-172.30.0.221"]);
    world.pool("b", &["172.30.0.221-172.30.0.240"]);
    world.pool("third", &["172.30.0.250/32"]);
    for (name, pool) in [("x", "third"), ("y", "a"), ("z", "b")] {
        world.service(name, json!({"metallb.io/address-pool": pool}), json!({}));
    }
    let overlap = "CIDR \"172.30.0.221-172.30.0.240\" in pool \"b\" overlaps with already defined CIDR \
                   \"172.30.0.220-172.30.0.221\" of pool \"a\"";
    assert_eq!(
        world.settle(),
        [
            "x: assign [\"172.30.0.250\"]".to_string(),
            "y: assign [\"172.30.0.220\"]".to_string(),
            format!("z: keep the address; report: pool \"b\" assigns no new addresses: {overlap}"),
        ]
    );
}

#[tokio::test]
async fn no_service_gets_the_address_of_a_node() {
    let mut world = World::new();
    world.pool("p", &["172.30.0.11-172.30.0.13"]);
    world.service("a", json!({}), json!({}));
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.11\"]"]);
    for (name, address) in [("n1", "172.30.0.11"), ("n2", "172.30.0.12")] {
        let metadata = world.meta(name);
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        let node = serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap();
        world.hear(Event::Node(Change::Apply(Arc::new(node))));
    }
    world.service("b", json!({}), json!({}));
    world.service(
        "c",
        json!({"metallb.io/loadBalancerIPs": "172.30.0.12"}),
        json!({}),
    );
    assert_eq!(
        world.settle(),
        [
            "b: assign [\"172.30.0.13\"]",
            "c: keep the address; report: 172.30.0.12 is the address of node \"n2\"",
        ]
    );
    let warnings = world.warnings();
    assert!(
        warnings
            .iter()
            .any(|text| text.starts_with("a: 172.30.0.11 is also the address of node \"n1\"")),
        "{warnings:?}"
    );
    assert_eq!(warnings.len(), 3, "{warnings:?}");
}

#[tokio::test]
async fn the_older_form_gives_addresses_too() {
    let mut world = World::new();
    let text =
        "address-pools:\n- {name: default, protocol: layer2, addresses: [172.30.0.240-172.30.0.250]}\n";
    let object =
        json!({"metadata": {"name": "config", "namespace": "metallb-system"}, "data": {"config": text}});
    world.hear(Event::ConfigMap(Change::Apply(Arc::new(
        serde_json::from_value(object).unwrap(),
    ))));
    world.service("a", json!({}), json!({}));
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.240\"]"]);
}

#[tokio::test]
async fn a_guest_leaves_statuses_of_other_controllers_alone() {
    for is_guest in [true, false] {
        let mut world = World::with(is_guest);
        world.pool("a", &["172.30.0.240/30"]);
        let foreign = Record {
            addresses: vec!["198.51.100.7".parse().unwrap()],
            ..Record::default()
        };
        for (name, type_) in [("cloud", "LoadBalancer"), ("former", "ClusterIP")] {
            world.service(name, json!({}), json!({"type": type_}));
            world.store(name, &foreign);
        }
        world.service("new", json!({}), json!({}));
        let plans = world.settle();
        let own = plans.iter().filter(|plan| plan.starts_with("new: ")).count();
        assert_eq!(own, 1, "{plans:?}");
        assert_eq!(plans.len(), if is_guest { 1 } else { 3 }, "{plans:?}");
    }
}

/// TCP and UDP on one address, in the wrong order.
#[tokio::test]
async fn a_service_that_begins_to_share_lets_others_in() {
    let mut world = World::new();
    world.pool("p", &["192.0.2.21-192.0.2.22"]);
    let spec = |protocol: &str| json!({"loadBalancerIP": "192.0.2.21", "ports": [{"port": 53, "protocol": protocol}]});
    let shared = json!({"metallb.io/allow-shared-ip": "dns"});
    world.service("tcp", json!({}), spec("TCP"));
    world.service("udp", shared.clone(), spec("UDP"));
    assert_eq!(world.settle().len(), 2);
    world.service("tcp", shared, spec("TCP"));
    assert_eq!(world.settle(), ["udp: assign [\"192.0.2.21\"]"]);
}

#[tokio::test]
async fn an_address_left_for_another_pool_goes_to_a_waiting_service() {
    let mut world = World::new();
    world.pool("c", &["192.0.2.1/32"]);
    world.pool("d", &["192.0.2.9/32"]);
    let pool = |name: &str| json!({"metallb.io/address-pool": name});
    world.service("a", pool("c"), json!({}));
    world.service("b", pool("c"), json!({}));
    world.settle();
    world.service("a", pool("d"), json!({}));
    assert_eq!(
        world.settle(),
        ["a: assign [\"192.0.2.9\"]", "b: assign [\"192.0.2.1\"]"]
    );
}

#[tokio::test]
async fn prefer_dual_stack_gets_both_families_where_possible() {
    let mut world = World::new();
    world.pool("a", &["192.0.2.1-192.0.2.9"]);
    world.pool("b", &["198.51.100.1-198.51.100.9", "fd00::1-fd00::9"]);
    let dual = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "ipFamilyPolicy": "PreferDualStack"});
    world.service("both", json!({}), dual.clone());
    assert_eq!(world.settle(), ["both: assign [\"198.51.100.1\" \"fd00::1\"]"]);
    world.service("later", json!({}), json!({}));
    world.service("named", json!({"metallb.io/address-pool": "b"}), json!({}));
    world.settle();
    world.service("later", json!({}), dual.clone());
    world.service("named", json!({"metallb.io/address-pool": "b"}), dual);
    assert_eq!(
        world.settle(),
        ["named: assign [\"198.51.100.2\" \"fd00::2\"]"],
        "the pool of the first address has no other family"
    );
    world.pool("a", &["192.0.2.1-192.0.2.9", "fd00:a::1-fd00:a::1"]);
    assert_eq!(world.settle(), ["later: assign [\"192.0.2.1\" \"fd00:a::1\"]"]);
}

#[tokio::test]
async fn a_pool_that_is_closed_to_a_service_takes_its_address_back() {
    let mut world = World::new();
    world.pool("a", &["192.0.2.1-192.0.2.9"]);
    world.service("web", json!({}), json!({}));
    world.settle();
    let mut metadata = world.meta("a");
    metadata["namespace"] = json!("metallb-system");
    let spec = json!({"addresses": ["192.0.2.1-192.0.2.9"], "serviceAllocation": {"namespaces": ["other"]}});
    let pool = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    world.hear(Event::Pool(Change::Apply(Arc::new(pool))));
    assert_eq!(
        world.settle(),
        ["web: remove the address; report: no available IPs"]
    );
}

/// Its address stays its own until the request is valid.
#[tokio::test]
async fn nobody_gets_the_address_of_a_service_with_an_invalid_request() {
    let mut world = World::new();
    world.pool("a", &["192.0.2.1-192.0.2.2"]);
    world.service("web", json!({}), json!({}));
    world.settle();
    world.service("web", json!({"metallb.io/loadBalancerIPs": "x"}), json!({}));
    world.service("new", json!({}), json!({}));
    let plans = world.settle();
    assert_eq!(plans[0], "new: assign [\"192.0.2.2\"]", "{plans:?}");
}
