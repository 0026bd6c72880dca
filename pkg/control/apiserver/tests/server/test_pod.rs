//! The pod and Service with which a node tests its installation.

use http::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::TestServer;

const PATH: &str = "/svcnet/v1/test-pod";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_one_test_pod_on_itself_and_others_get_none() {
    let server = TestServer::start().await;
    let node = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let request = json!({"image": "sandbox:1"});

    let first = node.send(Method::POST, PATH, "", &request).await.assert_code(200);
    assert_eq!(first["phase"], "Pending");

    let name = first["name"].as_str().unwrap();
    let pod_path = format!("/api/v1/namespaces/kube-node-lease/pods/{name}");
    let service_path = pod_path.replace("/pods/", "/services/");
    let pod = admin.send(Method::GET, &pod_path, "", &Value::Null).await.body;
    let service = admin
        .send(Method::GET, &service_path, "", &Value::Null)
        .await
        .body;
    assert_eq!(pod["spec"]["nodeName"], "n1");
    assert_eq!(pod["spec"]["volumes"], Value::Null, "it has no token");
    assert_eq!(service["spec"]["selector"], pod["metadata"]["labels"]);
    assert_eq!(service["spec"]["clusterIP"], first["clusterIP"]);
    assert_eq!(node.send(Method::POST, PATH, "", &request).await.body, first);

    let long = json!({"image": "a".repeat(256)});
    assert_eq!(node.send(Method::POST, PATH, "", &long).await.code, 400);
    assert_eq!(admin.send(Method::POST, PATH, "", &request).await.code, 403);

    for _ in 0..2 {
        assert_eq!(node.send(Method::DELETE, PATH, "", &Value::Null).await.code, 200);
    }

    assert_eq!(admin.get(&pod_path).await, 404);
    assert_eq!(admin.get(&service_path).await, 404);

    server.stop().await;
}
