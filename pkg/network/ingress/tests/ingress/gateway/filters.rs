//! Filters of HTTPRoute rules.

use std::collections::BTreeSet;

use http::{HeaderMap, Method};
use serde_json::{Value, json};
use svcnet_ingress::desired::Desired;
use svcnet_ingress::inspect::explain::explain;

use super::condition::ConditionType::{Accepted, PartiallyInvalid, ResolvedRefs};
use super::{PARENT, conditions, gateway, http, route, to, with_rule};
use crate::cluster::{Forwarded, Get};
use crate::outcome::Outcome::Status;
use crate::outcome::{Outcome, redirect_to, served_by};
use crate::world::world;

fn redirect(matched: &str, redirect: Value, url: &str) -> Outcome {
    let filter = json!({"type": "RequestRedirect", "requestRedirect": redirect});
    let desired = with_rule(json!({"matches": [{"path": {"value": matched}}], "filters": [filter]}));
    Get::new(&desired, url).outcome()
}

fn replace_prefix(to: &str) -> Value {
    json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": to})
}

fn replace_full_path(to: &str) -> Value {
    json!({"type": "ReplaceFullPath", "replaceFullPath": to})
}

fn rewrite(rewrite: Value, url: &str) -> Forwarded {
    let filter = json!({"type": "URLRewrite", "urlRewrite": rewrite});
    let desired = with_rule(json!({
        "matches": [{"path": {"value": "/p/"}}],
        "filters": [filter],
        "backendRefs": to("a"),
    }));
    Get::new(&desired, url).forwarded()
}

#[test]
fn requests_are_redirected_and_rewritten() {
    for (change, expected) in [
        (
            json!({"scheme": "https"}),
            redirect_to(302, "https://w.test/p/q?x=1"),
        ),
        (
            json!({"scheme": "https", "port": 443, "statusCode": 301}),
            redirect_to(301, "https://w.test/p/q?x=1"),
        ),
        (
            json!({"hostname": "v.test", "port": 8080}),
            redirect_to(302, "http://v.test:8080/p/q?x=1"),
        ),
        (
            json!({"path": replace_prefix("/n")}),
            redirect_to(302, "http://w.test/n/q?x=1"),
        ),
        (
            json!({"path": replace_prefix("/")}),
            redirect_to(302, "http://w.test/q?x=1"),
        ),
        (
            json!({"path": replace_full_path("/n")}),
            redirect_to(302, "http://w.test/n?x=1"),
        ),
    ] {
        assert_eq!(
            redirect("/p", change.clone(), "http://w.test/p/q?x=1"),
            expected,
            "{change}"
        );
    }

    let forwarded = rewrite(json!({"path": replace_prefix("/n/")}), "http://w.test/p/q%20r?x");
    assert_eq!(forwarded.uri, "/n/q%20r?x");
    assert_eq!(forwarded.headers["host"], "w.test");

    let forwarded = rewrite(json!({"path": replace_prefix("")}), "http://w.test/p");
    assert_eq!(forwarded.uri, "/");
    assert_eq!(forwarded.headers["host"], "w.test");

    let path_and_host = json!({"path": replace_full_path("/f"), "hostname": "v.test"});
    let forwarded = rewrite(path_and_host, "http://w.test/p/q");
    assert_eq!(forwarded.uri, "/f");
    assert_eq!(forwarded.headers["host"], "v.test");
}

#[test]
fn headers_change_and_dollar_signs_stay() {
    let change = json!({
        "set": [{"name": "X-Set", "value": "$host"}],
        "add": [{"name": "X-Add", "value": "2"}],
        "remove": ["X-Remove"],
    });
    let desired = with_rule(json!({
        "backendRefs": to("a"),
        "filters": [
            {"type": "RequestHeaderModifier", "requestHeaderModifier": change},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": change},
        ],
    }));

    let get = Get::new(&desired, "http://w.test/")
        .header("x-set", "1")
        .header("x-add", "1")
        .header("x-remove", "1")
        .header("proxy", "http://evil.test");
    let headers = get.forwarded().headers;
    assert!(!headers.contains_key("proxy"), "{headers:?}");

    assert_eq!(headers["x-set"], "$host");
    assert_eq!(headers.get_all("x-add").iter().count(), 2);
    assert_eq!(headers.get("x-remove"), None);
    assert_eq!(get.response_headers(200)["x-set"], "$host");
}

fn weighted(name: &str, weight: u32) -> Value {
    json!({"name": name, "port": 80, "weight": weight})
}

