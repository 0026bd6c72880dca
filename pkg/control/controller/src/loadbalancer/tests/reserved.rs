//! Addresses that servers reserve, and requests for one of two families.

use super::*;

impl World {
    fn reserve(&mut self, entry: &str) {
        let metadata = json!({"namespace": "kube-system", "name": "svcnet-reserved-addresses"});
        let map = serde_json::from_value(json!({"metadata": metadata, "data": {"server": entry}})).unwrap();
        self.hear(Event::Reserved(Change::Apply(Arc::new(map))));
    }
}

#[tokio::test]
async fn an_existing_pool_gives_up_the_api_address_and_skips_servers() {
    let mut world = World::new();
    world.pool("p", &["172.30.0.10-172.30.0.20"]);
    world.service("a", json!({}), json!({}));
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.10\"]"]);

    world.reserve("api=172.30.0.10 server=172.30.0.11 later=unknown");
    assert_eq!(world.settle(), ["a: assign [\"172.30.0.12\"]"]);

    world.service("b", json!({}), json!({"loadBalancerIP": "172.30.0.10"}));
    assert_eq!(
        world.settle(),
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
        let mut world = World::new();
        world.pool("p", &["172.30.0.10-172.30.0.20"]);
        world.service("a", json!({}), json!({}));
        world.settle();

        world.reserve(entry);
        world.service("b", json!({}), json!({}));
        let plans = world.settle();
        assert!(
            matches!(&plans[..], [plan] if plan.starts_with("b: keep") && plan.contains(reason)),
            "{plans:?}"
        );

        world.reserve("");
        assert_eq!(world.settle(), ["b: assign [\"172.30.0.11\"]"]);
    }
}

#[tokio::test]
async fn a_service_that_prefers_two_families_may_request_one_address() {
    let mut world = World::new();
    world.pool("p", &["172.30.0.10-172.30.0.20", "fd30::/120"]);
    for (name, policy, address) in [
        ("a", "PreferDualStack", "172.30.0.15"),
        ("b", "PreferDualStack", "fd30::5"),
        ("c", "RequireDualStack", "172.30.0.16"),
    ] {
        let spec = json!({"clusterIPs": ["10.96.0.9", "fd00::9"], "ipFamilyPolicy": policy});
        world.service(name, json!({"metallb.io/loadBalancerIPs": address}), spec);
    }

    let plans = world.settle();
    assert_eq!(
        plans[..2],
        ["a: assign [\"172.30.0.15\"]", "b: assign [\"fd30::5\"]"]
    );
    assert!(
        matches!(&plans[2..], [plan] if plan.contains("does not match the ipFamily")),
        "{plans:?}"
    );
}
