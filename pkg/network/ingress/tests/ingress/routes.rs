//! Routing, rule by rule and annotation by annotation.

use http::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Get, backend_of};

/// The outcome for URLs with one Ingress `w`.
fn get_with(annotations: &[(&str, &str)], rules: &[&str], urls: &[&str]) -> String {
    let mut cluster = Cluster::new();
    cluster.ingress("w", annotations, rules);
    cluster.get(urls)
}

const ROOT: &[&str] = &["w.test Prefix / a"];

#[test]
fn nothing_is_served_without_an_ingress() {
    assert_eq!(
        Cluster::new().get(&["http://w.test/", "http://10.0.0.1/"]),
        "404 404"
    );
}

#[test]
fn exact_paths_match_as_they_are() {
    let urls = ["http://w.test/e", "http://w.test/e/", "http://w.test/E"];
    assert_eq!(get_with(&[], &["w.test Exact /e a"], &urls), "a 404 404");
}

#[test]
fn prefixes_match_whole_elements() {
    let urls = [
        "http://w.test/p",
        "http://w.test/p/",
        "http://w.test/p/q",
        "http://w.test/pq",
    ];
    assert_eq!(get_with(&[], &["w.test Prefix /p a"], &urls), "a a a 404");
    assert_eq!(get_with(&[], &["w.test Prefix /p/ a"], &urls), "a a a 404");
    assert_eq!(
        get_with(&[], &["w.test ImplementationSpecific /p a"], &urls),
        "a a a a"
    );
    assert_eq!(
        get_with(&[], &["w.test ImplementationSpecific  a"], &urls),
        "a a a a",
        "no path"
    );

    let regex = [("use-regex", "true")];
    assert_eq!(
        get_with(&regex, &["w.test Prefix /p/?[q-z]{1}$ a"], &urls),
        "404 404 a a"
    );

    let urls = [
        "http://w.test/p/%2e%2e/x",
        "http://w.test/x/..//p",
        "http://w.test/..",
        "http://w.test/%70",
    ];
    assert_eq!(get_with(&[], &["w.test Prefix /p a"], &urls), "404 a 400 a");
}

#[test]
fn exact_and_long_paths_take_precedence() {
    let rules = ["w.test Prefix /p a", "w.test Prefix /p/q b", "w.test Exact /p b"];
    assert_eq!(
        get_with(
            &[],
            &rules,
            &["http://w.test/p/x", "http://w.test/p/q/r", "http://w.test/p"]
        ),
        "a b b"
    );
}

#[test]
fn exact_hosts_take_precedence_over_wildcards_for_one_label() {
    let rules = ["*.w.test Prefix / a", "x.w.test Prefix / b"];
    let urls = [
        "http://y.w.test/",
        "http://X.w.test.:80/",
        "http://w.test/",
        "http://y.y.w.test/",
    ];
    assert_eq!(get_with(&[], &rules, &urls), "a b 404 404");

    let rules = ["x.test Prefix /x a", "- Prefix / b"];
    assert_eq!(
        get_with(
            &[],
            &rules,
            &["http://x.test/", "http://x.test/x", "http://y.test/"]
        ),
        "404 a b"
    );
}

fn default_backend(name: &str) -> Value {
    json!({"defaultBackend": backend_of(name)})
}

#[test]
fn default_backends_serve_what_no_rule_matches() {
    let mut cluster = Cluster::new();
    cluster.ingress_with("all", &[], &[], default_backend("a"));
    cluster.ingress("w", &[], &["w.test Prefix /p b"]);
    assert_eq!(
        cluster.get(&["http://x.test/", "http://w.test/q", "http://w.test/p"]),
        "a a b"
    );

    cluster.ingress_with("own", &[], &["o.test Prefix /p a"], default_backend("b"));
    assert_eq!(
        cluster.get(&["http://o.test/q", "http://o.test/p", "http://w.test/q"]),
        "b a a"
    );

    let moved = [("permanent-redirect", "https://n.test")];
    cluster.ingress_with("own", &moved, &["o.test Prefix /p a"], default_backend("b"));
    assert_eq!(
        cluster.get(&["http://o.test/q"]),
        "301:https://n.test",
        "annotations apply"
    );
}

#[test]
fn backends_are_found_by_every_name_of_their_port() {
    for port in ["http", "80", "8080"] {
        let rule = format!("w.test Prefix / a:{port}");
        assert_eq!(get_with(&[], &[&rule], &["http://w.test/"]), "a", "{port}");
    }

    assert_eq!(
        get_with(&[], &["w.test Prefix / a:81"], &["http://w.test/"]),
        "503"
    );
    assert_eq!(
        get_with(&[], &["w.test Prefix / missing"], &["http://w.test/"]),
        "503"
    );
}

