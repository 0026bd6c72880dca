//! Routing, rule by rule and annotation by annotation.

use http::Method;
use serde_json::{Value, json};
use svcnet_ingress::routing::table::Endpoints;

use crate::cluster::{
    Cluster, Get, ROOT, Rule, backend_of, exact, implementation_specific, not_serving, prefix, ready,
    terminating, with_ingress,
};
use crate::outcome::Outcome::Status;
use crate::outcome::{Outcome, redirect_to, served_by};

/// The outcome for `http://w.test/`, with one Ingress that has these annotations.
fn get_root_with(annotations: &[(&str, &str)]) -> Outcome {
    with_ingress(annotations, ROOT).get("http://w.test/")
}

#[test]
fn nothing_is_served_without_an_ingress() {
    let cluster = Cluster::new();
    assert_eq!(cluster.get("http://w.test/"), Status(404));
    assert_eq!(cluster.get("http://10.0.0.1/"), Status(404));
}

#[test]
fn exact_paths_match_as_they_are() {
    let cluster = with_ingress(&[], &[exact("w.test", "/e", "a")]);
    assert_eq!(cluster.get("http://w.test/e"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/e/"), Status(404));
    assert_eq!(cluster.get("http://w.test/E"), Status(404));
}

#[test]
fn prefixes_match_whole_elements() {
    for path in ["/p", "/p/"] {
        let cluster = with_ingress(&[], &[prefix("w.test", path, "a")]);
        assert_eq!(cluster.get("http://w.test/p"), served_by("a"), "{path}");
        assert_eq!(cluster.get("http://w.test/p/"), served_by("a"), "{path}");
        assert_eq!(cluster.get("http://w.test/p/q"), served_by("a"), "{path}");
        assert_eq!(cluster.get("http://w.test/pq"), Status(404), "{path}");
    }

    for path in ["/p", ""] {
        let cluster = with_ingress(&[], &[implementation_specific("w.test", path, "a")]);
        for url in [
            "http://w.test/p",
            "http://w.test/p/",
            "http://w.test/p/q",
            "http://w.test/pq",
        ] {
            assert_eq!(cluster.get(url), served_by("a"), "{path}: {url}");
        }
    }

    let regex = [("use-regex", "true")];
    let cluster = with_ingress(&regex, &[prefix("w.test", "/p/?[q-z]{1}$", "a")]);
    assert_eq!(cluster.get("http://w.test/p"), Status(404));
    assert_eq!(cluster.get("http://w.test/p/"), Status(404));
    assert_eq!(cluster.get("http://w.test/p/q"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/pq"), served_by("a"));

    let cluster = with_ingress(&[], &[prefix("w.test", "/p", "a")]);
    assert_eq!(cluster.get("http://w.test/p/%2e%2e/x"), Status(404));
    assert_eq!(cluster.get("http://w.test/x/..//p"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/.."), Status(400));
    assert_eq!(cluster.get("http://w.test/%70"), served_by("a"));
}

#[test]
fn exact_and_long_paths_take_precedence() {
    let rules = [
        prefix("w.test", "/p", "a"),
        prefix("w.test", "/p/q", "b"),
        exact("w.test", "/p", "b"),
    ];
    let cluster = with_ingress(&[], &rules);
    assert_eq!(cluster.get("http://w.test/p/x"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/p/q/r"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/p"), served_by("b"));
}

#[test]
fn exact_hosts_take_precedence_over_wildcards_for_one_label() {
    let rules = [prefix("*.w.test", "/", "a"), prefix("x.w.test", "/", "b")];
    let cluster = with_ingress(&[], &rules);
    assert_eq!(cluster.get("http://y.w.test/"), served_by("a"));
    assert_eq!(cluster.get("http://X.w.test.:80/"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/"), Status(404));
    assert_eq!(cluster.get("http://y.y.w.test/"), Status(404));

    let rules = [prefix("x.test", "/x", "a"), prefix("", "/", "b")];
    let cluster = with_ingress(&[], &rules);
    assert_eq!(cluster.get("http://x.test/"), Status(404));
    assert_eq!(cluster.get("http://x.test/x"), served_by("a"));
    assert_eq!(cluster.get("http://y.test/"), served_by("b"));
}

fn default_backend(name: &str) -> Value {
    json!({"defaultBackend": backend_of(name)})
}

#[test]
fn default_backends_serve_what_no_rule_matches() {
    let mut cluster = Cluster::new();
    cluster.ingress_with("all", &[], &[], default_backend("a"));
    cluster.ingress("w", &[], &[prefix("w.test", "/p", "b")]);
    assert_eq!(cluster.get("http://x.test/"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/q"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/p"), served_by("b"));

    cluster.ingress_with("own", &[], &[prefix("o.test", "/p", "a")], default_backend("b"));
    assert_eq!(cluster.get("http://o.test/q"), served_by("b"));
    assert_eq!(cluster.get("http://o.test/p"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/q"), served_by("a"));

    let moved = [("permanent-redirect", "https://n.test")];
    cluster.ingress_with(
        "own",
        &moved,
        &[prefix("o.test", "/p", "a")],
        default_backend("b"),
    );
    assert_eq!(
        cluster.get("http://o.test/q"),
        redirect_to(301, "https://n.test"),
        "annotations apply"
    );
}

#[test]
fn backends_are_found_by_every_name_of_their_port() {
    for port in ["http", "80", "8080"] {
        let cluster = with_ingress(&[], &[prefix("w.test", "/", &format!("a:{port}"))]);
        assert_eq!(cluster.get("http://w.test/"), served_by("a"), "{port}");
    }

    for backend in ["a:81", "missing"] {
        let cluster = with_ingress(&[], &[prefix("w.test", "/", backend)]);
        assert_eq!(cluster.get("http://w.test/"), Status(503), "{backend}");
    }
}

fn endpoints(cluster: &Cluster, url: &str) -> Endpoints {
    Get::new(&cluster.desired(), url).endpoints()
}

fn one_address(address: &str) -> Endpoints {
    Endpoints::Addresses(vec![address.parse().unwrap()])
}

fn external_name(host: &str, port: u16) -> Endpoints {
    Endpoints::Name {
        host: host.to_string(),
        port,
    }
}

#[test]
fn terminating_pods_serve_while_no_other_is_ready() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.endpoints("a", "http", &[ready("10.244.0.1"), terminating("10.244.0.3")]);
    assert_eq!(
        endpoints(&cluster, "http://w.test/"),
        one_address("10.244.0.1:8080")
    );

    cluster.endpoints(
        "a",
        "http",
        &[not_serving("10.244.0.1"), terminating("10.244.0.3")],
    );
    assert_eq!(
        endpoints(&cluster, "http://w.test/"),
        one_address("10.244.0.3:8080")
    );

    cluster.endpoints("a", "http", &[not_serving("10.244.0.1")]);
    assert_eq!(cluster.get("http://w.test/"), Status(503));
}

#[test]
fn external_names_are_backends_unless_they_lead_to_the_node() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.service("a", json!({"type": "ExternalName", "externalName": "a.test"}));
    assert_eq!(endpoints(&cluster, "http://w.test/"), external_name("a.test", 80));

    let ports = json!([{"name": "web", "port": 81}]);
    cluster.service(
        "b",
        json!({"type": "ExternalName", "externalName": "b.test.", "ports": ports}),
    );
    cluster.ingress("v", &[], &[prefix("v.test", "/", "b:web")]);

    assert_eq!(endpoints(&cluster, "http://v.test/"), external_name("b.test", 81));

    cluster.service(
        "a",
        json!({"type": "ExternalName", "externalName": "169.254.169.254"}),
    );
    assert_eq!(cluster.get("http://w.test/"), Status(503));
}

#[test]
fn the_older_ingress_keeps_a_path() {
    let mut cluster = Cluster::new();
    cluster.ingress("z-old", &[], &[prefix("w.test", "/p", "a")]);
    cluster.ingress(
        "new",
        &[],
        &[prefix("w.test", "/p/", "b"), prefix("w.test", "/q", "b")],
    );

    assert_eq!(cluster.get("http://w.test/p"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/q"), served_by("b"));
    assert_eq!(
        cluster.problems("new"),
        "w.test/p/ is served by the older Ingress default/z-old"
    );
    assert_eq!(cluster.problems("z-old"), "");
}

fn get_with_class(annotations: &[(&str, &str)], spec: Value) -> Outcome {
    let mut cluster = Cluster::new();
    cluster.ingress_with("w", annotations, ROOT, spec);
    cluster.get("http://w.test/")
}

#[test]
fn ingresses_of_other_controllers_are_left_alone() {
    assert_eq!(
        get_with_class(&[], json!({"ingressClassName": "other"})),
        Status(404)
    );
    assert_eq!(
        get_with_class(&[], json!({"ingressClassName": "nginx"})),
        served_by("a")
    );
    assert_eq!(
        get_with_class(&[("kubernetes.io/ingress.class", "nginx")], json!({})),
        served_by("a")
    );
    assert_eq!(
        get_with_class(&[("kubernetes.io/ingress.class", "traefik")], json!({})),
        Status(404)
    );
}

#[test]
fn regexes_affect_only_their_own_ingress() {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "w",
        &[("use-regex", "true")],
        &[implementation_specific("w.test", "/v[0-9]+/.*x", "a")],
    );
    cluster.ingress("e", &[], &[exact("w.test", "/e", "b")]);

    assert_eq!(cluster.get("http://w.test/V12/ax/y"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/va/x"), Status(404));
    assert_eq!(cluster.get("http://w.test/e"), served_by("b"));
    assert_eq!(cluster.get("http://w.test/E"), Status(404));

    cluster.ingress(
        "w",
        &[("use-regex", "true")],
        &[
            implementation_specific("w.test", "/(?!admin)", "a"),
            implementation_specific("w.test", r"/(a)\1", "b"),
        ],
    );
    assert_eq!(cluster.get("http://w.test/shop"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/Admin/x"), Status(404));
    assert!(
        cluster.problems("w").starts_with(r"/(a)\1 is not served: "),
        "{}",
        cluster.problems("w")
    );
}

#[test]
fn patterns_beyond_the_budget_close_their_ingress() {
    let paths: Vec<String> = (0..10)
        .map(|number| format!("/p{number}/(?:(?:1{{1000}}){{20}})?"))
        .collect();
    let rules: Vec<Rule<'_>> = paths
        .iter()
        .map(|path| implementation_specific("w.test", path, "a"))
        .collect();

    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("use-regex", "true")], &rules);
    cluster.ingress("open", &[], &[prefix("w.test", "/", "b")]);

    assert_eq!(cluster.get("http://w.test/p0/"), Status(503));
    assert_eq!(cluster.get("http://w.test/P9/"), Status(503));
    assert_eq!(cluster.get("http://w.test/other"), served_by("b"));

    let problems = cluster.problems("w");
    assert!(problems.contains("spec.rules.http.paths.path"), "{problems}");
    assert!(problems.contains("split the object"), "{problems}");
}

#[test]
fn a_restriction_that_cannot_be_served_closes_its_paths() {
    assert_eq!(
        get_root_with(&[("auth-type", "digest"), ("auth-secret", "s")]),
        Status(503)
    );
    assert_eq!(
        get_root_with(&[("auth-type", "basic"), ("auth-secret", "other/s")]),
        Status(503)
    );
    assert_eq!(
        get_root_with(&[("auth-type", "basic"), ("auth-secret", "missing")]),
        Status(503)
    );
    assert_eq!(get_root_with(&[("auth-tls-secret", "default/ca")]), Status(503));

    for invalid in [
        "http://169.254.169.254/",
        "https://invalid..auth.url",
        "http://",
        "http:///$uri",
        "http://a:b/",
    ] {
        assert_eq!(get_root_with(&[("auth-url", invalid)]), Status(503), "{invalid}");
    }

    assert_eq!(
        get_root_with(&[("whitelist-source-range", "10.0.0.0/8,x")]),
        Status(503)
    );
    assert_eq!(
        get_root_with(&[("server-snippet", "client_max_body_size 1m;")]),
        served_by("a")
    );

    let mut cluster = Cluster::new();
    cluster.secret("s", &[("auth", "u:$apr1$x$y")]);
    cluster.ingress("w", &[("auth-type", "basic"), ("auth-secret", "s")], ROOT);
    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
}

#[test]
fn source_ranges_refuse_clients() {
    assert_eq!(
        get_root_with(&[("whitelist-source-range", "10.9.0.0/16")]),
        Status(403)
    );
    assert_eq!(
        get_root_with(&[("allowlist-source-range", "10.9.0.0/16, 192.0.2.7")]),
        served_by("a")
    );
    assert_eq!(
        get_root_with(&[("denylist-source-range", "192.0.2.0/24")]),
        Status(403)
    );
}

#[test]
fn preflight_requests_are_answered_and_responses_allow_the_origin() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("enable-cors", "true")], ROOT);
    let desired = cluster.desired();
    let options = Get::new(&desired, "http://w.test/").method(Method::OPTIONS);

    assert_eq!(options.outcome(), Status(204));
    assert_eq!(options.response_headers(401)["access-control-allow-origin"], "*");

    cluster.ingress(
        "w",
        &[
            ("enable-cors", "true"),
            ("cors-allow-origin", "https://*.a.b, http://c.d:80"),
        ],
        ROOT,
    );
    let desired = cluster.desired();
    for (origin, is_allowed) in [
        ("https://X.a.b", true),
        ("http://c.d:80", true),
        ("https://x.y.a.b", false),
        ("https://.a.b", false),
        ("http://x.a.b", false),
        ("https://a.b", false),
    ] {
        let options = Get::new(&desired, "http://w.test/")
            .method(Method::OPTIONS)
            .header("origin", origin);
        let expected = if is_allowed { Status(204) } else { served_by("a") };
        assert_eq!(options.outcome(), expected, "{origin}");

        let headers = options.response_headers(200);
        assert_eq!(
            headers.contains_key("access-control-allow-origin"),
            is_allowed,
            "{origin}"
        );
    }
}

#[test]
fn aliases_lead_to_the_same_host() {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "w",
        &[("server-alias", "v.test,x.test"), ("upstream-vhost", "u.test")],
        ROOT,
    );
    cluster.ingress("x", &[], &[prefix("x.test", "/", "b")]);

    assert_eq!(cluster.get("http://v.test/"), served_by("a"));
    assert_eq!(cluster.get("http://x.test/"), served_by("b"));
    assert_eq!(
        cluster.problems("w"),
        "server-alias x.test is not served: another rule already uses this host"
    );
    assert_eq!(
        Get::new(&cluster.desired(), "http://v.test/").forwarded().headers["host"],
        "u.test"
    );
}

#[test]
fn backends_see_the_client_and_not_what_it_claims() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    let desired = cluster.desired();
    let request = Get::new(&desired, "http://w.test:81/")
        .header("x-forwarded-for", "1.2.3.4")
        .header("x-original-forwarded-for", "5.6.7.8")
        .header("x-forwarded-proto", "https")
        .header("connection", "close, X-Real-IP, x-secret")
        .header("x-secret", "1")
        .header("remote_user", "root")
        .header("te", "gzip, trailers");

    let headers = request.forwarded().headers;
    let mut fields: Vec<(&str, &str)> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.to_str().unwrap()))
        .collect();
    fields.sort_unstable();

    assert_eq!(
        fields,
        [
            ("host", "w.test:81"),
            ("x-forwarded-for", "192.0.2.7"),
            ("x-forwarded-host", "w.test:81"),
            ("x-forwarded-port", "80"),
            ("x-forwarded-proto", "http"),
            ("x-forwarded-scheme", "http"),
            ("x-original-forwarded-for", "1.2.3.4"),
            ("x-real-ip", "192.0.2.7"),
            ("x-request-id", "id"),
            ("x-scheme", "http"),
        ]
    );
}

fn response_headers(cluster: &Cluster) -> http::HeaderMap {
    Get::new(&cluster.desired(), "http://w.test/").response_headers(200)
}

#[test]
fn snippets_change_headers_or_are_refused() {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "w",
        &[("configuration-snippet", "more_set_headers \"X-A: b\";")],
        ROOT,
    );
    assert_eq!(response_headers(&cluster)["x-a"], "b");

    cluster.ingress(
        "w",
        &[("configuration-snippet", "content_by_lua_block { x }")],
        ROOT,
    );
    assert!(response_headers(&cluster).is_empty());
    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(
        cluster.problems("w"),
        "configuration-snippet: refused: only header changes and access restrictions are supported, not \
         `content_by_lua_block`"
    );
}

#[test]
fn certificates_go_by_tls_hosts_then_by_their_names() {
    let mut cluster = Cluster::new();
    for (name, host) in [("one", "w.test"), ("two", "*.w.test"), ("other", "x.test")] {
        let pair = rcgen::generate_simple_self_signed([host.to_string()]).unwrap();
        cluster.secret(
            name,
            &[
                ("tls.crt", &pair.cert.pem()),
                ("tls.key", &pair.signing_key.serialize_pem()),
            ],
        );
    }

    let tls = json!({
        "tls": [
            {"hosts": ["w.test"], "secretName": "one"},
            {"hosts": ["v.test"], "secretName": "other"},
            {"secretName": "two"},
        ],
    });
    cluster.ingress_with("w", &[], ROOT, tls);

    let table = cluster.desired().table;
    assert_eq!(table.certificate("w.test").unwrap().names, ["w.test"]);
    assert_eq!(table.certificate("a.w.test").unwrap().names, ["*.w.test"]);
    assert!(table.certificate("a.a.w.test").is_none());
    assert!(table.certificate("v.test").is_none());
    assert_eq!(
        cluster.problems("w"),
        "the default certificate is used: Secret other: it is for x.test, not for v.test"
    );

    let hsts = Get::new(&cluster.desired(), "https://w.test/").response_headers(200);
    assert_eq!(
        hsts["strict-transport-security"],
        "max-age=31536000; includeSubDomains"
    );
}

#[test]
fn load_balancers_may_ask_for_the_health_of_the_ingress() {
    let cluster = with_ingress(&[], ROOT);
    assert_eq!(cluster.get("http://192.0.2.1/healthz"), Status(200));
    assert_eq!(cluster.get("http://w.test/healthz"), served_by("a"));
    assert_eq!(cluster.get("http://192.0.2.1/healthz/x"), Status(404));

    let cluster = with_ingress(&[], &[prefix("", "/", "a")]);
    assert_eq!(cluster.get("http://192.0.2.1/healthz"), Status(200));
    assert_eq!(cluster.get("http://w.test/healthz"), Status(200));
    assert_eq!(cluster.get("http://192.0.2.1/healthz/x"), served_by("a"));

    let cluster = with_ingress(&[], &[prefix("", "/healthz", "a")]);
    assert_eq!(cluster.get("http://192.0.2.1/healthz"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/healthz"), served_by("a"));
    assert_eq!(cluster.get("http://192.0.2.1/healthz/x"), served_by("a"));
}
