use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::metallb::bgp::Community;
use svcnet_runtime::Change;

use super::*;
use crate::view::Event;

fn list<K: DeserializeOwned>(objects: &[Value]) -> Change<K> {
    Change::Reset(
        objects
            .iter()
            .map(|object| Arc::new(serde_json::from_value(object.clone()).unwrap()))
            .collect(),
    )
}

fn object(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": NAMESPACE_METALLB, "name": name}, "spec": spec})
}

fn peer(name: &str, address: &str) -> Value {
    object(name, json!({"myASN": 1, "peerASN": 2, "peerAddress": address}))
}

/// Node n1, and a Service at 10.1.0.9 whose only endpoint is on n2.
fn view(policy: &str) -> View {
    let mut view = View::new("n1");
    view.observe(Event::Node(list(&[json!({"metadata": {"name": "n1"}})])));
    view.observe(Event::Pool(list(&[object(
        "pool",
        json!({"addresses": ["10.1.0.0/24"]}),
    )])));

    view.observe(Event::Service(list(&[json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
        "status": {"loadBalancer": {"ingress": [{"ip": "10.1.0.9"}]}},
    })])));
    view.observe(Event::Slice(list(&[json!({
        "metadata": {"namespace": "default", "name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.1.2"], "nodeName": "n2"}],
    })])));

    view
}

fn configuration(peers: &[Value], advertisements: &[Value]) -> Configuration {
    let mut bgp = Configuration::default();
    bgp.observe(Kind::Peer, list(peers));
    bgp.observe(Kind::Advertisement, list(advertisements));
    bgp
}

/// The prefixes of each session that has routes.
fn routes(desired: &Desired) -> BTreeMap<&str, BTreeSet<IpNet>> {
    let mut routes: BTreeMap<&str, BTreeSet<IpNet>> = BTreeMap::new();
    for name in desired.sessions.keys() {
        for prefix in desired.prefixes(name) {
            if desired.route(name, prefix).is_some() {
                routes.entry(name.as_str()).or_default().insert(prefix);
            }
        }
    }
    routes
}

fn prefixes(texts: &[&str]) -> BTreeSet<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn routes_follow_the_peers_the_family_and_the_traffic_policy() {
    let peers = [peer("a", "10.0.0.1"), peer("b", "10.0.0.2"), peer("c", "fd00::1")];
    let advertisements = [
        object("all", json!({})),
        object("wide", json!({"aggregationLength": 24, "peers": ["b"]})),
    ];
    let bgp = configuration(&peers, &advertisements);

    let desired = Desired::new(&view("Cluster"), &bgp, None);
    let expected = BTreeMap::from([
        ("a", prefixes(&["10.1.0.9/32"])),
        ("b", prefixes(&["10.1.0.0/24", "10.1.0.9/32"])),
    ]);
    assert_eq!(routes(&desired), expected);
    assert_eq!(desired.problems(), []);

    let local = Desired::new(&view("Local"), &bgp, None);
    assert_eq!(local.sessions.len(), 3);
    assert_eq!(routes(&local), BTreeMap::new());
    for address in local.addresses.values() {
        assert_eq!(address.peers, Err(NotAdvertised::NoLocalEndpoint));
    }

    let other_class = Desired::new(&view("Cluster"), &bgp, Some("other"));
    assert_eq!(routes(&other_class), BTreeMap::new());
}

fn desired(bgp: &Configuration) -> Desired {
    Desired::new(&view("Cluster"), bgp, None)
}

#[test]
fn invalid_changes_are_reported_and_keep_the_routes() {
    let mut bgp = configuration(
        &[peer("a", "10.0.0.1")],
        &[object("all", json!({"communities": ["vpn"]}))],
    );
    assert_eq!(
        routes(&desired(&bgp)),
        BTreeMap::new(),
        "the unknown community may be no-export"
    );
    assert!(
        desired(&bgp).problems()[0]
            .cause
            .contains("no Community defines \"vpn\"")
    );

    bgp.observe(
        Kind::Community,
        list(&[object(
            "c",
            json!({"communities": [{"name": "vpn", "value": "1:2"}]}),
        )]),
    );
    let valid = desired(&bgp);
    let prefix = "10.1.0.9/32".parse().unwrap();
    let route = valid.route("a", prefix).unwrap();
    assert_eq!(route.attributes.communities, [Community::Standard([1, 2])].into());

    bgp.observe(Kind::Community, list(&[]));
    bgp.observe(Kind::Peer, list(&[peer("a", "10.0.0.256")]));
    assert_eq!(desired(&bgp).sessions, valid.sessions);
    assert_eq!(desired(&bgp).route("a", prefix), Some(route));
    assert!(desired(&bgp).problems()[0].cause.contains("spec.peerAddress"));
}

#[test]
fn an_aggregate_never_attracts_addresses_outside_the_pool() {
    let bgp = configuration(
        &[peer("a", "10.0.0.1")],
        &[object("wide", json!({"aggregationLength": 8}))],
    );
    let desired = Desired::new(&view("Cluster"), &bgp, None);

    let expected = BTreeMap::from([("a", prefixes(&["10.1.0.9/32"]))]);
    assert_eq!(routes(&desired), expected);
    assert!(
        desired.problems()[0]
            .cause
            .contains("10.0.0.0/8 exceeds the pool")
    );
}

#[test]
fn only_advertised_destinations_are_attracted() {
    let advertisements = [
        object("all", json!({})),
        object("wide", json!({"aggregationLength": 24})),
    ];
    let bgp = configuration(&[peer("a", "10.0.0.1")], &advertisements);

    let expected = Attracted {
        addresses: [IpAddr::from([10, 1, 0, 9])].into(),
        aggregates: Vec::from_iter(prefixes(&["10.1.0.0/24"])),
        exits: BTreeSet::new(),
    };
    assert_eq!(desired(&bgp).attracted(), expected);
    assert_eq!(
        desired(&configuration(&[], &advertisements)).attracted(),
        Attracted::default()
    );
}

#[test]
fn a_stored_peer_with_as_trans_keeps_its_session_and_is_reported() {
    let spec = json!({
        "myASN": 23456,
        "peerASN": 2,
        "peerAddress": "10.0.0.1",
    });
    let desired = desired(&configuration(&[object("a", spec)], &[]));

    assert_eq!(desired.sessions.len(), 1);
    assert_eq!(desired.problems()[0].id, ProblemId::BgpAsnReserved);
}
