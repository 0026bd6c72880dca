//! Which rule serves a request.

use http::Method;
use serde_json::{Value, json};
use svcnet_ingress::inspect::explain::explain;

use super::{PARENT, apply, conditions, gateway, http, route, to};
use crate::cluster::Get;

fn path_match(value: &str) -> Value {
    json!({"path": {"value": value}})
}

fn version_match(value: &str) -> Value {
    json!({"headers": [{"name": "Version", "value": value}]})
}

#[test]
fn matches_of_one_route_and_across_routes() {
    let mut cluster = gateway(http());
    route(
        &mut cluster,
        "1",
        &["w.test", "v.test"],
        json!([{"matches": [path_match("/"), version_match("one")], "backendRefs": to("a")}]),
    );
    route(
        &mut cluster,
        "2",
        &["w.test"],
        json!([{"matches": [path_match("/v2"), version_match("two")], "backendRefs": to("b")}]),
    );

    let urls = [
        "http://w.test/",
        "http://w.test/v2",
        "http://w.test/v2/x",
        "http://w.test/v2x",
        "http://v.test/v2",
    ];
    assert_eq!(cluster.get(&urls), "a b b a a");
    assert_eq!(
        cluster.get(&["http://w.test:1234/v2", "http://x.test/", "https://w.test/"]),
        "b 404 404"
    );

    let desired = cluster.desired();
    let get_version = |value: &str| {
        Get::new(&desired, "http://w.test/")
            .header("version", value)
            .result()
    };

    assert_eq!(
        [get_version("one"), get_version("two"), get_version("Two")],
        ["a", "b", "a"]
    );
}

/// A rule for `/m` with the backend `a`, and one with extra conditions and the backend `b`.
fn rules_with(extra: Value) -> Value {
    let any = json!({"path": {"value": "/m"}});
    let mut all = any.clone();
    all.as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    json!([{"matches": [any], "backendRefs": to("a")}, {"matches": [all], "backendRefs": to("b")}])
}

fn outcome(rules: Value, build: fn(Get<'_>) -> Get<'_>) -> String {
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], rules);
    build(Get::new(&cluster.desired(), "http://w.test/m/x?k=v%20w")).result()
}

#[test]
fn the_most_specific_match_wins_whatever_the_order() {
    assert_eq!(
        outcome(rules_with(json!({"method": "POST"})), |get| get
            .method(Method::POST)),
        "b"
    );
    assert_eq!(outcome(rules_with(json!({"method": "POST"})), |get| get), "a");
    assert_eq!(
        outcome(
            rules_with(json!({"queryParams": [{"name": "k", "value": "v w"}]})),
            |get| get
        ),
        "b"
    );

    let pattern = json!({"headers": [{"name": "h", "type": "RegularExpression", "value": "a|b+"}]});
    assert_eq!(
        outcome(rules_with(pattern.clone()), |get| get.header("h", "bb")),
        "b"
    );
    assert_eq!(outcome(rules_with(pattern), |get| get.header("h", "bbc")), "a");
    assert_eq!(
        outcome(
            rules_with(json!({"path": {"type": "Exact", "value": "/m/x"}})),
            |get| { get }
        ),
        "b"
    );
    assert_eq!(
        outcome(
            rules_with(json!({"path": {"type": "RegularExpression", "value": "/m/[a-z]"}})),
            |get| get
        ),
        "b"
    );
}

fn listener(name: &str, hostname: &str) -> Value {
    json!({"name": name, "port": 80, "protocol": "HTTP", "hostname": hostname})
}

