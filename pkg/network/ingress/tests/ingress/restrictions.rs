//! Requests that snippets and the ConfigMap block. The client is 192.0.2.7.

use crate::cluster::{Cluster, Get};

const CONTROLLER: &str = "ingress-nginx/ingress-nginx-controller";
const ROOT: &[&str] = &["w.test Prefix / a"];

/// The outcome for paths of `w.test` with one annotation.
fn get_with(annotation: &str, value: &str, paths: &[&str]) -> String {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[(annotation, value)], ROOT);
    get(&cluster, paths)
}

fn get(cluster: &Cluster, paths: &[&str]) -> String {
    let urls: Vec<String> = paths.iter().map(|path| format!("http://w.test{path}")).collect();
    cluster.get(&urls.iter().map(String::as_str).collect::<Vec<_>>())
}

fn get_with_server_snippet(snippet: &str, paths: &[&str]) -> String {
    get_with("server-snippet", snippet, paths)
}

#[test]
fn locations_of_server_snippets_restrict_their_paths() {
    assert_eq!(
        get_with_server_snippet(
            "location /metrics { deny all; }",
            &["/metrics", "/metrics/x", "/metric", "/%6detrics"]
        ),
        "403 403 a 403"
    );
    assert_eq!(
        get_with_server_snippet(
            "location ~* ^/(config|data)/ { return 404; }",
            &["/Data/x", "/x/data/"]
        ),
        "404 a"
    );
    assert_eq!(
        get_with_server_snippet(
            "location = /old { return 301 /new; } location /x { return 302 https://$host/y; }",
            &["/old", "/old/", "/x"]
        ),
        "301:http://w.test/new a 302:https://w.test/y"
    );
    assert_eq!(
        get_with_server_snippet(
            "location /in { allow 192.0.2.0/24; deny all; } location /out { allow 10.0.0.0/8; deny all; } location /i { internal; }",
            &["/in", "/out", "/i"]
        ),
        "404 403 404",
        "no file is there"
    );
    assert_eq!(
        get_with_server_snippet(
            "location /a { auth_basic x; proxy_pass http://y; }",
            &["/a", "/b"]
        ),
        "503 a",
        "the rest of the host stays open"
    );
}

#[test]
fn longer_paths_of_the_ingress_take_precedence() {
    let mut cluster = Cluster::new();
    let snippet = ("server-snippet", "location /api { deny all; }");
    cluster.ingress(
        "w",
        &[snippet],
        &["w.test Prefix / a", "w.test Prefix /api/open b"],
    );
    cluster.ingress("same", &[], &["w.test Prefix /api/v2 b", "w.test Exact /api/e b"]);
    assert_eq!(
        get(&cluster, &["/api/x", "/api/open/x", "/api/v2", "/api/e"]),
        "403 b b b"
    );

    let mut cluster = Cluster::new();
    let regex = ("use-regex", "true");
    cluster.ingress("w", &[snippet, regex], &["w.test ImplementationSpecific /(.*) a"]);
    assert_eq!(get(&cluster, &["/api/x", "/x"]), "403 a");
}

#[test]
fn a_server_snippet_concerns_the_paths_of_its_namespace() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[("server-snippet", "return 403;")], &["w.test Prefix /a a"]);
    cluster.ingress("same", &[], &["w.test Prefix /b b"]);
    cluster.ingress("other/w", &[], &["w.test Prefix /c a"]);
    assert_eq!(
        get(&cluster, &["/a", "/b", "/c"]),
        "403 403 503",
        "the Service is missing"
    );
}

#[test]
fn snippets_deny_and_reply_as_in_nginx() {
    for annotation in ["server-snippet", "configuration-snippet"] {
        for (snippet, expected) in [
            ("deny all;", "403"),
            ("deny 192.0.2.7;", "403"),
            ("deny 192.0.2.8;", "a"),
            ("allow 192.0.2.0/24; deny all;", "a"),
            ("allow 10.0.0.0/8; deny all;", "403"),
            ("return 403;", "403"),
            ("return 418 'no $unknown';", "418"),
            ("return https://x.test$request_uri;", "302:https://x.test/x"),
            ("if ($http_x != 'y') { return 403; }", "403"),
            ("if ($http_x = 'y') { return 403; }", "a"),
            ("if ($request_uri ~* \"^/X$\") { return 403; }", "403"),
            ("if ($host !~ ^w\\.) { return 403; }", "a"),
            ("if ($arg_none) { return 403; }", "a"),
            ("if ($scheme) { return 403; }", "403"),
            ("auth_request /auth;", "503"),
            ("auth_basic x;", "503"),
            (
                "if ($request_method = 'OPTIONS') { add_header A b; return 204; }",
                "a",
            ),
            ("proxy_read_timeout 5s;", "a"),
        ] {
            assert_eq!(
                get_with(annotation, snippet, &["/x"]),
                expected,
                "{annotation}: {snippet}"
            );
        }
    }
}

