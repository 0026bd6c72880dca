//! The recent responses of each route, as the agent reports them.

use svcnet_ingress::dataplane::responses::{Origin, RouteId};

use crate::cluster::ready;
use crate::world::{A, C, World, pod, world};

/// The number of recent responses with the same route, status and origin.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Responses {
    route: RouteId,
    status: u16,
    origin: Origin,
    count: u64,
}

impl Responses {
    pub(crate) fn new(route: &RouteId, status: u16, origin: Origin, count: u64) -> Self {
        Self {
            route: route.clone(),
            status,
            origin,
            count,
        }
    }
}

/// The recent responses, sorted by route, status and origin.
pub(crate) fn recent_responses(w: &World) -> Vec<Responses> {
    let mut all = Vec::new();
    for row in w.server.responses().read().routes {
        assert_eq!(row.latency.0.iter().sum::<u64>(), row.count());

        for outcome in &row.outcomes {
            all.push(Responses::new(
                &row.route,
                outcome.status,
                outcome.origin,
                outcome.count,
            ));
        }
    }

    all.sort();
    all
}

/// The route of [`World::serve`].
fn served_route() -> RouteId {
    RouteId {
        kind: "Ingress".to_string(),
        namespace: "default".to_string(),
        name: "w".to_string(),
        host: "w.test".to_string(),
        path: "/".to_string(),
        service: Some("default/a".to_string()),
    }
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
        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.apply();
        w.get("/");
        pod(C, |_| "HTTP/1.1 503 X\r\nContent-Length: 0\r\n\r\n".to_string());
        w.get("/");

        let id = served_route();
        assert_eq!(
            recent_responses(w),
            [
                Responses::new(&id, 200, Origin::Backend, 2),
                Responses::new(&id, 502, Origin::UpstreamFailed, 1),
                Responses::new(&id, 503, Origin::Backend, 1),
                Responses::new(&id, 503, Origin::NoEndpoint, 1),
                Responses::new(&id, 503, Origin::PolicyDenied, 1),
            ]
        );

        let recent = w.server.responses().read();
        let route = &recent.routes[0];
        assert_eq!(recent.unmatched, 1);
        assert_eq!(route.server_errors(), 4);
        assert_eq!(route.failures(), 3);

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
        w.cluster.endpoints("pages", "", &[ready("10.244.0.3")]);
        w.serve(&[("custom-http-errors", "503"), ("default-backend", "pages")]);
        w.policy.deny(A);

        assert_eq!(w.get("/").body, "page");
        assert_eq!(
            recent_responses(w),
            [Responses::new(&served_route(), 503, Origin::PolicyDenied, 1)]
        );
    });
}
