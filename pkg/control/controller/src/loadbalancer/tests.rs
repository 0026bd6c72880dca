use std::sync::Arc;

use serde_json::{Value, json};

use super::*;

mod fixed_point;
mod other_implementations;
mod reserved;

struct Fixture {
    controller: LoadBalancerController,
    marked: Vec<ObjectKey>,
    revision: u64,
    specs: BTreeMap<String, (Value, Value)>,
}

fn object_name(object: &ReportedObject) -> &str {
    match object {
        ReportedObject::Pool(key) | ReportedObject::Service(key) => &key.name,
        ReportedObject::ConfigMap => "the ConfigMap",
    }
}

impl Fixture {
    fn new() -> Self {
        Self::in_cluster(false)
    }

    /// In an external cluster, other controllers write statuses too.
    fn in_cluster(is_external_cluster: bool) -> Self {
        let controller = LoadBalancerController::new(Recorder::new("test").0, None, is_external_cluster);
        let mut fixture = Self {
            controller,
            marked: Vec::new(),
            revision: 0,
            specs: BTreeMap::new(),
        };

        fixture.observe(Event::Service(Change::Reset(vec![])));
        fixture.observe(Event::Namespace(Change::Reset(vec![])));
        fixture.observe(Event::ConfigMap(Change::Reset(vec![])));
        fixture.observe(Event::Pool(Change::Reset(vec![])));
        fixture.observe(Event::Node(Change::Reset(vec![])));
        assert!(
            !fixture.controller.is_synced(),
            "the reserved addresses are unknown"
        );

        fixture.observe(Event::Reserved(Change::Reset(vec![])));
        assert!(fixture.controller.is_synced());
        fixture
    }

    fn observe(&mut self, event: Event) {
        let marked = &mut self.marked;
        self.controller.observe(event, &mut |key| marked.push(key));
    }

    fn meta(&mut self, name: &str) -> Value {
        self.revision += 1;
        let revision = self.revision.to_string();
        json!({
            "name": name,
            "namespace": "default",
            "uid": format!("uid-{name}"),
            "resourceVersion": revision,
        })
    }

