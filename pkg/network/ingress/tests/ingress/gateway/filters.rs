//! Filters of HTTPRoute rules.

use http::Method;
use serde_json::{Value, json};
use svcnet_ingress::desired::Desired;
use svcnet_ingress::inspect::explain::explain;

use super::{PARENT, conditions, gateway, http, one, route, to};
use crate::cluster::Get;
use crate::world::world;

#[test]
fn requests_are_redirected_and_rewritten() {
    let redirect = |matched: &str, redirect: Value, url: &str| {
        let filter = json!({"type": "RequestRedirect", "requestRedirect": redirect});
        let desired = one(json!({"matches": [{"path": {"value": matched}}], "filters": [filter]}));
        Get::new(&desired, url).result()
    };
    let prefix = |to: &str| json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": to});
    let full = |to: &str| json!({"type": "ReplaceFullPath", "replaceFullPath": to});
    for (change, wanted) in [
        (json!({"scheme": "https"}), "302:https://w.test/p/q?x=1"),
        (
            json!({"scheme": "https", "port": 443, "statusCode": 301}),
            "301:https://w.test/p/q?x=1",
        ),
        (
            json!({"hostname": "v.test", "port": 8080}),
            "302:http://v.test:8080/p/q?x=1",
        ),
        (json!({"path": prefix("/n")}), "302:http://w.test/n/q?x=1"),
        (json!({"path": prefix("/")}), "302:http://w.test/q?x=1"),
        (json!({"path": full("/n")}), "302:http://w.test/n?x=1"),
    ] {
        assert_eq!(
            redirect("/p", change.clone(), "http://w.test/p/q?x=1"),
            wanted,
            "{change}"
        );
    }
    let rewrite = |rewrite: Value, url: &str| {
        let filter = json!({"type": "URLRewrite", "urlRewrite": rewrite});
        let rule =
            json!({"matches": [{"path": {"value": "/p/"}}], "filters": [filter], "backendRefs": to("a")});
        let (uri, headers) = Get::new(&one(rule), url).forwarded();
        format!("{uri} {}", headers["host"].to_str().unwrap())
    };
    assert_eq!(
        rewrite(json!({"path": prefix("/n/")}), "http://w.test/p/q%20r?x"),
        "/n/q%20r?x w.test"
    );
    assert_eq!(
        rewrite(json!({"path": prefix("")}), "http://w.test/p"),
        "/ w.test"
    );
    assert_eq!(
        rewrite(
            json!({"path": full("/f"), "hostname": "v.test"}),
            "http://w.test/p/q"
        ),
        "/f v.test"
    );
}

#[test]
fn headers_change_and_dollar_signs_stay() {
    let change = json!({
        "set": [{"name": "X-Set", "value": "$host"}], "add": [{"name": "X-Add", "value": "2"}], "remove": ["X-Remove"],
    });
    let desired = one(json!({"backendRefs": to("a"), "filters": [
        {"type": "RequestHeaderModifier", "requestHeaderModifier": change},
        {"type": "ResponseHeaderModifier", "responseHeaderModifier": change},
    ]}));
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

#[test]
fn weights_divide_requests_and_invalid_backends_keep_their_share() {
    let backend = |name: &str, weight: u32| json!({"name": name, "port": 80, "weight": weight});
    let at = |backends: Value, dice: f64| {
        Get::new(&one(json!({"backendRefs": backends})), "http://w.test/")
            .dice(dice)
            .result()
    };
    let both = || json!([backend("a", 70), backend("b", 30)]);
    assert_eq!(
        [at(both(), 0.0), at(both(), 0.69), at(both(), 0.71)],
        ["a", "a", "b"]
    );
    assert_eq!(at(json!([backend("a", 0), backend("b", 1)]), 0.0), "b");
    assert_eq!(at(json!([backend("a", 1), backend("none", 1)]), 0.6), "500");
    assert_eq!(at(json!([backend("a", 0)]), 0.6), "500");
    assert_eq!(at(json!([]), 0.6), "500");
    let mut cluster = gateway(http());
    cluster.endpoints("a", "http", &[]);
    route(&mut cluster, "r", &[], json!([{"backendRefs": to("a")}]));
    assert_eq!(
        cluster.get(&["http://w.test/"]),
        "503",
        "the Service exists and has no pod"
    );
}

#[test]
fn unsupported_filters_fail_and_are_reported() {
    let rule = |filter: Value| json!({"filters": [filter], "backendRefs": to("a")});
    let unknown =
        json!({"type": "ExtensionRef", "extensionRef": {"group": "example.com", "kind": "F", "name": "f"}});
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], json!([rule(unknown.clone())]));
    assert_eq!(cluster.get(&["http://w.test/"]), "500");
    assert!(conditions(&cluster, "HTTPRoute", "r", PARENT).starts_with("Accepted=False:UnsupportedValue"));
    let valid = json!({"matches": [{"path": {"value": "/v"}}], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule(unknown), valid]));
    assert_eq!(cluster.get(&["http://w.test/", "http://w.test/v"]), "500 a");
    assert!(
        conditions(&cluster, "HTTPRoute", "r", PARENT)
            .starts_with("Accepted=True:Accepted PartiallyInvalid=True:UnsupportedValue")
    );
}

