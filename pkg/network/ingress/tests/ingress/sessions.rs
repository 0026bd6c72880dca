//! Session affinity, and what external authentication forwards.

use std::collections::BTreeSet;

use crate::cluster::Get;
use crate::world::{AUTH, C, pod, world};

#[test]
fn a_hash_of_the_address_keeps_a_client_at_one_pod() {
    world(|w| {
        w.cluster.endpoints(
            "a",
            "http",
            &[("10.244.0.1", true, true), ("10.244.0.2", true, true)],
        );
        for value in ["$binary_remote_addr", "$remote_addr", "$request_uri"] {
            w.serve(&[("upstream-hash-by", value)]);
            let pods: BTreeSet<String> = (0..12).map(|_| w.get("/").body[..1].to_string()).collect();
            assert_eq!(pods.len(), 1, "{value}");
        }
    });
}

#[test]
fn a_cookie_keeps_a_client_at_a_canary_unless_that_is_legacy() {
    world(|w| {
        w.serve(&[("affinity", "cookie")]);
        let mut canary = |weight: &str, behavior: &str, cookie: &str| {
            let annotations = [
                ("canary", "true"),
                ("canary-weight", weight),
                ("affinity-canary-behavior", behavior),
            ];
            w.cluster.ingress("c", &annotations, &["w.test Prefix / b"]);
            w.apply();
            w.send("GET /", cookie)
        };

        let first = canary("100", "sticky", "");
        let value = first
            .header("set-cookie")
            .unwrap()
            .split([';', '='])
            .nth(1)
            .unwrap();
        let cookie = format!("Cookie: INGRESSCOOKIE={value}\r\n");
        assert!(canary("0", "sticky", &cookie).body.starts_with("b\n"));
        assert!(canary("0", "legacy", &cookie).body.starts_with("a\n"));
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
        let snippet = "auth_request_set $email $upstream_http_x_email; proxy_set_header X-User $email; proxy_ssl_server_name on;";
        w.serve(&[("auth-url", &url), ("configuration-snippet", snippet)]);
        let allowed = w.send("GET /", "X-Request-Id: 7\r\nX-User: root\r\n");
        assert!(
            allowed.body.contains("\nx-user: ann\n") && !allowed.body.contains("root"),
            "{allowed:?}"
        );

        pod(C, |_| "HTTP/1.1 503 X\r\nContent-Length: 0\r\n\r\n".to_string());
        w.cluster.endpoints("a", "http", &[("10.244.0.3", true, true)]);
        for (always, cookie) in [("false", None), ("true", Some("s=1"))] {
            w.serve(&[("auth-url", &url), ("auth-always-set-cookie", always)]);
            let response = w.send("GET /", "X-Request-Id: 7\r\n");
            assert_eq!((response.status, response.header("set-cookie")), (503, cookie));
        }
    });
}

#[test]
fn snippets_and_prefixes_tell_the_backend_about_the_request() {
    let mut cluster = crate::cluster::Cluster::new();
    let snippet = r#"more_set_headers "Request-Id: $req_id"; proxy_set_header X-Seen "$request_id $server_name$uri$is_args$args";"#;
    let annotations = [("configuration-snippet", snippet), ("x-forwarded-prefix", "/app")];
    cluster.ingress("w", &annotations, &["w.test Prefix / a"]);
    let desired = cluster.desired();
    let get = Get::new(&desired, "http://w.test/x?y").header("x-forwarded-host", "proxy.test");
    assert_eq!(get.response_headers(200)["request-id"], "id");

    let (_, headers) = get.forwarded();
    let found = ["x-seen", "x-forwarded-prefix", "x-original-forwarded-host"]
        .map(|name| headers[name].to_str().unwrap());
    assert_eq!(found, ["id w.test/x?y", "/app", "proxy.test"]);
}

#[test]
fn redirects_and_cookies_of_a_backend_get_its_public_address() {
    world(|w| {
        pod(C, |_| {
            "HTTP/1.1 302 X\r\nLocation: http://inner/x\r\nRefresh: 5; url=http://inner/y\r\nContent-Length: 0\r\n\
             Set-Cookie: path=/; Domain=.Inner; Path=/x; HttpOnly\r\n\r\n"
                .to_string()
        });

        w.cluster.endpoints("a", "http", &[("10.244.0.3", true, true)]);
        let mut headers = |values: [&str; 4]| {
            let names = [
                "proxy-redirect-from",
                "proxy-redirect-to",
                "proxy-cookie-domain",
                "proxy-cookie-path",
            ];
            w.serve(&Vec::from_iter(names.into_iter().zip(values)));
            let response = w.get("/");
            ["location", "refresh", "set-cookie"]
                .map(|name| response.header(name).unwrap().to_string())
                .join(" | ")
        };

        assert_eq!(
            headers(["http://inner/", "https://$host/app/", "inner w.test", "/ /app/"]),
            "https://w.test/app/x | 5; url=https://w.test/app/y | path=/; domain=w.test; path=/app/x; httponly"
        );

        for values in [
            ["default", "off", "off", "off"],
            ["http://other/", "/", "other w.test", "/y /"],
            ["~.*", "/", "x", "~/ /"],
        ] {
            assert_eq!(
                headers(values),
                "http://inner/x | 5; url=http://inner/y | path=/; domain=.inner; path=/x; httponly"
            );
        }
    });
}

#[test]
fn snippets_know_the_backend_and_the_host_in_every_version_of_http() {
    world(|w| {
        let snippet = r#"proxy_set_header X-Seen "$proxy_host $service_name $ingress_name $http_host";"#;
        let annotations = [("configuration-snippet", snippet), ("upstream-vhost", "u.test")];
        w.cluster
            .ingress("w", &annotations, &["w.test Prefix / a:http", "- Prefix / b"]);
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
        let mut cookie = |annotation: (&str, &str), url: &str| {
            w.serve(&[("affinity", "cookie"), annotation]);
            w.curl(&["-o", "/dev/null", "-w", "%header{set-cookie}", url])
        };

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
            let cookie = cookie(annotation, url);
            assert!(cookie.ends_with(ending), "{annotation:?} {url}: {cookie}");
        }
    });
}

#[test]
fn a_client_keeps_its_pod_when_others_are_added() {
    world(|w| {
        w.serve(&[("affinity", "cookie"), ("affinity-mode", "persistent")]);
        let first = w.get("/");
        let value = first
            .header("set-cookie")
            .unwrap()
            .split([';', '='])
            .nth(1)
            .unwrap();
        let cookie = format!("Cookie: INGRESSCOOKIE={value}\r\n");
        w.cluster.endpoints(
            "a",
            "http",
            &[("10.244.0.1", true, true), ("10.244.0.2", true, true)],
        );
        w.apply();
        assert!((0..4).all(|_| w.send("GET /", &cookie).body.starts_with("a\n")));
    });
}
