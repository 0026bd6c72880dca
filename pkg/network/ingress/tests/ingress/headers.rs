//! Headers that Ingresses take from ConfigMaps and snippets.

use svcnet_model::types::ObjectKey;

use crate::cluster::{Cluster, Get, ROOT, prefix};
use crate::world::{AUTH, pod, world};

const CONTROLLER: &str = "ingress-nginx/ingress-nginx-controller";

#[test]
fn a_config_map_has_headers_for_responses() {
    world(|w| {
        let custom = ("custom-headers", "team/headers");
        w.serve(&[custom]);
        assert_eq!(w.get("/").status, 200, "the ConfigMap may exist");

        let key = ObjectKey::new("team", "headers");
        w.cluster.view.config_maps.set(key, Some(None));
        w.apply();
        assert_eq!(w.get("/").status, 503, "there is no such ConfigMap");

        w.cluster
            .config_map("team/headers", &[("X-Frame-Options", "DENY"), ("X-Price", "$1")]);
        w.apply();
        assert_eq!(w.get("/").status, 503, "no header is allowed");

        let allowed = "x-frame-options, X-Price";
        w.cluster
            .config_map(CONTROLLER, &[("global-allowed-response-headers", allowed)]);
        w.apply();
        let response = w.get("/");

        assert_eq!(response.status, 200);
        assert_eq!(response.header("x-price"), Some("$1"));
        assert_eq!(response.header("x-frame-options"), Some("deny"));

        w.cluster.config_map("team/headers", &[("X-Price", "2")]);
        w.apply();
        let response = w.get("/");
        assert_eq!(response.header("x-price"), Some("2"));
        assert_eq!(response.header("x-frame-options"), None);

        w.cluster.config_map("team/headers", &[("X-Price", "a\nb: c")]);
        w.apply();
        assert_eq!(w.get("/").status, 503);
    });
}

#[test]
fn a_config_map_has_headers_for_the_authentication_service() {
    world(|w| {
        pod(AUTH, |request| {
            let passes = request.head.contains("\nx-key: k-w.test\n");
            let status = if passes { 200 } else { 403 };
            format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n")
        });

        let url = format!("http://{AUTH}/");
        w.cluster.config_map("default/key", &[("X-Key", "k-$host")]);
        w.cluster.config_map("team/key", &[("X-Key", "k-$host")]);
        w.cluster.config_map("default/other", &[("X-Key", "$unknown")]);

        for (config_map, status) in [
            ("default/key", 200),
            ("key", 200),
            // It belongs to another namespace.
            ("team/key", 503),
            ("other", 503),
            // It has not been loaded yet.
            ("none", 503),
        ] {
            w.serve(&[("auth-url", url.as_str()), ("auth-proxy-set-headers", config_map)]);
            assert_eq!(
                w.send("GET /", "X-Key: made up\r\n").status,
                status,
                "{config_map}"
            );
        }
    });
}

#[test]
fn header_values_may_contain_any_letters() {
    let mut cluster = Cluster::new();
    cluster.config_map(CONTROLLER, &[("allow-snippet-annotations", "true")]);
    let snippet = "add_header X-Added café; more_set_headers 'X-Set: café';";
    cluster.ingress(
        "w",
        &[("configuration-snippet", snippet)],
        &[prefix("w.test", "/", "a")],
    );

    let headers = Get::new(&cluster.desired(), "http://w.test/").response_headers(200);
    for name in ["x-added", "x-set"] {
        assert_eq!(headers[name].as_bytes(), "café".as_bytes(), "{name}");
    }
}

#[test]
fn paths_inherit_the_response_headers_of_snippets() {
    let mut cluster = Cluster::new();
    let annotations = [
        (
            "server-snippet",
            "add_header X-Host 1; more_set_headers 'X-Level: server';",
        ),
        ("configuration-snippet", "more_set_headers 'X-Level: path';"),
    ];
    cluster.ingress(
        "w",
        &annotations,
        &[prefix("w.test", "/", "a"), prefix("w.test", "/more", "a")],
    );
    cluster.ingress(
        "same",
        &[],
        &[prefix("w.test", "/same", "a"), prefix("v.test", "/", "a")],
    );
    cluster.ingress("other/w", &[], &[prefix("w.test", "/foreign", "a")]);

    for (snippets, url, level, host_headers) in [
        ("true", "http://w.test/", "path", 1),
        ("true", "http://w.test/same", "server", 1),
        ("true", "http://w.test/foreign", "all", 0),
        ("true", "http://v.test/", "all", 0),
        ("false", "http://w.test/", "all", 0),
    ] {
        let options = [
            ("server-snippet", "more_set_headers 'X-Level: all';"),
            ("location-snippet", "add_header X-Path 1;"),
            ("allow-snippet-annotations", snippets),
        ];
        cluster.config_map(CONTROLLER, &options);
        assert!(cluster.view.defaults.findings.is_empty());

        let headers = Get::new(&cluster.desired(), url).response_headers(200);
        assert_eq!(headers["x-level"], level, "{url}");
        assert_eq!(headers.get_all("x-host").iter().count(), host_headers, "{url}");
        assert_eq!(headers.get_all("x-path").iter().count(), 1, "{url}");
    }

    let mut cluster = Cluster::new();
    let snippet = ("server-snippet", "location /x { add_header A b; return 403; }");
    cluster.ingress("w", &[snippet], ROOT);
    assert_eq!(
        cluster.problems("w"),
        "server-snippet: refused: changes to headers are not supported in a location"
    );
}
