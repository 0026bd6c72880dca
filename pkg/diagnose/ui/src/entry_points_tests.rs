use serde_json::{Value, from_value, json};

use super::*;

fn metadata(name: &str) -> Value {
    json!({"namespace": "shop", "name": name})
}

fn cluster() -> Cluster {
    let web = json!({
        "metadata": metadata("web"),
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80, "nodePort": 30080}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "fd00::9"}]}},
    });
    Cluster {
        services: vec![Arc::new(from_value(web).unwrap())],
        announcers: [("shop/web".to_string(), "n2".to_string())].into(),
        ..Cluster::default()
    }
}

/// What the dashboard shows of an entry point.
#[derive(Debug, Default, PartialEq)]
struct Shown<'a> {
    kind: EntryKind,
    label: &'a str,
    note: &'a str,
    target: Option<&'a str>,
    problem: Option<&'a str>,
}

fn shown(entry_points: &[EntryPoint]) -> Vec<Shown<'_>> {
    entry_points
        .iter()
        .map(|entry_point| Shown {
            kind: entry_point.kind,
            label: &entry_point.label,
            note: &entry_point.note,
            target: entry_point.target.as_deref(),
            problem: entry_point.problem.as_deref(),
        })
        .collect()
}

fn ingress_path(path: &str, service: &str, port: u16) -> Value {
    json!({
        "path": path,
        "pathType": "ImplementationSpecific",
        "backend": {"service": {"name": service, "port": {"number": port}}},
    })
}

/// An HTTPRoute that is attached to a ListenerSet, and routes to the Service of the same name.
fn listener_set_route(name: &str, set: &str) -> (RouteKind, Arc<DynamicObject>) {
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": metadata(name),
        "spec": {
            "parentRefs": [{"kind": "ListenerSet", "name": set}],
            "rules": [{"backendRefs": [{"name": name, "port": 80}]}],
        },
    });
    (RouteKind::Http, Arc::new(from_value(route).unwrap()))
}

#[test]
fn paths_and_addresses_lead_to_their_services() {
    let paths = [
        ingress_path("/api(/|$)(.*)", "web", 80),
        ingress_path("/old", "web", 81),
        ingress_path("/cart", "cart", 80),
    ];
    let spec = json!({
        "tls": [{"hosts": ["*.shop.test"]}],
        "rules": [{"host": "*.shop.test", "http": {"paths": paths}}],
    });

    let routing = Routing {
        ingresses: vec![Arc::new(
            from_value(json!({"metadata": metadata("in"), "spec": spec})).unwrap(),
        )],
        ..Routing::default()
    };

    let by_service = entry_points(&cluster(), &routing);
    assert_eq!(
        shown(&by_service["shop/web"]),
        [
            Shown {
                kind: EntryKind::Https,
                label: "*.shop.test/api(/|$)(.*)",
                target: Some("https://any.shop.test/api"),
                ..Shown::default()
            },
            Shown {
                kind: EntryKind::Https,
                label: "*.shop.test/old",
                target: Some("https://any.shop.test/old"),
                problem: Some("the Service shop/web has no port 81"),
                ..Shown::default()
            },
            Shown {
                kind: EntryKind::LoadBalancer,
                label: "[fd00::9]:80",
                note: "via n2",
                target: Some("[fd00::9]:80"),
                ..Shown::default()
            },
            Shown {
                kind: EntryKind::NodePort,
                label: "any node :30080",
                ..Shown::default()
            },
        ]
    );
    assert_eq!(
        shown(&by_service["shop/cart"]),
        [Shown {
            kind: EntryKind::Https,
            label: "*.shop.test/cart",
            target: Some("https://any.shop.test/cart"),
            problem: Some("the Service shop/cart does not exist"),
            ..Shown::default()
        }]
    );
}

