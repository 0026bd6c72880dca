//! Copies of requests for other servers.

use std::io::Read as _;
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::ready;
use crate::gateway::{gateway, http, route, to};
use crate::world::{B, C, ReceivedRequest, Response, World, ok, pod, world};

/// A copy may arrive after the response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server that forwards what it receives to the test, and responds with an error.
pub(crate) fn mirror(address: &str) -> Receiver<ReceivedRequest> {
    let (sender, receiver) = channel();
    pod(address, move |request| {
        let ReceivedRequest { head, body } = request;
        _ = sender.send(ReceivedRequest {
            head: head.clone(),
            body: body.clone(),
        });
        "HTTP/1.1 500 X\r\nContent-Length: 6\r\n\r\nmirror".to_string()
    });

    receiver
}

pub(crate) fn next_copy(copies: &Receiver<ReceivedRequest>) -> ReceivedRequest {
    copies.recv_timeout(TIMEOUT).unwrap()
}

fn post(w: &World) -> Response {
    w.send("POST /x?y=1", "X-A: b\r\nContent-Length: 2\r\n\r\nhi")
}

#[test]
fn a_mirror_gets_a_copy_and_its_response_is_dropped() {
    world(|w| {
        let copies = mirror(C);
        let url = format!("http://{C}/copy$request_uri");
        w.serve(&[("mirror-target", &url)]);
        let response = post(w);

        assert_eq!(response.status, 200, "{response:?}");
        assert!(response.body.ends_with("\nhi"), "{response:?}");

        let copy = next_copy(&copies);
        assert!(
            copy.head.starts_with("POST /copy/x?y=1 HTTP/1.1\n"),
            "{}",
            copy.head
        );
        assert!(copy.head.contains("\nhost: 10.244.0.3\n"));
        assert!(copy.head.contains("\nx-a: b\n"));
        assert_eq!(copy.body, "hi");

        w.send(
            "POST /",
            "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n1\r\n!\r\n0\r\n",
        );
        assert_eq!(next_copy(&copies).body, "hi!");

        let url = format!("http://{C}");
        w.serve(&[
            ("mirror-target", &url),
            ("mirror-host", "m.test"),
            ("mirror-request-body", "off"),
        ]);
        assert!(post(w).body.ends_with("\nhi"));

        let copy = next_copy(&copies);
        assert!(copy.head.starts_with("POST /x?y=1 HTTP/1.1\n"));
        assert!(copy.head.contains("\nhost: m.test\n"));
        assert_eq!(copy.body, "");
    });
}

#[test]
fn requests_that_may_not_pass_are_not_mirrored() {
    world(|w| {
        let copies = mirror(C);
        let url = format!("http://{C}/");
        w.serve(&[("mirror-target", &url), ("denylist-source-range", "127.0.0.0/8")]);
        assert_eq!(w.get("/").status, 403);

        w.serve(&[("mirror-target", &url)]);
        assert_eq!(w.get("/").status, 200);

        next_copy(&copies);
        assert!(copies.try_recv().is_err());
    });
}

#[test]
fn a_mirror_that_stops_reading_holds_up_nothing() {
    world(|w| {
        let listener = TcpListener::bind(C).unwrap();
        pod("10.244.0.9:8080", |request| ok(&request.body.len().to_string()));
        w.cluster.endpoints("a", "http", &[ready("10.244.0.9")]);
        let url = format!("http://{C}/");
        w.serve(&[("mirror-target", &url)]);

        // More than a mirror may lag behind, and more than the kernel buffers.
        let body = "x".repeat(20 << 20);
        let headers = format!("Content-Length: {}\r\n\r\n{body}", body.len());
        assert_eq!(w.send("POST /", &headers).body, body.len().to_string());
        assert!((0..300).all(|_| w.get("/").status == 200));

        // The mirror sees that the copy is incomplete.
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut received = Vec::new();
        _ = stream.read_to_end(&mut received);

        assert!(received.len() < body.len(), "{}", received.len());
    });
}

fn mirror_filter(name: &str, numerator: u32) -> Value {
    json!({
        "type": "RequestMirror",
        "requestMirror": {
            "backendRef": {"name": name, "port": 80},
            "fraction": {"numerator": numerator, "denominator": 4},
        },
    })
}

#[test]
fn a_route_has_several_mirrors_with_a_share_each() {
    world(|w| {
        let copies_to_c = mirror(C);
        let copies_to_d = mirror("10.244.0.9:8080");
        w.cluster = gateway(http());

        for (name, address) in [("c", "10.244.0.3"), ("d", "10.244.0.9")] {
            w.cluster.service(name, json!({"ports": [{"port": 80}]}));
            w.cluster.endpoints(name, "", &[ready(address)]);
        }

        let rule = json!({"filters": [mirror_filter("c", 4), mirror_filter("d", 0)], "backendRefs": to("a")});
        route(&mut w.cluster, "r", &[], json!([rule]));
        w.apply();

        let response = w.send("PUT /x", "Content-Length: 2\r\n\r\nhi");
        assert!(response.body.starts_with("a\n"), "{response:?}");

        let copy = next_copy(&copies_to_c);
        assert!(copy.head.starts_with("PUT /x HTTP/1.1\n"));
        assert!(copy.head.contains("\nhost: w.test\n"));
        assert_eq!(copy.body, "hi");
        assert!(copies_to_d.try_recv().is_err());
    });
}

#[test]
fn a_dead_mirror_fails_no_request() {
    world(|w| {
        w.policy.deny(B);
        for url in ["http://10.244.0.3:1/", &format!("http://{B}/")] {
            w.serve(&[("mirror-target", url)]);
            assert!(w.get("/").body.starts_with("a\n"), "{url}");
        }
    });
}
