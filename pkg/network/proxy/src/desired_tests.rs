use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use serde_json::json;
use svcnet_runtime::Change;

use super::*;
use crate::view::Skipped;

fn object<K: serde::de::DeserializeOwned>(object: serde_json::Value) -> Change<K> {
    Change::Apply(Arc::new(serde_json::from_value(object).unwrap()))
}

fn slice(service: &str, endpoints: serde_json::Value) -> Change<discovery::EndpointSlice> {
    let slice = json!({
        "metadata": {
            "namespace": "default",
            "name": format!("{service}-1"),
            "labels": { "kubernetes.io/service-name": service },
        },
        "addressType": "IPv4",
        "ports": [
            { "name": "", "port": 8080, "protocol": "TCP" },
            { "name": "dns", "port": 5353, "protocol": "UDP" },
        ],
        "endpoints": endpoints,
    });
    object(slice)
}

fn endpoint(ip: &str, node: &str, conditions: serde_json::Value) -> serde_json::Value {
    json!({ "addresses": [ip], "nodeName": node, "conditions": conditions })
}

fn ready_endpoint(ip: &str, node: &str) -> serde_json::Value {
    endpoint(ip, node, json!({ "ready": true, "serving": true }))
}

fn settings() -> Settings {
    Settings {
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
        node_local: vec!["10.96.0.10".parse().unwrap()],
        external_ranges: vec!["203.0.113.0/24".parse().unwrap()],
        ..Settings::default()
    }
}

fn web_service(spec: serde_json::Value) -> serde_json::Value {
    json!({ "metadata": { "namespace": "default", "name": "web" }, "spec": spec })
}

fn render_spec(spec: serde_json::Value, endpoints: serde_json::Value) -> String {
    render_service(web_service(spec), endpoints)
}

/// The frontends of `default/web`, a line each.
fn render_service(service: serde_json::Value, endpoints: serde_json::Value) -> String {
    let lines: Vec<String> = frontends_of(service, endpoints)
        .iter()
        .map(ToString::to_string)
        .collect();
    lines.join("\n")
}

/// The frontends of `default/web` on node `n1` in zone `a`.
fn frontends_of(service: serde_json::Value, endpoints: serde_json::Value) -> Vec<Frontend> {
    let mut view = View::new("n1");
    let mut dirty = BTreeSet::new();
    let node = json!({
        "metadata": { "name": "n1", "labels": { "topology.kubernetes.io/zone": "a" } },
        "status": { "addresses": [{ "type": "InternalIP", "address": "172.30.0.11" }] },
    });

    view.change_node(object(node), &mut dirty);
    view.change_services(object(service), &mut dirty);
    view.change_slices(slice("web", endpoints), &mut dirty);
    assert_eq!(dirty.len(), 1);

    frontends("default/web", &view, &settings())
}

/// Sets the Node's annotation, which must affect `default/web`.
fn set_ingress_ports(view: &mut View, ports: &str) {
    let node = json!({
        "metadata": {"name": "n1", "annotations": {"svcnet.io/ingress-ports": ports}},
    });
    let mut dirty = BTreeSet::new();

    view.change_node(object(node), &mut dirty);
    assert!(dirty.contains("default/web"), "{ports}");
}

fn node_ports(view: &View) -> Vec<u16> {
    let mut node_ports = Vec::new();
    for frontend in frontends("default/web", view, &settings()) {
        if let FrontendKey::NodePort { port, .. } = frontend.key {
            assert_eq!(frontend.outside, None, "any node's pods serve it");
            node_ports.push(port);
        }
    }
    node_ports
}

#[test]
fn a_port_that_the_ingress_forwards_is_a_node_port() {
    let mut view = View::new("n1");
    let mut dirty = BTreeSet::new();
    let port = json!({ "port": 22, "appProtocol": "svcnet.io/forwarded" });
    let spec = json!({ "clusterIPs": ["10.96.0.5"], "ports": [port], "externalTrafficPolicy": "Local" });
    view.change_services(object(web_service(spec)), &mut dirty);
    view.change_slices(
        slice("web", json!([ready_endpoint("10.244.1.2", "n2")])),
        &mut dirty,
    );

    set_ingress_ports(&mut view, "80,22/TCP=default/web");
    assert_eq!(node_ports(&view), [22]);

    set_ingress_ports(&mut view, "22,22/UDP=default/web,22/TCP=default/other");
    assert!(node_ports(&view).is_empty());
}