    fn store(&mut self, name: &str, record: &Record) {
        let (mut annotations, spec) = self.specs.get(name).cloned().unwrap();
        if let Some(pool) = &record.pool {
            annotations["metallb.io/ip-allocated-from-pool"] = json!(pool);
        }

        let mut metadata = self.meta(name);
        metadata["annotations"] = annotations;

        let ingress: Vec<Value> = record.addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let condition = record.refusal.as_ref().map(|reason| {
            let time = "2026-01-01T00:00:00Z";
            json!({
                "type": "svcnet.io/LoadBalancerAddress",
                "status": "False",
                "reason": "x",
                "message": reason,
                "lastTransitionTime": time,
            })
        });
        let conditions: Vec<Value> = condition.into_iter().collect();
        let status = json!({"loadBalancer": {"ingress": ingress}, "conditions": conditions});

        let object = json!({"metadata": metadata, "spec": spec, "status": status});
        self.observe(Event::Service(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn service(&mut self, name: &str, annotations: Value, overrides: Value) {
        let mut spec = json!({
            "type": "LoadBalancer",
            "clusterIPs": ["10.96.0.9"],
            "ports": [{"port": 80}],
        });
        spec.as_object_mut()
            .unwrap()
            .extend(overrides.as_object().unwrap().clone());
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
        self.observe(Event::Pool(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    /// The reported warnings that still hold.
    fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<String> = self
            .controller
            .reported
            .iter()
            .map(|warning| format!("{}: {}", object_name(&warning.object), warning.message))
            .collect();
        warnings.sort();
        warnings
    }

    /// Plans all marked keys and observes the result, as from a server. Returns the plans.
    fn run_until_idle(&mut self) -> Vec<String> {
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
    let mut fixture = Fixture::new();
    fixture.service("a", json!({}), json!({}));
    assert_eq!(
        fixture.run_until_idle(),
        ["a: keep the address; report: no available IPs"]
    );

    fixture.pool("p", &["172.30.0.240-172.30.0.241"]);
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.240\"]"]);

    fixture.service("b", json!({}), json!({}));
    fixture.service("c", json!({}), json!({}));
    assert_eq!(
        fixture.run_until_idle(),
        [
            "b: assign [\"172.30.0.241\"]",
            "c: keep the address; report: no available IPs"
        ]
    );

    fixture.service("a", json!({}), json!({"ports": [{"port": 81}]}));
    assert!(fixture.run_until_idle().is_empty());

    fixture.service("a", json!({}), json!({"type": "ClusterIP"}));
    assert_eq!(
        fixture.run_until_idle(),
        ["a: remove the address", "c: assign [\"172.30.0.240\"]"]
    );
}

#[tokio::test]
async fn an_address_follows_the_request() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.240-172.30.0.250"]);
    fixture.pool("q", &["172.31.0.0/28"]);

    fixture.service(
        "a",
        json!({"metallb.universe.tf/loadBalancerIPs": "172.30.0.245"}),
        json!({}),
    );
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.245\"]"]);

    fixture.service("a", json!({"metallb.io/address-pool": "q"}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.31.0.0\"]"]);

    fixture.service("a", json!({"metallb.io/address-pool": "none"}), json!({}));
    assert_eq!(
        fixture.run_until_idle(),
        ["a: remove the address; report: unknown pool \"none\""]
    );

    fixture.service(
        "a",
        json!({"metallb.io/address-pool": "q"}),
        json!({"loadBalancerIP": "172.30.0.240"}),
    );
    assert_eq!(
        fixture.run_until_idle(),
        [
            "a: keep the address; report: requested loadBalancer IP(s) [\"172.30.0.240\"] is not \
             compatible with requested address pool q"
        ]
    );

    fixture.service("b", json!({}), json!({"loadBalancerClass": "example.com/lb"}));
    assert!(fixture.run_until_idle().is_empty());
}

#[tokio::test]
async fn an_invalid_pool_keeps_its_last_valid_state() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.240/30"]);
    fixture.service("a", json!({}), json!({}));
    fixture.run_until_idle();

    fixture.pool("p", &["172.31.0.0/33"]);
    fixture.service("b", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["b: assign [\"172.30.0.241\"]"]);
    assert_eq!(
        fixture.warnings(),
        [
            "p: parsing address pool p: invalid CIDR \"172.31.0.0/33\"; the last valid configuration stays \
             in use"
        ]
    );

    fixture.pool("p", &["172.31.0.0/30"]);
    assert_eq!(
        fixture.run_until_idle(),
        ["a: assign [\"172.31.0.0\"]", "b: assign [\"172.31.0.1\"]"]
    );
    assert_eq!(fixture.warnings(), [""; 0]);
}

