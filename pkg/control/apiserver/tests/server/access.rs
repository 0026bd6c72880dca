//! Authentication by certificates and tokens, joining, and errors that keep the server from starting.

use std::os::unix::fs::PermissionsExt as _;

use http::{Method, Request};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use svcnet_apiserver::{ApiServer, Error};
use svcnet_runtime::HostId;
use svcnet_runtime::join::{JoinToken, join, join_as};

use crate::client::{Client, Identity};
use crate::harness::{TestServer, config};

#[tokio::test]
async fn anonymous_callers_see_only_health_and_version() {
    let server = TestServer::start().await;
    let anonymous = Client::anonymous(&server);
    for path in ["/healthz", "/livez", "/readyz", "/version"] {
        assert_eq!(anonymous.get(path).await, 200, "{path}");
    }

    for path in [
        "/api",
        "/api/v1/services",
        "/api/v1/gadgets",
        "/metrics",
        "/openapi/v3",
        "/svcnet/v1/join",
    ] {
        let reply = anonymous.send(Method::POST, path, "", &json!({})).await;
        assert_eq!(reply.code, 401, "{path}");
        assert_eq!(reply.body["reason"], "Unauthorized", "{path}");
    }

    assert_eq!(anonymous.get("/api/v1/secrets").await, 401);

    let code = anonymous
        .send(Method::GET, "/version", "K10abc::server:wrong", &Value::Null)
        .await
        .code;
    assert_eq!(code, 401, "a wrong token is refused everywhere");

    server.stop().await;
}

#[tokio::test]
async fn a_handshake_uses_the_key_share_that_the_client_has_sent() {
    let server = TestServer::start().await;
    let address = server.url.trim_start_matches("https://");
    for (groups, expected) in [("X25519:P-256:P-384", "X25519"), ("P-384", "secp384r1")] {
        let output = tokio::process::Command::new("openssl")
            .args(["s_client", "-msg", "-groups", groups, "-connect", address])
            .stdin(std::process::Stdio::null())
            .output()
            .await;
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        assert_eq!(output.matches("ClientHello").count(), 1, "{output}");
        let key = output.lines().find(|line| line.contains("Temp Key"));
        assert!(key.is_some_and(|line| line.contains(expected)), "{output}");
    }
}

