//! Incremental updates give the tables, statuses and problems of a fresh computation, and visit only the
//! affected objects.

mod cluster;
mod objects;

use std::collections::HashSet;
use std::sync::Arc;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;

use self::cluster::{Cluster, deleted, object};
use self::objects::{Objects, slice};
use crate::routing::table::host_routes::HostRoutes;
use crate::routing::table::{Name, Route, Table};

#[test]
fn random_changes_give_the_result_of_a_fresh_computation() {
    let seeds = std::env::var("PROPTEST_CASES").map_or(10, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut objects = Objects(StdRng::seed_from_u64(seed));
        let mut cluster = Cluster::new();
        cluster.view.default_service = objects.pick(&[None, Some(ObjectKey::new("red", "a"))]);
        for _ in 0..30 {
            cluster.put(&objects.any());
        }
        cluster.put(&objects.gateway("infra/f"));
        cluster.put(&objects.gateway("infra/g"));
        cluster.put(&objects.listener_set());

        for _ in 0..40 {
            for _ in 0..objects.pick(&[0, 1, 1, 1, 2, 4]) {
                cluster.put(&objects.any());
            }
            cluster.sync();
            cluster.assert_equals_fresh_computation();
        }
    }
}

fn route(kind: &str, name: &str, host: &str, path: &str) -> Value {
    let rule = json!({"matches": [{"path": {"value": path}}], "backendRefs": [{"name": name, "port": 80}]});
    let spec = json!({"parentRefs": [{"name": "g"}], "hostnames": [host], "rules": [rule]});
    object(kind, &format!("d/{name}"), json!({"spec": spec}))
}

fn ingress(name: &str) -> Value {
    let spec = json!({
        "ingressClassName": "nginx",
        "rules": [{"host": format!("{name}.ingress.test")}],
        "defaultBackend": {"service": {"name": name, "port": {"number": 80}}},
    });
    object("Ingress", &format!("d/{name}"), json!({"spec": spec}))
}

/// The addresses in memory of the entries of a table.
fn entries(table: &Table) -> HashSet<*const Route> {
    let of_ingresses = table.names.iter().flat_map(|(_, name)| match name {
        Name::Serves(host) => &host.routes[..],
        Name::AliasOf(_) | Name::RedirectsTo(_) => &[],
    });
    let of_routes = table.gateway.by_hostname.values().flat_map(HostRoutes::iter);
    of_ingresses.chain(of_routes).map(std::ptr::from_ref).collect()
}