#[test]
fn requests_belong_to_the_most_specific_listener() {
    let mut cluster = gateway(json!([
        listener("bar", "bar.test"),
        listener("foo", "foo.bar.test"),
        listener("any", "*.bar.test"),
    ]));
    for (section, service) in [("bar", "a"), ("any", "b")] {
        let spec = json!({
            "parentRefs": [{"name": "g", "sectionName": section}],
            "rules": [{"backendRefs": to(service)}],
        });
        apply(&mut cluster, "HTTPRoute", section, spec);
    }

    let urls = [
        "http://bar.test",
        "http://baz.bar.test",
        "http://x.y.bar.test",
        "http://bar.example",
        "http://foo.bar.test",
    ];
    assert_eq!(cluster.get(&urls), "a b b 404 404");

    // Only the hostnames that a route has in common with a listener count.
    route(
        &mut cluster,
        "c",
        &["*.test", "x.example"],
        json!([{"matches": [{"path": {"value": "/c"}}], "backendRefs": to("a")}]),
    );
    assert_eq!(
        cluster.get(&["http://foo.bar.test/c", "http://x.example/c", "http://a.test/c"]),
        "a 404 404"
    );

    route(
        &mut cluster,
        "d",
        &["x.example"],
        json!([{"backendRefs": to("a")}]),
    );
    assert!(
        conditions(&cluster, "HTTPRoute", "d", PARENT)
            .starts_with("Accepted=False:NoMatchingListenerHostname")
    );
}

fn grpc_rule(method: Value, service: &str) -> Value {
    json!({"matches": [{"method": method}], "backendRefs": to(service)})
}

#[test]
fn grpc_calls_are_routed_by_service_and_method() {
    let mut cluster = gateway(http());
    let rules = json!([
        grpc_rule(json!({"service": "shop.Cart"}), "a"),
        grpc_rule(json!({"service": "shop.Cart", "method": "Add"}), "b"),
        grpc_rule(json!({"method": "Ping"}), "b"),
    ]);
    apply(
        &mut cluster,
        "GRPCRoute",
        "r",
        json!({"parentRefs": [{"name": "g"}], "rules": rules}),
    );

    let urls = [
        "/shop.Cart/List",
        "/shop.Cart/Add",
        "/any.Service/Ping",
        "/any.Service/List",
    ];
    let urls = urls.map(|path| format!("http://w.test{path}"));
    assert_eq!(cluster.get(&urls.each_ref().map(String::as_str)), "a b b 404");
}

#[test]
fn ingresses_and_routes_share_a_host() {
    let mut cluster = gateway(http());
    cluster.ingress("i", &[], &["w.test Prefix / a", "only.test Prefix / a"]);
    route(
        &mut cluster,
        "r",
        &["w.test"],
        json!([{"matches": [{"path": {"value": "/new"}}], "backendRefs": to("b")}]),
    );
    route(&mut cluster, "all", &[], json!([{"backendRefs": to("b")}]));

    let urls = [
        "http://w.test/",
        "http://w.test/new",
        "http://only.test/",
        "http://else.test/",
    ];
    assert_eq!(cluster.get(&urls), "a b a b");
}

#[test]
fn an_ingress_keeps_its_host_from_other_namespaces() {
    let mut cluster = gateway(json!([{
        "name": "http",
        "port": 80,
        "protocol": "HTTP",
        "allowedRoutes": {"namespaces": {"from": "All"}},
    }]));
    cluster.ingress("i", &[], &["w.test Prefix / a"]);
    let spec = json!({
        "parentRefs": [{"name": "g", "namespace": "default"}],
        "hostnames": ["w.test"],
        "rules": [{"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]}],
    });
    apply(&mut cluster, "HTTPRoute", "team/r", spec.clone());
    assert_eq!(cluster.get(&["http://w.test/"]), "a");
    assert!(conditions(&cluster, "HTTPRoute", "r", PARENT).starts_with("Accepted=False:HostTaken"));

    apply(&mut cluster, "HTTPRoute", "own", spec);
    assert_eq!(cluster.get(&["http://w.test/"]), "302:https://w.test/");
}

#[test]
fn a_route_is_explained() {
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &["w.test"], json!([{"backendRefs": to("a")}]));
    let explanation = explain(&cluster.view, "http://w.test/x", None, &|_| None).unwrap();
    assert_eq!(
        explanation.to_string(),
        "Gateway default/g, HTTPRoute default/r: w.test/\nService default/a:80: 10.244.0.1:8080\n"
    );
    assert!(explanation.arrives);
}