#[tokio::test]
async fn key_files_are_private() {
    let server = TestServer::start().await;
    for file in [
        "etc/kubeconfig.yaml",
        "data/agent/kubeconfig.yaml",
        "data/controller/kubeconfig.yaml",
        "data/token",
        "data/pki/ca.key",
        "data/pki/serving.key",
        "data/pki/admin.key",
    ] {
        let mode = std::fs::metadata(server.path(file)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{file}");
    }

    server.stop().await;
}

#[tokio::test]
async fn the_certificate_has_all_names_of_the_server() {
    let server = TestServer::start().await;
    let client = Client::anonymous(&server);
    for name in [
        "127.0.0.1",
        "::1",
        "10.96.0.1",
        "localhost",
        "n1",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
        "box.example",
    ] {
        let stream = client
            .stream(name)
            .await
            .unwrap_or_else(|e| panic!("{name}: {e}"));
        let (_, connection) = stream.get_ref();
        assert_eq!(
            connection.peer_certificates().unwrap().len(),
            2,
            "the authority goes along"
        );
    }

    assert!(client.stream("evil.example").await.is_err());

    let serving = std::fs::read(server.path("data/pki/serving.crt")).unwrap();
    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(
        std::fs::read(server.path("data/pki/serving.crt")).unwrap(),
        serving,
        "kept when nothing has changed"
    );

    let dir = server.stop().await;
    let mut other = config(dir.path());
    other.tls_sans = vec!["other.example".to_string()];
    drop(ApiServer::start(other).await.unwrap());
    assert_ne!(
        std::fs::read(dir.path().join("data/pki/serving.crt")).unwrap(),
        serving
    );
}

fn registered_pod(node: &str) -> Value {
    json!({
        "kind": "Pod",
        "apiVersion": "v1",
        "metadata": {"name": "p", "annotations": {"svcnet.io/not-for-kubelets": "true"}},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
    })
}

#[tokio::test]
async fn a_node_joins_and_may_write_its_own_objects() {
    let server = TestServer::start().await;
    let token: JoinToken = server.read("data/token").parse().unwrap();

    let joined = join(&server.url, &token, "n2").await.unwrap();
    assert_eq!(joined.facts.service_cidr, "10.96.0.0/12");

    joined
        .write_kubeconfig(&server.path("n2/kubeconfig.yaml"), &server.url)
        .unwrap();
    let node = Client::from_kubeconfig(&server, "n2/kubeconfig.yaml");

    let own_node = json!({
        "kind": "Node",
        "apiVersion": "v1",
        "metadata": {"name": "n2"},
        "status": {"phase": "Running"},
    });
    let created = node
        .send(Method::POST, "/api/v1/nodes", "", &own_node)
        .await
        .assert_code(201);
    assert_eq!(created["status"]["phase"], "Running", "{created}");

    // It is deleted, and created again with a network that every other node would route to it.
    assert_eq!(server.delete("/api/v1/nodes/n2").await.code, 200);

    let mut with_pod_cidr = own_node.clone();
    with_pod_cidr["spec"] = json!({"podCIDR": "198.51.100.0/24"});
    let reply = node.send(Method::POST, "/api/v1/nodes", "", &with_pod_cidr).await;
    reply.assert_refused(403, "not allowed to set spec.podCIDR");
    assert_eq!(
        node.send(Method::POST, "/api/v1/nodes", "", &own_node).await.code,
        201
    );

    let mut other = own_node.clone();
    other["metadata"]["name"] = "n3".into();
    let refused = node
        .send(Method::POST, "/api/v1/nodes", "", &other)
        .await
        .assert_code(403);
    assert_eq!(
        refused["message"],
        "nodes \"n3\" is forbidden: node \"n2\" is not allowed to modify node \"n3\""
    );

    let pods = "/api/v1/namespaces/default/pods";
    node.send(Method::POST, pods, "", &registered_pod("n3"))
        .await
        .assert_code(403);

    node.send(Method::POST, pods, "", &registered_pod("n2"))
        .await
        .assert_code(201);

    let service = "/api/v1/namespaces/default/services/kubernetes";
    let stored = node
        .send(Method::GET, service, "", &Value::Null)
        .await
        .assert_code(200);

    let refused = node
        .send(Method::PUT, service, "", &stored)
        .await
        .assert_code(403);
    assert_eq!(
        refused["message"],
        "services \"kubernetes\" is forbidden: User \"system:node:n2\" cannot update resource \"services\" \
         in API group \"\" in the namespace \"default\""
    );
    node.send(Method::DELETE, &format!("{pods}/p"), "", &Value::Null)
        .await
        .assert_code(200);

    let agent = Client::from_kubeconfig(&server, "data/agent/kubeconfig.yaml");
    assert_eq!(agent.get("/api/v1/nodes").await, 200);

    let controller = Client::from_kubeconfig(&server, "data/controller/kubeconfig.yaml");
    controller
        .send(Method::DELETE, "/api/v1/nodes/n2", "", &Value::Null)
        .await
        .assert_code(200);

    server.stop().await;
}

#[tokio::test]
async fn refused_joins_say_why() {
    let server = TestServer::start().await;
    let valid_token = server.read("data/token");
    let wrong_token = format!("{}wrong", valid_token.trim());

    let refused = join(&server.url, &wrong_token.parse().unwrap(), "n2")
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("the token is wrong"), "{refused}");

    let refused = join(&server.url, &valid_token.parse().unwrap(), "Not A Name")
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("--node-name"), "{refused}");

    let client = Client::anonymous(&server);
    client
        .send(
            Method::POST,
            "/svcnet/v1/join",
            valid_token.trim(),
            &json!({"node": "n2", "csr": "rubbish"}),
        )
        .await
        .assert_code(400);

    // The token is only valid for joining.
    assert_eq!(
        client
            .get_with_token("/api/v1/services", valid_token.trim())
            .await,
        403
    );

    server.stop().await;
}