#[test]
fn mirrors_without_a_service_are_left_out() {
    let mut cluster = gateway(http());
    let filter = |name: &str| json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 80}}});
    let rule = json!({"filters": [filter("none"), filter("b")], "backendRefs": to("a")});
    route(&mut cluster, "r", &[], json!([rule]));
    assert_eq!(cluster.get(&["http://w.test/"]), "a");
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT),
        "Accepted=True:Accepted ResolvedRefs=False:BackendNotFound"
    );
    let explanation = explain(&cluster.view, "http://w.test/", None, &|_| None).unwrap();
    assert_eq!(explanation.steps[1], "mirrored to Service default/b:80");
}

#[test]
fn pages_of_other_origins_may_use_responses() {
    let filter = |cors: Value| json!([{"filters": [{"type": "CORS", "cors": cors}], "backendRefs": to("a")}]);
    let cluster = |cors: Value| {
        let mut cluster = gateway(http());
        route(&mut cluster, "r", &[], filter(cors));
        cluster.desired()
    };
    let asked = |desired: &Desired, method: Method, origin: &str| {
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
    };
    let some = cluster(json!({
        "allowOrigins": ["https://a.test", "https://*.b.test:443"], "allowCredentials": true,
        "allowMethods": ["GET", "PUT"], "allowHeaders": ["*"], "maxAge": 60,
    }));
    let allowed = "200 https://x.y.b.test true GET, PUT x-a 60";
    assert_eq!(asked(&some, Method::OPTIONS, "https://x.y.b.test"), allowed);
    assert_eq!(
        asked(&some, Method::GET, "https://a.test"),
        "a https://a.test true - - -"
    );
    for origin in [
        "https://b.test",
        "http://a.test",
        "https://a.test:8443",
        "https://evil.test/.b.test",
    ] {
        assert_eq!(asked(&some, Method::OPTIONS, origin), "200 - - - - -", "{origin}");
        assert_eq!(asked(&some, Method::GET, origin), "a - - - - -", "{origin}");
    }
    let any = cluster(json!({"allowOrigins": ["*"], "allowMethods": ["*"]}));
    let allowed = "200 http://c.test:81 - PUT - 5";
    assert_eq!(asked(&any, Method::OPTIONS, "http://c.test:81"), allowed);
}

#[test]
fn headers_change_for_one_backend_alone() {
    world(|w| {
        w.cluster = gateway(http());
        let change =
            |value: &str| json!({"set": [{"name": "X-Set", "value": value}], "remove": ["X-Remove"]});
        let filters = json!([
            {"type": "RequestHeaderModifier", "requestHeaderModifier": change("request")},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": change("response")},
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

#[test]
fn single_backends_have_redirects_and_rewrites() {
    let get = |filter: Value| {
        let backend = json!({"name": "a", "port": 80, "filters": [filter]});
        let desired = one(json!({"matches": [{"path": {"value": "/p"}}], "backendRefs": [backend]}));
        Get::new(&desired, "http://w.test/p/q").result()
    };
    let unknown =
        json!({"type": "ExtensionRef", "extensionRef": {"group": "example.com", "kind": "F", "name": "f"}});
    assert_eq!(get(unknown), "500", "a filter must not be skipped");
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "v.test"}});
    assert_eq!(get(redirect), "302:http://v.test/p/q");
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
