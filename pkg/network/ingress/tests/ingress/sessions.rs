//! Session affinity, and what external authentication forwards.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, Get, ROOT, prefix, ready};
use crate::world::{AUTH, C, Response, World, pod, world};

/// The request header that returns the affinity cookie of a response.
fn cookie_header(response: &Response) -> String {
    let cookie = response.header("set-cookie").unwrap();
    let value = cookie.split([';', '=']).nth(1).unwrap();
    format!("Cookie: INGRESSCOOKIE={value}\r\n")
}

#[test]
fn a_hash_of_the_address_keeps_a_client_at_one_pod() {
    world(|w| {
        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.1"), ready("10.244.0.2")]);
        for value in ["$binary_remote_addr", "$remote_addr", "$request_uri"] {
            w.serve(&[("upstream-hash-by", value)]);
            let pods: BTreeSet<String> = (0..12).map(|_| w.get("/").pod_name().to_string()).collect();
            assert_eq!(pods.len(), 1, "{value}");
        }
    });
}

fn serve_canary(w: &mut World, weight: &str, behavior: &str) {
    let annotations = [
        ("canary", "true"),
        ("canary-weight", weight),
        ("affinity-canary-behavior", behavior),
    ];
    w.cluster
        .ingress("c", &annotations, &[prefix("w.test", "/", "b")]);
    w.apply();
}

#[test]
fn a_cookie_keeps_a_client_at_a_canary_unless_that_is_legacy() {
    world(|w| {
        w.serve(&[("affinity", "cookie")]);
        serve_canary(w, "100", "sticky");
        let cookie = cookie_header(&w.get("/"));

        serve_canary(w, "0", "sticky");
        assert_eq!(w.send("GET /", &cookie).pod_name(), "b");

        serve_canary(w, "0", "legacy");
        assert_eq!(w.send("GET /", &cookie).pod_name(), "a");
    });
}

#[test]
fn the_authentication_service_gets_the_id_and_may_set_cookies_with_errors() {
    world(|w| {
        pod(AUTH, |request| {
            let status = if request.head.contains("\nx-request-id: 7\n") {
                200
            } else {
                403
            };
            format!("HTTP/1.1 {status} X\r\nSet-Cookie: s=1\r\nX-Email: ann\r\nContent-Length: 0\r\n\r\n")
        });

        let url = format!("http://{AUTH}/");
        let snippet = "auth_request_set $email $upstream_http_x_email; proxy_set_header X-User $email; \
                       proxy_ssl_server_name on;";
        w.serve(&[("auth-url", &url), ("configuration-snippet", snippet)]);
        let allowed = w.send("GET /", "X-Request-Id: 7\r\nX-User: root\r\n");

        assert!(allowed.body.contains("\nx-user: ann\n"), "{allowed:?}");
        assert!(!allowed.body.contains("root"), "{allowed:?}");

        pod(C, |_| "HTTP/1.1 503 X\r\nContent-Length: 0\r\n\r\n".to_string());
        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        for (always, cookie) in [("false", None), ("true", Some("s=1"))] {
            w.serve(&[("auth-url", &url), ("auth-always-set-cookie", always)]);
            let response = w.send("GET /", "X-Request-Id: 7\r\n");
            assert_eq!(response.status, 503);
            assert_eq!(response.header("set-cookie"), cookie);
        }
    });
}

#[test]
fn snippets_and_prefixes_tell_the_backend_about_the_request() {
    let mut cluster = Cluster::new();
    let snippet = r#"more_set_headers "Request-Id: $req_id";
        proxy_set_header X-Seen "$request_id $server_name$uri$is_args$args";"#;
    let annotations = [("configuration-snippet", snippet), ("x-forwarded-prefix", "/app")];
    cluster.ingress("w", &annotations, ROOT);
    let desired = cluster.desired();
    let get = Get::new(&desired, "http://w.test/x?y").header("x-forwarded-host", "proxy.test");

    assert_eq!(get.response_headers(200)["request-id"], "id");

    let headers = get.forwarded().headers;
    assert_eq!(headers["x-seen"], "id w.test/x?y");
    assert_eq!(headers["x-forwarded-prefix"], "/app");
    assert_eq!(headers["x-original-forwarded-host"], "proxy.test");
}

/// The values of the annotations that rewrite a backend's redirects and cookies.
struct Replacements {
    redirect_from: &'static str,
    redirect_to: &'static str,
    cookie_domain: &'static str,
    cookie_path: &'static str,
}