#[test]
fn source_ranges_of_annotations_precede_those_of_snippets() {
    let mut cluster = Cluster::new();
    let annotations = [
        ("whitelist-source-range", "192.0.2.0/24"),
        ("configuration-snippet", "deny all;"),
        ("server-snippet", "deny all;"),
    ];
    cluster.ingress("w", &annotations, ROOT);
    assert_eq!(get(&cluster, &["/"]), "a");

    cluster.ingress("w", &annotations[1..], ROOT);
    assert_eq!(get(&cluster, &["/"]), "403");

    let both = [
        ("whitelist-source-range", "0.0.0.0/0"),
        ("allowlist-source-range", "10.0.0.0/8"),
    ];
    cluster.ingress("w", &both, ROOT);
    assert_eq!(get(&cluster, &["/"]), "403", "the newer name counts");
}

#[test]
fn empty_values_are_absent_but_for_source_ranges() {
    for name in [
        "auth-url",
        "auth-type",
        "limit-rps",
        "auth-tls-secret",
        "proxy-ssl-secret",
        "server-snippet",
    ] {
        assert_eq!(get_with(name, "", &["/"]), "a", "{name}");
    }

    for name in [
        "whitelist-source-range",
        "allowlist-source-range",
        "denylist-source-range",
    ] {
        assert_eq!(get_with(name, "", &["/"]), "503", "{name}");
        assert_eq!(get_with(name, " , ", &["/"]), "503", "{name}");
    }

    assert_eq!(
        get_with("limit-rate", "100", &["/"]),
        "a",
        "it restricts no access"
    );
}

fn get_with_modsecurity(enabled: &str, rules: &str) -> String {
    let mut cluster = Cluster::new();
    let annotations = [("enable-modsecurity", enabled), ("modsecurity-snippet", rules)];
    cluster.ingress("w", &annotations, ROOT);
    get(&cluster, &["/"])
}

#[test]
fn rules_of_a_firewall_close_paths_if_they_block() {
    assert_eq!(
        get_with_modsecurity("true", "SecRuleEngine On\nSecRule X Y"),
        "503"
    );
    assert_eq!(get_with_modsecurity("true", "SecRuleEngine DetectionOnly"), "a");
    assert_eq!(get_with_modsecurity("false", "SecRuleEngine On"), "a");
}

#[test]
fn the_config_map_restricts_all_ingresses() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.ingress(
        "o",
        &[("whitelist-source-range", "192.0.2.7")],
        &["w.test Prefix /o b"],
    );

    for (option, value, expected) in [
        ("whitelist-source-range", "10.0.0.0/8", "403 b"),
        ("whitelist-source-range", "10.0.0.0/8, 192.0.2.0/24", "a b"),
        ("whitelist-source-range", "", "a b"),
        ("denylist-source-range", "192.0.2.7", "403 403"),
        ("block-cidrs", "192.0.2.0/24", "403 403"),
        ("block-cidrs", "192.0.2.0/33", "503 503"),
        ("block-user-agents", "curl,~*BOT/\\d", "403 403"),
        ("block-user-agents", "bot,~bot", "a b"),
        ("block-user-agents", "~^(?!curl)", "403 403"),
        ("block-user-agents", "~(x", "503 503"),
        ("block-referers", "http://evil.test/", "403 403"),
        ("server-snippet", "location /o { deny all; }", "a 403"),
        ("server-snippet", "auth_basic x;", "503 503"),
        ("location-snippet", "return 403;", "403 403"),
        ("location-snippet", "add_header A b;", "a b"),
        ("http-snippet", "deny all;", "403 b"),
        ("http-snippet", "map $a $b { default 0; }", "a b"),
        ("enable-modsecurity", "true", "a b"),
    ] {
        cluster.config_map(CONTROLLER, &[(option, value)]);
        let desired = cluster.desired();
        let status = |url| {
            let request = Get::new(&desired, url).header("user-agent", "Bot/1");
            request.header("referer", "http://EVIL.test/").result()
        };

        let found = [status("http://w.test/"), status("http://w.test/o")].join(" ");
        assert_eq!(found, expected, "{option}: {value}");
    }

    cluster.config_map(
        CONTROLLER,
        &[("annotation-value-word-blocklist", "load_module,2.7")],
    );
    assert_eq!(get(&cluster, &["/", "/o"]), "a 503");
    assert_eq!(
        cluster.problems("o"),
        "whitelist-source-range: refused, so the paths return 503: annotation-value-word-blocklist of the \
         controller's ConfigMap forbids \"2.7\""
    );
}

