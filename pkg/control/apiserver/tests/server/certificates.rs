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
use svcnet_runtime::{connect, renew};
use tokio_util::sync::CancellationToken;

use crate::client::{Client, kubeconfig_field};
use crate::harness::{TIMEOUT, TestServer};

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

#[tokio::test(flavor = "multi_thread")]
async fn the_servers_certificates_are_renewed_under_its_clients() {
    let server = start_with_short_lifetime().await;
    let admin = server.kubeconfig.clone();
    let client = connect::client(&admin).await.unwrap();
    let namespaces = Api::<Namespace>::all(client);
    namespaces.get("default").await.unwrap();

    let serving_expiry = async || {
        let stream = Client::anonymous(&server).stream("127.0.0.1").await.unwrap();
        certificate_expiry(&stream.get_ref().1.peer_certificates().unwrap()[0])
    };

    let first_admin = expiry(&admin);
    let first_serving = serving_expiry().await;

    // One client, while two of its certificates expire.
    for _ in 0..2 {
        let expires_at = expiry(&admin);
        while jiff::Timestamp::now().as_second() <= expires_at {
            namespaces.get("default").await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    assert!(expiry(&admin) > first_admin);
    assert!(serving_expiry().await > first_serving);
    for file in ["data/agent/kubeconfig.yaml", "data/controller/kubeconfig.yaml"] {
        assert!(expiry(&server.path(file)) > first_admin, "{file}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_renews_its_certificate() {
    let server = start_with_short_lifetime().await;
    let token = std::fs::read_to_string(server.path("data/token"))
        .unwrap()
        .parse()
        .unwrap();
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
    assert!(expiry(&path) > first && !renew::has_expired(&path));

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
    let (_, token) = admin.create_token(json!({"role": "node", "node": "n1"})).await;

    let path = "/svcnet/v1/renew";
    let own = renewal_request("system:node:n1");
    let other = renewal_request("system:node:n2");
    assert_eq!(anonymous.send(Method::POST, path, "", &own).await.0, 401);
    assert_eq!(
        anonymous.send(Method::POST, path, &token, &own).await.0,
        403,
        "a token would outlive itself"
    );
    assert_eq!(admin.send(Method::POST, path, "", &own).await.0, 403);

    let agent = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    let (code, response) = agent.send(Method::POST, path, "", &own).await;
    assert_eq!(code, 200, "{response}");
    assert!(
        response["certificate"]
            .as_str()
            .unwrap()
            .contains("BEGIN CERTIFICATE")
    );
    assert_eq!(agent.send(Method::POST, path, "", &other).await.0, 400);
    assert_eq!(agent.send(Method::GET, path, "", &Value::Null).await.0, 405);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_node_may_join_again_with_its_own_token() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let join = async |token: &str, file: &str| {
        let joined = svcnet_runtime::join::join(&server.url, &token.parse().unwrap(), "n2").await?;
        joined.write_kubeconfig(&server.path(file), &server.url)?;
        Ok::<_, svcnet_runtime::join::JoinError>(Client::from_kubeconfig(&server, file))
    };

    let server_token = std::fs::read_to_string(server.path("data/token")).unwrap();
    let (_, general) = admin.create_token(json!({"role": "join"})).await;
    let path = "/api/v1/namespaces";
    let stolen = join(&server_token, "n2/stolen.yaml").await.unwrap();
    let (_, named) = admin.create_token(json!({"role": "node", "node": "n2"})).await;
    let (_, other) = admin.create_token(json!({"role": "node", "node": "n3"})).await;
    assert_eq!(stolen.get(path).await, 200);

    let mut watch = stolen.watch(&format!("{path}?watch=true"), "").await;
    assert_eq!(watch.next_named().await.0, "ADDED");
    let node = "/svcnet/v1/tokens/nodes/n2";
    assert_eq!(stolen.send(Method::DELETE, node, "", &Value::Null).await.0, 403);

    let (code, response) = admin.send(Method::DELETE, node, "", &Value::Null).await;
    assert_eq!((code, &response["details"]["name"]), (200, &json!("n2")));

    // Open watches are closed, and new requests are refused, renewal too.
    while watch.next().await.is_some() {}
    let (code, refused) = stolen.send(Method::GET, path, "", &Value::Null).await;
    assert_eq!((code, &refused["message"]), (401, &json!("Unauthorized")));

    let renewing = stolen
        .send(Method::POST, "/svcnet/v1/renew", "", &json!({}))
        .await;
    assert_eq!(renewing.0, 401);

    let anonymous = Client::anonymous(&server);
    let status_with_token =
        async |token: &str| anonymous.send(Method::GET, path, token, &Value::Null).await.0;
    assert_eq!(
        (status_with_token(&named).await, status_with_token(&other).await),
        (401, 200)
    );

    // Tokens that admit any node no longer admit this one.
    let assert_join_refused = async |token: &str| {
        let refused = join(token, "n2/refused.yaml").await.err().unwrap().to_string();
        let command = "svcnet token create --role join --node n2";
        assert!(
            refused.contains("\"n2\" was revoked") && refused.contains(command),
            "{refused}"
        );
    };

    assert_join_refused(&server_token).await;
    assert_join_refused(&general).await;
    let (_, own) = admin.create_token(json!({"role": "join", "node": "n2"})).await;

    // Even within the same second, a certificate issued afterwards is valid, and the first one stays revoked.
    let again = join(&own, "n2/again.yaml").await.unwrap();
    assert_join_refused(&server_token).await;
    assert_eq!((again.get(path).await, stolen.get(path).await), (200, 401));

    // The certificate of the server's own agent is replaced in its file.
    let own = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    assert_eq!(own.get(path).await, 200);

    let (code, _) = admin
        .send(Method::DELETE, "/svcnet/v1/tokens/nodes/n1", "", &Value::Null)
        .await;
    assert_eq!((code, own.get(path).await), (200, 401));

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
    let (_, token) = leaked.create_token(json!({"role": "admin", "user": "bob"})).await;
    let (_, other) = leaked
        .create_token(json!({"role": "viewer", "user": "alice"}))
        .await;

    let (code, response) = leaked
        .send(
            Method::DELETE,
            "/svcnet/v1/tokens/users/svcnet%2Dadmin",
            "",
            &Value::Null,
        )
        .await;
    assert_eq!(
        (code, &response["details"]["name"]),
        (200, &json!("svcnet-admin"))
    );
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
    assert_eq!(admin.send(Method::DELETE, user, "", &Value::Null).await.0, 200);

    let anonymous = Client::anonymous(&server);
    let status_with_token =
        async |token: &str| anonymous.send(Method::GET, path, token, &Value::Null).await.0;
    assert_eq!(
        (status_with_token(&token).await, status_with_token(&other).await),
        (401, 200)
    );

    server.stop().await;
}

/// A client with a certificate of a server without a clock, which has expired.
fn client_from_1970(server: &TestServer, user: &str, group: &str) -> Client {
    let read = |name: &str| std::fs::read_to_string(server.path("data/pki").join(name)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();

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
    let identity = (certificate.into_bytes(), key.serialize_pem().into_bytes());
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
    assert_eq!((revoked.0, node.get(path).await), (200, 401));
    server.stop().await;
}