fn get_with_replacements(w: &mut World, replacements: &Replacements) -> Response {
    w.serve(&[
        ("proxy-redirect-from", replacements.redirect_from),
        ("proxy-redirect-to", replacements.redirect_to),
        ("proxy-cookie-domain", replacements.cookie_domain),
        ("proxy-cookie-path", replacements.cookie_path),
    ]);
    w.get("/")
}

#[test]
fn redirects_and_cookies_of_a_backend_get_its_public_address() {
    world(|w| {
        pod(C, |_| {
            "HTTP/1.1 302 X\r\nLocation: http://inner/x\r\nRefresh: 5; url=http://inner/y\r\n\
             Content-Length: 0\r\nSet-Cookie: path=/; Domain=.Inner; Path=/x; HttpOnly\r\n\r\n"
                .to_string()
        });

        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);

        let matching = Replacements {
            redirect_from: "http://inner/",
            redirect_to: "https://$host/app/",
            cookie_domain: "inner w.test",
            cookie_path: "/ /app/",
        };
        let response = get_with_replacements(w, &matching);
        assert_eq!(response.header("location"), Some("https://w.test/app/x"));
        assert_eq!(response.header("refresh"), Some("5; url=https://w.test/app/y"));
        assert_eq!(
            response.header("set-cookie"),
            Some("path=/; domain=w.test; path=/app/x; httponly")
        );

        for replacements in [
            Replacements {
                redirect_from: "default",
                redirect_to: "off",
                cookie_domain: "off",
                cookie_path: "off",
            },
            Replacements {
                redirect_from: "http://other/",
                redirect_to: "/",
                cookie_domain: "other w.test",
                cookie_path: "/y /",
            },
            Replacements {
                redirect_from: "~.*",
                redirect_to: "/",
                cookie_domain: "x",
                cookie_path: "~/ /",
            },
        ] {
            let response = get_with_replacements(w, &replacements);
            assert_eq!(response.header("location"), Some("http://inner/x"));
            assert_eq!(response.header("refresh"), Some("5; url=http://inner/y"));
            assert_eq!(
                response.header("set-cookie"),
                Some("path=/; domain=.inner; path=/x; httponly")
            );
        }
    });
}

#[test]
fn snippets_know_the_backend_and_the_host_in_every_version_of_http() {
    world(|w| {
        let snippet = r#"proxy_set_header X-Seen "$proxy_host $service_name $ingress_name $http_host";"#;
        let annotations = [("configuration-snippet", snippet), ("upstream-vhost", "u.test")];
        w.cluster.ingress(
            "w",
            &annotations,
            &[prefix("w.test", "/", "a:http"), prefix("", "/", "b")],
        );
        w.apply();

        for version in ["--http1.1", "--http2-prior-knowledge"] {
            for (url, expected) in [
                ("http://w.test:81/", "default-a-http a w w.test:81"),
                ("http://v.test/", "default-b-80 b w v.test"),
            ] {
                let seen = w.curl(&[version, url]);
                assert!(
                    seen.contains(&format!("\nx-seen: {expected}\n")),
                    "{version}: {seen}"
                );
            }
        }
    });
}

#[test]
fn annotations_set_the_attributes_of_the_cookie() {
    world(|w| {
        let http = "http://w.test/";
        let https = "https://w.test/";
        for (annotation, url, ending) in [
            (
                ("session-cookie-expires", "60"),
                http,
                " GMT; Max-Age=60; HttpOnly",
            ),
            (("session-cookie-path", "/x"), http, "; Path=/x; HttpOnly"),
            (
                ("session-cookie-domain", "w.test"),
                http,
                "; Domain=w.test; HttpOnly",
            ),
            (
                ("session-cookie-secure", "true"),
                http,
                "; Path=/; Secure; HttpOnly",
            ),
            (("session-cookie-secure", "false"), http, "; Path=/; HttpOnly"),
            (
                ("session-cookie-secure", "false"),
                https,
                "; Path=/; Secure; HttpOnly",
            ),
        ] {
            w.serve(&[("affinity", "cookie"), annotation]);

            let cookie = w.curl(&["-o", "/dev/null", "-w", "%header{set-cookie}", url]);
            assert!(cookie.ends_with(ending), "{annotation:?} {url}: {cookie}");
        }
    });
}

#[test]
fn a_client_keeps_its_pod_when_others_are_added() {
    world(|w| {
        w.serve(&[("affinity", "cookie"), ("affinity-mode", "persistent")]);
        let cookie = cookie_header(&w.get("/"));

        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.1"), ready("10.244.0.2")]);
        w.apply();

        for _ in 0..4 {
            assert_eq!(w.send("GET /", &cookie).pod_name(), "a");
        }
    });
}
