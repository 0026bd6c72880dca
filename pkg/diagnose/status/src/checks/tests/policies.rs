//! NetworkPolicies that close a route or a Service.

use serde_json::{Value, json};
use svcnet_policy::view::View;

use super::world::World;
use crate::RouteAudit;
use crate::catalogue::FindingId::*;

fn with_policy_allowing(peer: Value) -> World {
    World::healthy().with_policy(json!([{"from": [peer]}]))
}

/// A policy allows only a port that the Service does not use.
fn with_service_port_denied() -> World {
    World::healthy()
        .with_policy(json!([{"ports": [{"port": 81}]}]))
        .with("/ingresses", json!([]))
}

#[test]
fn a_policy_that_closes_a_route_is_an_error_and_fails_the_audit() {
    with_policy_allowing(json!({"namespaceSelector": {"matchLabels": {"edge": "yes"}}}))
        .assert_findings(&[], "");

    let closed = with_policy_allowing(json!({"podSelector": {}}))
        .with_route(json!({"name": "web", "port": 80}), json!([]));
    closed.assert_findings(
        &[RouteDenied, RouteDenied],
        "NetworkPolicy default/shut denies connections from the ingress to all endpoints",
    );

    let audit = RouteAudit::from(closed.view());
    let cluster = audit.cluster();
    let before = View::of(&cluster.namespaces, &cluster.pods, &[]);
    let after = View::of(&cluster.namespaces, &cluster.pods, &cluster.policies);
    assert_eq!(
        audit.denied(&before, &after)[1],
        "shop.test/ (Ingress default/shop) -> default/web:80, 1 of 1 endpoints: ingress of default/shut"
    );

    assert_eq!(audit.denied(&after, &after), Vec::<String>::new());

    with_service_port_denied().assert_findings(&[ExposedServiceDenied], "default/shut");
    with_service_port_denied()
        .with("/services/0/spec/type", json!("ClusterIP"))
        .assert_findings(&[ServiceDenied], "default/shut");
}

#[test]
fn a_policy_that_denies_only_the_authorization_service_closes_the_route() {
    let external = json!({
        "metadata": {"namespace": "default", "name": "app"},
        "spec": {"type": "ExternalName", "externalName": "app.test", "ports": [{"port": 80}]},
    });
    let denied = with_policy_allowing(json!({"podSelector": {}})).with("/services/-", external);
    let auth = json!({"protocol": "HTTP", "backendRef": {"name": "web", "port": 80}, "http": {}});

    let with_filter = denied
        .clone()
        .with("/ingresses", json!([]))
        .with("/services/0/spec/type", json!("ClusterIP"))
        .with_route(json!({"name": "app", "port": 80}), json!([]))
        .with(
            "/routes/0/spec/rules/0/filters",
            json!([{"type": "ExternalAuth", "externalAuth": auth}]),
        );
    let with_annotation = denied
        .with(
            "/ingresses/0/spec/rules/0/http/paths/0/backend/service/name",
            json!("app"),
        )
        .with(
            "/ingresses/0/metadata/annotations",
            json!({"nginx.ingress.kubernetes.io/auth-url": "http://web.default.svc.cluster.local/"}),
        );

    for world in [with_filter, with_annotation] {
        world.assert_findings(
            &[RouteDenied],
            "authorization by default/web fails: NetworkPolicy default/shut denies",
        );

        let audit = RouteAudit::from(world.view());
        let cluster = audit.cluster();
        let before = View::of(&cluster.namespaces, &cluster.pods, &[]);
        let after = View::of(&cluster.namespaces, &cluster.pods, &cluster.policies);
        assert!(audit.denied(&before, &after)[0].contains("-> default/web:80"));
    }
}
