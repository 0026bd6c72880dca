//! The limits of objects, and the memory budget of requests and responses.

mod queueing;

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};
use svcnet_apiserver::ApiServer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::client::Client;
use crate::harness::{EventType, NamedEvent, TIMEOUT, TestServer, config};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MERGE: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const MIB: usize = 1 << 20;

fn deployment(command: Value) -> Value {
    let labels = json!({"app": "big"});
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "big"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "a", "image": "a", "command": command}]},
            },
        },
    })
}

fn append(value: &str) -> String {
    json!([{"op": "add", "path": "/spec/template/spec/containers/0/command/-", "value": value}]).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn patches_cannot_grow_an_object_beyond_the_limit() {
    let server = TestServer::start().await;
    assert_eq!(
        server.post(DEPLOYMENTS, &deployment(json!(["a"]))).await.code,
        201
    );

    let big = format!("{DEPLOYMENTS}/big");
    let patch = append(&"x".repeat(MIB));

    server
        .http(Method::PATCH, &big, JSON_PATCH, patch.clone())
        .await
        .assert_code(200);
    server
        .http(Method::PATCH, &big, JSON_PATCH, patch)
        .await
        .assert_refused(413, "the limit is 1572864");

    let stored = server.get(&big).await.body;
    assert!(stored.to_string().len() < 2 * MIB);
    assert!(stored["metadata"]["managedFields"].is_array());
}

#[tokio::test(flavor = "multi_thread")]
async fn managed_fields_give_way_to_the_content_except_in_an_apply() {
    let server = TestServer::start().await;
    let data: serde_json::Map<_, _> = (0..4000)
        .map(|index| (format!("{index:0>200}"), json!("")))
        .collect();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "keys"}, "data": data});

    let path = format!("{CONFIG_MAPS}/keys?fieldManager=a");
    server
        .http(Method::PATCH, &path, APPLY, object.to_string())
        .await
        .assert_refused(413, "split it");

    let created = server.post(CONFIG_MAPS, &object).await.assert_code(201);
    assert_eq!(created["data"], object["data"]);
    assert!(created["metadata"]["managedFields"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_that_would_decode_to_too_much_are_refused_in_every_encoding() {
    let server = TestServer::start().await;
    assert_eq!(
        server.post(DEPLOYMENTS, &deployment(json!(["a"]))).await.code,
        201
    );

    let big = format!("{DEPLOYMENTS}/big?fieldManager=a");
    let maps = json!({"x": vec![json!({"a": 0}); 50_000]}).to_string();
    let aliases = format!("a: &a [{}]\nb: [{}]\n", "{a: 0},".repeat(1000), "*a,".repeat(50));

    // A Pod whose spec has 50,000 empty containers.
    let mut protobuf = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\xa4\x8d\x06\x12\xa0\x8d\x06".to_vec();
    protobuf.extend(b"\x12\x00".repeat(50_000));

    let pods = "/api/v1/namespaces/default/pods";
    for (method, path, media, body) in [
        (Method::POST, DEPLOYMENTS, "application/json", maps.as_bytes()),
        (Method::PUT, &big, "application/json", maps.as_bytes()),
        (Method::PATCH, &big, MERGE, maps.as_bytes()),
        (Method::PATCH, &big, APPLY, maps.as_bytes()),
        (Method::PATCH, &big, APPLY, aliases.as_bytes()),
        (
            Method::POST,
            pods,
            "application/vnd.kubernetes.protobuf",
            &protobuf,
        ),
    ] {
        server
            .http(method, path, media, body.to_vec())
            .await
            .assert_refused(413, "--max-object-memory");
    }

    let smaller_body = json!({"x": vec![json!({"a": 0}); 5000]}).to_string();
    let review = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    for (method, path) in [(Method::POST, review), (Method::DELETE, &big)] {
        let refused = server
            .http(method, path, "application/json", smaller_body.clone())
            .await;
        refused.assert_refused(413, "remove the unknown fields");
    }

    let mut copies = vec![json!({"op": "add", "path": "/x", "value": [{"a": 0}]})];
    copies.extend(vec![json!({"op": "copy", "from": "/x", "path": "/x/-"}); 17]);
    server
        .http(Method::PATCH, &big, JSON_PATCH, json!(copies).to_string())
        .await
        .assert_code(422);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_beyond_the_limit_can_be_read_shrunk_and_deleted() {
    let server = TestServer::start().await;
    let mut object = deployment(json!(vec!["x"; 10_000]));
    object["metadata"]["finalizers"] = json!(["example.com/held"]);
    assert_eq!(server.post(DEPLOYMENTS, &object).await.code, 201);

    let dir = server.stop().await;
    let restarted = ApiServer::start(config(dir.path())).await.unwrap();
    let server = TestServer::run(dir, restarted.with_object_memory_max(4 * MIB));
    let big = format!("{DEPLOYMENTS}/big");

    assert_eq!(server.get(&big).await.code, 200);

    let grown = deployment(json!(vec!["x"; 11_000]));
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    assert_eq!(
        server.http_raw(Method::GET, DEPLOYMENTS, &table, "").await.code,
        200
    );
    server
        .http(Method::PUT, &big, "application/json", grown.to_string())
        .await
        .assert_refused(413, "--max-object-memory");

    let status =
        json!({"status": {"conditions": [{"type": "ReplicaFailure", "status": "True"}]}}).to_string();
    let mut stored = server
        .http(Method::PATCH, &format!("{big}/status"), MERGE, status)
        .await
        .assert_code(200);
    assert!(stored["metadata"]["managedFields"].is_array());

    stored["spec"]["template"]["spec"]["containers"][0]["command"] = json!(vec!["x"; 9000]);
    assert_eq!(server.put(&big, &stored).await.code, 200);
    assert_eq!(server.delete(&big).await.code, 200);

    let mut stored = server.get(&big).await.body;
    stored["metadata"]["finalizers"] = json!([]);
    assert_eq!(server.put(&big, &stored).await.code, 200);
    assert_eq!(server.get(&big).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_at_the_limit_can_be_bound() {
    let server = TestServer::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let container = json!({"name": "a", "image": "a", "command": vec!["x"; 10_000]});
    let pod = json!({"metadata": {"name": "big"}, "spec": {"containers": [container]}});
    assert_eq!(server.post(pods, &pod).await.code, 201);

    let dir = server.stop().await;
    let restarted = ApiServer::start(config(dir.path())).await.unwrap();
    let server = TestServer::run(dir, restarted.with_object_memory_max(2 * MIB));
    let big = format!("{pods}/big");

    // The number of fields determines this pod's weight, and dropping the managed fields makes room for a
    // few.
    let annotations: serde_json::Map<_, _> = (0..500)
        .map(|number| (format!("a{number}"), json!("x")))
        .collect();
    let growing = json!({"metadata": {"name": "big", "annotations": annotations}, "target": {"name": "n1"}});
    server
        .post(&format!("{big}/binding"), &growing)
        .await
        .assert_code(413);

    let binding = json!({"metadata": {"name": "big"}, "target": {"name": "n1"}});
    server
        .post(&format!("{big}/binding"), &binding)
        .await
        .assert_code(201);

    let bound = server.get(&big).await.body;
    assert_eq!(bound["spec"]["nodeName"], "n1");
    assert!(bound["metadata"]["managedFields"].is_array());
}

fn config_map_of_size(length: usize) -> Value {
    json!({"metadata": {"name": "a"}, "data": {"a": "x".repeat(length)}})
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_uploads_use_up_only_their_own_clients_allowance() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let alice = admin
        .create_token(json!({"role": "admin", "user": "alice"}))
        .await;
    let bob = admin.create_token(json!({"role": "admin", "user": "bob"})).await;
    let path = format!("{CONFIG_MAPS}?dryRun=All");
    let large = config_map_of_size(700_000);
    let head = format!(
        "POST {CONFIG_MAPS} HTTP/1.1\r\nauthorization: Bearer {alice}\r\nhost: x\r\n\
         expect: 100-continue\r\ncontent-length: 700000\r\n\r\n"
    );

    // Eight fill the allowance.
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut stream = client.stream("127.0.0.1").await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        // The server asks for the body once it has reserved room.
        let reply = tokio::time::timeout(TIMEOUT, stream.read_u8()).await;
        reply.unwrap().unwrap();
        stalled.push(stream);
    }

    let impatient = format!("{path}&timeout=1s");
    assert_eq!(
        client.send(Method::POST, &impatient, &alice, &large).await.code,
        504
    );

    client
        .send(Method::POST, &path, &alice, &config_map_of_size(10))
        .await
        .assert_code(201);
    assert_eq!(client.send(Method::POST, &path, &bob, &large).await.code, 201);

    drop(stalled);
    assert_eq!(client.send(Method::POST, &path, &alice, &large).await.code, 201);
}

/// The watches hold more than the client's allowance, so they have to wait for each other.
#[tokio::test(flavor = "multi_thread")]
async fn watches_that_wait_for_memory_miss_no_change() {
    let server = Arc::new(TestServer::start().await);
    let mut readers = Vec::new();
    for _ in 0..16 {
        let mut watch = server
            .watch(&format!("{CONFIG_MAPS}?watch=1&labelSelector=large"))
            .await;
        readers.push(tokio::spawn(async move {
            for index in 0..3 {
                assert_eq!(
                    watch.next_named().await,
                    NamedEvent::new(EventType::Added, &format!("large-{index}"))
                );
            }
        }));
    }

    for index in 0..3 {
        let metadata = json!({"name": format!("large-{index}"), "labels": {"large": ""}});
        let object = json!({"metadata": metadata, "data": {"a": "x".repeat(900_000)}});
        assert_eq!(server.post(CONFIG_MAPS, &object).await.code, 201);
    }

    for reader in readers {
        reader.await.unwrap();
    }
}
