use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::metallb::{IPAddressPool, L2Advertisement};
use svcnet_runtime::Change;

use super::*;
use crate::metrics::{AddressEvent, AddressMetrics};
use crate::view::Event;

fn object<K: DeserializeOwned>(value: Value) -> Change<K> {
    Change::Apply(Arc::new(serde_json::from_value(value).unwrap()))
}

fn service(name: &str, address: &str, spec: Value) -> Change<core::Service> {
    let mut service = json!({
        "metadata": {"namespace": "default", "name": name, "uid": "u"},
        "spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
    });
    service["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    object(service)
}

fn endpoint(service: &str, node: &str, conditions: Value) -> Change<EndpointSlice> {
    object(json!({
        "metadata": {
            "namespace": "default",
            "name": format!("{service}-{node}"),
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.1.2"], "nodeName": node, "conditions": conditions}],
    }))
}

fn node(name: &str, address: &str, labels: Value) -> Change<core::Node> {
    object(json!({
        "metadata": {"name": name, "labels": labels},
        "status": {
            "addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address}],
        },
    }))
}

fn pool(name: &str, range: &str) -> Change<IPAddressPool> {
    object(json!({
        "metadata": {"namespace": "metallb-system", "name": name, "labels": {"pool": name}},
        "spec": {"addresses": [range]},
    }))
}

fn advertisement(spec: Value) -> Change<L2Advertisement> {
    object(json!({"metadata": {"namespace": "metallb-system", "name": "l2"}, "spec": spec}))
}

/// Two nodes, a pool and its advertisement, and a Service with an endpoint on the other node.
fn view() -> View {
    let mut view = View::new("n1");
    view.observe(Event::Node(node(
        "n1",
        "172.30.0.11",
        json!({"kubernetes.io/hostname": "n1"}),
    )));
    view.observe(Event::Node(node("n2", "172.30.0.12", json!({}))));
    view.observe(Event::Pool(pool("first", "172.30.0.240-172.30.0.250")));
    view.observe(Event::Advertisement(advertisement(json!({}))));
    view.observe(Event::Service(service("web", "172.30.0.240", json!({}))));
    view.observe(Event::Slice(endpoint("web", "n2", json!({"ready": true}))));
    view
}

fn verdict_of(view: &View) -> Result<Links, NotAnnounced> {
    let desired = Desired::new(view, None);
    desired.addresses[&"172.30.0.240".parse::<IpAddr>().unwrap()]
        .verdict
        .clone()
}

#[test]
fn an_address_with_a_ready_endpoint_anywhere_is_announced_on_all_links() {
    let view = view();
    assert_eq!(verdict_of(&view), Ok(Links::All));

    let desired = Desired::new(&view, None);
    assert_eq!(desired.own, ["172.30.0.11".parse::<IpAddr>().unwrap()]);
    assert_eq!(desired.peers.len(), 1);
    assert_eq!(desired.peers["n2"], ["172.30.0.12".parse::<IpAddr>().unwrap()]);
}

#[test]
fn a_node_without_a_node_object_announces_nothing() {
    let mut view = view();
    view.observe(Event::Node(Change::Delete(Arc::new(core::Node {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
            name: Some("n1".to_string()),
            ..Default::default()
        },
        ..core::Node::default()
    }))));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::NodeUnknown));
}

#[test]
fn an_excluded_node_announces_nothing() {
    let mut view = view();
    let label = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    assert!(view.observe(Event::Node(node("n1", "172.30.0.11", label))));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::Excluded));
}

#[test]
fn services_of_other_classes_are_not_announced() {
    let mut view = view();
    view.observe(Event::Service(service(
        "web",
        "172.30.0.240",
        json!({"loadBalancerClass": "example.com/lb"}),
    )));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::OtherClass));

    let desired = Desired::new(&view, Some("example.com/lb"));
    assert!(desired.addresses.values().all(|a| a.verdict.is_ok()));
}

#[test]
fn without_pool_or_advertisement_nothing_is_announced() {
    let mut view = view();
    view.observe(Event::Service(service("web", "172.30.0.240", json!({}))));
    view.observe(Event::Advertisement(advertisement(
        json!({"ipAddressPools": ["second"]}),
    )));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::NoAdvertisement));

    view.observe(Event::Pool(Change::Reset(Vec::new())));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::NoPool));
}