fn endpoints(cluster: &Cluster) -> String {
    format!("{:?}", Get::new(&cluster.desired(), "http://w.test/").endpoints())
}

#[test]
fn terminating_pods_serve_while_no_other_is_ready() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.endpoints(
        "a",
        "http",
        &[("10.244.0.1", true, true), ("10.244.0.3", false, true)],
    );
    assert_eq!(endpoints(&cluster), "Addresses([10.244.0.1:8080])");

    cluster.endpoints(
        "a",
        "http",
        &[("10.244.0.1", false, false), ("10.244.0.3", false, true)],
    );
    assert_eq!(endpoints(&cluster), "Addresses([10.244.0.3:8080])");

    cluster.endpoints("a", "http", &[("10.244.0.1", false, false)]);
    assert_eq!(cluster.get(&["http://w.test/"]), "503");
}

#[test]
fn external_names_are_backends_unless_they_lead_to_the_node() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.service("a", json!({"type": "ExternalName", "externalName": "a.test"}));
    let endpoints = format!("{:?}", Get::new(&cluster.desired(), "http://w.test/").endpoints());
    assert_eq!(endpoints, "Name { host: \"a.test\", port: 80 }");

    let ports = json!([{"name": "web", "port": 81}]);
    cluster.service(
        "b",
        json!({"type": "ExternalName", "externalName": "b.test.", "ports": ports}),
    );
    cluster.ingress("v", &[], &["v.test Prefix / b:web"]);
    let endpoints = format!("{:?}", Get::new(&cluster.desired(), "http://v.test/").endpoints());
    assert_eq!(endpoints, "Name { host: \"b.test\", port: 81 }");

    cluster.service(
        "a",
        json!({"type": "ExternalName", "externalName": "169.254.169.254"}),
    );
    assert_eq!(cluster.get(&["http://w.test/"]), "503");
}

#[test]
fn the_older_ingress_keeps_a_path() {
    let mut cluster = Cluster::new();
    cluster.ingress("z-old", &[], &["w.test Prefix /p a"]);
    cluster.ingress("new", &[], &["w.test Prefix /p/ b", "w.test Prefix /q b"]);
    assert_eq!(cluster.get(&["http://w.test/p", "http://w.test/q"]), "a b");
    assert_eq!(
        cluster.problems("new"),
        "w.test/p/ is served by the older Ingress default/z-old"
    );
    assert_eq!(cluster.problems("z-old"), "");
}

fn get_with_class(annotations: &[(&str, &str)], spec: Value) -> String {
    let mut cluster = Cluster::new();
    cluster.ingress_with("w", annotations, ROOT, spec);
    cluster.get(&["http://w.test/"])
}

#[test]
fn ingresses_of_other_controllers_are_left_alone() {
    assert_eq!(get_with_class(&[], json!({"ingressClassName": "other"})), "404");
    assert_eq!(get_with_class(&[], json!({"ingressClassName": "nginx"})), "a");
    assert_eq!(
        get_with_class(&[("kubernetes.io/ingress.class", "nginx")], json!({})),
        "a"
    );
    assert_eq!(
        get_with_class(&[("kubernetes.io/ingress.class", "traefik")], json!({})),
        "404"
    );
}

#[test]
fn hosts_with_tls_are_redirected_to_https() {
    let tls = json!({"tls": [{"hosts": ["w.test"], "secretName": "missing"}]});
    let urls = ["http://w.test/x?y=1", "https://w.test/x"];
    let mut cluster = Cluster::new();
    cluster.ingress_with("w", &[], ROOT, tls.clone());
    assert_eq!(cluster.get(&urls), "308:https://w.test/x?y=1 a");
    assert_eq!(
        cluster.problems("w"),
        "the default certificate is used: Secret missing: it does not exist"
    );

    cluster.ingress("acme", &[], &["w.test Exact /.well-known/acme-challenge/t b"]);
    let urls = [
        "http://w.test/.well-known/acme-challenge/t",
        "http://w.test/.well-known/acme-challenge/u",
    ];
    assert_eq!(
        cluster.get(&urls),
        "b 308:https://w.test/.well-known/acme-challenge/u"
    );

    cluster.ingress_with("w", &[("ssl-redirect", "false")], ROOT, tls);
    assert_eq!(cluster.get(&["http://w.test/x"]), "a");

    let forced = get_with(
        &[("force-ssl-redirect", "true")],
        ROOT,
        &["http://w.test:80/", "https://w.test/"],
    );
    assert_eq!(forced, "308:https://w.test/ a");
}