#[test]
fn a_route_has_the_port_of_its_listener_and_hides_values_of_headers() {
    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": 8080, "hostname": "*.test"}]);
    let gateway = json!({"metadata": metadata("edge"), "spec": {"listeners": listeners}});
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": metadata("split"),
        "spec": {
            "parentRefs": [{"name": "edge"}],
            "hostnames": ["shop.test", "other.example"],
            "rules": [{
                "matches": [{
                    "path": {"type": "PathPrefix", "value": "/v2"},
                    "headers": [{"name": "x-key", "value": "hunter2"}],
                }],
                "backendRefs": [
                    {"name": "web", "port": 80, "weight": 3},
                    {"name": "next", "port": 80, "weight": 1},
                ],
            }],
        },
    });

    let routing = Routing {
        gateways: vec![Arc::new(from_value(gateway).unwrap())],
        routes: vec![(RouteKind::Http, Arc::new(from_value(route).unwrap()))],
        ..Routing::default()
    };

    let by_service = entry_points(&cluster(), &routing);
    assert_eq!(
        shown(&by_service["shop/next"]),
        [Shown {
            kind: EntryKind::Http,
            label: "shop.test:8080/v2",
            note: "25% header x-key",
            target: Some("http://shop.test:8080/v2"),
            problem: Some("the Service shop/next does not exist"),
        }]
    );
}

#[test]
fn a_route_of_a_listener_set_has_the_address_of_its_gateway() {
    let gateway = json!({
        "metadata": metadata("edge"),
        "spec": {"listeners": [{"name": "web", "protocol": "HTTP", "port": 80}]},
        "status": {"addresses": [{"value": "192.0.2.80"}]},
    });
    let listeners = json!([{"name": "team", "protocol": "HTTPS", "port": 8443, "hostname": "team.test"}]);
    let set = json!({
        "metadata": metadata("team"),
        "spec": {"parentRef": {"name": "edge"}, "listeners": listeners},
    });

    let routing = Routing {
        gateways: vec![Arc::new(from_value(gateway).unwrap())],
        listener_sets: vec![Arc::new(from_value(set).unwrap())],
        routes: vec![
            listener_set_route("web", "team"),
            listener_set_route("orphan", "missing"),
        ],
        ..Routing::default()
    };

    let by_service = entry_points(&cluster(), &routing);
    let attached = &by_service["shop/web"][0];
    assert_eq!(attached.kind, EntryKind::Https);
    assert_eq!(attached.label, "team.test:8443/");
    assert_eq!(attached.addresses, ["192.0.2.80"]);
    assert_eq!(by_service["shop/orphan"][0].origin, "HTTPRoute shop/orphan");
}

#[test]
fn the_addresses_of_nodes_lead_to_their_service() {
    let condition = json!({
        "type": svcnet_model::node_addresses::CONDITION,
        "status": "True",
        "reason": "",
        "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let web = json!({
        "metadata": metadata("web"),
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        "status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    });
    let node = json!({
        "metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]},
    });

    let cluster = Cluster {
        services: vec![Arc::new(from_value(web).unwrap())],
        nodes: vec![from_value(node).unwrap()],
        ..Cluster::default()
    };

    let entry_point = &entry_points(&cluster, &Routing::default())["shop/web"][0];
    assert_eq!(entry_point.label, "192.0.2.1:80");
    assert_eq!(entry_point.note, "via n1");

    let book = crate::address_book::AddressBook::of(&cluster);
    let service = book.find_service("192.0.2.1:80".parse().unwrap(), Protocol::Tcp);
    assert_eq!(service, Some(&ObjectKey::new("shop", "web")));
}

#[test]
fn the_note_of_an_ingress_names_its_entrance() {
    let class = json!({"metadata": {"name": "private"}, "spec": {"controller": "svcnet.io/entrance"}});
    let spec = json!({
        "ingressClassName": "private",
        "rules": [{"host": "shop.test", "http": {"paths": [ingress_path("/", "web", 80)]}}],
    });
    let ingress = json!({"metadata": metadata("in"), "spec": spec});
    let routing = Routing {
        ingresses: vec![Arc::new(from_value(ingress).unwrap())],
        classes: vec![Arc::new(from_value(class).unwrap())],
        ..Routing::default()
    };

    let by_service = entry_points(&cluster(), &routing);
    assert_eq!(by_service["shop/web"][0].note, "entrance private");
}
