//! TCPRoutes and UDPRoutes: the endpoints that the kernel gets for each port. The lab's tests send packets
//! through them.

use serde_json::{Value, json};
use svcnet_ingress::gateway::attach::attach;
use svcnet_ingress::gateway::ports::gateway_ports;
use svcnet_ingress::gateway::services::{Kind, objects};
use svcnet_runtime::Index;

use super::condition::ConditionType::{Accepted, Programmed, ResolvedRefs};
use super::site::{Site, key, listener_status, site};

/// Runs a test for TCP and for UDP, with listeners `one` at port 1001 and `two` at 1002, and the kind of
/// their routes.
fn for_tcp_and_udp(test: impl Fn(&mut Site<'_>, &str) + Sync) {
    for protocol in ["TCP", "UDP"] {
        site(|s| {
            let ports = json!([
                {"name": "tcp", "port": 80},
                {"name": "udp", "port": 80, "protocol": "UDP"},
            ]);
            for name in ["a", "b"] {
                s.w.cluster.service(name, json!({"ports": ports}));
            }

            let rest = format!("protocol: {protocol}, allowedRoutes: {{namespaces: {{from: All}}}}");
            s.apply(
                "Gateway g",
                &format!("listeners: [{{name: one, port: 1001, {rest}}}, {{name: two, port: 1002, {rest}}}]"),
            );

            test(s, &format!("{protocol}Route"));
        });
    }
}

/// The objects of the Gateway, where `a` has two pods and `b` one.
fn planned(s: &Site<'_>, selected_kind: Kind) -> Vec<Value> {
    let mut pods = Index::default();
    for (name, addresses) in [("a", &["10.0.0.1", "10.0.0.2"][..]), ("b", &["10.0.0.3"])] {
        let slice = json!({
            "metadata": {
                "name": name,
                "namespace": "default",
                "labels": {"kubernetes.io/service-name": name},
            },
            "addressType": "IPv4",
            "endpoints": Vec::from_iter(addresses.iter().map(|address| json!({"addresses": [address]}))),
            "ports": [
                {"name": "tcp", "port": 8080, "protocol": "TCP"},
                {"name": "udp", "port": 8080, "protocol": "UDP"},
            ],
        });
        pods.set(key(name), serde_json::from_value(slice).unwrap());
    }

    let planned_objects = objects(&s.w.cluster.view, &[], &[], &pods).into_iter();
    planned_objects
        .filter(|((kind, _), _)| *kind == selected_kind)
        .map(|(_, object)| object)
        .collect()
}

/// A port of the Gateway, and a Service whose pods it forwards to.
#[derive(Debug, PartialEq)]
struct Target {
    port: u16,
    service: &'static str,
}

fn target(port: u16, service: &'static str) -> Target {
    Target { port, service }
}

fn targets(s: &Site<'_>) -> Vec<Target> {
    let mut targets = Vec::new();
    for slice in planned(s, Kind::EndpointSlice) {
        let (_, port) = slice["ports"][0]["name"]
            .as_str()
            .unwrap()
            .split_once('-')
            .unwrap();
        let first_pod = &slice["endpoints"][0]["addresses"][0];
        let service = if *first_pod == "10.0.0.1" { "a" } else { "b" };
        targets.push(target(port.parse().unwrap(), service));
    }

    targets
}

#[test]
fn routes_get_the_ports_of_the_listeners_that_they_name() {
    for_tcp_and_udp(|s, kind| {
        s.assert_conditions("Gateway g", &[Programmed.is_true()]);

        for (parent, expected) in [
            ("", vec![target(1001, "a"), target(1002, "a")]),
            ("port: 1002", vec![target(1002, "a")]),
            ("sectionName: one", vec![target(1001, "a")]),
            ("sectionName: two, port: 1002", vec![target(1002, "a")]),
        ] {
            s.apply(
                &format!("{kind} r"),
                &format!(
                    "parentRefs: [{{name: g, {parent}}}], rules: [{{backendRefs: [{{name: a, port: 80}}]}}]"
                ),
            );

            s.assert_conditions(
                &format!("{kind} r"),
                &[Accepted.is_true(), ResolvedRefs.is_true()],
            );
            assert_eq!(targets(s), expected);
        }
    });
}

#[test]
fn the_oldest_route_of_a_port_has_it() {
    for_tcp_and_udp(|s, kind| {
        s.apply(
            &format!("{kind} older"),
            "parentRefs: [{name: g, sectionName: one}], rules: [{backendRefs: [{name: a, port: 80}]}]",
        );
        s.apply(
            &format!("{kind} newer"),
            "rules: [{backendRefs: [{name: b, port: 80}]}]",
        );
        s.assert_conditions(&format!("{kind} newer"), &[Accepted.is_true()]);
        assert_eq!(
            s.listeners("Gateway g"),
            [
                listener_status("one", &[kind], 2),
                listener_status("two", &[kind], 1)
            ]
        );
        assert_eq!(targets(s), [target(1001, "a"), target(1002, "b")]);
    });
}

#[test]
fn missing_and_forbidden_backends_get_nothing() {
    for_tcp_and_udp(|s, kind| {
        let route = format!("{kind} team/r");
        s.apply(
            &route,
            "rules: [{backendRefs: [{name: a, namespace: default, port: 80}]}]",
        );
        s.assert_conditions(
            &route,
            &[
                Accepted.is_true(),
                ResolvedRefs.is_false().because("RefNotPermitted"),
            ],
        );
        assert_eq!(targets(s), []);

        s.grant(kind, "kind: Service");
        s.assert_conditions(&route, &[ResolvedRefs.is_true()]);
        assert_eq!(targets(s), [target(1001, "a"), target(1002, "a")]);

        s.revoke();
        assert_eq!(targets(s), []);

        s.grant(kind, "kind: Service");
        s.apply(
            &route,
            "rules: [{backendRefs: [{name: none, namespace: default, port: 80}]}]",
        );
        s.assert_conditions(
            &route,
            &[
                Accepted.is_true(),
                ResolvedRefs.is_false().because("BackendNotFound"),
            ],
        );
        assert_eq!(targets(s), []);
    });
}

#[test]
fn the_weight_of_a_backend_is_divided_among_its_pods() {
    for_tcp_and_udp(|s, kind| {
        for (a, b, weights, expected) in [
            (
                4,
                1,
                json!("10.0.0.1=26214, 10.0.0.2=26214, 10.0.0.3=13107"),
                vec![target(1001, "a"), target(1001, "b")],
            ),
            (
                1,
                1,
                json!("10.0.0.1=16383, 10.0.0.2=16383, 10.0.0.3=32767"),
                vec![target(1001, "a"), target(1001, "b")],
            ),
            (0, 1, Value::Null, vec![target(1001, "b")]),
        ] {
            let backends = format!("{{name: a, port: 80, weight: {a}}}, {{name: b, port: 80, weight: {b}}}");
            s.apply(
                &format!("{kind} r"),
                &format!("parentRefs: [{{name: g, port: 1001}}], rules: [{{backendRefs: [{backends}]}}]"),
            );
            assert_eq!(
                planned(s, Kind::Service)[0]["metadata"]["annotations"]["svcnet.io/weights"],
                weights
            );
            assert_eq!(targets(s), expected);
        }
    });
}

/// Applies the route for a port, with these Services and their weights.
fn weighted_route(s: &mut Site<'_>, kind: &str, port: u16, backends: &[(&str, u32)]) {
    let backends: Vec<String> = backends
        .iter()
        .map(|(name, weight)| format!("{{name: {name}, port: 80, weight: {weight}}}"))
        .collect();
    let backends = backends.join(", ");

    s.apply(
        &format!("{kind} r{port}"),
        &format!("parentRefs: [{{name: g, port: {port}}}], rules: [{{backendRefs: [{backends}]}}]"),
    );
}

/// The annotation with the weights of a port.
fn port_weights(s: &Site<'_>, kind: &str, port: u16) -> Value {
    let protocol = kind.trim_end_matches("Route").to_lowercase();
    let name = format!("weights.svcnet.io/{protocol}-{port}");
    planned(s, Kind::Service)[0]["metadata"]["annotations"][name].clone()
}

#[test]
fn each_route_of_a_gateway_has_its_own_weights() {
    for_tcp_and_udp(|s, kind| {
        weighted_route(s, kind, 1001, &[("a", 4), ("b", 1)]);
        weighted_route(s, kind, 1002, &[("a", 2), ("b", 3)]);

        let first = "10.0.0.1:8080=26214, 10.0.0.2:8080=26214, 10.0.0.3:8080=13107";
        let second = "10.0.0.1:8080=13107, 10.0.0.2:8080=13107, 10.0.0.3:8080=39321";
        assert_eq!(port_weights(s, kind, 1001), first);
        assert_eq!(port_weights(s, kind, 1002), second);

        weighted_route(s, kind, 1002, &[("b", 1), ("a", 2), ("b", 2)]);
        assert_eq!(
            port_weights(s, kind, 1002),
            second,
            "the weights of a repeated backend add up"
        );

        weighted_route(s, kind, 1002, &[("a", 1)]);
        assert_eq!(port_weights(s, kind, 1001), first);
        assert_eq!(port_weights(s, kind, 1002), "");
    });
}

fn listener(protocol: &str, port: u16) -> String {
    format!("listeners: [{{name: l, port: {port}, protocol: {protocol}}}]")
}

#[test]
fn without_a_pool_the_first_gateway_gets_a_free_port_of_the_nodes() {
    site(|s| {
        s.has_pool = false;
        s.apply("Gateway g", &listener("TCP", 5432));
        for (protocol, port, cause) in [
            ("TCP", 5432, "default/g claimed it first"),
            ("HTTP", 5432, "default/g claimed it first"),
            ("TCP", 443, "it is reserved for the ingress"),
            ("HTTP", 443, "it is reserved for the ingress"),
            ("HTTP", 11_000, "it is reserved for the ingress"),
            ("UDP", 30_053, "it is reserved for node ports"),
        ] {
            s.apply("Gateway h", &listener(protocol, port));
            s.assert_conditions(
                "Gateway h",
                &[Programmed.is_false().because("AddressNotAssigned")],
            );

            let message = format!(
                "without an address from a pool, the Gateway needs port {port} of the nodes, and {cause}"
            );
            assert_eq!(s.status("Gateway h")["conditions"][1]["message"], message);
        }

        s.apply("Gateway h", &listener("UDP", 5432));
        for gateway in ["Gateway g", "Gateway h"] {
            s.assert_conditions(gateway, &[Programmed.is_true()]);
            assert_eq!(s.status(gateway)["addresses"][0]["value"], "172.30.0.11");
        }

        let view = &s.w.cluster.view;
        let forwarded = gateway_ports(view, &attach(view)).forwarded;
        let forwarded: Vec<String> = forwarded.iter().map(ToString::to_string).collect();
        assert_eq!(
            forwarded,
            [
                "5432/TCP=default/svcnet-gateway-g",
                "5432/UDP=default/svcnet-gateway-h"
            ]
        );
    });
}
