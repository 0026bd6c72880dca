//! A broken extension affects only its own objects.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use super::mock::Mock;
use super::{CONFIG_MAPS, MUTATING, VALIDATING, configure, deny_by_policy, merged, rules};
use crate::actor::create;
use crate::aggregation::API_SERVICES;
use crate::harness::{TestServer, text};

fn api_service(group: &str) -> Value {
    let spec = json!({"group": group, "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 1});
    json!({"metadata": {"name": format!("v1.{group}")}, "spec": spec})
}

/// Defines a custom kind with one object in an old version, and a conversion webhook that hangs.
async fn define_unconvertible(server: &TestServer, mock: &Mock) {
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let versions = json!([
        {"name": "v1", "served": true, "storage": true, "schema": schema},
        {"name": "v2", "served": true, "storage": false, "schema": schema},
    ]);

    let webhook = json!({
        "clientConfig": mock.webhook("a", "/hang")["clientConfig"],
        "conversionReviewVersions": ["v1"],
    });

    let definition = json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": versions,
            "conversion": {"strategy": "Webhook", "webhook": webhook},
        },
    });
    create(server, definitions, definition).await;

    let widgets = "/apis/example.com/v1/widgets";
    wait_until("the kind is served", async || {
        server.get(widgets).await.code == 200
    })
    .await;
    create(
        server,
        widgets,
        json!({"kind": "Widget", "metadata": {"name": "a"}}),
    )
    .await;
}

#[tokio::test]
async fn the_server_restarts_and_repairs_its_objects_although_every_extension_is_broken() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    define_unconvertible(&server, &mock).await;

    let dead = json!({"spec": {"service": {"namespace": "default", "name": "absent"}}});
    create(
        &server,
        API_SERVICES,
        merged(api_service("dead.example.com"), &dead),
    )
    .await;

    // This APIService is for a group that only an earlier release served.
    let former = json!({"metadata": {"labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"}}});
    create(
        &server,
        API_SERVICES,
        merged(api_service("former.example.com"), &former),
    )
    .await;

    let hanging = merged(
        mock.webhook("a", "/hang"),
        &json!({"rules": rules("*", "*", "*/*")}),
    );
    for resource in [MUTATING, VALIDATING] {
        configure(&server, resource, std::slice::from_ref(&hanging)).await;
    }

    deny_by_policy(&server, rules("*", "*", "*/*")).await;

    // The Service of DNS must be recreated for its new address.
    let dns = "10.96.0.53";
    let server = TestServer::start_with_config(server.stop().await, |config| {
        config.cluster_dns = vec![dns.parse().unwrap()];
    })
    .await;
    let service = server
        .get("/api/v1/namespaces/kube-system/services/kube-dns")
        .await
        .body;
    assert_eq!(service["spec"]["clusterIP"], dns);

    server
        .get(&format!("{API_SERVICES}/v1.former.example.com"))
        .await
        .assert_code(404);

    let reply = server.http_raw(Method::GET, "/readyz?verbose", &[], "").await;
    assert_eq!(reply.code, 200);
    assert!(!text(&reply.body).contains("[-]"), "{:?}", reply.body);

    for path in ["/apis", "/openapi/v3", "/apis/example.com/v2", CONFIG_MAPS] {
        assert_eq!(server.get(path).await.code, 200, "{path}");
    }
    assert_eq!(mock.paths(), Vec::<String>::new());
}