fn refusals(option: &str, value: &str) -> String {
    let mut cluster = Cluster::new();
    cluster.config_map(CONTROLLER, &[(option, value)]);
    let refused = &cluster.view.defaults.restrictions.refused;
    refused
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn options_that_restrict_access_in_vain_are_named() {
    assert_eq!(
        refusals("enable-modsecurity", "true"),
        "enable-modsecurity: refused: svcnet has no web application firewall"
    );
    assert_eq!(
        refusals("block-cidrs", "x"),
        "block-cidrs: refused, so the paths return 503: \"x\" is not a network like 10.0.0.0/8"
    );
    assert_eq!(
        refusals("server-snippet", "location /x { auth_basic y; }"),
        "server-snippet: refused: requests to /x get 503: `auth_basic` is not supported here"
    );
    assert_eq!(
        refusals("global-auth-url", "ftp://x"),
        "global-auth-url: refused: it must start with http:// or https://; paths that need it get 503"
    );

    for (option, value) in [
        ("worker-processes", "4"),
        ("enable-modsecurity", "false"),
        ("location-snippet", "x y;"),
    ] {
        assert_eq!(refusals(option, value), "");
    }
}

fn allowed_origin(origins: &str, origin: &str) -> String {
    let mut cluster = Cluster::new();
    cluster.ingress(
        "w",
        &[("enable-cors", "true"), ("cors-allow-origin", origins)],
        ROOT,
    );
    let desired = cluster.desired();
    let headers = Get::new(&desired, "http://w.test/")
        .header("origin", origin)
        .response_headers(200);
    let allowed = headers.get("access-control-allow-origin");
    allowed.map_or("none".to_string(), |value| value.to_str().unwrap().to_string())
}

#[test]
fn invalid_origins_open_responses_to_nobody() {
    let valid = "https://a.test";
    let evil = "https://evil.test";
    assert_eq!(allowed_origin("https://a.test, b.test", valid), valid);

    for origins in [
        "https://a.test, b.test",
        "b.test",
        "null",
        ",",
        "https://*.",
        "https://*",
    ] {
        assert_eq!(allowed_origin(origins, evil), "none", "{origins}");
    }

    assert_eq!(allowed_origin("*, b.test", evil), "*");
}

#[test]
fn tls_hosts_may_be_wildcards() {
    let mut cluster = Cluster::new();
    let tls = serde_json::json!({"tls": [{"hosts": ["*.a.test"]}]});
    cluster.ingress_with("w", &[], &["x.a.test Prefix / a", "a.test Prefix / a"], tls);
    assert_eq!(
        cluster.get(&["http://x.a.test/", "http://a.test/"]),
        "308:https://x.a.test/ a"
    );
}

#[test]
fn addresses_may_have_leading_zeros() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    cluster.endpoints("a", "http", &[("010.244.000.001", true, true)]);
    assert_eq!(get(&cluster, &["/"]), "a");
}

#[test]
fn clients_name_no_proxy_for_the_backend() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], ROOT);
    let desired = cluster.desired();
    let request = Get::new(&desired, "http://w.test/").header("proxy", "http://evil.test");
    let (_, headers) = request.forwarded();
    assert!(!headers.contains_key("proxy"), "{headers:?}");
}