#[test]
fn each_address_and_port_becomes_a_frontend() {
    let spec = json!({
        "type": "LoadBalancer",
        "clusterIP": "10.96.1.1",
        "clusterIPs": ["10.96.1.1"],
        "externalIPs": ["203.0.113.7"],
        "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}],
    });

    assert_eq!(
        render_spec(
            spec,
            json!([
                ready_endpoint("10.244.1.5", "n1"),
                ready_endpoint("10.244.2.5", "n2")
            ])
        ),
        "10.96.1.1:80 tcp (default/web) to 10.244.1.5:8080 (local), 10.244.2.5:8080\n\
         203.0.113.7:80 tcp (default/web) to 10.244.1.5:8080 (local), 10.244.2.5:8080\n\
         ip node port 30080 tcp (default/web) to 10.244.1.5:8080 (local), 10.244.2.5:8080"
    );
}

fn node_port_spec(internal: &str) -> serde_json::Value {
    json!({
        "type": "NodePort",
        "clusterIP": "10.96.1.1",
        "clusterIPs": ["10.96.1.1"],
        "externalTrafficPolicy": "Local",
        "internalTrafficPolicy": internal,
        "ports": [{"port": 80, "nodePort": 30080}],
    })
}

#[test]
fn external_policy_local_applies_to_external_clients() {
    assert_eq!(
        render_spec(
            node_port_spec("Cluster"),
            json!([
                ready_endpoint("10.244.1.5", "n1"),
                ready_endpoint("10.244.2.5", "n2")
            ])
        ),
        "10.96.1.1:80 tcp (default/web) to 10.244.1.5:8080 (local), 10.244.2.5:8080\n\
         ip node port 30080 tcp (default/web) to 10.244.1.5:8080 (local), 10.244.2.5:8080; \
         external clients to 10.244.1.5:8080 (local)"
    );

    assert_eq!(
        render_spec(
            node_port_spec("Local"),
            json!([ready_endpoint("10.244.2.5", "n2")])
        ),
        "10.96.1.1:80 tcp (default/web) dropped: endpoints only on other nodes\n\
         ip node port 30080 tcp (default/web) to 10.244.2.5:8080; \
         external clients dropped: endpoints only on other nodes"
    );

    assert_eq!(
        render_spec(node_port_spec("Local"), json!([])),
        "10.96.1.1:80 tcp (default/web) refused: no endpoints\n\
         ip node port 30080 tcp (default/web) refused: no endpoints"
    );
}

fn cluster_ip_spec() -> serde_json::Value {
    json!({ "clusterIP": "10.96.1.1", "clusterIPs": ["10.96.1.1"], "ports": [{ "port": 80 }] })
}

#[test]
fn terminating_endpoints_serve_only_without_ready_ones() {
    let terminating = endpoint(
        "10.244.1.5",
        "n1",
        json!({ "ready": false, "serving": true, "terminating": true }),
    );
    let not_ready = endpoint("10.244.1.6", "n1", json!({ "ready": false, "serving": false }));

    assert_eq!(
        render_spec(cluster_ip_spec(), json!([terminating, not_ready])),
        "10.96.1.1:80 tcp (default/web) to 10.244.1.5:8080 (local)"
    );

    assert_eq!(
        render_spec(
            cluster_ip_spec(),
            json!([terminating, not_ready, ready_endpoint("10.244.2.5", "n2")])
        ),
        "10.96.1.1:80 tcp (default/web) to 10.244.2.5:8080"
    );

    assert_eq!(
        render_spec(cluster_ip_spec(), json!([not_ready])),
        "10.96.1.1:80 tcp (default/web) refused: no endpoints"
    );

    let unknown = endpoint("10.244.1.7", "n1", json!({}));
    assert_eq!(
        render_spec(cluster_ip_spec(), json!([unknown])),
        "10.96.1.1:80 tcp (default/web) to 10.244.1.7:8080 (local)"
    );
}

#[test]
fn session_affinity_has_a_timeout() {
    let spec = json!({
        "clusterIP": "10.96.1.1",
        "clusterIPs": ["10.96.1.1"],
        "sessionAffinity": "ClientIP",
        "ports": [{"port": 80}],
    });

    assert_eq!(
        render_spec(spec, json!([ready_endpoint("10.244.2.5", "n2")])),
        "10.96.1.1:80 tcp (default/web) to 10.244.2.5:8080; session affinity 10800 s"
    );
}

fn skip_reason(service: serde_json::Value) -> Skipped {
    let service: core::Service = serde_json::from_value(service).unwrap();
    Service::new(&service).unwrap_err()
}