#[test]
fn redirects_go_where_the_annotations_say() {
    let root = get_with(
        &[("app-root", "/app")],
        ROOT,
        &["http://w.test/", "http://w.test:8080", "http://w.test/x"],
    );
    assert_eq!(root, "302:http://w.test/app 302:http://w.test:8080/app a");

    let permanent = ("permanent-redirect", "https://n.test");
    let url = &["http://w.test/x"];
    assert_eq!(get_with(&[permanent], ROOT, url), "301:https://n.test");

    let code = ("permanent-redirect-code", "308");
    assert_eq!(get_with(&[permanent, code], ROOT, url), "308:https://n.test");

    let temporal = ("temporal-redirect", "https://t.test$request_uri");
    assert_eq!(
        get_with(&[permanent, code, temporal], ROOT, url),
        "302:https://t.test/x"
    );

    let www = [("from-to-www-redirect", "true")];
    let urls = [
        "http://www.w.test/x",
        "http://www.w.test:8080/x?y",
        "http://w.test/x",
    ];
    assert_eq!(
        get_with(&www, ROOT, &urls),
        "308:http://w.test/x 308:http://w.test:8080/x?y a"
    );

    let urls = ["https://w.test/", "http://www.w.test/x"];
    assert_eq!(
        get_with(&www, &["www.w.test Prefix / a"], &urls),
        "308:https://www.w.test/ a"
    );
}

fn rewritten_uri(target: &str, rule: &str, url: &str) -> String {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("rewrite-target", target)], &[rule]);
    Get::new(&cluster.desired(), url).forwarded().0
}

#[test]
fn rewriting_replaces_the_path_and_keeps_the_query() {
    assert_eq!(
        rewritten_uri("/new", "w.test Prefix /old a", "http://w.test/old/x?y=1"),
        "/new?y=1"
    );

    let rule = "w.test ImplementationSpecific /old(/|$)(.*) a";
    assert_eq!(
        rewritten_uri("/$2", rule, "http://w.test/OLD/x%20y/z"),
        "/x%20y/z"
    );
    assert_eq!(rewritten_uri("/$2$3", rule, "http://w.test/old?y"), "/?y");
    assert_eq!(
        rewritten_uri("/$2?a=1", rule, "http://w.test/old/b?y"),
        "/b?a=1&y"
    );

    // Written before path types were checked.
    assert_eq!(
        rewritten_uri("/$1", "w.test Prefix /old/(.*) a", "http://w.test/old/x"),
        "/x"
    );
}

#[test]
fn regexes_affect_only_their_own_ingress() {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "w",
        &[("use-regex", "true")],
        &["w.test ImplementationSpecific /v[0-9]+/.*x a"],
    );
    cluster.ingress("e", &[], &["w.test Exact /e b"]);
    let urls = [
        "http://w.test/V12/ax/y",
        "http://w.test/va/x",
        "http://w.test/e",
        "http://w.test/E",
    ];
    assert_eq!(cluster.get(&urls), "a 404 b 404");

    cluster.ingress(
        "w",
        &[("use-regex", "true")],
        &[
            "w.test ImplementationSpecific /(?!admin) a",
            r"w.test ImplementationSpecific /(a)\1 b",
        ],
    );
    assert_eq!(
        cluster.get(&["http://w.test/shop", "http://w.test/Admin/x"]),
        "a 404"
    );
    assert!(
        cluster.problems("w").starts_with(r"/(a)\1 is not served: "),
        "{}",
        cluster.problems("w")
    );
}

#[test]
fn patterns_beyond_the_budget_close_their_ingress() {
    let rules: Vec<String> = (0..10)
        .map(|number| format!("w.test ImplementationSpecific /p{number}/(?:(?:1{{1000}}){{20}})? a"))
        .collect();
    let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("use-regex", "true")], &rules);
    cluster.ingress("open", &[], &["w.test Prefix / b"]);

    let urls = ["http://w.test/p0/", "http://w.test/P9/", "http://w.test/other"];
    assert_eq!(cluster.get(&urls), "503 503 b");

    let problems = cluster.problems("w");
    assert!(problems.contains("spec.rules.http.paths.path"), "{problems}");
    assert!(problems.contains("split the object"), "{problems}");
}

