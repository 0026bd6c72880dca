//! Forwarding to backends: authentication, limits, retries, affinity.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::cluster::{prefix, ready};
use crate::outcome::{Outcome, served_by};
use crate::world::{AUTH, C, Response, World, echo, ok, pod, world};

fn get_on(stream: &mut TcpStream) -> Response {
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: w.test\r\n\r\n")
        .unwrap();

    let mut buffer = [0; 4096];
    let length = stream.read(&mut buffer).unwrap();
    Response::parse(&String::from_utf8_lossy(&buffer[..length]))
}

#[test]
fn a_request_reaches_the_pod_and_a_change_the_next_request() {
    world(|w| {
        assert_eq!(w.get("/").status, 404);

        w.serve(&[]);
        let response = w.get("/x?y=1");
        assert_eq!(response.status, 200);
        assert!(
            response.body.starts_with("a\nGET /x?y=1 HTTP/1.1\n"),
            "{}",
            response.body
        );
        assert!(response.body.contains("\nx-forwarded-for: 127.0.0.1\n"));
        assert!(response.body.contains("\nhost: w.test\n"));

        // A change also applies to the next request on an open connection.
        let mut stream = w.connect();
        assert_eq!(get_on(&mut stream).pod_name(), "a");

        w.cluster.ingress("w", &[], &[prefix("w.test", "/", "b")]);
        w.apply();
        assert_eq!(get_on(&mut stream).pod_name(), "b");
    });
}

#[test]
fn passwords_are_asked_for_and_not_forwarded() {
    world(|w| {
        w.cluster.secret("file", &[("auth", "# staff\nu:{PLAIN}p\n")]);
        w.cluster.secret("map", &[("u", "{PLAIN}p")]);

        for annotations in [
            &[
                ("auth-type", "basic"),
                ("auth-secret", "file"),
                ("enable-cors", "true"),
            ][..],
            &[
                ("auth-type", "basic"),
                ("auth-secret", "map"),
                ("auth-secret-type", "auth-map"),
                ("enable-cors", "true"),
            ],
        ] {
            w.serve(annotations);
            let refused = w.get("/");
            assert_eq!(refused.status, 401);
            assert_eq!(refused.header("www-authenticate"), Some("basic realm=\"\""));
            assert_eq!(refused.header("access-control-allow-origin"), Some("*"));
            assert_eq!(w.send("OPTIONS /", "").status, 204);

            let allowed = w.send("GET /", "Authorization: Basic dTpw\r\n");
            assert_eq!(allowed.status, 200);
            assert!(!allowed.body.contains("authorization"), "{}", allowed.body);
            assert_eq!(w.send("GET /", "Authorization: Basic dTpx\r\n").status, 401);
        }
    });
}

/// Sends a request for which the authentication service responds with `status`.
fn post_with_auth_status(w: &mut World, status: &str, extra: &[(&str, &str)]) -> Response {
    let url = format!("http://{AUTH}/{status}");
    let annotations = [
        ("auth-url", url.as_str()),
        ("auth-response-headers", "X-User, X-Role"),
    ];
    w.serve(&[&annotations, extra].concat());
    w.send(
        "POST /x?a=b",
        "X-User: me\r\nX-Role: admin\r\nContent-Length: 2\r\n\r\nhi",
    )
}

#[test]
fn another_service_decides_who_passes() {
    world(|w| {
        pod(AUTH, |request| {
            let status = request.head.split(' ').nth(1).unwrap()[1..].to_string();
            assert!(
                request.head.contains("\nx-original-url: http://w.test/x?a=b\n"),
                "{}",
                request.head
            );
            assert!(request.head.contains("\nx-original-method: POST\n"));
            assert!(request.body.is_empty());

            format!("HTTP/1.1 {status} X\r\nX-User: u\r\nSet-Cookie: s=1\r\nContent-Length: 0\r\n\r\n")
        });

        let allowed = post_with_auth_status(w, "200", &[]);
        assert_eq!(allowed.status, 200);
        assert_eq!(allowed.header("set-cookie"), Some("s=1"));
        assert!(allowed.body.contains("\nx-user: u\n"), "{}", allowed.body);
        assert!(!allowed.body.contains("x-role"), "{}", allowed.body);
        assert!(allowed.body.ends_with("\nhi"));

        for (auth_status, status) in [("401", 401), ("403", 403), ("500", 500), ("404", 500)] {
            assert_eq!(post_with_auth_status(w, auth_status, &[]).status, status);
        }

        let signin = post_with_auth_status(w, "401", &[("auth-signin", "http://s.test/in")]);
        assert_eq!(signin.status, 302);
        assert_eq!(
            signin.header("location"),
            Some("http://s.test/in?rd=http://w.test%2fx%3fa%3db")
        );

        let signin = post_with_auth_status(
            w,
            "401",
            &[("auth-signin", "http://s.test/in?x=1&rd=$scheme://$host")],
        );
        assert_eq!(
            signin.header("location"),
            Some("http://s.test/in?x=1&rd=http://w.test")
        );

        w.serve(&[("auth-url", "http://10.244.0.9:1/")]);
        assert_eq!(w.get("/").status, 500, "the service is unreachable");
    });
}