#[test]
fn advertisements_select_pools_by_name_and_label_nodes_by_label_and_links_by_name() {
    let mut view = view();
    for (spec, expected) in [
        (json!({"ipAddressPools": ["first"]}), Ok(Links::All)),
        (
            json!({"ipAddressPoolSelectors": [{"matchLabels": {"pool": "first"}}]}),
            Ok(Links::All),
        ),
        (
            json!({"ipAddressPoolSelectors": [{"matchLabels": {"pool": "second"}}]}),
            Err(NotAnnounced::NoAdvertisement),
        ),
        (
            json!({"nodeSelectors": [{"matchLabels": {"kubernetes.io/hostname": "n2"}}]}),
            Err(NotAnnounced::NodeSelector),
        ),
        (
            json!({
                "nodeSelectors": [
                    {"matchLabels": {"kubernetes.io/hostname": "n2"}},
                    {
                        "matchExpressions": [{
                            "key": "kubernetes.io/hostname",
                            "operator": "In",
                            "values": ["n1"],
                        }],
                    },
                ],
            }),
            Ok(Links::All),
        ),
        (
            json!({"interfaces": ["eth1"]}),
            Ok(Links::Named(["eth1".to_string()].into())),
        ),
    ] {
        assert!(
            view.observe(Event::Advertisement(advertisement(spec.clone()))),
            "{spec}"
        );
        assert_eq!(verdict_of(&view), expected, "{spec}");
    }
}

fn labelled_service(exposure: &str) -> Change<core::Service> {
    object(json!({
        "metadata": {"namespace": "default", "name": "web", "labels": {"exposure": exposure}},
        "spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": [{"ip": "172.30.0.240"}]}},
    }))
}

#[test]
fn a_service_is_announced_where_an_advertisement_selects_it() {
    let mut view = view();
    let public = json!({"serviceSelectors": [{"matchLabels": {"exposure": "public"}}]});

    assert!(view.observe(Event::Advertisement(advertisement(public))));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::ServiceSelector));

    assert!(view.observe(Event::Service(labelled_service("public"))));
    assert_eq!(verdict_of(&view), Ok(Links::All));

    assert!(view.observe(Event::Service(labelled_service("private"))));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::ServiceSelector));
}

fn all_scores(view: &View) -> Vec<(Box<str>, i64)> {
    let desired = Desired::new(view, None);
    desired
        .addresses
        .values()
        .flat_map(|address| address.scores.clone())
        .collect()
}

#[test]
fn weights_follow_the_labels_of_nodes() {
    let mut view = view();
    let spec =
        json!({"preferredNodeSelectors": [{"weight": 70, "preference": {"matchLabels": {"zone": "a"}}}]});

    view.observe(Event::Advertisement(advertisement(spec)));
    assert!(all_scores(&view).is_empty());

    assert!(view.observe(Event::Node(node("n2", "172.30.0.12", json!({"zone": "a"})))));
    assert_eq!(all_scores(&view), [("n2".into(), 70)]);
}

#[test]
fn endpoints_must_serve() {
    for (conditions, expected) in [
        (json!({}), true),
        (json!({"ready": true}), true),
        (json!({"ready": false}), false),
        (
            json!({"ready": false, "serving": true, "terminating": true}),
            true,
        ),
        (
            json!({"ready": false, "serving": false, "terminating": true}),
            false,
        ),
    ] {
        let mut view = view();
        view.observe(Event::Slice(endpoint("web", "n2", conditions.clone())));

        let verdict = verdict_of(&view);
        let expected = if expected {
            Ok(Links::All)
        } else {
            Err(NotAnnounced::NoReadyEndpoint)
        };
        assert_eq!(verdict, expected, "{conditions}");
    }
}

#[test]
fn the_local_policy_needs_an_endpoint_on_this_node() {
    let mut view = view();
    view.observe(Event::Service(service(
        "web",
        "172.30.0.240",
        json!({"externalTrafficPolicy": "Local"}),
    )));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::LocalPolicyNoLocalEndpoint));

    assert!(view.observe(Event::Slice(endpoint("web", "n1", json!({"ready": true})))));
    assert_eq!(verdict_of(&view), Ok(Links::All));
}

#[test]
fn a_shared_address_is_announced_while_any_of_its_services_can_be() {
    let mut view = view();
    view.observe(Event::Service(service("api", "172.30.0.240", json!({}))));

    let desired = Desired::new(&view, None);
    let shared = &desired.addresses[&"172.30.0.240".parse::<IpAddr>().unwrap()];
    assert_eq!(shared.verdict, Ok(Links::All));
    assert_eq!(shared.services.len(), 2);
}

fn config_map(text: &str) -> Change<core::ConfigMap> {
    object(json!({"metadata": {"namespace": "metallb-system", "name": "config"}, "data": {"config": text}}))
}