#[tokio::test]
async fn services_keep_their_addresses_after_a_restart() {
    let mut fixture = Fixture::new();
    for (name, ip) in [("b", "172.30.0.240"), ("c", "172.30.0.241")] {
        fixture.specs.insert(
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
        fixture.store(name, &record);
    }

    fixture.service("a", json!({}), json!({}));
    fixture.pool("p", &["172.30.0.240-172.30.0.250"]);
    assert_eq!(
        fixture.run_until_idle(),
        [
            "a: assign [\"172.30.0.242\"]",
            "b: record the pool p",
            "c: record the pool p"
        ]
    );
}

#[tokio::test]
async fn an_invalid_pool_after_a_restart_takes_no_address_away() {
    let mut fixture = Fixture::new();
    let spec = json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"]});
    fixture.specs.insert("a".to_string(), (json!({}), spec));
    let record = Record {
        addresses: vec!["172.30.0.240".parse().unwrap()],
        ..Record::default()
    };
    fixture.store("a", &record);

    fixture.pool("p", &["172.30.0.240/99"]);
    fixture.pool("q", &["172.30.0.250/32"]);
    fixture.service("b", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["b: assign [\"172.30.0.250\"]"]);
}

#[tokio::test]
async fn overlapping_pools_do_not_affect_others() {
    let mut fixture = Fixture::new();
    fixture.pool("a", &["172.30.0.220-172.30.0.221"]);
    fixture.pool("b", &["172.30.0.221-172.30.0.240"]);
    fixture.pool("third", &["172.30.0.250/32"]);

    for (name, pool) in [("x", "third"), ("y", "a"), ("z", "b")] {
        fixture.service(name, json!({"metallb.io/address-pool": pool}), json!({}));
    }

    let overlap = "CIDR \"172.30.0.221-172.30.0.240\" in pool \"b\" overlaps with already defined CIDR \
                   \"172.30.0.220-172.30.0.221\" of pool \"a\"";
    assert_eq!(
        fixture.run_until_idle(),
        [
            "x: assign [\"172.30.0.250\"]".to_string(),
            "y: assign [\"172.30.0.220\"]".to_string(),
            format!("z: keep the address; report: pool \"b\" assigns no new addresses: {overlap}"),
        ]
    );
}

#[tokio::test]
async fn no_service_gets_the_address_of_a_node() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.11-172.30.0.13"]);
    fixture.service("a", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.11\"]"]);

    for (name, address) in [("n1", "172.30.0.11"), ("n2", "172.30.0.12")] {
        let metadata = fixture.meta(name);
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        let node = serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap();
        fixture.observe(Event::Node(Change::Apply(Arc::new(node))));
    }

    fixture.service("b", json!({}), json!({}));
    fixture.service(
        "c",
        json!({"metallb.io/loadBalancerIPs": "172.30.0.12"}),
        json!({}),
    );
    assert_eq!(
        fixture.run_until_idle(),
        [
            "b: assign [\"172.30.0.13\"]",
            "c: keep the address; report: 172.30.0.12 is the address of node \"n2\"",
        ]
    );

    let warnings = fixture.warnings();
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
    let mut fixture = Fixture::new();
    let text =
        "address-pools:\n- {name: default, protocol: layer2, addresses: [172.30.0.240-172.30.0.250]}\n";
    let object = json!({
        "metadata": {"name": "config", "namespace": "metallb-system"},
        "data": {"config": text},
    });
    fixture.observe(Event::ConfigMap(Change::Apply(Arc::new(
        serde_json::from_value(object).unwrap(),
    ))));

    fixture.service("a", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.240\"]"]);
}

#[tokio::test]
async fn a_guest_leaves_statuses_of_other_controllers_alone() {
    for is_external_cluster in [true, false] {
        let mut fixture = Fixture::in_cluster(is_external_cluster);
        fixture.pool("a", &["172.30.0.240/30"]);

        let foreign = Record {
            addresses: vec!["198.51.100.7".parse().unwrap()],
            ..Record::default()
        };
        for (name, type_) in [("cloud", "LoadBalancer"), ("former", "ClusterIP")] {
            fixture.service(name, json!({}), json!({"type": type_}));
            fixture.store(name, &foreign);
        }

        fixture.service("new", json!({}), json!({}));

        let plans = fixture.run_until_idle();
        let own = plans.iter().filter(|plan| plan.starts_with("new: ")).count();
        assert_eq!(own, 1, "{plans:?}");
        assert_eq!(plans.len(), if is_external_cluster { 1 } else { 3 }, "{plans:?}");
    }
}

fn dns_spec(protocol: &str) -> Value {
    json!({
        "loadBalancerIP": "192.0.2.21",
        "ports": [{"port": 53, "protocol": protocol}],
    })
}

