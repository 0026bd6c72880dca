//! The serving certificates of kubelets: issuance, verification and renewal.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use svcnet_node::kubelet_serving::{Renewal, configure};
use svcnet_poll::future::wait_until;
use svcnet_runtime::{Context, Health, Informers, connect};
use tokio_util::sync::CancellationToken;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

use crate::actor::create;
use crate::client::{Client, Identity};
use crate::fake_kubelet::FakeKubelet;
use crate::harness::{Reply, TestServer};

const PATH: &str = "/svcnet/v1/kubelet-certificate";
const SERVING_PEM: &str = "data/kubelet/serving.pem";
const NODES: &str = "/api/v1/nodes";
const MERGE: &str = "application/merge-patch+json";
/// An address in the API server's certificate.
const API: &str = "198.51.100.1";

async fn start() -> TestServer {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    TestServer::start_with_config(dir, |config| config.tls_sans.push(API.to_string())).await
}

/// Writes the kubeconfig `NODE.yaml`.
async fn join(server: &TestServer, node: &str) -> Client {
    let token = server.read("data/token");
    let joined = svcnet_runtime::join::join(&server.url, &token.parse().unwrap(), node).await;
    let file = format!("{node}.yaml");
    joined
        .unwrap()
        .write_kubeconfig(&server.path(&file), &server.url)
        .unwrap();
    Client::from_kubeconfig(server, &file)
}

/// Registers a node with a kubelet, or changes its addresses.
async fn register_node(server: &TestServer, node: &str, addresses: &[&str]) {
    server.post(NODES, &json!({"metadata": {"name": node}})).await;

    let addresses: Value = addresses
        .iter()
        .map(|address| json!({"type": "InternalIP", "address": address}))
        .collect();
    let status = json!({"status": {"addresses": addresses, "nodeInfo": {"kubeletVersion": "v1.34.0"}}});
    let path = format!("{NODES}/{node}/status");
    server
        .http(Method::PATCH, &path, MERGE, status.to_string())
        .await
        .assert_code(200);
}

/// Requests a certificate. The CSR includes a name that must not be granted.
async fn request(client: &Client, token: &str, key: &KeyPair, addresses: &[&str]) -> Reply {
    let params = CertificateParams::new(["kubernetes.default.svc".to_string()]).unwrap();
    let csr = params.serialize_request(key).unwrap().pem().unwrap();
    client
        .send(
            Method::POST,
            PATH,
            token,
            &json!({"csr": csr, "addresses": addresses}),
        )
        .await
}

struct Grant {
    /// The names in the certificate.
    names: Vec<String>,
    /// The reason for each name that is omitted.
    omitted: Vec<String>,
}

async fn request_names(client: &Client, addresses: &[&str]) -> Grant {
    let key = KeyPair::generate().unwrap();
    let mut response = request(client, "", &key, addresses).await.assert_code(200);
    Grant {
        names: names(response["certificate"].as_str().unwrap()),
        omitted: serde_json::from_value(response["omitted"].take()).unwrap(),
    }
}

fn names(pem: &str) -> Vec<String> {
    let (_, block) = parse_x509_pem(pem.as_bytes()).unwrap();
    let certificate = block.parse_x509().unwrap();
    let extension = certificate.subject_alternative_name().unwrap().unwrap();
    let names = extension.value.general_names.iter().map(|name| match *name {
        GeneralName::DNSName(name) => name.to_string(),
        GeneralName::IPAddress(&[a, b, c, d]) => IpAddr::from([a, b, c, d]).to_string(),
        GeneralName::IPAddress(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).unwrap()).to_string(),
        _ => panic!("{name:?}"),
    });
    names.collect()
}

