//! How routes talk to their backends: protocols, timeouts and retries.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use svcnet_ingress::dataplane::responses::{Origin, RouteId};

use super::site::{Site, site};
use crate::outcome::Outcome::Status;
use crate::outcome::served_by;
use crate::protocols::{serve_grpc, switch_and_echo};
use crate::responses::{Responses, recent_responses};
use crate::world::{C, Response, ok, pod, read_until};

/// The Service `c`, whose pod speaks HTTP/2 alone.
fn http2_pod(s: &mut Site<'_>, port: serde_json::Value) {
    let listener = TcpListener::bind(C).unwrap();
    std::thread::spawn(move || serve_grpc(listener));
    s.service("c", C);
    s.w.cluster.service("c", json!({"ports": [port]}));
}

/// The Service `c`, whose pod fails as the path `/MODE/TIMES` specifies, and then succeeds. Returns the
/// number of its requests.
fn failing_pod(s: &mut Site<'_>) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let seen = count.clone();
    pod(C, move |request| {
        let path: Vec<&str> = request.head.split(' ').nth(1).unwrap().split('/').collect();
        let response = match path[1] {
            _ if seen.fetch_add(1, Ordering::SeqCst) >= path[2].parse().unwrap() => ok("c"),
            "reset" => String::new(),
            "hang" => {
                std::thread::sleep(Duration::from_secs(600));
                String::new()
            }
            "slow" => {
                std::thread::sleep(Duration::from_millis(300));
                ok("slow")
            }
            status => format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n"),
        };

        // A pooled connection that breaks is replaced without counting as an attempt.
        response.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1)
    });

    s.service("c", C);
    count
}

#[test]
fn requests_are_retried_as_the_rule_says() {
    site(|s| {
        let count = failing_pod(s);

        s.apply(
            "HTTPRoute r",
            "rules: [{
                retry: {codes: [500, 502], attempts: 3, backoff: 1ms},
                backendRefs: [{name: c, port: 80}]
            }]",
        );
        for (request, expected, attempts) in [
            ("/500/3", served_by("c"), 4),
            ("/502/1", served_by("c"), 2),
            ("/500/4", Status(500), 4),
            ("/503/1", Status(503), 1),
            ("/reset/2", served_by("c"), 3),
            ("/reset/4", Status(502), 4),
            ("POST /500/1", Status(500), 1),
        ] {
            assert_eq!(s.get("g:80", request), expected, "{request}");
            assert_eq!(count.swap(0, Ordering::SeqCst), attempts, "{request}");
        }

        s.apply(
            "HTTPRoute r",
            "rules: [{
                retry: {codes: [500], backoff: 1h},
                timeouts: {request: 10m},
                backendRefs: [{name: c, port: 80}]
            }]",
        );
        assert_eq!(s.get("g:80", "/500/1"), Status(500));
        assert_eq!(
            count.swap(0, Ordering::SeqCst),
            1,
            "no time is left after the pause"
        );

        s.apply(
            "HTTPRoute r",
            "rules: [{
                retry: {attempts: 20},
                timeouts: {backendRequest: 500ms},
                backendRefs: [{name: c, port: 80}]
            }]",
        );
        assert_eq!(s.get("g:80", "/hang/1"), served_by("c"));

        count.store(0, Ordering::SeqCst);
        s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: c, port: 80}]}]");
        assert_eq!(s.get("g:80", "/500/1"), Status(500));
        assert_eq!(count.load(Ordering::SeqCst), 1);
    });
}

#[test]
fn timeouts_end_a_request_unless_they_are_zero() {
    site(|s| {
        failing_pod(s);
        for name in ["request", "backendRequest"] {
            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{timeouts: {{{name}: 100ms}}, backendRefs: [{{name: c, port: 80}}]}}]"),
            );
            assert_eq!(s.get("g:80", "/hang/9"), Status(504), "{name}");

            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{timeouts: {{{name}: 0s}}, backendRefs: [{{name: c, port: 80}}]}}]"),
            );
            assert_eq!(s.get("g:80", "/slow/9"), served_by("slow"), "{name}");
        }
    });
}

#[test]
fn each_backend_speaks_the_protocol_of_its_port() {
    site(|s| {
        http2_pod(
            s,
            json!({"name": "web", "port": 80, "appProtocol": "kubernetes.io/h2c"}),
        );
        s.apply(
            "HTTPRoute r",
            "rules: [{backendRefs: [{name: a, port: 80}, {name: c, port: 80}]}]",
        );

        let mut reached_http1 = false;
        let mut reached_http2 = false;
        while !(reached_http1 && reached_http2) {
            let output = s.curl(
                "g:80",
                &[
                    "--http2-prior-knowledge",
                    "-H",
                    "TE: trailers",
                    "-d",
                    "m",
                    "http://w.test/x",
                ],
            );

            if output.starts_with("a\n") {
                reached_http1 = true;
            } else {
                assert!(output.starts_with("POST /x trailers m;"), "{output}");

                reached_http2 = true;
            }
        }
    });
}