fn select_backend(backends: Value, random: f64) -> Outcome {
    Get::new(&with_rule(json!({"backendRefs": backends})), "http://w.test/")
        .random(random)
        .outcome()
}

#[test]
fn weights_divide_requests_and_invalid_backends_keep_their_share() {
    let both = json!([weighted("a", 70), weighted("b", 30)]);
    assert_eq!(select_backend(both.clone(), 0.0), served_by("a"));
    assert_eq!(select_backend(both.clone(), 0.69), served_by("a"));
    assert_eq!(select_backend(both.clone(), 0.71), served_by("b"));
    assert_eq!(
        select_backend(json!([weighted("a", 0), weighted("b", 1)]), 0.0),
        served_by("b")
    );
    assert_eq!(
        select_backend(json!([weighted("a", 1), weighted("none", 1)]), 0.6),
        Status(500)
    );
    assert_eq!(select_backend(json!([weighted("a", 0)]), 0.6), Status(500));
    assert_eq!(select_backend(json!([]), 0.6), Status(500));

    let mut cluster = gateway(http());
    cluster.endpoints("a", "http", &[]);
    route(&mut cluster, "r", &[], json!([{"backendRefs": to("a")}]));
    assert_eq!(
        cluster.get("http://w.test/"),
        Status(503),
        "the Service exists and has no pod"
    );
}

fn unknown_filter() -> Value {
    json!({
        "type": "ExtensionRef",
        "extensionRef": {"group": "example.com", "kind": "F", "name": "f"},
    })
}

fn rule_with_filter(filter: Value) -> Value {
    json!({"filters": [filter], "backendRefs": to("a")})
}

#[test]
fn unsupported_filters_fail_and_are_reported() {
    let unknown = unknown_filter();
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], json!([rule_with_filter(unknown.clone())]));
    assert_eq!(cluster.get("http://w.test/"), Status(500));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT)[0],
        Accepted.is_false().because("UnsupportedValue")
    );

    let valid = json!({"matches": [{"path": {"value": "/v"}}], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule_with_filter(unknown), valid]));
    assert_eq!(cluster.get("http://w.test/"), Status(500));
    assert_eq!(cluster.get("http://w.test/v"), served_by("a"));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT)[..2],
        [
            Accepted.is_true().because("Accepted"),
            PartiallyInvalid.is_true().because("UnsupportedValue")
        ]
    );
}

fn mirror_filter(name: &str) -> Value {
    json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 80}}})
}

#[test]
fn mirrors_without_a_service_are_left_out() {
    let mut cluster = gateway(http());
    let rule = json!({"filters": [mirror_filter("none"), mirror_filter("b")], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule]));
    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT),
        [
            Accepted.is_true().because("Accepted"),
            ResolvedRefs.is_false().because("BackendNotFound")
        ]
    );

    let explanation = explain(&cluster.view, "http://w.test/", None, &|_| None).unwrap();
    assert_eq!(explanation.steps[1], "mirrored to Service default/b:80");
}

fn with_cors(cors: Value) -> Desired {
    let mut cluster = gateway(http());
    let rule = json!({"filters": [{"type": "CORS", "cors": cors}], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule]));
    cluster.desired()
}

/// The outcome of a request, and the `Access-Control-*` headers of its response.
#[derive(Debug, PartialEq)]
struct CorsResponse<'a> {
    outcome: Outcome,
    allow_origin: Option<&'a str>,
    allow_credentials: Option<&'a str>,
    allow_methods: Option<&'a str>,
    allow_headers: Option<&'a str>,
    max_age: Option<&'a str>,
}

fn without_cors(outcome: Outcome) -> CorsResponse<'static> {
    CorsResponse {
        outcome,
        allow_origin: None,
        allow_credentials: None,
        allow_methods: None,
        allow_headers: None,
        max_age: None,
    }
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name).map(|value| value.to_str().unwrap())
}

#[track_caller]
fn assert_cors(desired: &Desired, method: Method, origin: &str, expected: CorsResponse<'_>) {
    let get = Get::new(desired, "http://w.test/")
        .method(method)
        .header("origin", origin)
        .header("access-control-request-method", "PUT")
        .header("access-control-request-headers", "x-a");

    let headers = get.response_headers(200);
    let response = CorsResponse {
        outcome: get.outcome(),
        allow_origin: header(&headers, "access-control-allow-origin"),
        allow_credentials: header(&headers, "access-control-allow-credentials"),
        allow_methods: header(&headers, "access-control-allow-methods"),
        allow_headers: header(&headers, "access-control-allow-headers"),
        max_age: header(&headers, "access-control-max-age"),
    };
    assert_eq!(response, expected, "{origin}");
}