#[test]
fn the_older_configuration_announces_too_and_an_invalid_one_changes_nothing() {
    let mut view = View::new("n1");
    view.observe(Event::Node(node("n1", "172.30.0.11", json!({}))));
    view.observe(Event::Service(service("web", "172.30.0.240", json!({}))));
    view.observe(Event::Slice(endpoint("web", "n2", json!({}))));

    let text = "address-pools:\n- {name: old, protocol: layer2, addresses: [172.30.0.240/28]}\n";
    assert!(view.observe(Event::ConfigMap(config_map(text))));
    assert_eq!(verdict_of(&view), Ok(Links::All));

    assert!(!view.observe(Event::ConfigMap(config_map("address-pools: 5"))));
    assert_eq!(verdict_of(&view), Ok(Links::All));

    assert!(view.observe(Event::ConfigMap(Change::Reset(Vec::new()))));
    assert_eq!(verdict_of(&view), Err(NotAnnounced::NoPool));
}

#[test]
fn reasons_have_a_label_and_a_text() {
    let lost_election = NotAnnounced::LostElection {
        owner: "n2".to_string(),
    };
    let in_use = NotAnnounced::AddressInUse {
        mac: [2; 6],
        node: None,
    };

    for (reason, label, text) in [
        (
            NotAnnounced::NoLink,
            "no_link",
            "no link is suitable for the announcement",
        ),
        (
            NotAnnounced::Settling,
            "settling",
            "waiting for heartbeats from peers",
        ),
        (lost_election, "lost_election", "node n2 announces it"),
        (
            in_use,
            "address_in_use",
            "02:02:02:02:02:02, which is not a node of the cluster, answers for it",
        ),
    ] {
        assert_eq!(reason.name(), label);
        assert_eq!(reason.to_string(), text);
    }
}

/// `own` and `other` are the Ready statuses of n1 and n2; `labels` are those of n2.
fn has_alternative(own: &str, other: &str, labels: Value, spec: Value) -> bool {
    let mut view = view();
    for (name, ready, labels) in [("n1", own, json!({})), ("n2", other, labels)] {
        view.observe(Event::Node(object(json!({
            "metadata": {"name": name, "labels": labels},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        }))));
    }
    view.observe(Event::Service(service("web", "172.30.0.240", spec)));

    let desired = Desired::new(&view, None);
    desired.addresses[&"172.30.0.240".parse::<IpAddr>().unwrap()].has_alternative
}

#[test]
fn a_node_that_is_not_ready_knows_whether_another_one_could_announce_an_address() {
    let excluded = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    let local = json!({"externalTrafficPolicy": "Local"});

    assert!(has_alternative("False", "True", json!({}), json!({})));
    assert!(!has_alternative("True", "True", json!({}), json!({})));
    assert!(!has_alternative("False", "Unknown", json!({}), json!({})));
    assert!(!has_alternative("False", "True", excluded, json!({})));
    assert!(!has_alternative("False", "True", json!({}), local));
}

#[test]
fn addresses_that_no_advertisement_selects_do_not_concern_layer_2() {
    let mut view = view();
    let before = Desired::new(&view, None);

    view.take_changes();

    for (name, address, is_affected) in [
        ("routed", "10.1.0.1", false),
        ("new", "172.30.0.241", true),
        ("web", "10.1.0.2", true),
    ] {
        view.observe(Event::Service(service(name, address, json!({}))));
        let changes = view.take_changes();
        assert_eq!(
            before.is_affected_by(&view, &changes.addresses),
            is_affected,
            "{name}"
        );
    }
}

/// The rendered metrics of 172.30.0.249.
fn series() -> Vec<String> {
    let text = svcnet_runtime::ops::series::render();
    let lines = text.lines().filter(|line| line.contains("172.30.0.249"));
    lines.map(str::to_string).collect::<Vec<_>>()
}

#[test]
fn the_series_of_an_address_go_with_its_services() {
    let address = "172.30.0.249".parse().unwrap();
    let mut view = view();

    view.observe(Event::Service(service("web", "172.30.0.249", json!({}))));
    view.observe(Event::Service(service("api", "172.30.0.249", json!({}))));
    let mut metrics = AddressMetrics::new("n1");
    metrics.announce(address, &Desired::new(&view, None).addresses[&address].services);
    metrics.count(address, AddressEvent::Request);
    assert_eq!(series().len(), 3);

    view.observe(Event::Service(service("api", "172.30.0.241", json!({}))));
    metrics.release(address);
    metrics.retain(&Desired::new(&view, None));
    let expected = [
        r#"metallb_layer2_requests_received{ip="172.30.0.249"} 1"#,
        r#"metallb_speaker_announced{service="default/web",protocol="layer2",node="n1",ip="172.30.0.249"} 0"#,
    ];
    assert_eq!(series(), expected);

    view.observe(Event::Service(Change::Reset(Vec::new())));
    metrics.retain(&Desired::new(&view, None));
    assert!(series().is_empty());
}
