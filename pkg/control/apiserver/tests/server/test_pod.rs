//! The pod and Service with which a node tests its installation.

use http::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::Running;

const PATH: &str = "/svcnet/v1/test-pod";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_one_test_pod_on_itself_and_others_get_none() {
    let server = Running::start().await;
    let node = Client::of(&server, "data/agent/kubeconfig.yaml");
    let admin = Client::of(&server, "etc/kubeconfig.yaml");
    let request = json!({"image": "sandbox:1"});

    let (code, first) = node.send(Method::POST, PATH, "", &request).await;
    assert_eq!(code, 200, "{first}");
    assert_eq!(first["pod"]["spec"]["nodeName"], "n1");
    assert_eq!(first["pod"]["spec"]["volumes"], Value::Null, "it has no token");
    assert_eq!(
        first["service"]["spec"]["selector"],
        first["pod"]["metadata"]["labels"]
    );

    let (_, second) = node.send(Method::POST, PATH, "", &request).await;
    assert_eq!(second["pod"]["metadata"]["uid"], first["pod"]["metadata"]["uid"]);

    let long = json!({"image": "a".repeat(256)});
    assert_eq!(node.send(Method::POST, PATH, "", &long).await.0, 400);
    assert_eq!(admin.send(Method::POST, PATH, "", &request).await.0, 403);

    for _ in 0..2 {
        assert_eq!(node.send(Method::DELETE, PATH, "", &Value::Null).await.0, 200);
    }
    let name = first["pod"]["metadata"]["name"].as_str().unwrap();
    for kind in ["pods", "services"] {
        let path = format!("/api/v1/namespaces/kube-node-lease/{kind}/{name}");
        assert_eq!(admin.get(&path).await, 404);
    }
    server.stop().await;
}
