//! Pools of LoadBalancer addresses that conflict with each other or with other addresses of the cluster.

use serde_json::{Value, json};

use crate::harness::TestServer;

fn pools(namespace: &str) -> String {
    format!("/apis/metallb.io/v1beta1/namespaces/{namespace}/ipaddresspools")
}

fn pool(name: &str, addresses: &[&str]) -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": name},
        "spec": {"addresses": addresses},
    })
}

#[tokio::test]
async fn pools_must_not_overlap_with_pools_or_nodes() {
    let server = TestServer::start().await;
    let home = pools("metallb-system");
    let node = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "172.30.0.11"}]},
    });
    assert_eq!(server.post("/api/v1/nodes", &node).await.code, 201);

    server
        .post(&home, &pool("first", &["172.30.0.220-172.30.0.229"]))
        .await
        .assert_code(201);

    for (addresses, expected) in [
        (
            ["172.30.0.250/32", "172.30.0.225-172.30.0.240"],
            "spec.addresses[1]: Invalid value: \"172.30.0.225-172.30.0.240\": CIDR \
             \"172.30.0.225-172.30.0.240\" in pool \"second\" overlaps with already defined CIDR \
             \"172.30.0.220-172.30.0.229\" of pool \"first\"",
        ),
        (
            ["172.30.0.11-172.30.0.20", "172.30.0.250/32"],
            "pool cidr \"172.30.0.11-172.30.0.20\" contains nodeIp \"172.30.0.11\" of node \"n1\"",
        ),
        (
            ["10.96.0.0/24", "172.30.0.250/32"],
            "overlaps with the Service range 10.96.0.0/",
        ),
        (
            ["10.244.0.0/24", "172.30.0.250/32"],
            "overlaps with the pod range 10.244.0.0/16",
        ),
    ] {
        let reply = server.post(&home, &pool("second", &addresses)).await;
        reply.assert_refused(422, expected);
    }

    let third = server
        .post(&home, &pool("third", &["172.30.0.250/32"]))
        .await
        .assert_code(201);
    let mut wider = third.clone();
    wider["spec"]["addresses"] = json!(["172.30.0.229-172.30.0.250"]);
    let pool_path = format!("{home}/third");
    assert_eq!(server.put(&pool_path, &wider).await.code, 422);

    let mut labelled = third;
    labelled["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(server.put(&pool_path, &labelled).await.code, 200);
}

fn ignored_annotation(pool: &Value) -> Value {
    pool["metadata"]["annotations"]["svcnet.io/ignored"].clone()
}

#[tokio::test]
async fn pools_in_other_namespaces_are_stored_and_marked() {
    let server = TestServer::start().await;
    let created = server
        .post(&pools("default"), &pool("a", &["172.30.0.220/30"]))
        .await
        .assert_code(201);
    assert_eq!(ignored_annotation(&created), "not in metallb-system");

    let mut unannotated = created.clone();
    unannotated["metadata"]["annotations"] = Value::Null;
    let pool_path = format!("{}/a", pools("default"));
    let updated = server.put(&pool_path, &unannotated).await.assert_code(200);
    assert_eq!(ignored_annotation(&updated), ignored_annotation(&created));

    // It has no effect, so it conflicts with no other pool.
    let home = server
        .post(&pools("metallb-system"), &pool("a", &["172.30.0.220/30"]))
        .await
        .assert_code(201);
    assert_eq!(ignored_annotation(&home), Value::Null, "{home}");
}
