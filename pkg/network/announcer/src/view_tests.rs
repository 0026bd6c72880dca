use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

fn object<K: DeserializeOwned>(value: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn service(name: &str, kind: &str) -> Arc<core::Service> {
    object(json!({
        "metadata": {"namespace": "default", "name": name},
        "spec": {"type": kind},
        "status": {"loadBalancer": {"ingress": [{"ip": "172.30.0.240"}, {"hostname": "lb.example.com"}]}},
    }))
}

fn slice(name: &str, family: &str, endpoints: &[Value]) -> Arc<EndpointSlice> {
    object(json!({
        "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": family,
        "endpoints": endpoints,
    }))
}

fn web() -> ObjectKey {
    ObjectKey::new("default", "web")
}

fn serving_endpoints(view: &View, address: IpAddr) -> ServingEndpoints {
    view.serving_endpoints(&web(), address)
}

fn v4() -> IpAddr {
    "172.30.0.240".parse().unwrap()
}

fn v6() -> IpAddr {
    "2001:db8::1".parse().unwrap()
}

#[test]
fn only_services_with_addresses_are_kept_and_only_changes_matter() {
    let mut view = View::new("n1");
    assert!(!view.observe(Event::Service(Change::Apply(service("web", "ClusterIP")))));

    assert!(view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer")))));
    assert!(!view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer")))));
    assert_eq!(view.services.get(&web()).unwrap().addresses, [v4()]);

    assert!(view.observe(Event::Service(Change::Apply(service("web", "ClusterIP")))));
    assert!(view.services.is_empty());
}

#[test]
fn endpoints_count_by_family_and_node() {
    let mut view = View::new("n1");
    view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer"))));
    let remote = json!({"addresses": ["10.244.2.2"], "nodeName": "n2"});
    let local = json!({"addresses": ["10.244.1.2"], "nodeName": "n1"});

    assert!(view.observe(Event::Slice(Change::Apply(slice(
        "web-a",
        "IPv4",
        std::slice::from_ref(&remote)
    )))));
    assert_eq!(
        serving_endpoints(&view, v4()),
        ServingEndpoints {
            has_any: true,
            has_local: false,
            has_remote: true
        }
    );
    assert_eq!(serving_endpoints(&view, v6()), ServingEndpoints::default());

    assert!(view.observe(Event::Slice(Change::Apply(slice(
        "web-b",
        "IPv4",
        std::slice::from_ref(&local)
    )))));
    assert!(serving_endpoints(&view, v4()).has_local);

    let both = [local.clone(), remote.clone()];
    assert!(view.observe(Event::Slice(Change::Apply(slice("web-b", "IPv4", &both)))));

    let more = [local, remote.clone(), remote];
    assert!(
        !view.observe(Event::Slice(Change::Apply(slice("web-b", "IPv4", &more)))),
        "nothing relevant"
    );

    assert!(view.observe(Event::Slice(Change::Delete(slice("web-b", "IPv4", &more)))));
    assert!(!serving_endpoints(&view, v4()).has_local);

    assert!(view.observe(Event::Slice(Change::Apply(slice("web-a", "IPv4", &[])))));
    assert!(view.slices.is_empty());
}

/// `publishNotReadyAddresses` makes an endpoint ready that does not serve, and a terminating one serves
/// without being ready.
#[test]
fn an_endpoint_counts_if_it_is_ready_or_serving() {
    let cases = [
        (json!({"ready": true, "serving": false}), true),
        (
            json!({"ready": false, "serving": true, "terminating": true}),
            true,
        ),
        (json!({"ready": false, "serving": false}), false),
        (json!({"ready": false}), false),
        (json!({"ready": true}), true),
        (json!({}), true),
    ];

    for (conditions, is_serving) in cases {
        let mut view = View::new("n1");
        view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer"))));
        let endpoint = json!({"addresses": ["10.244.1.2"], "nodeName": "n1", "conditions": conditions});
        view.observe(Event::Slice(Change::Apply(slice("web-a", "IPv4", &[endpoint]))));

        let expected = ServingEndpoints {
            has_any: is_serving,
            has_remote: false,
            has_local: is_serving,
        };
        assert_eq!(serving_endpoints(&view, v4()), expected, "{conditions}");
    }
}

fn node_event(revision: &str, conditions: &[(&str, &str)]) -> Event {
    let conditions: Vec<Value> = conditions
        .iter()
        .map(|(kind, status)| json!({"type": kind, "status": status}))
        .collect();
    Event::Node(Change::Apply(object(json!({
        "metadata": {"name": "n1", "resourceVersion": revision},
        "status": {"conditions": conditions},
    }))))
}

#[test]
fn conditions_of_a_node_are_read_with_the_revision_of_their_last_change() {
    let cases = [
        (vec![("Ready", "True"), ("PodNetworkReady", "True")], None),
        (
            vec![("Ready", "True"), ("PodNetworkReady", "False")],
            Some(NodeFault::PodNetwork),
        ),
        (vec![("Ready", "Unknown")], Some(NodeFault::NotReady)),
        (
            vec![("Ready", "False"), ("NetworkUnavailable", "True")],
            Some(NodeFault::PodNetwork),
        ),
        (vec![("Ready", "False")], Some(NodeFault::NotReady)),
        (Vec::new(), None),
    ];

    let mut view = View::new("n1");
    for (revision, (conditions, fault)) in (1u64..).step_by(2).zip(cases) {
        assert!(view.observe(node_event(&revision.to_string(), &conditions)));
        assert!(!view.observe(node_event(&(revision + 1).to_string(), &conditions)));
        assert_eq!(view.own_node().unwrap().health, NodeHealth { fault, revision });
    }
}

#[test]
fn slices_of_other_services_are_stored() {
    let mut view = View::new("n1");
    let endpoint = json!({"addresses": ["10.244.2.2"], "nodeName": "n2"});
    assert!(!view.observe(Event::Slice(Change::Apply(slice("web-a", "IPv4", &[endpoint])))));

    view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer"))));
    assert!(serving_endpoints(&view, v4()).has_any);
}

#[test]
fn a_relist_replaces_everything() {
    let mut view = View::new("n1");
    view.observe(Event::Service(Change::Apply(service("web", "LoadBalancer"))));
    view.observe(Event::Service(Change::Reset(vec![service(
        "api",
        "LoadBalancer",
    )])));

    let keys: Vec<ObjectKey> = view.services.iter().map(|(key, _)| key.clone()).collect();
    assert_eq!(keys, [ObjectKey::new("default", "api")]);
}

fn pool(range: &str) -> Arc<IPAddressPool> {
    object(json!({
        "metadata": {"namespace": "metallb-system", "name": "first"},
        "spec": {"addresses": [range]},
    }))
}

#[test]
fn an_invalid_pool_keeps_its_last_valid_state() {
    let mut view = View::new("n1");
    assert!(view.observe(Event::Pool(Change::Apply(pool("172.30.0.240/28")))));
    assert!(!view.observe(Event::Pool(Change::Apply(pool("172.30.0.240/99")))));

    view.observe(Event::Pool(Change::Reset(vec![pool("nonsense")])));
    let pools = view.pools.iter().map(|(_, pool)| pool);
    let valid = Pool::read(&pool("172.30.0.240/28")).unwrap();
    assert_eq!(pools.collect::<Vec<_>>(), valid.iter().collect::<Vec<_>>());
}