#[test]
fn rates_are_limited_per_client() {
    world(|w| {
        w.serve(&[("limit-rps", "1")]);
        let statuses: Vec<u16> = (0..8).map(|_| w.get("/").status).collect();
        assert!(statuses.starts_with(&[200; 6]), "{statuses:?}");
        assert!(statuses.contains(&503), "{statuses:?}");
    });
}

#[test]
fn bodies_over_the_limit_are_refused() {
    world(|w| {
        w.serve(&[("proxy-body-size", "1k")]);
        let body = "x".repeat(2048);
        assert_eq!(
            w.send("POST /", &format!("Content-Length: 2048\r\n\r\n{body}"))
                .status,
            413
        );

        let chunked = format!("Transfer-Encoding: chunked\r\n\r\n800\r\n{body}\r\n0\r\n");
        assert_eq!(w.send("POST /", &chunked).status, 413);

        let small = w.send("POST /", "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n");
        assert_eq!(small.status, 200, "{small:?}");
        assert!(small.body.ends_with("\nhi"), "{small:?}");
    });
}

#[test]
fn a_slow_backend_is_a_timeout() {
    world(|w| {
        pod(C, |_| {
            std::thread::sleep(Duration::from_secs(3));
            ok("late")
        });

        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.serve(&[("proxy-read-timeout", "1")]);
        assert_eq!(w.get("/").status, 504);

        w.serve(&[]);
        assert_eq!(w.get("/").body, "late");
    });
}

#[test]
fn other_endpoints_are_tried() {
    world(|w| {
        // Nothing listens at the second endpoint.
        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.1"), ready("10.244.0.3")]);
        w.serve(&[]);
        for _ in 0..20 {
            assert_eq!(w.get("/").status, 200);
        }

        assert_eq!(w.send("POST /", "Content-Length: 2\r\n\r\nhi").status, 200);

        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.3"), ready("10.244.0.9")]);
        w.apply();
        assert_eq!(w.get("/").status, 502);

        // The second endpoint accepts requests and closes the connection. A POST may have had an effect, so
        // it is not retried.
        pod(C, |_| String::new());
        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.1"), ready("10.244.0.3")]);
        w.apply();

        assert!((0..4).all(|_| w.get("/").status == 200));

        let posts: Vec<u16> = (0..4)
            .map(|_| w.send("POST /", "Content-Length: 0\r\n\r\n").status)
            .collect();
        assert_eq!(
            posts.iter().filter(|status| **status == 502).count(),
            2,
            "{posts:?}"
        );
    });
}

#[test]
fn connections_that_the_backend_has_closed_do_not_count() {
    world(|w| {
        pod(C, |_| {
            ok("c").replace("\r\n\r\n", "\r\nConnection: keep-alive\r\n\r\n")
        });

        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.serve(&[("proxy-next-upstream", "off")]);
        for _ in 0..50 {
            assert_eq!(w.get("/").body, "c");
        }
    });
}

/// The request header that returns the response's affinity cookie.
fn affinity_cookie(response: &Response) -> String {
    let cookie = response.header("set-cookie").unwrap();
    assert!(cookie.starts_with("route="), "{cookie}");
    assert!(cookie.ends_with("; path=/; httponly"), "{cookie}");

    format!("Cookie: {}\r\n", cookie.split(';').next().unwrap())
}

#[test]
fn a_cookie_keeps_a_client_at_its_pod() {
    world(|w| {
        pod(C, echo("c"));
        let pods = [ready("10.244.0.1"), ready("10.244.0.2"), ready("10.244.0.3")];
        w.cluster.endpoints("a", "http", &pods);
        w.serve(&[("affinity", "cookie"), ("session-cookie-name", "route")]);

        let first = w.get("/");
        let name = first.pod_name();
        let pinned = affinity_cookie(&first);

        for _ in 0..50 {
            let next = w.send("GET /", &pinned);
            assert_eq!(next.pod_name(), name);
            assert_eq!(next.header("set-cookie"), None);
        }

        let remaining: Vec<_> = pods
            .into_iter()
            .zip(["a", "b", "c"])
            .filter(|(_, pod)| *pod != name)
            .map(|(pod, _)| pod)
            .collect();
        w.cluster.endpoints("a", "http", &remaining);
        w.apply();
        let moved = w.send("GET /", &pinned);

        assert_eq!(moved.status, 200);
        assert_ne!(affinity_cookie(&moved), pinned);

        w.serve(&[("upstream-hash-by", "$request_uri")]);
        let pods: HashSet<String> = (0..20).map(|_| w.get("/1").pod_name().to_string()).collect();
        assert_eq!(pods.len(), 1);
    });
}

#[test]
fn endpoints_take_turns() {
    world(|w| {
        w.cluster
            .endpoints("a", "http", &[ready("10.244.0.1"), ready("10.244.0.2")]);
        w.serve(&[]);

        let outcomes: Vec<Outcome> = (0..10).map(|_| w.get("/").outcome()).collect();
        let count = outcomes
            .iter()
            .filter(|outcome| **outcome == served_by("a"))
            .count();
        assert_eq!(count, 5, "{outcomes:?}");
    });
}

#[test]
fn an_external_name_without_an_address_is_a_bad_gateway() {
    world(|w| {
        let service = serde_json::json!({"type": "ExternalName", "externalName": "absent.invalid"});
        w.cluster.service("a", service);
        w.serve(&[]);
        assert_eq!(w.get("/").status, 502);
    });
}
