//! Filters of HTTPRoute rules.

use http::Method;
use serde_json::{Value, json};
use svcnet_ingress::desired::Desired;
use svcnet_ingress::inspect::explain::explain;

use super::{PARENT, conditions, gateway, http, route, to, with_rule};
use crate::cluster::Get;
use crate::world::world;

fn redirect(matched: &str, redirect: Value, url: &str) -> String {
    let filter = json!({"type": "RequestRedirect", "requestRedirect": redirect});
    let desired = with_rule(json!({"matches": [{"path": {"value": matched}}], "filters": [filter]}));
    Get::new(&desired, url).result()
}

fn replace_prefix(to: &str) -> Value {
    json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": to})
}

fn replace_full_path(to: &str) -> Value {
    json!({"type": "ReplaceFullPath", "replaceFullPath": to})
}

fn rewrite(rewrite: Value, url: &str) -> String {
    let filter = json!({"type": "URLRewrite", "urlRewrite": rewrite});
    let rule = json!({"matches": [{"path": {"value": "/p/"}}], "filters": [filter], "backendRefs": to("a")});
    let (uri, headers) = Get::new(&with_rule(rule), url).forwarded();
    format!("{uri} {}", headers["host"].to_str().unwrap())
}

#[test]
fn requests_are_redirected_and_rewritten() {
    for (change, expected) in [
        (json!({"scheme": "https"}), "302:https://w.test/p/q?x=1"),
        (
            json!({"scheme": "https", "port": 443, "statusCode": 301}),
            "301:https://w.test/p/q?x=1",
        ),
        (
            json!({"hostname": "v.test", "port": 8080}),
            "302:http://v.test:8080/p/q?x=1",
        ),
        (json!({"path": replace_prefix("/n")}), "302:http://w.test/n/q?x=1"),
        (json!({"path": replace_prefix("/")}), "302:http://w.test/q?x=1"),
        (
            json!({"path": replace_full_path("/n")}),
            "302:http://w.test/n?x=1",
        ),
    ] {
        assert_eq!(
            redirect("/p", change.clone(), "http://w.test/p/q?x=1"),
            expected,
            "{change}"
        );
    }

    assert_eq!(
        rewrite(json!({"path": replace_prefix("/n/")}), "http://w.test/p/q%20r?x"),
        "/n/q%20r?x w.test"
    );
    assert_eq!(
        rewrite(json!({"path": replace_prefix("")}), "http://w.test/p"),
        "/ w.test"
    );
    assert_eq!(
        rewrite(
            json!({"path": replace_full_path("/f"), "hostname": "v.test"}),
            "http://w.test/p/q"
        ),
        "/f v.test"
    );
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
    let (_, headers) = get.forwarded();
    assert!(!headers.contains_key("proxy"), "{headers:?}");

    let added: Vec<_> = headers.get_all("x-add").iter().collect();
    assert_eq!(
        (&headers["x-set"], added.len(), headers.get("x-remove")),
        (&"$host".parse().unwrap(), 2, None)
    );
    assert_eq!(get.response_headers(200)["x-set"], "$host");
}

fn weighted(name: &str, weight: u32) -> Value {
    json!({"name": name, "port": 80, "weight": weight})
}

fn select_backend(backends: Value, random: f64) -> String {
    Get::new(&with_rule(json!({"backendRefs": backends})), "http://w.test/")
        .random(random)
        .result()
}

#[test]
fn weights_divide_requests_and_invalid_backends_keep_their_share() {
    let both = json!([weighted("a", 70), weighted("b", 30)]);
    assert_eq!(
        [0.0, 0.69, 0.71].map(|random| select_backend(both.clone(), random)),
        ["a", "a", "b"]
    );
    assert_eq!(
        select_backend(json!([weighted("a", 0), weighted("b", 1)]), 0.0),
        "b"
    );
    assert_eq!(
        select_backend(json!([weighted("a", 1), weighted("none", 1)]), 0.6),
        "500"
    );
    assert_eq!(select_backend(json!([weighted("a", 0)]), 0.6), "500");
    assert_eq!(select_backend(json!([]), 0.6), "500");

    let mut cluster = gateway(http());
    cluster.endpoints("a", "http", &[]);
    route(&mut cluster, "r", &[], json!([{"backendRefs": to("a")}]));
    assert_eq!(
        cluster.get(&["http://w.test/"]),
        "503",
        "the Service exists and has no pod"
    );
}

fn rule_with_filter(filter: Value) -> Value {
    json!({"filters": [filter], "backendRefs": to("a")})
}

