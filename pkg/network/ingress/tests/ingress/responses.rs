//! The recent responses of each route, as the agent reports them.

use svcnet_ingress::dataplane::responses::Origin;

use crate::world::{A, C, World, pod, world};

/// One line for each route and outcome.
pub(crate) fn outcomes(w: &World) -> Vec<String> {
    let mut lines = Vec::new();
    for row in w.server.responses().read().routes {
        let route = &row.route;
        let service = route.service.as_deref().unwrap_or("-");
        assert_eq!(row.latency.0.iter().sum::<u64>(), row.count());

        for outcome in &row.outcomes {
            lines.push(format!(
                "{} {} {}{} {service}: {} x {} {:?}",
                route.kind, route.name, route.host, route.path, outcome.count, outcome.status, outcome.origin
            ));
        }
    }

    lines.sort();
    lines
}

#[test]
fn errors_of_the_ingress_differ_from_those_of_the_backend() {
    world(|w| {
        w.serve(&[]);
        w.get("/");
        w.send("HEAD /", "");
        w.raw("GET / HTTP/1.1\r\nHost: unknown.test\r\nConnection: close\r\n\r\n");
        w.policy.deny(A);
        w.get("/");

        w.cluster.endpoints("a", "http", &[]);
        w.apply();
        w.get("/");

        // Nothing listens at first.
        w.cluster.endpoints("a", "http", &[("10.244.0.3", true, true)]);
        w.apply();
        w.get("/");
        pod(C, |_| "HTTP/1.1 503 X\r\nContent-Length: 0\r\n\r\n".to_string());
        w.get("/");

        let expected = [
            "1 x 502 UpstreamFailed",
            "1 x 503 Backend",
            "1 x 503 NoEndpoint",
            "1 x 503 PolicyDenied",
            "2 x 200 Backend",
        ];
        assert_eq!(
            outcomes(w),
            expected.map(|outcome| format!("Ingress w w.test/ default/a: {outcome}"))
        );

        let recent = w.server.responses().read();
        let route = &recent.routes[0];
        assert_eq!(
            (recent.unmatched, route.server_errors(), route.failures()),
            (1, 4, 3)
        );

        let refused = route
            .outcomes
            .iter()
            .find(|outcome| outcome.origin == Origin::UpstreamFailed);
        let error = refused.unwrap().error.as_deref().unwrap();
        assert!(error.starts_with("cannot connect to 10.244.0.3:8080"), "{error}");
    });
}

#[test]
fn an_error_page_does_not_hide_the_cause() {
    world(|w| {
        pod(C, |_| {
            "HTTP/1.1 503 X\r\nContent-Length: 4\r\n\r\npage".to_string()
        });

        w.cluster
            .service("pages", serde_json::json!({"ports": [{"port": 8080}]}));
        w.cluster.endpoints("pages", "", &[("10.244.0.3", true, true)]);
        w.serve(&[("custom-http-errors", "503"), ("default-backend", "pages")]);
        w.policy.deny(A);

        assert_eq!(w.get("/").body, "page");
        assert_eq!(outcomes(w), ["Ingress w w.test/ default/a: 1 x 503 PolicyDenied"]);
    });
}
