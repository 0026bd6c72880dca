//! The lifecycle of tokens: creation, use, listing, expiry, revocation, and storage on disk.

use http::Method;
use serde_json::{Value, json};
use svcnet_runtime::join::JoinError;

use crate::client::{Client, CreatedToken};
use crate::harness::{EventType, Reply, TestServer};

const PODS: &str = "/api/v1/pods";

async fn code(client: &Client, token: &str) -> u16 {
    client.get_with_token(PODS, token).await
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_ends_its_watches() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let request = json!({"role": "viewer", "user": "alice", "description": "for the dashboard"});

    let CreatedToken { id, token } = admin.create_token_with_id(request).await;
    assert_eq!(code(&client, &token).await, 200);
    assert_eq!(code(&client, &format!("{id}.x")).await, 401);

    let listed = admin
        .send(Method::GET, "/svcnet/v1/tokens", "", &Value::Null)
        .await
        .body;
    let items = listed["items"].as_array().unwrap();
    assert_eq!(items[0]["id"], "server");
    assert_eq!(items[1]["id"], id);
    assert_eq!(items[1]["user"], "alice");
    assert_eq!(items[1]["description"], "for the dashboard");

    let (_, secret) = token.split_once('.').unwrap();
    assert!(!listed.to_string().contains(secret));

    let mut watch = client.watch("/api/v1/namespaces?watch=true", &token).await;
    assert_eq!(watch.next_named().await.event_type, EventType::Added);

    admin.revoke(&id).await;
    assert_eq!(code(&client, &token).await, 401);

    while watch.next().await.is_some() {}

    let path = format!("/svcnet/v1/tokens/{id}");
    assert_eq!(
        admin.send(Method::DELETE, &path, "", &Value::Null).await.code,
        404
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_its_token_and_tokens_survive_a_restart() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let short = admin
        .create_token(json!({"role": "viewer", "ttlSeconds": 2}))
        .await;
    let long = admin
        .create_token(json!({"role": "admin", "ttlSeconds": 3600}))
        .await;

    let mut watch = client.watch("/api/v1/namespaces?watch=true", &short).await;
    while watch.next().await.is_some() {}

    assert_eq!(code(&client, &short).await, 401);
    assert_eq!(code(&client, &long).await, 200);

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(code(&Client::anonymous(&server), &long).await, 200);
    assert_eq!(code(&Client::anonymous(&server), &short).await, 401);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_secret_of_a_token_is_on_disk() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let CreatedToken { id, token } = admin.create_token_with_id(json!({"role": "admin"})).await;
    let dir = server.stop().await;

    let mut files = vec![dir.path().to_path_buf()];
    let mut seen = false;
    let (_, secret) = token.split_once('.').unwrap();

    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().path()));
            continue;
        }
        let bytes = std::fs::read(&path).unwrap();
        seen |= bytes.windows(id.len()).any(|w| w == id.as_bytes());
        assert!(
            !bytes.windows(secret.len()).any(|w| w == secret.as_bytes()),
            "{}",
            path.display()
        );
    }
    assert!(seen, "the token itself is there");
}

async fn join(server: &TestServer, token: &str, node: &str) -> Result<(), JoinError> {
    svcnet_runtime::join::join(&server.url, &token.parse().unwrap(), node).await?;
    Ok(())
}