/// Two Services share one address for TCP and UDP, but get their annotations in the wrong order.
#[tokio::test]
async fn a_service_that_begins_to_share_lets_others_in() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["192.0.2.21-192.0.2.22"]);
    let shared = json!({"metallb.io/allow-shared-ip": "dns"});

    fixture.service("tcp", json!({}), dns_spec("TCP"));
    fixture.service("udp", shared.clone(), dns_spec("UDP"));
    assert_eq!(fixture.run_until_idle().len(), 2);

    fixture.service("tcp", shared, dns_spec("TCP"));
    assert_eq!(fixture.run_until_idle(), ["udp: assign [\"192.0.2.21\"]"]);
}

fn pool_annotation(name: &str) -> Value {
    json!({"metallb.io/address-pool": name})
}

#[tokio::test]
async fn an_address_left_for_another_pool_goes_to_a_waiting_service() {
    let mut fixture = Fixture::new();
    fixture.pool("c", &["192.0.2.1/32"]);
    fixture.pool("d", &["192.0.2.9/32"]);
    fixture.service("a", pool_annotation("c"), json!({}));
    fixture.service("b", pool_annotation("c"), json!({}));
    fixture.run_until_idle();

    fixture.service("a", pool_annotation("d"), json!({}));
    assert_eq!(
        fixture.run_until_idle(),
        ["a: assign [\"192.0.2.9\"]", "b: assign [\"192.0.2.1\"]"]
    );
}

#[tokio::test]
async fn prefer_dual_stack_gets_both_families_where_possible() {
    let mut fixture = Fixture::new();
    fixture.pool("a", &["192.0.2.1-192.0.2.9"]);
    fixture.pool("b", &["198.51.100.1-198.51.100.9", "fd00::1-fd00::9"]);
    let dual = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "ipFamilyPolicy": "PreferDualStack"});

    fixture.service("both", json!({}), dual.clone());
    assert_eq!(
        fixture.run_until_idle(),
        ["both: assign [\"198.51.100.1\" \"fd00::1\"]"]
    );

    fixture.service("later", json!({}), json!({}));
    fixture.service("named", json!({"metallb.io/address-pool": "b"}), json!({}));
    fixture.run_until_idle();

    fixture.service("later", json!({}), dual.clone());
    fixture.service("named", json!({"metallb.io/address-pool": "b"}), dual);
    assert_eq!(
        fixture.run_until_idle(),
        ["named: assign [\"198.51.100.2\" \"fd00::2\"]"],
        "the pool of the first address has no other family"
    );

    fixture.pool("a", &["192.0.2.1-192.0.2.9", "fd00:a::1-fd00:a::1"]);
    assert_eq!(
        fixture.run_until_idle(),
        ["later: assign [\"192.0.2.1\" \"fd00:a::1\"]"]
    );
}

#[tokio::test]
async fn a_pool_that_is_closed_to_a_service_takes_its_address_back() {
    let mut fixture = Fixture::new();
    fixture.pool("a", &["192.0.2.1-192.0.2.9"]);
    fixture.service("web", json!({}), json!({}));
    fixture.run_until_idle();

    let mut metadata = fixture.meta("a");
    metadata["namespace"] = json!("metallb-system");
    let spec = json!({
        "addresses": ["192.0.2.1-192.0.2.9"],
        "serviceAllocation": {"namespaces": ["other"]},
    });
    let pool = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    fixture.observe(Event::Pool(Change::Apply(Arc::new(pool))));

    assert_eq!(
        fixture.run_until_idle(),
        ["web: remove the address; report: no available IPs"]
    );
}

/// The Service keeps its address until the request is valid.
#[tokio::test]
async fn nobody_gets_the_address_of_a_service_with_an_invalid_request() {
    let mut fixture = Fixture::new();
    fixture.pool("a", &["192.0.2.1-192.0.2.2"]);
    fixture.service("web", json!({}), json!({}));
    fixture.run_until_idle();

    fixture.service("web", json!({"metallb.io/loadBalancerIPs": "x"}), json!({}));
    fixture.service("new", json!({}), json!({}));

    let plans = fixture.run_until_idle();
    assert_eq!(plans[0], "new: assign [\"192.0.2.2\"]", "{plans:?}");
}
