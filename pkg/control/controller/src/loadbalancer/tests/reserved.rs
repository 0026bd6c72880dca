//! Addresses that servers and nodes reserve, special addresses, and requests for one of two families.

use super::*;

impl Fixture {
    fn reserve(&mut self, entry: &str) {
        let metadata = json!({"namespace": "kube-system", "name": "svcnet-reserved-addresses"});
        let map = serde_json::from_value(json!({"metadata": metadata, "data": {"server": entry}})).unwrap();
        self.observe(Event::Reserved(Change::Apply(Arc::new(map))));
    }

    /// Applies the Node `n1`, with addresses by their type.
    fn node(&mut self, status: &[(&str, &str)], host_addresses: &str) {
        let mut metadata = self.meta("n1");
        metadata["annotations"] = json!({"svcnet.io/host-addresses": host_addresses});
        let addresses: Vec<Value> = status
            .iter()
            .map(|(type_, address)| json!({"type": type_, "address": address}))
            .collect();
        let node = json!({"metadata": metadata, "status": {"addresses": addresses}});
        self.observe(Event::Node(Change::Apply(Arc::new(
            serde_json::from_value(node).unwrap(),
        ))));
    }

    #[track_caller]
    fn assert_warning(&self, expected: &str) {
        let warnings = self.warnings();
        assert!(
            warnings.iter().any(|text| text.contains(expected)),
            "{warnings:?}"
        );
    }
}

#[tokio::test]
async fn other_addresses_of_a_node_are_skipped_and_a_service_that_has_one_keeps_it() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.20-172.30.0.29"]);
    fixture.service("a", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.20\"]"]);

    fixture.node(
        &[("ExternalIP", "172.30.0.21")],
        "172.30.0.20,nonsense,172.30.0.22",
    );
    fixture.service("b", json!({}), json!({}));
    fixture.service("c", json!({}), json!({"loadBalancerIP": "172.30.0.22"}));
    assert_eq!(
        fixture.run_until_idle(),
        [
            "b: assign [\"172.30.0.23\"]",
            "c: keep the address; report: 172.30.0.22 is the address of node \"n1\"",
        ]
    );
    fixture.assert_warning("a: 172.30.0.20 is also the address of node \"n1\"");

    fixture.node(&[], "");
    assert_eq!(fixture.run_until_idle(), ["c: assign [\"172.30.0.22\"]"]);
    assert_eq!(fixture.warnings(), [""; 0]);
}

#[tokio::test]
async fn a_node_reserves_only_a_few_addresses_of_the_pools() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.100-172.30.0.199"]);
    fixture.reserve("api=172.30.0.100");

    // Neither the API's address nor those outside the pool count.
    let all: Vec<String> = (0..=255).map(|host| format!("172.30.0.{host}")).collect();
    fixture.node(&[("InternalIP", "172.30.0.199")], &all.join(","));
    fixture.service("a", json!({}), json!({}));
    fixture.service("b", json!({}), json!({"loadBalancerIP": "172.30.0.199"}));
    assert_eq!(
        fixture.run_until_idle(),
        [
            "a: assign [\"172.30.0.108\"]",
            "b: keep the address; report: 172.30.0.199 is the address of node \"n1\"",
        ]
    );
    fixture.assert_warning(
        "p: node \"n1\" has more than 8 addresses in pools, and the others, such as 172.30.0.108",
    );
}

