//! Certificates that are renewed while they are in use. The tests shorten their lifetime to seconds.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use svcnet_runtime::join::JoinError;
use svcnet_runtime::{connect, renew};
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Identity, kubeconfig_field};
use crate::harness::{EventType, TIMEOUT, TestServer};

/// Long enough for a slow machine to renew in time, and short enough to wait for.
const LIFETIME: Duration = Duration::from_secs(12);

async fn start_with_short_lifetime() -> TestServer {
    TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), |config| {
        config.certificates_last = LIFETIME
    })
    .await
}

/// When a client certificate expires, in seconds since 1970.
fn expiry(kubeconfig: &Path) -> i64 {
    let text = std::fs::read_to_string(kubeconfig).unwrap();
    certificate_expiry(
        &CertificateDer::from_pem_slice(&kubeconfig_field(&text, "client-certificate-data")).unwrap(),
    )
}

fn certificate_expiry(der: &CertificateDer<'_>) -> i64 {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).unwrap();
    certificate.validity().not_after.timestamp()
}

async fn wait_past(expiry: i64) {
    while jiff::Timestamp::now().as_second() <= expiry {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn serving_expiry(server: &TestServer) -> i64 {
    let stream = Client::anonymous(server).stream("127.0.0.1").await.unwrap();
    let (_, connection) = stream.get_ref();
    certificate_expiry(&connection.peer_certificates().unwrap()[0])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_servers_certificates_are_renewed_under_its_clients() {
    let server = start_with_short_lifetime().await;
    let admin = server.kubeconfig.clone();
    let client = connect::client(&admin).await.unwrap();
    let namespaces = Api::<Namespace>::all(client);
    namespaces.get("default").await.unwrap();

    let first_admin = expiry(&admin);
    let first_serving = serving_expiry(&server).await;

    // One client, while two of its certificates expire.
    for _ in 0..2 {
        let expires_at = expiry(&admin);
        while jiff::Timestamp::now().as_second() <= expires_at {
            namespaces.get("default").await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    assert!(expiry(&admin) > first_admin);
    assert!(serving_expiry(&server).await > first_serving);

    for file in ["data/agent/kubeconfig.yaml", "data/controller/kubeconfig.yaml"] {
        assert!(expiry(&server.path(file)) > first_admin, "{file}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_renews_its_certificate() {
    let server = start_with_short_lifetime().await;
    let token = server.read("data/token").parse().unwrap();
    let joined = svcnet_runtime::join::join(&server.url, &token, "n2")
        .await
        .unwrap();
    let path = server.path("n2/kubeconfig.yaml");
    joined.write_kubeconfig(&path, &server.url).unwrap();

    // Half a second later, so that the two certificates have different timestamps.
    let client = connect::client(&path).await.unwrap();
    let namespaces = Api::<Namespace>::all(client.clone());
    let shutdown = CancellationToken::new();
    let renewal = tokio::spawn(renew::keep(
        client,
        path.clone(),
        "n2".to_string(),
        shutdown.clone(),
    ));
    let first = expiry(&path);

    while jiff::Timestamp::now().as_second() <= first {
        namespaces.get("default").await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(expiry(&path) > first);
    assert!(!renew::has_expired(&path));

    // Without renewal, the certificate expires.
    shutdown.cancel();
    renewal.await.unwrap().unwrap();
    wait_past(expiry(&path)).await;
    assert!(renew::has_expired(&path));

    let start = Instant::now();
    while namespaces.get("default").await.is_ok() {
        assert!(
            start.elapsed() < TIMEOUT,
            "an expired certificate still opens the door"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    server.stop().await;
}

fn renewal_request(name: &str) -> Value {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    json!({"csr": params.serialize_request(&key).unwrap().pem().unwrap()})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_renews_only_its_own_certificate() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let anonymous = Client::anonymous(&server);
    let token = admin.create_token(json!({"role": "node", "node": "n1"})).await;

    let path = "/svcnet/v1/renew";
    let own = renewal_request("system:node:n1");
    let other = renewal_request("system:node:n2");
    assert_eq!(anonymous.send(Method::POST, path, "", &own).await.code, 401);
    assert_eq!(
        anonymous.send(Method::POST, path, &token, &own).await.code,
        403,
        "a token would outlive itself"
    );
    assert_eq!(admin.send(Method::POST, path, "", &own).await.code, 403);

    let agent = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    let response = agent.send(Method::POST, path, "", &own).await.assert_code(200);
    assert!(
        response["certificate"]
            .as_str()
            .unwrap()
            .contains("BEGIN CERTIFICATE")
    );
    assert_eq!(agent.send(Method::POST, path, "", &other).await.code, 400);
    assert_eq!(agent.get(path).await, 405);

    server.stop().await;
}

/// Joins as the node n2, and writes its kubeconfig to `file`.
async fn join(server: &TestServer, token: &str, file: &str) -> Result<Client, JoinError> {
    let joined = svcnet_runtime::join::join(&server.url, &token.parse().unwrap(), "n2").await?;
    joined.write_kubeconfig(&server.path(file), &server.url)?;
    Ok(Client::from_kubeconfig(server, file))
}

async fn assert_join_refused(server: &TestServer, token: &str) {
    let refused = join(server, token, "n2/refused.yaml")
        .await
        .err()
        .unwrap()
        .to_string();
    let command = "svcnet token create --role join --node n2";
    assert!(refused.contains("\"n2\" was revoked"), "{refused}");
    assert!(refused.contains(command), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_node_may_join_again_with_its_own_token() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");

    let server_token = server.read("data/token");
    let general = admin.create_token(json!({"role": "join"})).await;
    let path = "/api/v1/namespaces";
    let stolen = join(&server, &server_token, "n2/stolen.yaml").await.unwrap();
    let named = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let other = admin.create_token(json!({"role": "node", "node": "n3"})).await;
    assert_eq!(stolen.get(path).await, 200);

    let mut watch = stolen.watch(&format!("{path}?watch=true"), "").await;
    assert_eq!(watch.next_named().await.event_type, EventType::Added);

    let node = "/svcnet/v1/tokens/nodes/n2";
    assert_eq!(
        stolen.send(Method::DELETE, node, "", &Value::Null).await.code,
        403
    );

    let response = admin
        .send(Method::DELETE, node, "", &Value::Null)
        .await
        .assert_code(200);
    assert_eq!(response["details"]["name"], "n2");

    // Open watches are closed, and new requests are refused, renewal too.
    while watch.next().await.is_some() {}

    let refused = stolen
        .send(Method::GET, path, "", &Value::Null)
        .await
        .assert_code(401);
    assert_eq!(refused["message"], "Unauthorized");

    let reply = stolen
        .send(Method::POST, "/svcnet/v1/renew", "", &json!({}))
        .await;
    assert_eq!(reply.code, 401);

    let anonymous = Client::anonymous(&server);
    assert_eq!(anonymous.get_with_token(path, &named).await, 401);
    assert_eq!(anonymous.get_with_token(path, &other).await, 200);

    // Tokens that admit any node no longer admit this one.
    assert_join_refused(&server, &server_token).await;
    assert_join_refused(&server, &general).await;

    let own = admin.create_token(json!({"role": "join", "node": "n2"})).await;

    // Even within the same second, a certificate issued afterwards is valid, and the first one stays revoked.
    let again = join(&server, &own, "n2/again.yaml").await.unwrap();
    assert_join_refused(&server, &server_token).await;
    assert_eq!(again.get(path).await, 200);
    assert_eq!(stolen.get(path).await, 401);

    // The certificate of the server's own agent is replaced in its file.
    let own = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    assert_eq!(own.get(path).await, 200);

    admin
        .send(Method::DELETE, "/svcnet/v1/tokens/nodes/n1", "", &Value::Null)
        .await
        .assert_code(200);
    assert_eq!(own.get(path).await, 401);

    let start = Instant::now();
    while Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml")
        .get(path)
        .await
        != 200
    {
        assert!(start.elapsed() < TIMEOUT, "the agent of the server is left out");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(
        Client::from_kubeconfig(&server, "n2/stolen.yaml").get(path).await,
        401
    );
    assert_eq!(
        Client::from_kubeconfig(&server, "n2/again.yaml").get(path).await,
        200
    );
    assert_eq!(
        Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml")
            .get(path)
            .await,
        200
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leaked_kubeconfig_of_the_administrator_can_be_revoked() {
    let server = TestServer::start().await;
    let path = "/api/v1/namespaces";
    let leaked = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let token = leaked.create_token(json!({"role": "admin", "user": "bob"})).await;
    let other = leaked
        .create_token(json!({"role": "viewer", "user": "alice"}))
        .await;

    let response = leaked
        .send(
            Method::DELETE,
            "/svcnet/v1/tokens/users/svcnet%2Dadmin",
            "",
            &Value::Null,
        )
        .await
        .assert_code(200);
    assert_eq!(response["details"]["name"], "svcnet-admin");
    assert_eq!(leaked.get(path).await, 401);

    // The server replaces the file.
    let start = Instant::now();
    while Client::from_kubeconfig(&server, "etc/kubeconfig.yaml")
        .get(path)
        .await
        != 200
    {
        assert!(start.elapsed() < TIMEOUT, "the administrator is locked out");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(leaked.get(path).await, 401, "the leaked copy stays revoked");

    // The user's tokens are revoked too, those of others are not.
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let user = "/svcnet/v1/tokens/users/bob";
    assert_eq!(admin.send(Method::DELETE, user, "", &Value::Null).await.code, 200);

    let anonymous = Client::anonymous(&server);
    assert_eq!(anonymous.get_with_token(path, &token).await, 401);
    assert_eq!(anonymous.get_with_token(path, &other).await, 200);

    server.stop().await;
}

/// A client with a certificate of a server without a clock, which has expired.
fn client_from_1970(server: &TestServer, user: &str, group: &str) -> Client {
    let ca_key = rcgen::KeyPair::from_pem(&server.read("data/pki/ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&server.read("data/pki/ca.crt"), ca_key).unwrap();

    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, user);
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, group);
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(2026, 7, 1);

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap().pem();
    let identity = Identity::new(&certificate, &key);
    Client::new(server, Some(identity), b"http/1.1")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_certificate_from_1970_works_after_its_date_until_it_is_revoked() {
    let server = TestServer::start().await;
    let node = client_from_1970(&server, "system:node:n2", "system:nodes");
    let path = "/api/v1/namespaces";
    assert_eq!(node.get(path).await, 200);

    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let revoked = admin
        .send(Method::DELETE, "/svcnet/v1/tokens/nodes/n2", "", &Value::Null)
        .await;
    assert_eq!(revoked.code, 200);
    assert_eq!(node.get(path).await, 401);

    server.stop().await;
}
