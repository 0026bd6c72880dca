use serde_json::{Value, json};

use super::super::{OnNode, frontends};
use super::*;
use crate::config::Config;

fn service(name: &str, spec: &Value, status: &Value) -> Arc<core::Service> {
    let object = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec, "status": status});
    Arc::new(serde_json::from_value(object).unwrap())
}

fn endpoint(ip: &str, pod: &str, node: &str) -> Value {
    json!({
        "addresses": [ip],
        "conditions": {"ready": true},
        "nodeName": node,
        "targetRef": {"kind": "Pod", "name": pod},
    })
}

/// An endpoint of a manually managed slice, without pod and node.
fn manual_endpoint(ip: &str) -> Value {
    json!({"addresses": [ip], "conditions": {"ready": true}})
}

fn slice(service: &str, endpoints: &[Value]) -> Arc<EndpointSlice> {
    let object = json!({
        "metadata": {
            "namespace": "default",
            "name": format!("{service}-1"),
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": endpoints,
    });
    Arc::new(serde_json::from_value(object).unwrap())
}

/// Reports the frontends on port 443 as missing in the kernel.
fn is_programmed(key: FrontendKey) -> Option<bool> {
    Some(key.port() != 443)
}

fn render(services: &[Arc<core::Service>], slices: &[Arc<EndpointSlice>]) -> String {
    let config = Config::default();
    let on = OnNode {
        name: "n2",
        config: &config,
        node: None,
    };

    let frontends = frontends(on, services.to_vec(), slices.to_vec());
    let counted = Connections::default();
    let shown = show(&frontends, services, slices, Some(&counted), is_programmed);
    shown.iter().map(ToString::to_string).collect()
}

#[test]
fn a_service_is_shown_with_frontends_and_endpoints() {
    let spec = json!({
        "type": "LoadBalancer",
        "clusterIP": "10.104.3.7",
        "clusterIPs": ["10.104.3.7"],
        "externalTrafficPolicy": "Local",
        "sessionAffinity": "ClientIP",
        "loadBalancerSourceRanges": ["192.0.2.0/24"],
        "ports": [{"name": "http", "port": 80, "nodePort": 31853, "protocol": "TCP"}],
    });
    let status = json!({"loadBalancer": {"ingress": [{"ip": "172.30.0.200"}]}});

    let services = [service("web", &spec, &status)];
    let slices = [slice(
        "web",
        &[
            endpoint("10.244.1.2", "web1", "n2"),
            endpoint("10.244.2.2", "web2", "n3"),
        ],
    )];

    assert_eq!(
        render(&services, &slices),
        "\
default/web:http   session affinity 10800 s
  10.104.3.7:80/tcp     cluster IP
  172.30.0.200:80/tcp   load balancer   external clients: to local endpoints only   only clients in 192.0.2.0/24
  *:31853/tcp           node port       external clients: to local endpoints only
  -> 10.244.1.2:8080    web1 on n2 (here)   0 connections
  -> 10.244.2.2:8080    web2 on n3          0 connections
"
    );
}

fn local_spec(address: &str, port: u16) -> Value {
    json!({
        "clusterIP": address,
        "clusterIPs": [address],
        "internalTrafficPolicy": "Local",
        "ports": [{"name": "http", "port": port, "protocol": "TCP"}],
    })
}

#[test]
fn missing_endpoints_and_missing_rules_are_shown() {
    let none = Value::Null;
    let services = [
        service("empty", &local_spec("10.96.0.5", 80), &none),
        service("far", &local_spec("10.96.0.6", 443), &none),
    ];
    let slices = [slice("far", &[endpoint("10.244.2.2", "web2", "n3")])];

    assert_eq!(
        render(&services, &slices),
        "\
default/empty:http
  10.96.0.5:80/tcp   cluster IP      refused: no endpoints
default/far:http
  10.96.0.6:443/tcp   cluster IP      dropped: endpoints on other nodes only   NOT AS IT SHOULD BE IN THE KERNEL
"
    );
}

fn http_spec(ip: &str) -> Value {
    json!({"clusterIP": ip, "clusterIPs": [ip], "ports": [{"name": "http", "port": 80}]})
}

/// The order of the slices does not matter.
#[test]
fn manual_slices_do_not_hide_pods() {
    let services = [
        service("app", &http_spec("10.96.0.8"), &json!({})),
        service("other", &http_spec("10.96.0.9"), &json!({})),
    ];

    let manual = slice(
        "other",
        &[manual_endpoint("10.244.0.2"), manual_endpoint("10.244.0.3")],
    );
    let managed = slice("app", &[endpoint("10.244.0.2", "web1", "n1")]);

    for slices in [[managed.clone(), manual.clone()], [manual, managed]] {
        let targets = endpoint_slice::targets(slices.iter().map(AsRef::as_ref));
        let web1 = targets[&IpAddr::from([10, 244, 0, 2])];
        assert_eq!(web1.pod, Some("web1"));
        assert_eq!(web1.node, Some("n1"));

        let on = OnNode {
            name: "n2",
            config: &Config::default(),
            node: None,
        };
        let frontends = frontends(on, services.to_vec(), slices.to_vec());
        let mut shown = show(&frontends, &services, &slices, None, |_| None);

        let pod = json!({
            "metadata": {"name": "web2"},
            "spec": {"nodeName": "n3", "containers": []},
            "status": {"podIP": "10.244.0.3"},
        });
        name_pods(&mut shown, &[serde_json::from_value(pod).unwrap()]);

        let endpoints = shown.iter().flat_map(|service| &service.endpoints);
        let mut locations: Vec<String> = endpoints.map(EndpointSummary::location).collect();
        locations.sort();
        locations.dedup();
        assert_eq!(locations, ["web1 on n1", "web2 on n3"]);
    }
}
