//! Statuses stay within the limits of the CRDs, because Kubernetes rejects larger ones.

use serde_json::{Value, json};
use svcnet_ingress::gateway::CONTROLLER;
use svcnet_ingress::gateway::status::{Addresses, plan};
use svcnet_ingress::view::gateway::{GATEWAYS, Object, RouteKind};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Index;

use super::condition::ConditionType::Programmed;
use super::condition::conditions_at;
use super::{NOW, OBJECT, apply, gateway, http, to, written_status};
use crate::cluster::Cluster;

const OTHER_CONTROLLER: &str = "example.com/other";

fn store_status<T: Clone + PartialEq>(index: &mut Index<Object<T>>, name: &str, status: Value) {
    let key = ObjectKey::new("default", name);
    let mut object = index.get(&key).unwrap().clone();
    object.status = status;
    index.set(key, Some(object));
}

/// The text at a JSON pointer into each entry of a list.
fn texts<'a>(list: &'a Value, pointer: &str) -> Vec<&'a str> {
    let entries = list.as_array().unwrap().iter();
    entries
        .map(|entry| entry.pointer(pointer).unwrap().as_str().unwrap())
        .collect()
}

/// A cluster with these Gateways, and a route `r` from all of them to the Service `a`.
fn with_gateways(names: &[String]) -> Cluster {
    let mut cluster = gateway(http());
    let mut parents = Vec::new();
    for name in names {
        let spec = json!({"gatewayClassName": "svcnet", "listeners": http()});
        apply(&mut cluster, "Gateway", name, spec);
        parents.push(json!({"name": name}));
    }

    let spec = json!({"parentRefs": parents, "rules": [{"backendRefs": to("a")}]});
    apply(&mut cluster, "HTTPRoute", "r", spec);
    cluster
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:02}")).collect()
}

#[test]
fn a_gateway_lists_16_addresses_including_the_requested_one() {
    let shared: Vec<String> = (1..=20).map(|host| format!("192.0.2.{host}")).collect();
    let mut cluster = gateway(http());
    let spec = json!({
        "gatewayClassName": "svcnet",
        "listeners": http(),
        "addresses": [{"type": "IPAddress", "value": shared[19]}],
    });
    apply(&mut cluster, "Gateway", "g", spec);

    let addresses = Addresses {
        shared: &shared,
        nodes: &[],
        refused: &Default::default(),
    };
    let writes = plan(&cluster.view, addresses, NOW);
    let write = writes.iter().find(|write| write.resource == GATEWAYS).unwrap();

    let expected = [&shared[..15], &shared[19..]].concat();
    assert_eq!(texts(&write.status["addresses"], "/value"), expected);
    assert_eq!(conditions_at(&write.status, OBJECT)[1], Programmed.is_true());
}

fn ancestor(controller: &str, gateway: &str) -> Value {
    json!({
        "ancestorRef": {
            "group": "gateway.networking.k8s.io",
            "kind": "Gateway",
            "namespace": "default",
            "name": gateway,
        },
        "controllerName": controller,
        "conditions": [],
    })
}

#[test]
fn a_policy_lists_16_ancestors_and_displaces_none() {
    let gateways = numbered("g", 20);
    let mut cluster = with_gateways(&gateways);
    let spec = json!({
        "targetRefs": [{"group": "", "kind": "Service", "name": "a"}],
        "validation": {"hostname": "a.test", "wellKnownCACertificates": "System"},
    });
    apply(&mut cluster, "BackendTLSPolicy", "p", spec);
    let stored = json!({"ancestors": [ancestor(OTHER_CONTROLLER, "foreign"), ancestor(CONTROLLER, "g19")]});
    store_status(&mut cluster.view.gateway.tls_policies, "p", stored);

    let status = written_status(&cluster, "BackendTLSPolicy", "p").unwrap();

    let names = texts(&status["ancestors"], "/ancestorRef/name");
    assert_eq!(names.len(), 16);
    assert_eq!(names[0], "foreign");
    assert_eq!(names[1..15], gateways[..14]);
    assert_eq!(names[15], "g19");

    store_status(&mut cluster.view.gateway.tls_policies, "p", status);
    assert_eq!(written_status(&cluster, "BackendTLSPolicy", "p"), None);
}

#[test]
fn a_route_lists_32_parents_and_keeps_those_of_other_controllers() {
    let mut cluster = with_gateways(&numbered("g", 2));
    let foreign = numbered("foreign", 31);
    let mut stored = Vec::new();
    for name in &foreign {
        stored.push(json!({
            "parentRef": {"name": name},
            "controllerName": OTHER_CONTROLLER,
            "conditions": [],
        }));
    }
    let routes = cluster.view.gateway.routes_mut(RouteKind::Http);
    store_status(routes, "r", json!({"parents": stored}));

    let status = written_status(&cluster, "HTTPRoute", "r").unwrap();

    let names = texts(&status["parents"], "/parentRef/name");
    assert_eq!(names.len(), 32);
    assert_eq!(names[..31], foreign[..]);
    assert_eq!(names[31], "g00");

    store_status(cluster.view.gateway.routes_mut(RouteKind::Http), "r", status);
    assert_eq!(written_status(&cluster, "HTTPRoute", "r"), None);
}

#[test]
fn an_object_has_8_conditions_and_keeps_those_of_other_controllers() {
    let mut cluster = gateway(http());
    let foreign = numbered("example.com/C", 6);
    let stored: Vec<Value> = foreign
        .iter()
        .map(|type_| json!({"type": type_, "status": "True"}))
        .collect();
    store_status(
        &mut cluster.view.gateway.gateways,
        "g",
        json!({"conditions": stored}),
    );

    let status = written_status(&cluster, "Gateway", "g").unwrap();

    let types = texts(&status["conditions"], "/type");
    assert_eq!(types[..6], foreign[..]);
    assert_eq!(types[6..], ["Accepted", "Programmed"]);

    store_status(&mut cluster.view.gateway.gateways, "g", status);
    assert_eq!(written_status(&cluster, "Gateway", "g"), None);
}

#[test]
fn a_long_message_is_truncated() {
    let cluster = gateway(http());
    let service = ObjectKey::new("default", "svcnet-gateway-g");
    let addresses = Addresses {
        shared: &[],
        nodes: &[],
        refused: &[(service, "é".repeat(40_000))].into(),
    };

    let writes = plan(&cluster.view, addresses, NOW);
    let write = writes.iter().find(|write| write.resource == GATEWAYS).unwrap();

    let messages = texts(&write.status["conditions"], "/message");
    assert_eq!(messages[1].chars().count(), 32_768);
}