fn node_lease(host: &HostId, second: u32) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "vm", "annotations": {"svcnet.io/host": host.to_string()}},
        "spec": {"renewTime": format!("2024-01-01T00:00:{:02}.000000Z", second % 60)},
    })
}

#[tokio::test]
async fn a_second_host_with_the_name_of_a_running_node_is_refused() {
    let server = TestServer::start().await;
    let token: JoinToken = server.read("data/token").parse().unwrap();
    let first: HostId = "a 02:00:00:00:00:01 192.0.2.11".parse().unwrap();
    let rebooted: HostId = "b 02:00:00:00:00:01 192.0.2.77".parse().unwrap();
    let duplicate: HostId = "c 02:00:00:00:00:02 192.0.2.11".parse().unwrap();

    join_as(&server.url, &token, "vm", &first)
        .await
        .unwrap()
        .write_kubeconfig(&server.path("vm/kubeconfig.yaml"), &server.url)
        .unwrap();

    let node = Client::from_kubeconfig(&server, "vm/kubeconfig.yaml");
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

    node.send(Method::POST, leases, "", &node_lease(&first, 0))
        .await
        .assert_code(201);

    // The same host joins with another address, as it does after a reboot.
    join_as(&server.url, &token, "vm", &rebooted).await.unwrap();

    let renewing = async {
        for second in 1..u32::MAX {
            let lease_path = format!("{leases}/vm");
            let stored = node.send(Method::GET, &lease_path, "", &Value::Null).await.body;
            let mut renewed = node_lease(&first, second);
            renewed["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
            node.send(Method::PUT, &lease_path, "", &renewed)
                .await
                .assert_code(200);
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };

    let refused = tokio::select! {
        refused = join_as(&server.url, &token, "vm", &duplicate) => refused.unwrap_err(),
        () = renewing => unreachable!("it renews until the answer is there"),
    };

    let text = refused.to_string();
    assert!(!refused.is_transient(), "{text}");
    assert!(
        text.contains("another host (192.0.2.11) runs as node \"vm\""),
        "{text}"
    );
    assert!(text.contains("--node-name"), "{text}");

    // The name is free once the first host has stopped.
    join_as(&server.url, &token, "vm", &duplicate).await.unwrap();

    server.stop().await;
}

#[tokio::test]
async fn http_2_works_too() {
    let server = TestServer::start().await;
    let identity = Identity::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::new(&server, Some(identity), b"h2");
    let stream = client.stream("127.0.0.1").await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);

    let uri = format!("{}/api/v1/services", server.url);
    let response = sender
        .send_request(Request::get(uri).body(Full::new(Bytes::new())).unwrap())
        .await
        .unwrap();
    assert_eq!(response.status(), 200);

    drop(sender);

    server.stop().await;
}

#[tokio::test]
async fn ports_and_directories_in_use_are_reported() {
    let server = TestServer::start().await;
    let second = ApiServer::start(config(server.dir.path())).await.unwrap_err();
    assert!(matches!(second, Error::Store(_)));
    assert!(
        second.to_string().contains("in use by another server (process"),
        "{second}"
    );

    let other_dir = tempfile::tempdir().unwrap();
    let mut busy = config(other_dir.path());
    busy.listen = vec![server.url.trim_start_matches("https://").parse().unwrap()];
    let busy = ApiServer::start(busy).await.unwrap_err();
    assert!(busy.to_string().contains("in use by another process"), "{busy}");

    let mut exposed = config(other_dir.path());
    exposed.listen_plain = Some("0.0.0.0:0".parse().unwrap());
    assert!(matches!(
        ApiServer::start(exposed).await,
        Err(Error::NotLoopback(_))
    ));

    server.stop().await;
}
