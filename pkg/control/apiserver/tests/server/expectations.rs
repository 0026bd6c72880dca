//! Behavior of kube-apiserver that clients rely on.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::harness::TestServer;

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_can_revalidate_its_cached_discovery() {
    let server = TestServer::start().await;

    let fresh = server.kubectl(&["api-resources"]).await;
    let revalidated = server.kubectl(&["api-resources"]).await;

    assert!(fresh.contains("configmaps"), "{fresh}");
    assert!(fresh.contains("ingresses"), "{fresh}");
    assert_eq!(revalidated, fresh);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_of_a_lease_or_a_custom_resource_names_its_revision() {
    let server = TestServer::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let pools = "/apis/metallb.io/v1beta1/namespaces/metallb-system/ipaddresspools";

    for (path, resource, spec) in [
        (
            leases,
            "leases.coordination.k8s.io",
            json!({"holderIdentity": "a"}),
        ),
        (
            pools,
            "ipaddresspools.metallb.io",
            json!({"addresses": ["192.0.2.0/28"]}),
        ),
    ] {
        let mut object = json!({"metadata": {"name": "x"}, "spec": spec});
        assert_eq!(server.post(path, &object).await.code, 201);

        let object_path = format!("{path}/x");
        let refused = server.put(&object_path, &object).await.assert_code(422);
        assert_eq!(
            refused["message"],
            format!(
                "{resource} \"x\" is invalid: metadata.resourceVersion: Invalid value: 0x0: must be \
                 specified for an update"
            )
        );

        let stored = server.get(&object_path).await.body;
        object["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
        assert_eq!(server.put(&object_path, &object).await.code, 200);
    }

    // An update of a missing Lease or Service creates it.
    let new = json!({"metadata": {"name": "new"}, "spec": {"holderIdentity": "a"}});
    assert_eq!(server.put(&format!("{leases}/new"), &new).await.code, 201);

    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    server
        .put("/api/v1/namespaces/default/services/web", &service)
        .await
        .assert_code(201);

    let map = json!({"metadata": {"name": "m"}});
    server
        .put("/api/v1/namespaces/default/configmaps/m", &map)
        .await
        .assert_code(404);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_response_has_an_id_and_an_accepted_media_type() {
    let server = TestServer::start().await;
    let namespaces = "/api/v1/namespaces";

    let reply = server.http_raw(Method::GET, namespaces, &[], "").await;
    assert_eq!(reply.code, 200);
    assert_eq!(reply.headers["audit-id"].len(), 36);

    let reply = server
        .http_raw(Method::GET, "/version", &[("audit-id", "mine")], "")
        .await;
    assert_eq!(reply.headers["audit-id"], "mine");

    let reply = server
        .http_raw(Method::GET, namespaces, &[("accept", "text/csv")], "")
        .await;
    assert!(reply.headers.contains_key("audit-id"));

    let refused = reply.into_reply().assert_code(406);
    assert_eq!(refused["reason"], "NotAcceptable");
    assert_eq!(
        refused["message"],
        "only the following media types are accepted: application/json, application/yaml, \
                 application/vnd.kubernetes.protobuf"
    );

    server.stop().await;
}

fn root_ca_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt")
}

async fn wait_for_certificate(server: &TestServer, certificate: &Value, description: &str) {
    wait_until(description, async || {
        server.get(&root_ca_path("new")).await.body["data"]["ca.crt"] == *certificate
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_namespace_has_the_certificate_of_the_cluster() {
    let server = TestServer::start().await;
    let first = server.get(&root_ca_path("kube-system")).await.assert_code(200);

    let certificate = &first["data"]["ca.crt"];
    let expected = server.read("data/pki/ca.crt");
    assert_eq!(certificate, &json!(expected));

    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "new"}}))
        .await;
    wait_for_certificate(&server, certificate, "a new namespace gets it").await;

    let wrong = json!({"data": {"ca.crt": "wrong"}}).to_string();
    server
        .http(
            Method::PATCH,
            &root_ca_path("new"),
            "application/merge-patch+json",
            wrong,
        )
        .await;
    wait_for_certificate(&server, certificate, "a changed one is repaired").await;

    server.delete(&root_ca_path("new")).await;
    wait_for_certificate(&server, certificate, "a deleted one comes back").await;

    server.stop().await;
}

fn node_with_version(name: &str, version: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": version}}})
}

/// Creates a pod with kubectl, and returns the warnings.
async fn run_pod(server: &TestServer, name: &str) -> String {
    let output = server.kubectl_output(&["run", name, "--image=nginx"], "").await;
    assert!(output.status.success());
    crate::harness::text(&output.stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_without_a_kubelet_cause_a_warning() {
    let server = TestServer::start().await;

    let warnings = run_pod(&server, "a").await;
    assert!(
        warnings.contains("Warning: svcnet runs no containers"),
        "{warnings}"
    );
    assert!(warnings.contains("kubelet"), "{warnings}");

    server
        .post("/api/v1/nodes", &node_with_version("n1", "v1.33.0+svcnet"))
        .await;
    assert!(!run_pod(&server, "b").await.is_empty());

    server
        .post("/api/v1/nodes", &node_with_version("n2", "v1.33.2"))
        .await;
    assert_eq!(run_pod(&server, "c").await, "");

    server.stop().await;
}