#[test]
fn common_changes_and_the_echo_of_their_statuses_visit_only_their_own_objects() {
    for hosts in ["NAME.test", "one.test"] {
        let mut cluster = Cluster::new();
        let listeners = json!([
            {"name": "http", "protocol": "HTTP", "port": 80},
            {"name": "tls", "protocol": "TLS", "port": 443, "tls": {"mode": "Passthrough"}},
        ]);
        let gateway = json!({
            "spec": {"gatewayClassName": "svcnet", "listeners": listeners},
            "status": {"addresses": [{"value": "192.0.2.1"}]},
        });
        cluster.put(&object("Gateway", "d/g", gateway));
        for name in (0..50).map(|number| format!("r{number}")) {
            cluster.put(&route(
                "HTTPRoute",
                &name,
                &hosts.replace("NAME", &name),
                &format!("/{name}"),
            ));
            cluster.put(&ingress(&name));
        }
        cluster.sync();
        cluster.sync();
        assert_eq!(entries(&cluster.desired.table).len(), 100);

        let host = hosts.replace("NAME", "new");
        let claims = json!({"data": {"claims": format!("{host} HTTPRoute/d/new")}});
        let mut with_address = ingress("other");
        with_address["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});

        for (object, visited, built) in [
            (object("Namespace", "new", json!({})), 0, 0),
            (route("HTTPRoute", "new", &host, "/new"), 1, 1),
            (object("ConfigMap", "kube-system/svcnet-names", claims), 0, 0),
            (
                object("Service", "d/new", json!({"spec": {"ports": [{"port": 80}]}})),
                1,
                1,
            ),
            (slice("d/new", "new", 1), 1, 1),
            (slice("d/unused", "unused", 1), 0, 0),
            (route("HTTPRoute", "new", &host, "/changed"), 1, 1),
            (deleted(route("HTTPRoute", "new", &host, "/")), 1, 0),
            (route("GRPCRoute", "new", &host, "/"), 1, 1),
            (route("TLSRoute", "new", &host, "/"), 1, 0),
            (route("TCPRoute", "new", &host, "/"), 1, 0),
            (ingress("other"), 1, 1),
            (with_address, 1, 0),
            (deleted(ingress("other")), 1, 0),
        ] {
            let published = cluster.desired.table.clone();
            let before = entries(&published);

            cluster.put(&object);
            let mut affected = cluster.sync();
            affected.add(cluster.sync());

            assert_eq!(
                affected.routes.len() + affected.ingresses.len(),
                visited,
                "{object}"
            );
            assert_eq!(
                entries(&cluster.desired.table).difference(&before).count(),
                built,
                "{object}"
            );
            assert_eq!(entries(&published), before, "requests still use this table");
            assert!(cluster.sync().is_empty(), "{object}");
        }
        cluster.assert_equals_fresh_computation();
    }
}

#[test]
fn an_ingress_affects_only_the_neighbors_that_depend_on_it() {
    const PLAIN: (&str, &str) = ("ssl-redirect", "false");
    const REDIRECT: (&str, &str) = ("permanent-redirect", "https://other.test/");

    let at = |name: &str, path: &str, (annotation, value): (&str, &str)| {
        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let paths = json!([{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]);
        let fields = json!({
            "metadata": {"annotations": {format!("nginx.ingress.kubernetes.io/{annotation}"): value}},
            "spec": {"ingressClassName": "nginx", "rules": [{"host": "one.test", "http": {"paths": paths}}]},
        });
        object("Ingress", &format!("d/{name}"), fields)
    };

    let mut cluster = Cluster::new();
    for (object, expected) in [
        (at("b", "/b", PLAIN), "b"),
        (at("c", "/c", PLAIN), "c"),
        (at("a", "/b", PLAIN), "a b"),
        (at("c", "/changed", PLAIN), "c"),
        (deleted(at("a", "/b", PLAIN)), "a b"),
        (at("a", "/b", ("canary", "true")), "a"),
        (at("b", "/b", REDIRECT), "a b"),
        (at("a", "/a/.*", ("allowlist-source-range", "192.0.2.0/24")), "a"),
        (at("c", "/c", ("use-regex", "true")), "a c"),
    ] {
        cluster.put(&object);
        let affected = cluster.sync().ingresses;

        let names: Vec<&str> = affected.iter().map(|key| key.name.as_str()).collect();
        assert_eq!(names.join(" "), expected, "{object}");
        cluster.assert_equals_fresh_computation();
    }
}

#[test]
fn a_recorded_claim_keeps_a_host_from_the_wildcard_of_a_tenant() {
    let mut cluster = Cluster::new();
    let listener = |hostname| json!({"name": "http", "protocol": "HTTP", "port": 80, "hostname": hostname});
    let spec = json!({
        "gatewayClassName": "svcnet",
        "listeners": [listener("")],
        "allowedListeners": {"namespaces": {"from": "All"}},
    });
    let status = json!({"addresses": [{"value": "192.0.2.1"}]});
    cluster.put(&object("Gateway", "d/g", json!({"spec": spec, "status": status})));
    let spec = json!({"parentRef": {"namespace": "d", "name": "g"}, "listeners": [listener("*.x.test")]});
    cluster.put(&object("ListenerSet", "tenant/s", json!({"spec": spec})));
    cluster.put(&route("HTTPRoute", "r", "a.x.test", "/"));

    for (claims, is_retained) in [("", false), ("a.x.test HTTPRoute/d/r", true), ("", false)] {
        cluster.put(&object(
            "ConfigMap",
            "kube-system/svcnet-names",
            json!({"data": {"claims": claims}}),
        ));
        cluster.sync();

        let route = cluster.desired.table.gateway.by_hostname["a.x.test"]
            .iter()
            .next()
            .unwrap();
        assert_eq!(
            route.gateway.as_ref().unwrap().shadowed_by.is_empty(),
            is_retained
        );
    }
}

#[test]
fn separate_updates_share_the_backend_of_a_service() {
    let mut cluster = Cluster::new();
    cluster.put(&object(
        "Service",
        "d/a",
        json!({"spec": {"ports": [{"port": 80}]}}),
    ));
    cluster.put(&slice("d/a", "a", 1));

    let [first, second] = ["a", "b"].map(|name| {
        let mut object = ingress(name);
        object["spec"]["defaultBackend"]["service"]["name"] = json!("a");
        cluster.put(&object);
        cluster.sync();
        cluster.desired.state.ingresses[&ObjectKey::new("d", name)].backends[0].clone()
    });
    assert!(Arc::ptr_eq(&first, &second));
}