#[test]
fn a_restriction_that_cannot_be_served_closes_its_paths() {
    let url = &["http://w.test/"];
    assert_eq!(
        get_with(&[("auth-type", "digest"), ("auth-secret", "s")], ROOT, url),
        "503"
    );
    assert_eq!(
        get_with(&[("auth-type", "basic"), ("auth-secret", "other/s")], ROOT, url),
        "503"
    );
    assert_eq!(
        get_with(&[("auth-type", "basic"), ("auth-secret", "missing")], ROOT, url),
        "503"
    );
    assert_eq!(get_with(&[("auth-tls-secret", "default/ca")], ROOT, url), "503");

    for invalid in [
        "http://169.254.169.254/",
        "https://invalid..auth.url",
        "http://",
        "http:///$uri",
        "http://a:b/",
    ] {
        assert_eq!(get_with(&[("auth-url", invalid)], ROOT, url), "503", "{invalid}");
    }

    assert_eq!(
        get_with(&[("whitelist-source-range", "10.0.0.0/8,x")], ROOT, url),
        "503"
    );
    assert_eq!(
        get_with(&[("server-snippet", "client_max_body_size 1m;")], ROOT, url),
        "a"
    );

    let mut cluster = Cluster::new();
    cluster.secret("s", &[("auth", "u:$apr1$x$y")]);
    cluster.ingress("w", &[("auth-type", "basic"), ("auth-secret", "s")], ROOT);
    assert_eq!(cluster.get(url), "a");
}

#[test]
fn source_ranges_refuse_clients() {
    let url = &["http://w.test/"];
    assert_eq!(
        get_with(&[("whitelist-source-range", "10.9.0.0/16")], ROOT, url),
        "403"
    );
    assert_eq!(
        get_with(&[("allowlist-source-range", "10.9.0.0/16, 192.0.2.7")], ROOT, url),
        "a"
    );
    assert_eq!(
        get_with(&[("denylist-source-range", "192.0.2.0/24")], ROOT, url),
        "403"
    );
}

fn canary<'a>(extra: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [&[("canary", "true")], extra].concat()
}

fn backends_by_header(cluster: &Cluster, name: &'static str, values: &[&str]) -> String {
    let desired = cluster.desired();
    values
        .iter()
        .map(|value| Get::new(&desired, "http://w.test/").header(name, value).result())
        .collect()
}

#[test]
fn canaries_get_their_share() {
    let mut cluster = Cluster::new();
    cluster.ingress("c", &canary(&[("canary-weight", "100")]), &["w.test Prefix / b"]);
    assert_eq!(cluster.get(&["http://w.test/"]), "404");
    assert_eq!(
        cluster.problems("c"),
        "this canary receives no requests: no other Ingress in its namespace serves w.test/"
    );

    cluster.ingress("w", &[], ROOT);

    cluster.ingress("c", &canary(&[("canary-by-header", "X")]), &["w.test Prefix / b"]);
    assert_eq!(
        backends_by_header(&cluster, "x", &["always", "never", "maybe"]),
        "baa"
    );

    let pattern = [
        ("canary-by-header", "X"),
        ("canary-by-header-pattern", "^v[0-9]$"),
    ];
    cluster.ingress("c", &canary(&pattern), &["w.test Prefix / b"]);
    assert_eq!(backends_by_header(&cluster, "x", &["v1", "V1", "always"]), "baa");

    let value = [
        ("canary-by-header", "X"),
        ("canary-by-header-value", "v1"),
        ("canary-weight", "100"),
    ];
    cluster.ingress("c", &canary(&value), &["w.test Prefix / b"]);
    assert_eq!(
        backends_by_header(&cluster, "x", &["v1", "never"]),
        "bb",
        "another value is ignored"
    );

    cluster.ingress("c", &canary(&[("canary-by-cookie", "c")]), &["w.test Prefix / b"]);
    assert_eq!(
        backends_by_header(&cluster, "cookie", &["c=always", "c=never", "d=1"]),
        "baa"
    );

    for (weight, total, share) in [
        ("0", "100", 0),
        ("100", "100", 200),
        ("50", "100", 100),
        ("1", "4", 50),
    ] {
        let weights = [("canary-weight", weight), ("canary-weight-total", total)];
        cluster.ingress("c", &canary(&weights), &["w.test Prefix / b"]);
        let desired = cluster.desired();
        let result = |n: u32| {
            Get::new(&desired, "http://w.test/")
                .random(f64::from(n) / 200.0)
                .result()
        };

        assert_eq!(
            (0..200).filter(|n| result(*n) == "b").count(),
            share,
            "{weight} of {total}"
        );
    }

    cluster.endpoints("b", "", &[]);
    cluster.ingress("c", &canary(&[("canary-weight", "100")]), &["w.test Prefix / b"]);
    assert_eq!(
        cluster.get(&["http://w.test/"]),
        "a",
        "the canary has no endpoint"
    );
}

