//! Behavior of kube-apiserver that clients rely on.

use std::time::Instant;

use http::Method;
use serde_json::{Value, json};

use crate::harness::{TIMEOUT, TestServer};

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_can_revalidate_its_cached_discovery() {
    let server = TestServer::start().await;

    let fresh = server.kubectl(&["api-resources"]).await;
    let revalidated = server.kubectl(&["api-resources"]).await;

    assert!(
        fresh.contains("configmaps") && fresh.contains("ingresses"),
        "{fresh}"
    );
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
        assert_eq!(server.post(path, &object).await.0, 201);
        let object_path = format!("{path}/x");
        let (code, refused) = server.put(&object_path, &object).await;
        assert_eq!(code, 422);
        assert_eq!(
            refused["message"],
            format!(
                "{resource} \"x\" is invalid: metadata.resourceVersion: Invalid value: 0x0: must be specified for an update"
            )
        );

        let (_, stored) = server.get(&object_path).await;
        object["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
        assert_eq!(server.put(&object_path, &object).await.0, 200);
    }

    // An update of a missing one creates it.
    let new = json!({"metadata": {"name": "new"}, "spec": {"holderIdentity": "a"}});
    assert_eq!(server.put(&format!("{leases}/new"), &new).await.0, 201);

    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    assert_eq!(
        server
            .put("/api/v1/namespaces/default/services/web", &service)
            .await
            .0,
        201
    );

    let map = json!({"metadata": {"name": "m"}});
    assert_eq!(
        server
            .put("/api/v1/namespaces/default/configmaps/m", &map)
            .await
            .0,
        404
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_response_has_an_id_and_an_accepted_media_type() {
    let server = TestServer::start().await;
    let get = async |path: &str, headers: &[(&str, &str)]| {
        let (code, headers, body) = server.http_raw(Method::GET, path, headers, "").await;
        let id = headers.get("audit-id").unwrap().to_str().unwrap().to_string();
        (
            code,
            id,
            serde_json::from_slice::<Value>(&body).unwrap_or_default(),
        )
    };

    let (code, id, _) = get("/api/v1/namespaces", &[]).await;
    assert_eq!((code, id.len()), (200, 36));
    assert_eq!(get("/version", &[("audit-id", "mine")]).await.1, "mine");

    let (code, _, refused) = get("/api/v1/namespaces", &[("accept", "text/csv")]).await;
    assert_eq!(code, 406);
    assert_eq!(
        (&refused["reason"], &refused["message"]),
        (
            &json!("NotAcceptable"),
            &json!(
                "only the following media types are accepted: application/json, application/yaml, \
                 application/vnd.kubernetes.protobuf"
            )
        )
    );

    server.stop().await;
}

fn root_ca_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_namespace_has_the_certificate_of_the_cluster() {
    let server = TestServer::start().await;
    let (code, first) = server.get(&root_ca_path("kube-system")).await;
    assert_eq!(code, 200);

    let certificate = &first["data"]["ca.crt"];
    let expected = std::fs::read_to_string(server.path("data/pki/ca.crt")).unwrap();
    assert_eq!(certificate, &json!(expected));

    let wait_for_certificate = async |description: &str| {
        let start = Instant::now();
        while &server.get(&root_ca_path("new")).await.1["data"]["ca.crt"] != certificate {
            assert!(start.elapsed() < TIMEOUT, "{description}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };

    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "new"}}))
        .await;
    wait_for_certificate("a new namespace gets it").await;

    let wrong = json!({"data": {"ca.crt": "wrong"}}).to_string();
    server
        .http(
            Method::PATCH,
            &root_ca_path("new"),
            "application/merge-patch+json",
            wrong,
        )
        .await;
    wait_for_certificate("a changed one is repaired").await;

    server.delete(&root_ca_path("new")).await;
    wait_for_certificate("a deleted one comes back").await;

    server.stop().await;
}

fn node_with_version(name: &str, version: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": version}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_without_a_kubelet_cause_a_warning() {
    let server = TestServer::start().await;
    let run = async |name: &str| {
        let output = server.kubectl_output(&["run", name, "--image=nginx"], "").await;
        assert!(output.status.success());
        crate::harness::text(&output.stderr)
    };

    let warnings = run("a").await;
    assert!(
        warnings.contains("Warning: svcnet runs no containers") && warnings.contains("kubelet"),
        "{warnings}"
    );

    server
        .post("/api/v1/nodes", &node_with_version("n1", "v1.33.0+svcnet"))
        .await;
    assert!(!run("b").await.is_empty());

    server
        .post("/api/v1/nodes", &node_with_version("n2", "v1.33.2"))
        .await;
    assert_eq!(run("c").await, "");
    server.stop().await;
}
