//! What clients of kube-apiserver take for granted.

use std::time::Instant;

use http::Method;
use serde_json::{Value, json};

use crate::harness::{Running, SOON};

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_can_revalidate_its_cached_discovery() {
    let server = Running::start().await;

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
    let server = Running::start().await;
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
        let one = format!("{path}/x");
        let (code, refused) = server.put(&one, &object).await;
        assert_eq!(code, 422);
        assert_eq!(
            refused["message"],
            format!(
                "{resource} \"x\" is invalid: metadata.resourceVersion: Invalid value: 0x0: must be specified for an update"
            )
        );
        let (_, stored) = server.get(&one).await;
        object["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
        assert_eq!(server.put(&one, &object).await.0, 200);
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
    let server = Running::start().await;
    let ask = async |path: &str, headers: &[(&str, &str)]| {
        let (code, headers, body) = server.http_full(Method::GET, path, headers, "").await;
        let id = headers.get("audit-id").unwrap().to_str().unwrap().to_string();
        (
            code,
            id,
            serde_json::from_slice::<Value>(&body).unwrap_or_default(),
        )
    };
    let (code, id, _) = ask("/api/v1/namespaces", &[]).await;
    assert_eq!((code, id.len()), (200, 36));
    assert_eq!(ask("/version", &[("audit-id", "mine")]).await.1, "mine");
    let (code, _, refused) = ask("/api/v1/namespaces", &[("accept", "text/csv")]).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn every_namespace_has_the_certificate_of_the_cluster() {
    let server = Running::start().await;
    let path = |namespace: &str| format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt");
    let (code, first) = server.get(&path("kube-system")).await;
    assert_eq!(code, 200);
    let certificate = &first["data"]["ca.crt"];
    let expect = std::fs::read_to_string(server.path("data/pki/ca.crt")).unwrap();
    assert_eq!(certificate, &json!(expect));
    let soon = async |what: &str| {
        let start = Instant::now();
        while &server.get(&path("new")).await.1["data"]["ca.crt"] != certificate {
            assert!(start.elapsed() < SOON, "{what}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "new"}}))
        .await;
    soon("a new namespace gets it").await;
    let wrong = json!({"data": {"ca.crt": "wrong"}}).to_string();
    server
        .http(Method::PATCH, &path("new"), "application/merge-patch+json", wrong)
        .await;
    soon("a changed one is repaired").await;
    server.delete(&path("new")).await;
    soon("a deleted one comes back").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_without_a_kubelet_cause_a_warning() {
    let server = Running::start().await;
    let run = async |name: &str| {
        let made = server.kubectl_full(&["run", name, "--image=nginx"], "").await;
        assert!(made.status.success());
        crate::harness::text(&made.stderr)
    };
    let said = run("a").await;
    assert!(
        said.contains("Warning: svcnet runs no containers") && said.contains("kubelet"),
        "{said}"
    );
    let node = |name: &str, version: &str| json!({"metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": version}}});
    server.post("/api/v1/nodes", &node("n1", "v1.33.0+svcnet")).await;
    assert!(!run("b").await.is_empty());
    server.post("/api/v1/nodes", &node("n2", "v1.33.2")).await;
    assert_eq!(run("c").await, "");
    server.stop().await;
}