fn expiry(pem: &str) -> i64 {
    let (_, block) = parse_x509_pem(pem.as_bytes()).unwrap();
    block.parse_x509().unwrap().validity().not_after.timestamp()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_covers_only_what_identifies_the_node() {
    let server = start().await;
    let node = join(&server, "n2").await;
    register_node(&server, "n3", &["198.51.100.3"]).await;
    let host = json!({"metadata": {"annotations": {"svcnet.io/host-addresses": "198.51.100.33"}}});
    server
        .http(Method::PATCH, &format!("{NODES}/n3"), MERGE, host.to_string())
        .await;

    let pool = json!({"metadata": {"name": "p"}, "spec": {"addresses": ["203.0.113.0/24"]}});
    server
        .post(
            "/api/v1/namespaces",
            &json!({"metadata": {"name": "metallb-system"}}),
        )
        .await;
    create(
        &server,
        "/apis/metallb.io/v1beta1/namespaces/metallb-system/ipaddresspools",
        pool,
    )
    .await;

    let services = "/api/v1/namespaces/default/services";
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": 443}]});
    create(
        &server,
        services,
        json!({"metadata": {"name": "web"}, "spec": spec}),
    )
    .await;

    let status =
        json!({"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.7"}, {"ip": "198.51.100.2"}]}}});
    server
        .http(
            Method::PATCH,
            &format!("{services}/web/status"),
            MERGE,
            status.to_string(),
        )
        .await;

    for (address, reason) in [
        (API, "the API server"),
        ("::ffff:198.51.100.1", "the API server"),
        ("127.0.0.2", "one host"),
        ("10.96.0.1", "a Service"),
        ("10.100.0.9", "a Service"),
        ("203.0.113.7", "a Service"),
        ("10.244.3.4", "the pod network"),
        ("198.51.100.3", "node n3"),
        ("198.51.100.33", "node n3"),
    ] {
        let Grant { names, omitted } = request_names(&node, &[address, "198.51.100.2", "2001:db8::2"]).await;
        assert_eq!(names, ["n2", "198.51.100.2", "2001:db8::2"], "{address}");
        assert!(
            omitted.iter().any(|message| message.contains(reason)),
            "{address}: {omitted:?}"
        );
    }

    for name in [
        "kubernetes",
        "kubernetes.default.svc",
        "box.example",
        "localhost",
        "web",
        "web.default",
    ] {
        let client = join(&server, name).await;
        assert_eq!(
            request_names(&client, &["198.51.100.4"]).await.names,
            ["198.51.100.4"],
            "{name}"
        );
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_servers_own_agent_gets_its_name_and_address() {
    let server = start().await;
    let key = KeyPair::generate().unwrap();
    let own = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    assert_eq!(request_names(&own, &[API, "10.96.0.1"]).await.names, ["n1", API]);

    let same_name = join(&server, "n1").await;
    let reply = request(&same_name, "", &key, &[API]).await;
    reply.assert_refused(403, "n1 identifies the API server");

    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let token = admin.create_token(json!({"role": "node", "node": "n1"})).await;
    assert_eq!(request(&admin, "", &key, &[]).await.code, 403);
    assert_eq!(
        request(&Client::anonymous(&server), &token, &key, &[]).await.code,
        403
    );
    own.send(Method::POST, PATH, "", &json!({"csr": "x", "addresses": []}))
        .await
        .assert_code(400);

    server.stop().await;
}

/// Registers the kubelet as this node, without a reported certificate, and requests its statistics.
async fn stats_as(server: &TestServer, kubelet: &FakeKubelet, name: &str) -> Reply {
    let mut object = kubelet.node(name);
    object["metadata"]["annotations"].take();
    server.delete(&format!("{NODES}/{name}")).await;
    create(server, NODES, object).await;
    server.get(&format!("{NODES}/{name}/proxy/stats/summary")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_accepted_only_from_the_kubelet_of_its_node() {
    let server = start().await;
    let node = join(&server, "n2").await;
    let key = KeyPair::generate().unwrap();
    let response = request(&node, "", &key, &[]).await.body;
    let pem = response["certificate"].as_str().unwrap();

    let as_client = Client::new(&server, Some(Identity::new(pem, &key)), b"http/1.1");
    let mut stream = as_client.stream("127.0.0.1").await.unwrap();
    let refusal = tokio::io::AsyncReadExt::read_u8(&mut stream).await.unwrap_err();
    assert!(refusal.to_string().contains("alert"), "{refusal}");

    let kubelet = FakeKubelet::start_with(&server, pem, &key).await;

    assert_eq!(stats_as(&server, &kubelet, "n2").await.code, 200);

    let refused = stats_as(&server, &kubelet, "n3").await;
    assert!(
        refused.message().contains("issued to system:node:n2"),
        "{refused}"
    );

    assert_eq!(server.delete("/svcnet/v1/tokens/nodes/n2").await.code, 200);

    let refused = stats_as(&server, &kubelet, "n2").await;
    assert!(refused.message().contains("has been revoked"), "{refused}");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_follows_addresses_and_renews_in_time() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let server =
        TestServer::start_with_config(dir, |config| config.certificates_last = Duration::from_secs(12)).await;
    register_node(&server, "n1", &["198.51.100.2"]).await;

    let file = server.path(SERVING_PEM);
    svcnet_files::replace(&file, b"damaged", svcnet_files::PRIVATE).unwrap();

    let kubeconfig = server.path("data/agent/kubeconfig.yaml");
    let client = connect::client(&kubeconfig).await.unwrap();
    let shutdown = CancellationToken::new();
    let context = Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown: shutdown.clone(),
        data_dir: server.path("data"),
        run_dir: server.path("run"),
    };
    let renewal = tokio::spawn(Renewal::new(&context, &kubeconfig).run());
    context.informers.start();

    wait_until("the file is replaced", async || {
        server.read(SERVING_PEM) != "damaged"
    })
    .await;
    assert_eq!(names(&server.read(SERVING_PEM)), ["n1", "198.51.100.2"]);

    register_node(&server, "n1", &["198.51.100.9"]).await;
    wait_until("the address is covered", async || {
        names(&server.read(SERVING_PEM)) == ["n1", "198.51.100.9"]
    })
    .await;

    let first = expiry(&server.read(SERVING_PEM));
    wait_until("the certificate is renewed", async || {
        expiry(&server.read(SERVING_PEM)) > first
    })
    .await;

    shutdown.cancel();
    renewal.await.unwrap().unwrap();

    server.stop().await;
}

/// Prepares the start of a kubelet, and returns the names in its certificate.
async fn names_at_start(data_dir: &Path, last_octet: u8) -> Vec<String> {
    let kubeconfig = data_dir.join("agent/kubeconfig.yaml");
    let addresses = [IpAddr::from([198, 51, 100, last_octet])];
    let own = configure(json!({}), data_dir, &kubeconfig, "n1", &addresses)
        .await
        .unwrap();
    names(&std::fs::read_to_string(own["tlsCertFile"].as_str().unwrap()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kubelet_starts_with_a_certificate_even_while_the_api_is_down() {
    let server = TestServer::start().await;
    let data_dir = server.path("data");

    assert_eq!(names_at_start(&data_dir, 2).await, ["n1", "198.51.100.2"]);

    let _dir = server.stop().await;
    assert_eq!(names_at_start(&data_dir, 9).await, ["n1", "198.51.100.2"]);
}
