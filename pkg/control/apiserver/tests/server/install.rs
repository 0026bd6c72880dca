//! Authorization of svcnet downloads, and the request that the handler receives.

use std::sync::{Arc, Mutex};

use axum::response::IntoResponse as _;
use base64::Engine as _;
use futures::FutureExt as _;
use http::Method;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use svcnet_apiserver::{ApiServer, Config};
use svcnet_join::install::{Privilege, Request};

use crate::client::{Client, CreatedToken};
use crate::harness::{Reply, TestServer, config};

const PATH: &str = "/svcnet/v1/install/files/svcnet-amd64";

/// The privilege in the last request that has reached the handler.
type LastPrivilege = Arc<Mutex<Option<Privilege>>>;

/// A server whose handler describes each request.
async fn start(dir: Arc<tempfile::TempDir>, config: Config, last_privilege: LastPrivilege) -> TestServer {
    let server = ApiServer::start(config).await.unwrap();
    let server = server.with_installer(move |request: Request| {
        *last_privilege.lock().unwrap() = Some(request.privilege);

        let described = json!({
            "path": request.path,
            "token": request.token,
            "key": request.key_sha256,
            "address": request.address,
            "authority": request.authority,
        });
        std::future::ready(Ok(described.to_string().into_response())).boxed()
    });
    TestServer::run(dir, server)
}

async fn get(client: &Client, token: &str) -> Reply {
    client.send(Method::GET, PATH, token, &Value::Null).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_join_tokens_nodes_and_administrators_may_download() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let last_privilege = LastPrivilege::default();
    let server = start(dir.clone(), config(dir.path()), last_privilege.clone()).await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);

    let CreatedToken { id, token: join } = admin
        .create_token_with_id(json!({"role": "join", "node": "n2"}))
        .await;
    let node = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let viewer = admin.create_token(json!({"role": "viewer"})).await;

    // A download does not use up the token, whose hash of the CA is optional.
    let address = server.url.trim_start_matches("https://");
    let (_, without_hash) = join.split_once("::").unwrap();
    for token in [join.as_str(), without_hash] {
        let request = get(&client, token).await.assert_code(200);
        assert_eq!(request["path"], "files/svcnet-amd64");
        assert_eq!(request["token"], join);
        assert_eq!(request["address"], address);
        assert_eq!(request["authority"], address);
    }

    for (client, token) in [(&client, node.as_str()), (&admin, "")] {
        let request = get(client, token).await.assert_code(200);
        assert_eq!(request["token"], Value::Null, "{request}");
    }

    let server_token = std::fs::read_to_string(dir.path().join("data/token")).unwrap();
    for (client, token, privilege) in [
        (&client, join.as_str(), Privilege::Agent),
        (&client, node.as_str(), Privilege::Agent),
        (&client, server_token.trim(), Privilege::Server),
        (&admin, "", Privilege::Administrator),
    ] {
        assert_eq!(get(client, token).await.code, 200);
        assert_eq!(*last_privilege.lock().unwrap(), Some(privilege));
    }

    let controller = Client::from_kubeconfig(&server, "data/controller/kubeconfig.yaml");
    assert_eq!(get(&controller, "").await.code, 403);
    assert_eq!(get(&client, &viewer).await.code, 403);
    assert_eq!(get(&client, "").await.code, 401);
    assert_eq!(
        client.send(Method::POST, PATH, &join, &Value::Null).await.code,
        405
    );

    admin.revoke(&id).await;
    assert_eq!(get(&client, &join).await.code, 401);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pinned_key_outlasts_a_restart_with_a_new_certificate() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let mut seen = Vec::new();
    for name in ["first.example", "second.example"] {
        let mut config = config(dir.path());
        config.tls_sans = vec![name.to_string()];
        let server = start(dir.clone(), config, LastPrivilege::default()).await;
        let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");

        let stream = admin.stream(name).await.unwrap();
        let (_, connection) = stream.get_ref();
        let der = connection.peer_certificates().unwrap()[0].clone();
        drop(stream);
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
        let hash = Sha256::digest(certificate.public_key().raw);
        let presented = base64::engine::general_purpose::STANDARD.encode(hash);
        assert_eq!(get(&admin, "").await.body["key"], presented);

        seen.push(presented);
        server.stop().await;
    }
    assert_eq!(seen[0], seen[1]);
}