fn token_in_file(server: &TestServer) -> String {
    server.read("data/token").trim().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn join_tokens_only_admit_nodes() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);

    let CreatedToken { id, token: any } = admin
        .create_token_with_id(json!({"role": "join", "ttlSeconds": 3600}))
        .await;
    join(&server, &any, "n2").await.unwrap();
    assert_eq!(code(&client, &any).await, 403);

    let one = admin.create_token(json!({"role": "join", "node": "n3"})).await;
    join(&server, &one, "n3").await.unwrap();
    let refused = join(&server, &one, "n4").await.unwrap_err().to_string();
    assert!(
        refused.contains("is valid for node \"n3\", not \"n4\""),
        "{refused}"
    );

    admin.revoke(&id).await;
    let refused = join(&server, &any, "n2").await.unwrap_err().to_string();
    assert!(refused.contains("the token is wrong"), "{refused}");

    let viewer = admin.create_token(json!({"role": "viewer"})).await;
    let body = json!({"node": "n2", "csr": ""});
    client
        .send(Method::POST, "/svcnet/v1/join", &viewer, &body)
        .await
        .assert_code(401);

    // The token in the file is replaced.
    let before = token_in_file(&server);
    join(&server, &before, "n5").await.unwrap();
    admin.revoke("server").await;
    assert_ne!(token_in_file(&server), before);
    assert!(join(&server, &before, "n5").await.is_err());

    join(&server, &token_in_file(&server), "n5").await.unwrap();

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_are_refused() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    for (request, reason) in [
        (json!({"role": "root"}), "role: Unsupported value: \"root\""),
        (json!({"role": "node"}), "node: Required value"),
        (
            json!({"role": "viewer", "user": "system:masters"}),
            "user: Invalid value",
        ),
        (json!({"role": "viewer", "ttl": 1}), "unknown field `ttl`"),
        (
            json!({"role": "viewer", "ttlSeconds": u64::MAX}),
            "ttlSeconds: Invalid value",
        ),
    ] {
        admin
            .send(Method::POST, "/svcnet/v1/tokens", "", &request)
            .await
            .assert_refused(400, reason);
    }

    server.stop().await;
}

/// The nodes that are listed as having joined with the server's token.
async fn listed_nodes(admin: &Client) -> Value {
    let listed = admin
        .send(Method::GET, "/svcnet/v1/tokens", "", &Value::Null)
        .await
        .body;
    listed["items"][0]["nodes"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_joined_with_the_servers_token_are_listed_until_it_is_replaced() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");

    let server_token = server.read("data/token");
    let own = admin.create_token(json!({"role": "join", "node": "n3"})).await;
    join(&server, &server_token, "n2").await.unwrap();
    join(&server, &server_token, "n3").await.unwrap();
    assert_eq!(listed_nodes(&admin).await, json!(["n2", "n3"]));

    join(&server, &own, "n3").await.unwrap();
    assert_eq!(listed_nodes(&admin).await, json!(["n2"]));

    admin.revoke("server").await;
    assert_eq!(listed_nodes(&admin).await, json!([]));

    server.stop().await;
}

async fn get_heartbeat_key(client: &Client, token: &str) -> Reply {
    client
        .send(Method::GET, "/svcnet/v1/heartbeat-key", token, &Value::Null)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_heartbeat_keys_and_new_ones_after_a_revocation() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let token = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let viewer = admin.create_token(json!({"role": "viewer"})).await;
    let anonymous = Client::anonymous(&server);
    assert_eq!(get_heartbeat_key(&anonymous, "").await.code, 401);
    assert_eq!(get_heartbeat_key(&anonymous, &viewer).await.code, 403);
    assert_eq!(get_heartbeat_key(&admin, "").await.code, 403);

    let first = get_heartbeat_key(&anonymous, &token).await.assert_code(200);
    assert_eq!(first["accept"], json!([first["sign"]]));
    assert_eq!(first["sign"].as_str().unwrap().len(), 64);

    let node = "/svcnet/v1/tokens/nodes/n3";
    assert_eq!(admin.send(Method::DELETE, node, "", &Value::Null).await.code, 200);

    let second = get_heartbeat_key(&anonymous, &token).await.body;

    // Nodes accept it at once, and sign with it when all of them have it.
    assert_eq!(second["sign"], first["sign"]);
    let accepted = second["accept"].as_array().unwrap();
    assert_eq!(accepted.len(), 2, "{second}");
    assert_eq!(accepted[0], first["sign"], "{second}");
    assert_ne!(accepted[1], first["sign"], "{second}");

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(
        get_heartbeat_key(&Client::anonymous(&server), &token).await.body,
        second
    );

    server.stop().await;
}