#[test]
fn websockets_are_relayed() {
    site(|s| {
        let listener = TcpListener::bind(C).unwrap();
        std::thread::spawn(move || switch_and_echo(listener.accept().unwrap().0));
        s.service("c", C);
        s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: c, port: 80}]}]");

        let mut stream = s.connect("g:80").unwrap();
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: w.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            .unwrap();
        assert!(read_until(&mut stream, "\r\n\r\n").starts_with("HTTP/1.1 101 "));

        stream.write_all(b"hello").unwrap();
        assert_eq!(read_until(&mut stream, "hello"), "hello");
    });
}

#[test]
fn services_need_neither_a_selector_nor_a_cluster_ip() {
    site(|s| {
        s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: b, port: 80}]}]");
        for mut spec in [
            json!({"clusterIP": "None", "selector": {"app": "b"}}),
            json!({"clusterIP": "None"}),
            json!({"clusterIP": "10.96.0.7"}),
        ] {
            spec["ports"] = json!([{"port": 80}]);
            s.w.cluster.service("b", spec);
            s.reconcile();
            assert_eq!(s.get("g:80", "/"), served_by("b"));
        }
    });
}

/// The HTTP status of a gRPC call with one additional header.
fn call_status(s: &Site<'_>, url: &str, header: &str) -> u16 {
    let grpc = ["--http2-prior-knowledge", "-X", "POST", "-H", "TE: trailers"];
    let output = s.curl("g:80", &[&grpc[..], &["-i", "-H", header, url]].concat());
    Response::parse(&output).status
}

#[test]
fn grpc_calls_are_routed_by_host_method_headers_and_weight() {
    site(|s| {
        http2_pod(s, json!({"name": "web", "port": 80}));
        s.apply(
            "Gateway g",
            "listeners: [
                {name: one, port: 80, protocol: HTTP, hostname: '*.w.test'},
                {name: two, port: 80, protocol: HTTP, hostname: v.test}
            ]",
        );
        s.apply(
            "GRPCRoute r",
            "parentRefs: [{name: g, sectionName: one}],
             rules: [
                 {
                     name: add,
                     matches: [{method: {service: shop.Cart, method: Add}}],
                     backendRefs: [{name: c, port: 80}]
                 },
                 {matches: [{headers: [{name: version, value: two}]}], backendRefs: [{name: c, port: 80}]},
                 {
                     matches: [{method: {service: shop.Split}}],
                     backendRefs: [
                         {name: c, port: 80},
                         {name: none, port: 80},
                         {name: a, port: 80, weight: 0}
                     ]
                 }
             ]",
        );

        for (url, header, expected) in [
            ("x.w.test/shop.Cart/Add", "x: y", 200),
            ("x.w.test/shop.Cart/List", "x: y", 404),
            ("x.w.test/shop.Cart/List", "Version: two", 200),
            ("x.w.test/shop.Cart/List", "Version: one", 404),
            ("v.test/shop.Cart/Add", "x: y", 404),
        ] {
            assert_eq!(call_status(s, url, header), expected, "{url} {header}");
        }

        let mut seen = BTreeSet::new();
        while seen.len() < 2 {
            seen.insert(call_status(s, "x.w.test/shop.Split/Any", "x: y"));
        }

        assert_eq!(
            Vec::from_iter(seen),
            [200, 500],
            "the backend without weight would give 502"
        );
    });
}

#[test]
fn recent_responses_name_the_route_and_its_backend() {
    site(|s| {
        s.apply(
            "HTTPRoute r",
            "hostnames: [r.test],
             rules: [
                 {backendRefs: [{name: a, port: 80}]},
                 {matches: [{path: {value: /gone}}], backendRefs: [{name: missing, port: 80}]}
             ]",
        );
        for path in ["/", "/gone"] {
            s.get("g:80", &format!("r.test{path}"));
        }

        let served = RouteId {
            kind: "HTTPRoute".to_string(),
            namespace: "default".to_string(),
            name: "r".to_string(),
            host: "r.test".to_string(),
            path: "/".to_string(),
            service: Some("default/a".to_string()),
        };
        let gone = RouteId {
            path: "/gone".to_string(),
            service: None,
            ..served.clone()
        };
        assert_eq!(
            recent_responses(s.w),
            [
                Responses::new(&served, 200, Origin::Backend, 1),
                Responses::new(&gone, 500, Origin::InvalidRoute, 1),
            ]
        );
    });
}