#[test]
fn unsupported_filters_fail_and_are_reported() {
    let unknown =
        json!({"type": "ExtensionRef", "extensionRef": {"group": "example.com", "kind": "F", "name": "f"}});
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], json!([rule_with_filter(unknown.clone())]));
    assert_eq!(cluster.get(&["http://w.test/"]), "500");
    assert!(conditions(&cluster, "HTTPRoute", "r", PARENT).starts_with("Accepted=False:UnsupportedValue"));

    let valid = json!({"matches": [{"path": {"value": "/v"}}], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule_with_filter(unknown), valid]));
    assert_eq!(cluster.get(&["http://w.test/", "http://w.test/v"]), "500 a");
    assert!(
        conditions(&cluster, "HTTPRoute", "r", PARENT)
            .starts_with("Accepted=True:Accepted PartiallyInvalid=True:UnsupportedValue")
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
    assert_eq!(cluster.get(&["http://w.test/"]), "a");
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT),
        "Accepted=True:Accepted ResolvedRefs=False:BackendNotFound"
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

/// The outcome of a request, followed by the CORS headers of its response.
fn cors_response(desired: &Desired, method: Method, origin: &str) -> String {
    let get = Get::new(desired, "http://w.test/")
        .method(method)
        .header("origin", origin)
        .header("access-control-request-method", "PUT")
        .header("access-control-request-headers", "x-a");
    let headers = get.response_headers(200);
    let value = |name: &str| {
        let value = headers.get(format!("access-control-{name}"));
        value.map_or("-", |value| value.to_str().unwrap()).to_string()
    };

    let names = [
        "allow-origin",
        "allow-credentials",
        "allow-methods",
        "allow-headers",
        "max-age",
    ];
    format!("{} {}", get.result(), names.map(value).join(" "))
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
    let allowed = "200 https://x.y.b.test true GET, PUT x-a 60";
    assert_eq!(
        cors_response(&listed, Method::OPTIONS, "https://x.y.b.test"),
        allowed
    );
    assert_eq!(
        cors_response(&listed, Method::GET, "https://a.test"),
        "a https://a.test true - - -"
    );

    for origin in [
        "https://b.test",
        "http://a.test",
        "https://a.test:8443",
        "https://evil.test/.b.test",
    ] {
        assert_eq!(
            cors_response(&listed, Method::OPTIONS, origin),
            "200 - - - - -",
            "{origin}"
        );
        assert_eq!(
            cors_response(&listed, Method::GET, origin),
            "a - - - - -",
            "{origin}"
        );
    }

    let wildcard = with_cors(json!({"allowOrigins": ["*"], "allowMethods": ["*"]}));
    let allowed = "200 http://c.test:81 - PUT - 5";
    assert_eq!(
        cors_response(&wildcard, Method::OPTIONS, "http://c.test:81"),
        allowed
    );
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
        let backends = json!([{"name": "a", "port": 80, "filters": filters}, {"name": "b", "port": 80}]);
        route(&mut w.cluster, "r", &[], json!([{"backendRefs": backends}]));

        w.apply();
        let mut seen = [false; 2];
        while seen != [true; 2] {
            let response = w.send("GET /", "X-Remove: 1\r\n");
            let is_a = response.body.starts_with("a\n");
            seen[usize::from(is_a)] = true;
            assert_eq!(response.body.contains("\nx-set: request\n"), is_a);
            assert_eq!(response.body.contains("\nx-remove: 1\n"), !is_a);
            assert_eq!(response.header("x-set").is_some(), is_a);
        }
    });
}

fn get_with_backend_filter(filter: Value) -> String {
    let backend = json!({"name": "a", "port": 80, "filters": [filter]});
    let desired = with_rule(json!({"matches": [{"path": {"value": "/p"}}], "backendRefs": [backend]}));
    Get::new(&desired, "http://w.test/p/q").result()
}

#[test]
fn single_backends_have_redirects_and_rewrites() {
    let unknown =
        json!({"type": "ExtensionRef", "extensionRef": {"group": "example.com", "kind": "F", "name": "f"}});
    assert_eq!(
        get_with_backend_filter(unknown),
        "500",
        "a filter must not be skipped"
    );

    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "v.test"}});
    assert_eq!(get_with_backend_filter(redirect), "302:http://v.test/p/q");

    world(|w| {
        w.cluster = gateway(http());
        let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/n"});
        let rewrite = json!([{"type": "URLRewrite", "urlRewrite": {"hostname": "v.test", "path": path}}]);
        let backend = json!({"name": "a", "port": 80, "filters": rewrite});
        let rule = json!({"matches": [{"path": {"value": "/p"}}], "backendRefs": [backend]});
        route(&mut w.cluster, "r", &[], json!([rule]));

        w.apply();
        let body = w.get("/p/q").body;
        assert!(
            body.starts_with("a\nGET /n/q ") && body.contains("\nhost: v.test\n"),
            "{body}"
        );
    });
}
