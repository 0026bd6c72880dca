//! Authorization of the routes of a managed etcd.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};
use svcnet_apiserver::{ApiServer, EtcdRoute, peer_token};

use crate::client::Client;
use crate::harness::{TestServer, config};

const REPORT: &str = "/svcnet/v1/etcd";
const JOIN: &str = "/svcnet/v1/etcd/join";
const STANDING: &str = "/svcnet/v1/etcd/standing";

/// The status codes of the report, the invitation and the standing.
async fn codes(client: &Client, token: &str) -> Vec<u16> {
    let mut codes = Vec::new();
    for path in [REPORT, JOIN, STANDING] {
        codes.push(client.get_with_token(path, token).await);
    }
    codes
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_token_of_the_servers_gets_the_ca_of_etcd() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let config = config(dir.path());
    let data_dir = config.data_dir.clone();
    let server = ApiServer::start(config).await.unwrap();
    let server =
        server.with_managed_etcd(|route| json!({"isInvitation": route == EtcdRoute::Invitation}).to_string());
    let server = TestServer::run(dir, server);

    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let join = admin.create_token(json!({"role": "join"})).await;
    let node = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let viewer = admin.create_token(json!({"role": "viewer"})).await;
    let servers = std::fs::read_to_string(data_dir.join("token")).unwrap();
    let peer = peer_token(&data_dir).unwrap();

    assert_eq!(codes(&client, servers.trim()).await, [403, 200, 200]);
    assert_eq!(codes(&admin, "").await, [200, 403, 200]);

    for token in [&join, &node, &viewer] {
        assert_eq!(codes(&client, token).await, [403, 403, 200]);
    }
    assert_eq!(codes(&client, &peer).await, [401, 401, 200]);
    assert_eq!(codes(&client, "").await, [401, 401, 401]);

    let response = client
        .send(Method::GET, JOIN, servers.trim(), &Value::Null)
        .await
        .body;
    assert_eq!(response["isInvitation"], true);

    admin.revoke("server").await;
    assert_eq!(codes(&client, servers.trim()).await, [401, 401, 401]);
    assert_eq!(codes(&client, &peer).await, [401, 401, 200]);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_managed_etcd_has_no_such_routes() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let started = ApiServer::start(config(dir.path())).await.unwrap();
    let server = TestServer::run(dir, started);

    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    assert_eq!(codes(&admin, "").await, [404, 403, 404]);

    server.stop().await;
}
