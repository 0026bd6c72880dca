//! Which rule serves a request.

use http::Method;
use serde_json::{Value, json};
use svcnet_ingress::desired::Desired;
use svcnet_ingress::inspect::explain::explain;

use super::condition::ConditionType::Accepted;
use super::{PARENT, apply, conditions, gateway, http, route, to};
use crate::cluster::{Get, ROOT, prefix};
use crate::outcome::Outcome::Status;
use crate::outcome::{redirect_to, served_by};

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

    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/v2"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/v2/x"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/v2x"), served_by("a"));
    assert_eq!(cluster.get("http://v.test/v2"), served_by("a"));
    assert_eq!(cluster.get("http://w.test:1234/v2"), served_by("b"));
    assert_eq!(cluster.get("http://x.test/"), Status(404));
    assert_eq!(cluster.get("https://w.test/"), Status(404));

    let desired = cluster.desired();
    for (version, service) in [("one", "a"), ("two", "b"), ("Two", "a")] {
        let request = Get::new(&desired, "http://w.test/").header("version", version);
        assert_eq!(request.outcome(), served_by(service), "{version}");
    }
}

/// A rule for `/m` with the backend `a`, and one with extra conditions and the backend `b`.
fn table_with(extra: Value) -> Desired {
    let any = json!({"path": {"value": "/m"}});
    let mut all = any.clone();
    all.as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    let rules = json!([
        {"matches": [any], "backendRefs": to("a")},
        {"matches": [all], "backendRefs": to("b")},
    ]);

    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], rules);
    cluster.desired()
}

#[test]
fn the_most_specific_match_wins_whatever_the_order() {
    const URL: &str = "http://w.test/m/x?k=v%20w";

    let desired = table_with(json!({"method": "POST"}));
    assert_eq!(
        Get::new(&desired, URL).method(Method::POST).outcome(),
        served_by("b")
    );
    assert_eq!(Get::new(&desired, URL).outcome(), served_by("a"));

    let desired = table_with(json!({
        "headers": [{"name": "h", "type": "RegularExpression", "value": "a|b+"}],
    }));
    assert_eq!(
        Get::new(&desired, URL).header("h", "bb").outcome(),
        served_by("b")
    );
    assert_eq!(
        Get::new(&desired, URL).header("h", "bbc").outcome(),
        served_by("a")
    );

    for extra in [
        json!({"queryParams": [{"name": "k", "value": "v w"}]}),
        json!({"path": {"type": "Exact", "value": "/m/x"}}),
        json!({"path": {"type": "RegularExpression", "value": "/m/[a-z]"}}),
    ] {
        let desired = table_with(extra.clone());
        assert_eq!(Get::new(&desired, URL).outcome(), served_by("b"), "{extra}");
    }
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

    assert_eq!(cluster.get("http://bar.test"), served_by("a"));
    assert_eq!(cluster.get("http://baz.bar.test"), served_by("b"));
    assert_eq!(cluster.get("http://x.y.bar.test"), served_by("b"));
    assert_eq!(cluster.get("http://bar.example"), Status(404));
    assert_eq!(cluster.get("http://foo.bar.test"), Status(404));

    // Only the hostnames that a route has in common with a listener count.
    route(
        &mut cluster,
        "c",
        &["*.test", "x.example"],
        json!([{"matches": [{"path": {"value": "/c"}}], "backendRefs": to("a")}]),
    );
    assert_eq!(cluster.get("http://foo.bar.test/c"), served_by("a"));
    assert_eq!(cluster.get("http://x.example/c"), Status(404));
    assert_eq!(cluster.get("http://a.test/c"), Status(404));

    route(
        &mut cluster,
        "d",
        &["x.example"],
        json!([{"backendRefs": to("a")}]),
    );
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "d", PARENT)[0],
        Accepted.is_false().because("NoMatchingListenerHostname")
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

    assert_eq!(cluster.get("http://w.test/shop.Cart/List"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/shop.Cart/Add"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/any.Service/Ping"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/any.Service/List"), Status(404));
}

#[test]
fn ingresses_and_routes_share_a_host() {
    let mut cluster = gateway(http());
    cluster.ingress(
        "i",
        &[],
        &[prefix("w.test", "/", "a"), prefix("only.test", "/", "a")],
    );
    route(
        &mut cluster,
        "r",
        &["w.test"],
        json!([{"matches": [{"path": {"value": "/new"}}], "backendRefs": to("b")}]),
    );
    route(&mut cluster, "all", &[], json!([{"backendRefs": to("b")}]));

    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/new"), served_by("b"));
    assert_eq!(cluster.get("http://only.test/"), served_by("a"));
    assert_eq!(cluster.get("http://else.test/"), served_by("b"));
}

#[test]
fn an_ingress_keeps_its_host_from_other_namespaces() {
    let mut cluster = gateway(json!([{
        "name": "http",
        "port": 80,
        "protocol": "HTTP",
        "allowedRoutes": {"namespaces": {"from": "All"}},
    }]));
    cluster.ingress("i", &[], ROOT);
    let spec = json!({
        "parentRefs": [{"name": "g", "namespace": "default"}],
        "hostnames": ["w.test"],
        "rules": [{"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]}],
    });
    apply(&mut cluster, "HTTPRoute", "team/r", spec.clone());

    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT)[0],
        Accepted.is_false().because("HostTaken")
    );

    apply(&mut cluster, "HTTPRoute", "own", spec);
    assert_eq!(cluster.get("http://w.test/"), redirect_to(302, "https://w.test/"));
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

#[test]
fn a_route_without_a_listener_may_get_no_response() {
    let listener = json!([{"name": "http", "port": 80, "protocol": "HTTP", "hostname": "other.test"}]);
    let mut cluster = gateway(listener);
    route(&mut cluster, "r", &["w.test"], json!([{"backendRefs": to("a")}]));

    let explanation = explain(&cluster.view, "http://w.test/x", None, &|_| None).unwrap();
    let text = explanation.to_string();
    assert!(text.contains("may refuse the connection"), "{text}");
}