#[test]
fn services_of_other_proxies_are_skipped() {
    assert_eq!(
        skip_reason(json!({ "spec": { "clusterIP": "None" } })),
        Skipped::Headless
    );
    assert_eq!(
        skip_reason(json!({ "spec": { "type": "ExternalName", "externalName": "a.b" } })),
        Skipped::ExternalName
    );
    assert_eq!(
        skip_reason(json!({ "spec": { "type": "ClusterIP" } })),
        Skipped::NoClusterIp
    );

    let other = json!({
        "metadata": { "labels": { "service.kubernetes.io/service-proxy-name": "x" } },
        "spec": { "clusterIP": "10.96.1.1" },
    });
    assert_eq!(skip_reason(other), Skipped::OtherProxy);

    let dns = json!({ "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "ports": [{ "port": 53 }] });
    assert_eq!(
        render_spec(dns, json!([ready_endpoint("10.244.2.5", "n2")])),
        "",
        "the node answers itself"
    );
}

/// Asserts that a ClusterIP with these endpoints forwards to the `expected` addresses.
fn assert_forwards_to(endpoints: serde_json::Value, expected: &[&str], case: &str) {
    let frontends = frontends_of(web_service(cluster_ip_spec()), endpoints);
    assert_eq!(frontends.len(), 1, "{case}");

    let actual: Vec<IpAddr> = frontends[0]
        .endpoints()
        .map(|endpoint| endpoint.at.ip())
        .collect();
    let expected: Vec<IpAddr> = expected.iter().map(|ip| ip.parse().unwrap()).collect();
    assert_eq!(actual, expected, "{case}");
}

fn hints(names: &[&str]) -> Vec<serde_json::Value> {
    names.iter().map(|name| json!({ "name": name })).collect()
}

fn hinted_endpoint(ip: &str, node: &str, zones: &[&str], nodes: &[&str]) -> serde_json::Value {
    let mut endpoint = ready_endpoint(ip, node);
    endpoint["hints"] = json!({ "forZones": hints(zones), "forNodes": hints(nodes) });
    endpoint
}

#[test]
fn topology_hints_apply_if_every_endpoint_has_one() {
    let a = "10.0.0.1";
    let b = "10.0.0.2";
    let c = "10.0.0.3";

    let endpoints = json!([
        hinted_endpoint(a, "n2", &["a"], &[]),
        hinted_endpoint(b, "n3", &["b", "a"], &[]),
        hinted_endpoint(c, "n4", &["b"], &[]),
    ]);
    assert_forwards_to(endpoints, &[a, b], "this zone");

    let endpoints = json!([
        hinted_endpoint(a, "n2", &["a"], &[]),
        hinted_endpoint(b, "n3", &["b"], &[]),
        ready_endpoint(c, "n4"),
    ]);
    assert_forwards_to(endpoints, &[a, b, c], "one has no hint");

    let endpoints = json!([
        hinted_endpoint(a, "n2", &["b"], &[]),
        hinted_endpoint(b, "n3", &["b"], &[]),
        hinted_endpoint(c, "n4", &["c"], &[]),
    ]);
    assert_forwards_to(endpoints, &[a, b, c], "no hint is for this zone");

    let endpoints = json!([
        hinted_endpoint(a, "n1", &["a"], &["n1"]),
        hinted_endpoint(b, "n3", &["a"], &["n3"]),
        hinted_endpoint(c, "n4", &["b"], &["n4"]),
    ]);
    assert_forwards_to(endpoints, &[a], "this node");

    let endpoints = json!([
        hinted_endpoint(a, "n2", &["a"], &["n2"]),
        hinted_endpoint(b, "n3", &["a"], &["n3"]),
        hinted_endpoint(c, "n4", &["b"], &["n4"]),
    ]);
    assert_forwards_to(endpoints, &[a, b], "a hint for this zone, but none for this node");

    let terminating = json!({ "ready": false, "serving": true, "terminating": true });
    let endpoints = json!([
        hinted_endpoint(a, "n2", &["a"], &[]),
        hinted_endpoint(b, "n3", &["b"], &[]),
        endpoint(c, "n4", terminating),
    ]);
    assert_forwards_to(endpoints, &[a], "a terminating endpoint needs no hint");
}

#[test]
fn policy_local_ignores_hints_and_falls_back_to_terminating_endpoints() {
    let spec = json!({
        "type": "NodePort",
        "clusterIP": "10.96.1.1",
        "clusterIPs": ["10.96.1.1"],
        "externalTrafficPolicy": "Local",
        "ports": [{"port": 80, "nodePort": 30080}],
    });
    let terminating = json!({ "ready": false, "serving": true, "terminating": true });

    assert_eq!(
        render_spec(
            spec,
            json!([
                endpoint("10.0.0.1", "n1", terminating),
                hinted_endpoint("10.0.0.2", "n2", &["a"], &[])
            ])
        ),
        "10.96.1.1:80 tcp (default/web) to 10.0.0.2:8080\n\
         ip node port 30080 tcp (default/web) to 10.0.0.2:8080; external clients to 10.0.0.1:8080 (local)"
    );
}

fn render_annotated(annotations: serde_json::Value) -> String {
    let mut first = ready_endpoint("10.0.0.1", "n1");
    first["targetRef"] = json!({ "kind": "Pod", "name": "web-0" });
    let mut second = ready_endpoint("10.0.0.2", "n2");
    second["zone"] = json!("b");
    let service = json!({
        "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
        "spec": {
            "clusterIP": "10.96.1.1",
            "clusterIPs": ["10.96.1.1"],
            "ports": [{"name": "dns", "port": 53, "protocol": "UDP"}],
        },
    });
    render_service(service, json!([first, second]))
}

#[test]
fn annotations_set_weights_and_schedulers() {
    assert_eq!(
        render_annotated(json!({ "svcnet.io/weights": "web-0=3", "svcnet.io/scheduler": "wrr" })),
        "10.96.1.1:53 udp (default/web:dns) to 10.0.0.1:5353 (local) weight 3, 10.0.0.2:5353; scheduler wrr"
    );

    assert_eq!(
        render_annotated(json!({ "svcnet.io/weights": "zone/b=0" })),
        "10.96.1.1:53 udp (default/web:dns) to 10.0.0.1:5353 (local); draining 10.0.0.2:5353",
        "weight zero drains the endpoint"
    );

    assert_eq!(
        render_annotated(json!({ "svcnet.io/weights": "zone/b=0, 10.0.0.1=0" })),
        "10.96.1.1:53 udp (default/web:dns) refused: no endpoints; draining 10.0.0.1:5353 10.0.0.2:5353"
    );

    assert_eq!(
        render_annotated(json!({
            "svcnet.io/weights": "web-0=3",
            "weights.svcnet.io/dns": "10.0.0.2=4, 10.0.0.2:5353=9, 10.0.0.1:1=7",
            "weights.svcnet.io/other": "web-0=5",
        })),
        "10.96.1.1:53 udp (default/web:dns) to 10.0.0.1:5353 (local), 10.0.0.2:5353 weight 9",
        "the weights of a port replace those of the Service"
    );

    let unweighted = "10.96.1.1:53 udp (default/web:dns) to 10.0.0.1:5353 (local), 10.0.0.2:5353";
    assert_eq!(
        render_annotated(json!({ "svcnet.io/weights": "zone/b", "svcnet.io/scheduler": "best" })),
        unweighted
    );
}

#[test]
fn external_addresses_must_be_allowed_and_source_ranges_include_the_balancer() {
    let service = json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.1.1",
            "clusterIPs": ["10.96.1.1"],
            "externalIPs": ["203.0.113.7", "198.51.100.1"],
            "loadBalancerSourceRanges": ["172.30.0.0/24"],
            "ports": [{"port": 80}],
        },
        "status": {
            "loadBalancer": {"ingress": [{"ip": "192.0.2.9"}, {"ip": "192.0.2.10", "ipMode": "Proxy"}]},
        },
    });

    assert_eq!(
        render_service(service, json!([ready_endpoint("10.0.0.1", "n2")])),
        "10.96.1.1:80 tcp (default/web) to 10.0.0.1:8080\n\
         192.0.2.9:80 tcp (default/web) to 10.0.0.1:8080; only clients in 172.30.0.0/24 192.0.2.9/32\n\
         203.0.113.7:80 tcp (default/web) to 10.0.0.1:8080"
    );
}