#[tokio::test]
async fn special_addresses_are_never_assigned() {
    for (range, special, purpose, first) in [
        (
            "0.0.0.0/30",
            "0.0.0.0",
            "the unspecified address",
            Some("0.0.0.1"),
        ),
        (
            "127.0.0.0-128.0.0.9",
            "127.0.0.1",
            "a loopback address",
            Some("128.0.0.0"),
        ),
        (
            "224.0.0.0/3",
            "239.255.255.255",
            "a multicast address",
            Some("240.0.0.0"),
        ),
        (
            "255.255.255.255/32",
            "255.255.255.255",
            "the broadcast address",
            None,
        ),
        ("::/128", "::", "the unspecified address", None),
        ("::/120", "::1", "a loopback address", Some("::2")),
        ("ff00::/8", "ff02::1", "a multicast address", None),
    ] {
        let cluster_ip = if range.contains(':') {
            "fd00::9"
        } else {
            "10.96.0.9"
        };

        let mut fixture = Fixture::new();
        fixture.pool("p", &[range]);
        fixture.service("a", json!({}), json!({"clusterIPs": [cluster_ip]}));
        fixture.service(
            "b",
            json!({}),
            json!({"clusterIPs": [cluster_ip], "loadBalancerIP": special}),
        );

        let automatic = match first {
            Some(first) => format!("a: assign [\"{first}\"]"),
            None => "a: keep the address; report: no available IPs".to_string(),
        };
        let plans = fixture.run_until_idle();
        assert!(plans[0].starts_with(&automatic), "{plans:?}");
        assert_eq!(
            plans[1..],
            [format!("b: keep the address; report: {special} is {purpose}")]
        );
        fixture.assert_warning(&format!("contains {purpose}"));
    }
}

#[tokio::test]
async fn a_service_keeps_a_special_address_from_an_earlier_release() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["127.0.1.0/24"]);
    fixture.service("a", json!({}), json!({}));
    let record = Record {
        addresses: vec![IpAddr::from([127, 0, 1, 5])],
        pool: Some("p".to_string()),
        ..Record::default()
    };
    fixture.store("a", &record);

    assert_eq!(fixture.run_until_idle(), [""; 0]);
    fixture.assert_warning("a: 127.0.1.5 is a loopback address");
}

#[tokio::test]
async fn an_existing_pool_gives_up_the_api_address_and_skips_servers() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.10-172.30.0.20"]);
    fixture.service("a", json!({}), json!({}));
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.10\"]"]);

    fixture.reserve("api=172.30.0.10 server=172.30.0.11 later=unknown");
    assert_eq!(fixture.run_until_idle(), ["a: assign [\"172.30.0.12\"]"]);

    fixture.service("b", json!({}), json!({"loadBalancerIP": "172.30.0.10"}));
    assert_eq!(
        fixture.run_until_idle(),
        ["b: keep the address; report: 172.30.0.10 is the address of the API (--api-address)"]
    );
}

#[tokio::test]
async fn a_pool_assigns_nothing_new_in_a_cluster_range_or_while_reservations_are_unknown() {
    for (entry, reason) in [
        ("pods=172.30.0.0/16", "overlaps with the pod range"),
        ("services=172.30.0.0/16", "overlaps with the Service range"),
        ("api=x", "the reserved addresses are unknown"),
    ] {
        let mut fixture = Fixture::new();
        fixture.pool("p", &["172.30.0.10-172.30.0.20"]);
        fixture.service("a", json!({}), json!({}));
        fixture.run_until_idle();

        fixture.reserve(entry);
        fixture.service("b", json!({}), json!({}));
        let plans = fixture.run_until_idle();
        assert!(
            matches!(&plans[..], [plan] if plan.starts_with("b: keep") && plan.contains(reason)),
            "{plans:?}"
        );

        fixture.reserve("");
        assert_eq!(fixture.run_until_idle(), ["b: assign [\"172.30.0.11\"]"]);
    }
}

#[tokio::test]
async fn a_service_that_prefers_two_families_may_request_one_address() {
    let mut fixture = Fixture::new();
    fixture.pool("p", &["172.30.0.10-172.30.0.20", "fd30::/120"]);
    for (name, policy, address) in [
        ("a", "PreferDualStack", "172.30.0.15"),
        ("b", "PreferDualStack", "fd30::5"),
        ("c", "RequireDualStack", "172.30.0.16"),
    ] {
        let spec = json!({"clusterIPs": ["10.96.0.9", "fd00::9"], "ipFamilyPolicy": policy});
        fixture.service(name, json!({"metallb.io/loadBalancerIPs": address}), spec);
    }

    let plans = fixture.run_until_idle();
    assert_eq!(
        plans[..2],
        ["a: assign [\"172.30.0.15\"]", "b: assign [\"fd30::5\"]"]
    );
    assert!(
        matches!(&plans[2..], [plan] if plan.contains("does not match the ipFamily")),
        "{plans:?}"
    );
}