#[test]
fn several_canaries_add_up_and_stay_at_their_host() {
    let mut cluster = Cluster::new();
    cluster.service("c", json!({"ports": [{"port": 80}]}));
    cluster.endpoints("c", "", &[("10.244.0.3", true, true)]);
    cluster.ingress("w", &[], ROOT);
    cluster.ingress("other", &[], &["o.test Prefix / a"]);

    cluster.ingress(
        "one",
        &[("canary", "true"), ("canary-weight", "30")],
        &["w.test Prefix / b"],
    );
    let header = ("canary-by-header", "X");
    cluster.ingress(
        "two",
        &[("canary", "true"), ("canary-weight", "30"), header],
        &["w.test Prefix / c"],
    );

    let desired = cluster.desired();
    let results = [0.0, 0.3, 0.6].map(|random| Get::new(&desired, "http://w.test/").random(random).result());
    assert_eq!(results, ["b", "c", "a"]);

    let chosen = Get::new(&desired, "http://w.test/")
        .random(0.0)
        .header("x", "always");
    assert_eq!(chosen.result(), "c");
    assert_eq!(Get::new(&desired, "http://o.test/").random(0.0).result(), "a");
}

#[test]
fn preflight_requests_are_answered_and_responses_allow_the_origin() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("enable-cors", "true")], ROOT);
    let desired = cluster.desired();
    let options = Get::new(&desired, "http://w.test/").method(Method::OPTIONS);
    assert_eq!(options.result(), "204");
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
    for (origin, result) in [
        ("https://X.a.b", "204"),
        ("http://c.d:80", "204"),
        ("https://x.y.a.b", "a"),
        ("https://.a.b", "a"),
        ("http://x.a.b", "a"),
        ("https://a.b", "a"),
    ] {
        let options = Get::new(&desired, "http://w.test/")
            .method(Method::OPTIONS)
            .header("origin", origin);
        assert_eq!(options.result(), result, "{origin}");

        let allowed = options
            .response_headers(200)
            .get("access-control-allow-origin")
            .cloned();
        assert_eq!(allowed.is_some(), result == "204");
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
    cluster.ingress("x", &[], &["x.test Prefix / b"]);
    assert_eq!(cluster.get(&["http://v.test/", "http://x.test/"]), "a b");
    assert_eq!(
        cluster.problems("w"),
        "server-alias x.test is not served: another rule already uses this host"
    );
    assert_eq!(
        Get::new(&cluster.desired(), "http://v.test/").forwarded().1["host"],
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

    let (_, headers) = request.forwarded();
    let lines: Vec<String> = headers
        .iter()
        .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
        .collect();
    let mut lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "host=w.test:81",
            "x-forwarded-for=192.0.2.7",
            "x-forwarded-host=w.test:81",
            "x-forwarded-port=80",
            "x-forwarded-proto=http",
            "x-forwarded-scheme=http",
            "x-original-forwarded-for=1.2.3.4",
            "x-real-ip=192.0.2.7",
            "x-request-id=id",
            "x-scheme=http",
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
    assert_eq!(cluster.get(&["http://w.test/"]), "a");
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
    let names = |host| {
        table
            .certificate(host)
            .map(|certificate| certificate.names.join(","))
    };

    assert_eq!(names("w.test").as_deref(), Some("w.test"));
    assert_eq!(names("a.w.test").as_deref(), Some("*.w.test"));
    assert_eq!(names("a.a.w.test"), None);
    assert_eq!(names("v.test"), None);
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
fn app_root_needs_no_rule_for_the_root() {
    let urls = [
        "http://w.test/",
        "http://w.test/x",
        "http://w.test/jenkins",
        "http://v.test/",
    ];
    let rules = ["w.test Prefix /jenkins a"];
    assert_eq!(
        get_with(&[("app-root", "/jenkins")], &rules, &urls),
        "302:http://w.test/jenkins 404 a 404"
    );
}

#[test]
fn load_balancers_may_ask_for_the_health_of_the_ingress() {
    let urls = [
        "http://192.0.2.1/healthz",
        "http://w.test/healthz",
        "http://192.0.2.1/healthz/x",
    ];
    assert_eq!(get_with(&[], ROOT, &urls), "200 a 404");
    assert_eq!(get_with(&[], &["- Prefix / a"], &urls), "200 200 a");
    assert_eq!(get_with(&[], &["- Prefix /healthz a"], &urls), "a a a");
}
