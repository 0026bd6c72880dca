//! Default backends, and the errors that they replace.

use serde_json::json;
use svcnet_model::types::ObjectKey;

use crate::cluster::ready;
use crate::world::{C, World, pod, world};

/// Service `pages` responds with status 418 and the headers that it got.
fn add_error_pages(w: &mut World) {
    pod(C, |request| {
        let body = &request.head;
        format!("HTTP/1.1 418 X\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    });

    w.cluster.service("pages", json!({"ports": [{"port": 8080}]}));
    w.cluster.endpoints("pages", "", &[ready("10.244.0.3")]);
}

#[test]
fn errors_are_replaced_by_the_default_backend() {
    world(|w| {
        add_error_pages(w);
        pod("10.244.0.9:8080", |_| {
            "HTTP/1.1 404 X\r\nContent-Length: 0\r\n\r\n".to_string()
        });

        w.cluster.endpoints("a", "http", &[ready("10.244.0.9")]);
        let annotations = [("custom-http-errors", "404,503"), ("default-backend", "pages")];
        w.serve(&annotations);
        let page = w.send("POST /x?y=1", "Accept: text/html\r\nContent-Length: 2\r\n\r\nhi");

        assert_eq!(page.status, 418);

        for line in [
            "POST / HTTP/1.1",
            "x-code: 404",
            "x-format: text/html",
            "x-original-uri: /x?y=1",
            "x-namespace: default",
            "x-ingress-name: w",
            "x-service-name: a",
            "x-service-port: 80",
        ] {
            assert!(
                page.body.lines().any(|found| found == line),
                "{line}: {}",
                page.body
            );
        }

        w.serve(&[&annotations[..], &[("disable-proxy-intercept-errors", "true")]].concat());
        assert_eq!(w.get("/").status, 404);

        w.serve(&[("custom-http-errors", "404")]);
        assert_eq!(w.get("/").status, 404, "nothing to replace it with");
    });
}

#[test]
fn a_default_backend_serves_requests_without_an_endpoint() {
    world(|w| {
        add_error_pages(w);
        w.cluster.endpoints("a", "http", &[]);
        w.serve(&[("default-backend", "pages")]);
        let served = w.get("/x");

        assert_eq!(served.status, 418);
        assert!(served.body.starts_with("GET /x "), "{served:?}");

        // The global default backend also serves unknown hosts.
        w.cluster.view.default_service = Some(ObjectKey::new("default", "pages"));
        w.cluster.view.defaults.custom_errors = vec![http::StatusCode::SERVICE_UNAVAILABLE];
        w.serve(&[]);
        let replaced = w.get("/x");

        assert!(replaced.body.contains("\nx-code: 503\n"), "{replaced:?}");

        let unknown = w.raw("GET /x HTTP/1.1\r\nHost: u.test\r\nConnection: close\r\n\r\n");
        assert_eq!(unknown.status, 418, "{unknown:?}");
        assert!(unknown.body.starts_with("GET /x "), "{unknown:?}");
    });
}
