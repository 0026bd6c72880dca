use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{endpoint_slice, node, pod, service};
use crate::types::{Family, Pod, Protocol};

fn object<K: DeserializeOwned>(spec: Value, status: Value) -> K {
    let object = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": spec, "status": status});
    serde_json::from_value(object).unwrap()
}

fn to_strings<T: ToString>(values: impl IntoIterator<Item = T>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

fn slice(endpoints: Value) -> EndpointSlice {
    let ports = json!([{"name": "dns", "port": 53, "protocol": "UDP"}, {"port": 80}, {"name": "any"}]);
    let slice = json!({"addressType": "IPv4", "ports": ports, "endpoints": endpoints});
    serde_json::from_value(slice).unwrap()
}

#[test]
fn an_endpoint_is_usable_if_it_is_ready_or_serves_while_it_terminates() {
    let cases = [
        (json!(null), true),
        (json!({}), true),
        (
            json!({"ready": true, "serving": true, "terminating": false}),
            true,
        ),
        // With `publishNotReadyAddresses`.
        (
            json!({"ready": true, "serving": false, "terminating": false}),
            true,
        ),
        (
            json!({"ready": false, "serving": true, "terminating": true}),
            true,
        ),
        (
            json!({"ready": false, "serving": false, "terminating": true}),
            false,
        ),
        (json!({"ready": false, "serving": true}), false),
        (json!({"ready": false}), false),
    ];

    for (conditions, is_usable) in cases {
        let slice = slice(json!([{"addresses": ["10.244.1.2"], "conditions": conditions}]));
        let endpoint = endpoint_slice::endpoints(&slice).next().unwrap();
        assert_eq!(endpoint.is_usable(), is_usable, "{conditions}");
    }
}

#[test]
fn addresses_may_have_the_older_notation() {
    let slice = slice(json!([{"addresses": ["010.0.0.1"]}]));
    assert_eq!(
        to_strings(endpoint_slice::endpoints(&slice).filter_map(|e| e.address())),
        ["10.0.0.1"]
    );

    let pod: Pod = object(
        json!({}),
        json!({"podIP": "010.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}),
    );

    assert_eq!(to_strings(pod::addresses(&pod)), ["10.0.0.1", "fd00::1"]);

    let node: Node = object(
        json!({"podCIDR": "10.244.1.7/24", "podCIDRs": ["010.244.1.0/24", "fd00:1::/64", "x"]}),
        json!({
            "addresses": [
                {"type": "Hostname", "address": "n1"},
                {"type": "ExternalIP", "address": "203.0.113.1"},
                {"type": "InternalIP", "address": "::ffff:192.0.2.1"},
                {"type": "InternalIP", "address": "2001:db8::1"},
            ],
        }),
    );

    assert_eq!(
        to_strings(node::pod_cidrs(&node)),
        ["10.244.1.0/24", "fd00:1::/64"]
    );
    assert_eq!(
        to_strings(node::internal_ips(&node)),
        ["192.0.2.1", "2001:db8::1"]
    );
    assert_eq!(
        to_strings(node::addresses(&node)),
        ["192.0.2.1", "2001:db8::1", "203.0.113.1"]
    );
}

#[test]
fn ports_have_a_protocol_and_a_number() {
    let slice = slice(json!([]));
    let ports: Vec<_> = endpoint_slice::ports(&slice).collect();
    assert_eq!(ports, [("dns", Protocol::Udp, 53), ("", Protocol::Tcp, 80)]);

    let ports = json!([
        {"port": 80, "targetPort": "http", "nodePort": 30080},
        {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 0, "nodePort": 0},
    ]);
    let service: Service = object(json!({"ports": ports}), json!({}));
    let ports: Vec<service::ServicePort<'_>> = service::ports(&service).collect();

    assert_eq!(ports[0].target, service::TargetPort::Name("http"));
    assert_eq!(ports[1].target, service::TargetPort::Number(53));
    assert_eq!(ports[0].node_port, Some(30080));
    assert_eq!(ports[1].node_port, None);
}

fn pod_in_phase(phase: &str) -> Pod {
    let spec = json!({
        "nodeName": "",
        "containers": [{"name": "web", "ports": [{"name": "http", "containerPort": 80}]}],
        "initContainers": [
            {"name": "first", "ports": [{"name": "first", "containerPort": 81}]},
            {"name": "side", "restartPolicy": "Always", "ports": [{"name": "side", "containerPort": 82}]},
        ],
    });
    object(spec, json!({"phase": phase, "podIP": "10.244.1.2"}))
}

#[test]
fn a_finished_pod_has_no_address_and_sidecars_have_ports() {
    for phase in ["Succeeded", "Failed"] {
        assert!(pod::addresses(&pod_in_phase(phase)).is_empty());
    }

    let running = pod_in_phase("Running");
    assert_eq!(to_strings(pod::addresses(&running)), ["10.244.1.2"]);
    assert_eq!(
        to_strings(pod::ports(&running).filter_map(|port| port.name)),
        ["http", "side"]
    );
    assert_eq!(pod::node_name(&running), None);
}

fn service_with_spec(spec: Value) -> Service {
    object(spec, json!({}))
}

#[test]
fn only_services_that_clients_connect_to_have_cluster_ips() {
    let dual_stack =
        service_with_spec(json!({"clusterIP": "10.96.0.9", "clusterIPs": ["fd00::9", "10.96.0.9"]}));
    assert_eq!(
        to_strings(service::cluster_ips(&dual_stack)),
        ["fd00::9", "10.96.0.9"]
    );
    assert_eq!(service::families(&dual_stack), [Family::V6]);

    let legacy = service_with_spec(json!({"clusterIP": "10.96.0.9"}));
    assert_eq!(to_strings(service::cluster_ips(&legacy)), ["10.96.0.9"]);

    let headless = service_with_spec(json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    assert!(service::is_headless(&headless));
    assert!(service::cluster_ips(&headless).next().is_none());

    let selector = json!({"app": "a"});
    let converted = json!({
        "type": "ExternalName",
        "externalName": "b.c",
        "clusterIP": "10.96.0.9",
        "selector": selector,
    });
    let external = service_with_spec(converted);
    assert_eq!(service::external_name(&external), Some("b.c"));
    assert!(service::cluster_ips(&external).next().is_none());
    assert!(service::selector(&external).is_none());
}

fn service_of_type(type_: &str) -> Service {
    let ingress = json!([
        {"ip": "192.0.2.9", "ipMode": "Proxy"},
        {"hostname": "lb.example.com"},
        {"ip": "192.0.2.10"},
    ]);
    object(
        json!({"type": type_}),
        json!({"loadBalancer": {"ingress": ingress}}),
    )
}

#[test]
fn a_service_of_another_type_has_no_load_balancer_address() {
    let load_balancer = service_of_type("LoadBalancer");

    assert_eq!(
        to_strings(service::load_balancer_ips(&load_balancer)),
        ["192.0.2.9", "192.0.2.10"]
    );
    assert_eq!(
        to_strings(service::proxied_load_balancer_ips(&load_balancer)),
        ["192.0.2.10"]
    );
    assert!(
        service::load_balancer_ips(&service_of_type("ClusterIP"))
            .next()
            .is_none()
    );
}