fn render_with_source_ranges(field: &[&str]) -> String {
    let service = json!({
        "metadata": {
            "namespace": "default",
            "name": "web",
            "annotations": {
                "service.beta.kubernetes.io/load-balancer-source-ranges": "172.30.0.0/24, 172.31.0.0/24",
            },
        },
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.1.1",
            "clusterIPs": ["10.96.1.1"],
            "loadBalancerSourceRanges": field,
            "ports": [{"port": 80}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}},
    });
    render_service(service, json!([ready_endpoint("10.0.0.1", "n2")]))
}

#[test]
fn the_annotation_restricts_clients_unless_the_field_does() {
    assert_eq!(
        render_with_source_ranges(&[]),
        "10.96.1.1:80 tcp (default/web) to 10.0.0.1:8080\n\
         192.0.2.9:80 tcp (default/web) to 10.0.0.1:8080; \
         only clients in 172.30.0.0/24 172.31.0.0/24 192.0.2.9/32"
    );

    assert_eq!(
        render_with_source_ranges(&["10.0.0.0/8"]),
        "10.96.1.1:80 tcp (default/web) to 10.0.0.1:8080\n\
         192.0.2.9:80 tcp (default/web) to 10.0.0.1:8080; only clients in 10.0.0.0/8"
    );
}
