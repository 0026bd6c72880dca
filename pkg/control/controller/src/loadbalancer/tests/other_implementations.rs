//! Manifests that were written for Cilium, kube-vip, k3s and old versions of MetalLB.

use super::*;

const CILIUM: &str = "lbipam.cilium.io/ips";
const KUBE_VIP: &str = "kube-vip.io/loadbalancerIPs";
const NAMESPACES: &str = "lbipam.cilium.io/sharing-cross-namespace";

fn with_pool() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["10.0.0.1-10.0.0.9", "fd00::1-fd00::9"]);
    fixture
}

fn port(number: u16) -> Value {
    json!({"ports": [{"port": number}]})
}

impl Fixture {
    /// Adds a Service as an earlier release has left it.
    fn existing(&mut self, name: &str, annotations: Value, from_spec: Option<&str>, record: &Record) {
        let spec = json!({
            "type": "LoadBalancer",
            "clusterIPs": ["10.96.0.9"],
            "loadBalancerIP": from_spec,
            "ports": [{"port": 80}],
        });
        self.specs.insert(name.to_string(), (annotations, spec));
        self.store(name, record);
    }

    fn node_at(&mut self, name: &str, address: &str) {
        let node = json!({
            "metadata": {"name": name},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]},
        });
        self.observe(Event::Node(Change::Apply(Arc::new(
            serde_json::from_value(node).unwrap(),
        ))));
    }

    /// Plans a Service in another namespace.
    fn plan_in(&mut self, namespace: &str, annotations: Value, port: u16) -> String {
        let mut metadata = self.meta("web");
        metadata["namespace"] = json!(namespace);
        metadata["annotations"] = annotations;
        let spec = json!({
            "type": "LoadBalancer",
            "clusterIPs": ["10.96.0.9"],
            "ports": [{"port": port}],
        });

        let service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        self.observe(Event::Service(Change::Apply(Arc::new(service))));
        self.controller
            .plan(&ObjectKey::new(namespace, "web"))
            .unwrap()
            .to_string()
    }
}

#[tokio::test]
async fn each_annotation_requests_addresses_and_a_newer_claim_waits() {
    for annotation in [CILIUM, "io.cilium/lb-ipam-ips", KUBE_VIP] {
        let mut fixture = with_pool();
        let dual_stack = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "loadBalancerIP": "10.0.0.5"});
        fixture.service("old", json!({annotation: "10.0.0.5, fd00::5"}), dual_stack);
        assert_eq!(
            fixture.run_until_idle(),
            [r#"old: assign ["10.0.0.5" "fd00::5"]"#]
        );

        fixture.service("new", json!({annotation: "10.0.0.5"}), json!({}));
        let plans = fixture.run_until_idle();
        assert_eq!(plans.len(), 1, "{plans:?}");
        assert!(
            plans[0].starts_with("new: keep the address; report: "),
            "{plans:?}"
        );
    }
}

#[tokio::test]
async fn an_upgrade_moves_no_service_but_an_edit_does() {
    let mut fixture = with_pool();
    let record = Record {
        addresses: vec!["10.0.0.1".parse().unwrap()],
        pool: Some("p".to_string()),
        refusal: None,
    };
    fixture.existing("web", json!({CILIUM: "10.0.0.5"}), None, &record);
    assert_eq!(fixture.run_until_idle(), [""; 0]);

    fixture.service("web", json!({CILIUM: "10.0.0.5"}), port(81));
    fixture.pool("q", &["10.0.1.0/30"]);
    assert_eq!(fixture.run_until_idle(), [""; 0]);

    fixture.service("web", json!({CILIUM: "10.0.0.6"}), json!({}));
    assert_eq!(fixture.run_until_idle(), [r#"web: assign ["10.0.0.6"]"#]);
}

#[tokio::test]
async fn metallbs_annotation_takes_precedence_and_dhcp_is_refused() {
    let mut fixture = with_pool();
    fixture.service(
        "a",
        json!({CILIUM: "10.0.0.5", "metallb.io/loadBalancerIPs": "10.0.0.7"}),
        json!({}),
    );
    fixture.service("b", json!({KUBE_VIP: "0.0.0.0"}), json!({}));

    let plans = fixture.run_until_idle();
    assert_eq!(plans[0], r#"a: assign ["10.0.0.7"]"#);
    assert!(plans[1].ends_with("DHCP are not supported"), "{plans:?}");
}

#[tokio::test]
async fn sharing_across_namespaces_needs_the_consent_of_both() {
    let shared = r#"assign ["10.0.0.5"]"#;
    let requests = [
        json!({CILIUM: "10.0.0.5", "io.cilium/lb-ipam-sharing-key": "k"}),
        json!({KUBE_VIP: "10.0.0.5"}),
    ];

    for request in requests {
        for (first, second, namespace, is_shared) in [
            ("", "", "default", true),
            ("", "", "other", false),
            ("", "*", "other", false),
            ("other", "", "other", false),
            ("third, other", "default", "other", true),
            ("*", "*", "other", true),
        ] {
            let mut fixture = with_pool();
            let mut annotations = request.clone();
            annotations[NAMESPACES] = json!(first);
            fixture.service("a", annotations.clone(), port(80));
            fixture.run_until_idle();

            annotations[NAMESPACES] = json!(second);
            let plan = fixture.plan_in(namespace, annotations, 81);
            assert_eq!(
                plan == shared,
                is_shared,
                "{first:?} {second:?} {namespace}: {plan}"
            );
        }
    }
}

#[tokio::test]
async fn the_address_of_a_node_is_served_there_unless_an_earlier_release_refused_it() {
    let mut fixture = with_pool();
    fixture.node_at("n1", "192.0.2.1");
    let refused = Record {
        refusal: Some(r#"["192.0.2.1"] is not allowed in config"#.to_string()),
        ..Record::default()
    };
    fixture.existing("old", json!({}), Some("192.0.2.1"), &refused);
    fixture.service("early", json!({}), json!({"loadBalancerIP": "192.0.2.2"}));
    let plans = fixture.run_until_idle();
    assert!(
        plans.iter().all(|plan| plan.contains("is not allowed in config")),
        "{plans:?}"
    );

    fixture.node_at("n2", "192.0.2.2");
    fixture.service("new", json!({}), json!({"loadBalancerIP": "192.0.2.1"}));
    for (name, moves_to_node) in [("old", false), ("early", true), ("new", true)] {
        let plan = fixture.controller.plan(&ObjectKey::new("default", name));
        assert_eq!(
            plan.is_some_and(|plan| plan.moves_to_node),
            moves_to_node,
            "{name}"
        );
    }
}

#[tokio::test]
async fn peers_in_the_legacy_config_map_are_reported() {
    let mut fixture = Fixture::new();
    let text = "peers: [{peer-address: 192.0.2.1, peer-asn: 64501, my-asn: 64500}]\n\
                address-pools: [{name: routed, protocol: bgp, addresses: [10.45.0.0/28]}]\n";
    let object = json!({
        "metadata": {"name": "config", "namespace": "metallb-system"},
        "data": {"config": text},
    });
    fixture.observe(Event::ConfigMap(Change::Apply(Arc::new(
        serde_json::from_value(object).unwrap(),
    ))));

    fixture.service("a", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), [r#"a: assign ["10.45.0.0"]"#]);
    assert!(fixture.warnings()[0].contains("BGP peers have no effect"));
}
