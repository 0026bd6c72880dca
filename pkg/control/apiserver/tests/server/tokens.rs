//! The lifecycle of tokens: creation, use, listing, expiry, revocation, and storage on disk.

use http::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::TestServer;

const PODS: &str = "/api/v1/pods";

async fn code(client: &Client, token: &str) -> u16 {
    client.send(Method::GET, PODS, token, &Value::Null).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_ends_its_watches() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let request = json!({"role": "viewer", "user": "alice", "description": "for the dashboard"});

    let (id, token) = admin.create_token(request).await;
    assert_eq!(code(&client, &token).await, 200);
    assert_eq!(code(&client, &format!("{id}.x")).await, 401);

    let listed = admin
        .send(Method::GET, "/svcnet/v1/tokens", "", &Value::Null)
        .await
        .1;
    let items = listed["items"].as_array().unwrap();
    assert_eq!(items[0]["id"], "server");
    assert_eq!(
        (&items[1]["id"], &items[1]["user"]),
        (&json!(id), &json!("alice"))
    );
    assert_eq!(items[1]["description"], "for the dashboard");

    let secret = token.split_once('.').unwrap().1;
    assert!(!listed.to_string().contains(secret));

    let mut watch = client.watch("/api/v1/namespaces?watch=true", &token).await;
    assert_eq!(watch.next_named().await.0, "ADDED");
    admin.revoke(&id).await;
    assert_eq!(code(&client, &token).await, 401);

    while watch.next().await.is_some() {}
    let path = format!("/svcnet/v1/tokens/{id}");
    assert_eq!(admin.send(Method::DELETE, &path, "", &Value::Null).await.0, 404);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_its_token_and_tokens_survive_a_restart() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let (_, short) = admin
        .create_token(json!({"role": "viewer", "ttlSeconds": 2}))
        .await;
    let (_, long) = admin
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
    let (id, token) = admin.create_token(json!({"role": "admin"})).await;
    let dir = server.stop().await;
    let mut files = vec![dir.path().to_path_buf()];
    let mut seen = false;
    let secret = token.split_once('.').unwrap().1.as_bytes();

    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().path()));
            continue;
        }
        let bytes = std::fs::read(&path).unwrap();
        seen |= bytes.windows(id.len()).any(|w| w == id.as_bytes());
        assert!(
            !bytes.windows(secret.len()).any(|w| w == secret),
            "{}",
            path.display()
        );
    }
    assert!(seen, "the token itself is there");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_tokens_only_admit_nodes() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let join = async |token: &str, node: &str| {
        svcnet_runtime::join::join(&server.url, &token.parse().unwrap(), node)
            .await
            .map(|_| ())
    };

    let (id, any) = admin
        .create_token(json!({"role": "join", "ttlSeconds": 3600}))
        .await;
    join(&any, "n2").await.unwrap();
    assert_eq!(code(&client, &any).await, 403);

    let (_, one) = admin.create_token(json!({"role": "join", "node": "n3"})).await;
    join(&one, "n3").await.unwrap();
    let refused = join(&one, "n4").await.unwrap_err().to_string();
    assert!(
        refused.contains("is valid for node \"n3\", not \"n4\""),
        "{refused}"
    );

    admin.revoke(&id).await;
    let refused = join(&any, "n2").await.unwrap_err().to_string();
    assert!(refused.contains("the token is wrong"), "{refused}");

    let (_, viewer) = admin.create_token(json!({"role": "viewer"})).await;
    let body = json!({"node": "n2", "csr": ""});
    assert_eq!(
        client
            .send(Method::POST, "/svcnet/v1/join", &viewer, &body)
            .await
            .0,
        401
    );

    // The token in the file is replaced.
    let file = || {
        std::fs::read_to_string(server.path("data/token"))
            .unwrap()
            .trim()
            .to_string()
    };

    let before = file();
    join(&before, "n5").await.unwrap();
    admin.revoke("server").await;
    assert_ne!(file(), before);
    assert!(join(&before, "n5").await.is_err());

    join(&file(), "n5").await.unwrap();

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
        let (code, refused) = admin.send(Method::POST, "/svcnet/v1/tokens", "", &request).await;
        let message = refused["message"].as_str().unwrap_or_default();
        assert!(code == 400 && message.contains(reason), "{request}: {refused}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_joined_with_the_servers_token_are_listed_until_it_is_replaced() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let join = async |token: &str, node: &str| {
        let token = token.parse().unwrap();
        svcnet_runtime::join::join(&server.url, &token, node)
            .await
            .unwrap()
    };

    let listed = async || {
        let (_, listed) = admin
            .send(Method::GET, "/svcnet/v1/tokens", "", &Value::Null)
            .await;
        listed["items"][0]["nodes"].clone()
    };

    let server_token = std::fs::read_to_string(server.path("data/token")).unwrap();
    let (_, own) = admin.create_token(json!({"role": "join", "node": "n3"})).await;
    join(&server_token, "n2").await;
    join(&server_token, "n3").await;
    assert_eq!(listed().await, json!(["n2", "n3"]));

    join(&own, "n3").await;
    assert_eq!(listed().await, json!(["n2"]));
    admin.revoke("server").await;
    assert_eq!(listed().await, json!([]));

    server.stop().await;
}

async fn get_heartbeat_key(client: &Client, token: &str) -> (u16, Value) {
    client
        .send(Method::GET, "/svcnet/v1/heartbeat-key", token, &Value::Null)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_heartbeat_keys_and_new_ones_after_a_revocation() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let (_, token) = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let (_, viewer) = admin.create_token(json!({"role": "viewer"})).await;
    let anonymous = Client::anonymous(&server);
    assert_eq!(get_heartbeat_key(&anonymous, "").await.0, 401);
    assert_eq!(get_heartbeat_key(&anonymous, &viewer).await.0, 403);
    assert_eq!(get_heartbeat_key(&admin, "").await.0, 403);

    let (code, first) = get_heartbeat_key(&anonymous, &token).await;
    assert_eq!(code, 200, "{first}");
    assert_eq!(first["accept"], json!([first["sign"]]));
    assert_eq!(first["sign"].as_str().unwrap().len(), 64);

    let node = "/svcnet/v1/tokens/nodes/n3";
    assert_eq!(admin.send(Method::DELETE, node, "", &Value::Null).await.0, 200);
    let (_, second) = get_heartbeat_key(&anonymous, &token).await;

    // Nodes accept it at once, and sign with it when all of them have it.
    assert_eq!(second["sign"], first["sign"]);
    let accepted = second["accept"].as_array().unwrap();
    assert!(
        accepted.len() == 2 && accepted[0] == first["sign"] && accepted[1] != first["sign"],
        "{second}"
    );

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(
        get_heartbeat_key(&Client::anonymous(&server), &token).await.1,
        second
    );

    server.stop().await;
}
