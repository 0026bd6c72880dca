//! LoadBalancer addresses, their pools and their announcement.

use serde_json::{Value, json};

use super::world::{ADDRESS, World, metadata};
use crate::catalogue::FindingId::*;

fn with_pending_service(namespace: &str, name: &str) -> World {
    let service = json!({
        "metadata": metadata(namespace, name),
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
    });
    let world = World::healthy()
        .with("/services/0/spec/type", json!("ClusterIP"))
        .with("/services/0/status", json!({}));
    world.with("/pools", json!([])).with("/services/-", service)
}

#[test]
fn an_ingress_without_a_pool_works_at_the_nodes() {
    let found = with_pending_service("ingress-nginx", "ingress-nginx-controller")
        .assert_findings(&[IngressOnNodeAddresses], "the nodes' own addresses");
    assert!(!found[0].is_error());
    with_pending_service("default", "other")
        .assert_findings(&[AddressPending], "default/other has no LoadBalancer address");
}

fn with_announcer_state(state: Value) -> World {
    World::healthy().with(&format!("/n1/announcer/addresses/{ADDRESS}"), state)
}

fn with_unannounced_reason(name: &str) -> World {
    with_announcer_state(json!({"notAnnounced": {"name": name, "text": "no link"}}))
}

#[test]
fn addresses_that_clients_cannot_reach_are_errors() {
    with_announcer_state(json!({"foreign": {"mac": "02:00:00:00:00:07", "link": "eth0"}}))
        .assert_findings(&[AddressInUse], "02:00:00:00:00:07 on eth0");

    with_unannounced_reason("no_link")
        .assert_findings(&[AddressUnanswered], "no node announces it: n1 (no link)");

    for harmless in ["settling", "probing", "other_class"] {
        with_unannounced_reason(harmless).assert_findings(&[], "");
    }

    with_unannounced_reason("no_link")
        .with("/n3/announcer", Value::Null)
        .assert_findings(&[], "");
    World::healthy()
        .with("/advertisements", json!([]))
        .assert_findings(
            &[AddressNotAdvertised],
            "no L2Advertisement or BGPAdvertisement selects its pool",
        );
}

#[test]
fn node_selectors_are_not_blamed_before_a_node_has_registered() {
    let objects = World::healthy().view().objects;
    let services = objects.cluster.services.iter().map(AsRef::as_ref);
    assert!(objects.balancing.omissions(&[], services).is_empty());
}

#[test]
fn the_reason_of_the_elected_node_comes_first() {
    let lost = json!({"notAnnounced": {"name": "lost_election", "text": "n3 is elected"}});
    let elected = json!({"notAnnounced": {"name": "no_link", "text": "no link"}});

    World::healthy()
        .with(&format!("/n1/announcer/addresses/{ADDRESS}"), lost)
        .with(&format!("/n3/announcer/addresses/{ADDRESS}"), elected)
        .assert_findings(&[AddressUnanswered], "no node announces it: n3 (no link), n1 (");
}

#[test]
fn a_warning_about_a_pool_has_the_pool_as_its_object() {
    let pool = json!({"metadata": metadata("metallb-system", "bad"), "spec": {"addresses": ["nonsense"]}});
    let found = World::healthy()
        .with("/pools/-", pool)
        .assert_findings(&[PoolInvalid], "IPAddressPool metallb-system/bad: ");
    assert_eq!(found[0].object.to_string(), "IPAddressPool/metallb-system/bad");
}

fn with_pool_outside_network() -> World {
    World::healthy().in_another_network()
}

#[test]
fn a_pool_in_no_network_is_an_error_once_it_is_announced() {
    with_pool_outside_network().assert_findings(
        &[AddressOutsideNodeNetworks, PoolOutsideNodeNetworks],
        "in no node's network: the nodes are in 192.0.2.0/24",
    );

    let requested = with_pool_outside_network().with(
        &format!("/n2/announcer/addresses/{ADDRESS}/isRequested"),
        json!(true),
    );
    requested.assert_findings(&[PoolOutsideNodeNetworks], "lan");
    with_pool_outside_network()
        .with("/n3/host/hasUnnumberedLink", json!(true))
        .assert_findings(&[PoolOutsideNodeNetworks], "172.30.0.240-172.30.0.243");
    with_pool_outside_network()
        .with("/advertisements", json!([]))
        .assert_findings(&[AddressRouted], ADDRESS);
}

#[test]
fn with_bgp_peers_an_address_in_no_network_needs_an_advertisement() {
    let unadvertised = World::healthy()
        .in_another_network()
        .with("/advertisements", json!([]))
        .with("/n2/roles/bgp", json!({"ready": true}));
    unadvertised.assert_findings(&[AddressNotAdvertised], "create a BGPAdvertisement");

    let route = json!({"notAnnounced": {"name": "bgp_advertised", "text": "192.0.2.1"}});
    unadvertised
        .with(&format!("/n1/announcer/addresses/{ADDRESS}"), route)
        .assert_findings(&[], "");
}

#[test]
fn an_address_with_a_bgp_route_may_be_announced_in_no_network() {
    let route = json!({"name": "bgp_advertised", "text": "192.0.2.1"});
    for node in ["n1", "n2"] {
        // The selectors of a BGPAdvertisement have no name.
        let bgp = json!({"metadata": {"namespace": "metallb-system"}, "spec": {}});
        World::healthy()
            .in_another_network()
            .with("/advertisements/-", bgp)
            .with(
                &format!("/{node}/announcer/addresses/{ADDRESS}/notAnnounced"),
                route.clone(),
            )
            .assert_findings(&[], "");
    }
}

#[test]
fn an_address_in_the_nodes_subnet_needs_more_than_bgp() {
    let route = json!({"notAnnounced": {"name": "bgp_advertised", "text": "172.30.0.1"}});
    let bgp = json!({"metadata": {"namespace": "metallb-system"}, "spec": {}});

    with_announcer_state(route.clone())
        .with("/advertisements/-", bgp.clone())
        .assert_findings(&[], "");
    with_announcer_state(route)
        .with("/advertisements", json!([bgp]))
        .assert_findings(&[AddressNotOnLink], "only BGP advertises it");
}
