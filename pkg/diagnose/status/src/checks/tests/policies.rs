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