#[test]
fn pages_of_other_origins_may_use_responses() {
    let listed = with_cors(json!({
        "allowOrigins": ["https://a.test", "https://*.b.test:443"],
        "allowCredentials": true,
        "allowMethods": ["GET", "PUT"],
        "allowHeaders": ["*"],
        "maxAge": 60,
    }));

    let preflight = CorsResponse {
        outcome: Status(200),
        allow_origin: Some("https://x.y.b.test"),
        allow_credentials: Some("true"),
        allow_methods: Some("GET, PUT"),
        allow_headers: Some("x-a"),
        max_age: Some("60"),
    };
    assert_cors(&listed, Method::OPTIONS, "https://x.y.b.test", preflight);

    let served = CorsResponse {
        allow_origin: Some("https://a.test"),
        allow_credentials: Some("true"),
        ..without_cors(served_by("a"))
    };
    assert_cors(&listed, Method::GET, "https://a.test", served);

    for origin in [
        "https://b.test",
        "http://a.test",
        "https://a.test:8443",
        "https://evil.test/.b.test",
    ] {
        assert_cors(&listed, Method::OPTIONS, origin, without_cors(Status(200)));
        assert_cors(&listed, Method::GET, origin, without_cors(served_by("a")));
    }

    let wildcard = with_cors(json!({"allowOrigins": ["*"], "allowMethods": ["*"]}));
    let preflight = CorsResponse {
        allow_origin: Some("http://c.test:81"),
        allow_methods: Some("PUT"),
        max_age: Some("5"),
        ..without_cors(Status(200))
    };
    assert_cors(&wildcard, Method::OPTIONS, "http://c.test:81", preflight);
}

fn header_modifier(value: &str) -> Value {
    json!({"set": [{"name": "X-Set", "value": value}], "remove": ["X-Remove"]})
}

#[test]
fn headers_change_for_one_backend_alone() {
    world(|w| {
        w.cluster = gateway(http());
        let filters = json!([
            {"type": "RequestHeaderModifier", "requestHeaderModifier": header_modifier("request")},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": header_modifier("response")},
        ]);
        let backends = json!([
            {"name": "a", "port": 80, "filters": filters},
            {"name": "b", "port": 80},
        ]);
        route(&mut w.cluster, "r", &[], json!([{"backendRefs": backends}]));
        w.apply();

        let mut seen = BTreeSet::new();
        while seen.len() < 2 {
            let response = w.send("GET /", "X-Remove: 1\r\n");
            let is_a = response.pod_name() == "a";
            seen.insert(is_a);

            assert_eq!(response.body.contains("\nx-set: request\n"), is_a);
            assert_eq!(response.body.contains("\nx-remove: 1\n"), !is_a);
            assert_eq!(response.header("x-set").is_some(), is_a);
        }
    });
}

fn get_with_backend_filter(filter: Value) -> Outcome {
    let backend = json!({"name": "a", "port": 80, "filters": [filter]});
    let desired = with_rule(json!({"matches": [{"path": {"value": "/p"}}], "backendRefs": [backend]}));
    Get::new(&desired, "http://w.test/p/q").outcome()
}

#[test]
fn single_backends_have_redirects_and_rewrites() {
    let unknown = unknown_filter();
    assert_eq!(
        get_with_backend_filter(unknown),
        Status(500),
        "a filter must not be skipped"
    );

    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "v.test"}});
    assert_eq!(
        get_with_backend_filter(redirect),
        redirect_to(302, "http://v.test/p/q")
    );

    world(|w| {
        w.cluster = gateway(http());
        let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/n"});
        let rewrite = json!([{"type": "URLRewrite", "urlRewrite": {"hostname": "v.test", "path": path}}]);
        let backend = json!({"name": "a", "port": 80, "filters": rewrite});
        let rule = json!({"matches": [{"path": {"value": "/p"}}], "backendRefs": [backend]});
        route(&mut w.cluster, "r", &[], json!([rule]));

        w.apply();
        let body = w.get("/p/q").body;
        assert!(body.starts_with("a\nGET /n/q "), "{body}");
        assert!(body.contains("\nhost: v.test\n"), "{body}");
    });
}
