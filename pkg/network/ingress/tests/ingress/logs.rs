//! The access log.

use std::io::Write as _;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::StreamExt as _;
use svcnet_ingress::dataplane::Entry;
use svcnet_ingress::dataplane::responses::Origin;

use crate::cluster::prefix;
use crate::http1::backend;
use crate::world::{World, read_until, world};

const CONTROLLER: &str = "ingress-nginx/ingress-nginx-controller";

/// The first entry of the log after requests with curl.
fn first_log_entry(w: &World, requests: &[&[&str]]) -> Arc<Entry> {
    let mut log = w.server.access_log().subscribe();
    for request in requests {
        w.curl(request);
    }

    log.blocking_recv().unwrap()
}

#[test]
fn lines_have_the_protocol_the_user_and_the_format_of_the_config_map() {
    world(|w| {
        w.serve(&[]);
        let entry = first_log_entry(w, &[&["--http2", "-u", "ann:secret", "https://w.test/x"]]);
        assert_eq!(entry.user.as_str(), "ann");
        assert_eq!(entry.protocol.as_str(), "HTTP/2.0");
        assert_eq!(entry.status, 200);

        let format = (
            "log-format-upstream",
            r#"{"agent": "$http_user_agent", "status": $status, "by": "$proxy_upstream_name"}"#,
        );
        for (escaping, agent) in [
            ("log-format-escape-json", r#"a\"b"#),
            ("log-format-escape-none", "a\"b"),
            ("use-http2", r"a\x22b"),
        ] {
            w.cluster.config_map(CONTROLLER, &[format, (escaping, "true")]);
            w.apply();
            let entry = first_log_entry(w, &[&["-A", "a\"b", "http://w.test/"]]);
            let expected = format!(r#"{{"agent": "{agent}", "status": 200, "by": "default-a-80"}}"#);

            assert_eq!(entry.formatted, Some(expected));
        }
    });
}

#[test]
fn ingresses_urls_and_everything_can_be_left_out() {
    world(|w| {
        w.cluster.ingress(
            "quiet",
            &[("enable-access-log", "false")],
            &[prefix("v.test", "/", "a")],
        );
        w.cluster
            .config_map(CONTROLLER, &[("skip-access-log-urls", "/ping")]);
        w.serve(&[]);
        let entry = first_log_entry(
            w,
            &[
                &["http://v.test/"],
                &["http://w.test/ping"],
                &["http://w.test/last"],
            ],
        );

        assert_eq!(entry.uri, "/last");

        let mut log = w.server.access_log().subscribe();
        for (all, http, uri) in [
            ("true", "false", "/off"),
            ("false", "true", "/off"),
            ("false", "false", "/on"),
        ] {
            let options = [("disable-access-log", all), ("disable-http-access-log", http)];
            w.cluster.config_map(CONTROLLER, &options);
            w.apply();
            w.get(uri);
        }

        assert_eq!(log.blocking_recv().unwrap().uri, "/on");
    });
}

/// The line that a request with curl adds to the in-memory log.
fn next_line(w: &World, request: &[&str]) -> String {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let mut lines = Box::pin(w.server.access_log().recent().read(Some(0), true));

    w.curl(request);

    let next = async { tokio::time::timeout(Duration::from_secs(60), lines.next()).await };
    let (_, line) = runtime.block_on(next).unwrap().unwrap().remove(0);
    line
}

#[test]
fn recent_lines_are_kept_without_a_subscriber() {
    world(|w| {
        w.serve(&[]);
        let request = [
            "-u",
            "a\nb:secret",
            "-A",
            "x\"y",
            "-H",
            "X-Request-ID: r1",
            "http://w.test/p?q=1",
        ];
        let line = next_line(w, &request);

        for part in [
            r" - a\x0Ab [",
            "] \"GET /p?q=1 HTTP/1.1\" 200 ",
            r#" "-" "x\x22y" "#,
            " [default-a-80] [] ",
            " 200 r1",
        ] {
            assert!(line.contains(part), "{part} in {line}");
        }

        w.cluster
            .config_map(CONTROLLER, &[("log-format-upstream", "$status $host")]);
        w.apply();
        assert_eq!(next_line(w, &["http://w.test/"]), "200 w.test");
    });
}

#[test]
fn a_client_that_leaves_before_the_response_is_logged_with_499() {
    world(|w| {
        let (sender, received) = mpsc::channel();
        backend(w, move |mut stream| {
            read_until(&mut stream, "\r\n\r\n");
            sender.send(stream).unwrap();
        });
        let mut log = w.server.access_log().subscribe();

        let mut client = w.connect();
        client
            .write_all(b"GET /slow HTTP/1.1\r\nHost: w.test\r\n\r\n")
            .unwrap();
        let _backend = received.recv().unwrap();
        drop(client);

        let entry = log.blocking_recv().unwrap();
        assert_eq!(entry.status, 499);
        assert_eq!(entry.uri, "/slow");

        let routes = w.server.responses().read().routes;
        assert_eq!(routes[0].latest().unwrap().origin, Origin::Abandoned);
    });
}
