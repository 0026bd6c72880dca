//! The access log.

use std::sync::Arc;

use svcnet_ingress::wire::Entry;

use crate::world::{World, world};

const CONTROLLER: &str = "ingress-nginx/ingress-nginx-controller";

/// The first entry of the log after requests with curl.
fn logged(w: &World, requests: &[&[&str]]) -> Arc<Entry> {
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
        let entry = logged(w, &[&["--http2", "-u", "ann:secret", "https://w.test/x"]]);
        assert_eq!(
            (entry.user.as_str(), entry.protocol.as_str(), entry.status),
            ("ann", "HTTP/2.0", 200)
        );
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
            let entry = logged(w, &[&["-A", "a\"b", "http://w.test/"]]);
            let wanted = format!(r#"{{"agent": "{agent}", "status": 200, "by": "default-a-80"}}"#);
            assert_eq!(entry.formatted, Some(wanted));
        }
    });
}

#[test]
fn ingresses_urls_and_everything_can_be_left_out() {
    world(|w| {
        w.cluster
            .ingress("quiet", &[("enable-access-log", "false")], &["v.test Prefix / a"]);
        w.cluster
            .config_map(CONTROLLER, &[("skip-access-log-urls", "/ping")]);
        w.serve(&[]);
        let entry = logged(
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
