//! ServiceAccounts: default accounts, token volumes, and the validity of tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::{TIMEOUT, TestServer};

const SHOP: &str = "/api/v1/namespaces/shop";
const API: &str = "https://kubernetes.default.svc.cluster.local";

/// A server with a namespace that has its account.
async fn start_with_namespace() -> TestServer {
    let server = TestServer::start().await;
    let created = server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "shop"}}))
        .await;
    assert_eq!(created.0, 201);

    let start = std::time::Instant::now();
    while server.get(&format!("{SHOP}/serviceaccounts/default")).await.0 != 200 {
        assert!(start.elapsed() < TIMEOUT, "the namespace gets no account");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    server
}

async fn token(server: &TestServer, spec: Value) -> (u16, Value) {
    let path = format!("{SHOP}/serviceaccounts/default/token");
    server.post(&path, &json!({"spec": spec})).await
}

fn issued_token(response: &Value) -> String {
    let issued_token = response["status"]["token"].as_str();
    issued_token.unwrap_or_else(|| panic!("{response}")).to_string()
}

async fn bind(server: &TestServer, plural: &str, name: &str, role: &str) {
    let binding = json!({
        "metadata": {"name": name}, "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": "shop"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
    });
    let scope = if plural == "rolebindings" {
        "namespaces/shop/"
    } else {
        ""
    };
    let path = format!("/apis/rbac.authorization.k8s.io/v1/{scope}{plural}");

    let (code, created) = server.post(&path, &binding).await;
    assert_eq!(code, 201, "{created}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_may_do_what_bindings_grant_and_nothing_more() {
    let server = start_with_namespace().await;
    let token = issued_token(&token(&server, json!({})).await.1);
    let client = Client::anonymous(&server);
    let code = async |method: Method, path: &str| client.send(method, path, &token, &json!({})).await.0;
    assert_eq!(code(Method::GET, "/apis").await, 200, "discovery");
    assert_eq!(code(Method::GET, &format!("{SHOP}/pods")).await, 403);

    bind(&server, "rolebindings", "viewers", "view").await;
    assert_eq!(code(Method::GET, &format!("{SHOP}/pods")).await, 200);
    assert_eq!(code(Method::GET, &format!("{SHOP}/secrets")).await, 403);
    assert_eq!(code(Method::DELETE, &format!("{SHOP}/configmaps/x")).await, 403);
    assert_eq!(code(Method::GET, "/api/v1/namespaces/default/pods").await, 403);

    bind(&server, "rolebindings", "editors", "edit").await;
    assert_eq!(code(Method::DELETE, &format!("{SHOP}/configmaps/x")).await, 404);
    assert_eq!(code(Method::PUT, &format!("{SHOP}/pods/x/status")).await, 403);

    // The role `edit` cannot create bindings.
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
    assert_eq!(code(Method::POST, bindings).await, 403);

    bind(&server, "clusterrolebindings", "root", "cluster-admin").await;
    assert_eq!(code(Method::GET, "/api/v1/secrets").await, 200);
    let root = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/root";
    assert_eq!(server.delete(root).await.0, 200);
    assert_eq!(code(Method::GET, "/api/v1/secrets").await, 403);

    let response = server
        .kubectl(&[
            "auth",
            "can-i",
            "list",
            "pods",
            "-n",
            "shop",
            "--as=system:serviceaccount:shop:default",
        ])
        .await;
    assert_eq!(response.trim(), "yes");

    server.stop().await;
}

fn bound_to_pod(uid: &Value) -> Value {
    json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": uid}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_pod_and_survives_a_restart_of_the_server() {
    let server = start_with_namespace().await;
    let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let (code, pod) = server.post(&format!("{SHOP}/pods"), &pod).await;
    assert_eq!(code, 201, "{pod}");

    let (code, response) = token(&server, bound_to_pod(&pod["metadata"]["uid"])).await;
    assert_eq!(code, 201, "{response}");
    let bearer = issued_token(&response);
    let claims = URL_SAFE_NO_PAD.decode(bearer.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    assert_eq!(claims["sub"], "system:serviceaccount:shop:default");
    assert_eq!((&claims["iss"], &claims["aud"]), (&json!(API), &json!([API])));
    assert_eq!(claims["kubernetes.io"]["pod"]["name"], "web");
    assert_eq!(token(&server, bound_to_pod(&json!("other"))).await.0, 409);
    assert_eq!(token(&server, json!({"expirationSeconds": 5})).await.0, 422);

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    let review = async |spec: Value| {
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        server.post(path, &json!({"spec": spec})).await.1["status"].clone()
    };

    let status = review(json!({"token": bearer})).await;
    assert_eq!(status["authenticated"], true, "{status}");
    assert_eq!(
        status["user"]["extra"]["authentication.kubernetes.io/pod-name"],
        json!(["web"])
    );

    let groups = json!([
        "system:serviceaccounts",
        "system:serviceaccounts:shop",
        "system:authenticated"
    ]);
    assert_eq!(status["user"]["groups"], groups);

    // A token is valid only for its audience.
    let vault = issued_token(&token(&server, json!({"audiences": ["vault"]})).await.1);
    assert_eq!(
        review(json!({"token": vault})).await["authenticated"],
        Value::Null
    );

    let status = review(json!({"token": vault, "audiences": ["vault", "other"]})).await;
    assert_eq!(
        (&status["authenticated"], &status["audiences"]),
        (&json!(true), &json!(["vault"]))
    );

    let client = Client::anonymous(&server);
    assert_eq!(
        client.send(Method::GET, "/apis", &vault, &Value::Null).await.0,
        401
    );

    let no_grace_period = json!({"gracePeriodSeconds": 0}).to_string();
    let deletion = server
        .http(
            Method::DELETE,
            &format!("{SHOP}/pods/web"),
            "application/json",
            no_grace_period,
        )
        .await;
    assert_eq!(deletion.0, 200);
    assert_eq!(
        review(json!({"token": bearer})).await["error"],
        "invalid bearer token"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_get_the_token_of_their_account() {
    let server = start_with_namespace().await;
    let pod = async |name: &str, spec: Value| {
        let mut pod =
            json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        pod["spec"]
            .as_object_mut()
            .unwrap()
            .extend(spec.as_object().unwrap().clone());
        server.post(&format!("{SHOP}/pods"), &pod).await
    };

    let (_, mounted) = pod("a", json!({})).await;
    let mount = &mounted["spec"]["containers"][0]["volumeMounts"][0];
    assert_eq!(
        mount["mountPath"],
        "/var/run/secrets/kubernetes.io/serviceaccount"
    );
    assert_eq!(mount["name"], mounted["spec"]["volumes"][0]["name"]);
    assert_eq!(mounted["spec"]["serviceAccountName"], "default");

    let (_, unmounted) = pod("b", json!({"automountServiceAccountToken": false})).await;
    assert_eq!(unmounted["spec"]["volumes"], Value::Null);
    let (code, refused) = pod("c", json!({"serviceAccountName": "none"})).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            403,
            "pods \"c\" is forbidden: error looking up service account shop/none: serviceaccount \"none\" not found"
        )
    );

    let account = json!({
        "metadata": {"name": "builder"}, "automountServiceAccountToken": false, "imagePullSecrets": [{"name": "registry"}],
    });
    assert_eq!(
        server.post(&format!("{SHOP}/serviceaccounts"), &account).await.0,
        201
    );

    let (_, builder) = pod("d", json!({"serviceAccountName": "builder"})).await;
    assert_eq!(builder["spec"]["imagePullSecrets"], json!([{"name": "registry"}]));
    assert_eq!(builder["spec"]["volumes"], Value::Null);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_tokens_for_its_own_pods() {
    let server = start_with_namespace().await;
    for (name, node) in [("here", "n1"), ("there", "n2")] {
        server
            .post("/api/v1/nodes", &json!({"metadata": {"name": node}}))
            .await;
        let pod = json!({"metadata": {"name": name}, "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(server.post(&format!("{SHOP}/pods"), &pod).await.0, 201);
    }

    let headers = [
        ("impersonate-user", "system:node:n1"),
        ("impersonate-group", "system:nodes"),
        ("content-type", "application/json"),
    ];
    let path = format!("{SHOP}/serviceaccounts/default/token");

    let request_token = async |spec: Value| {
        let body = json!({"spec": spec}).to_string();
        let (code, _, response) = server.http_raw(Method::POST, &path, &headers, body).await;
        (code, String::from_utf8_lossy(&response).into_owned())
    };

    let bound = async |name: &str| {
        let uid = server.get(&format!("{SHOP}/pods/{name}")).await.1["metadata"]["uid"].clone();
        json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid}})
    };

    let (code, response) = request_token(bound("here").await).await;
    assert_eq!(code, 201, "{response}");
    let (code, response) = request_token(bound("there").await).await;
    assert!(code == 403 && response.contains("a different node"), "{response}");

    let (code, response) = request_token(json!({})).await;
    assert!(
        code == 403 && response.contains("not bound to a pod"),
        "{response}"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_find_the_public_key() {
    let server = start_with_namespace().await;
    let token = issued_token(&token(&server, json!({})).await.1);
    let client = Client::anonymous(&server);
    let (code, found) = client
        .send(
            Method::GET,
            "/.well-known/openid-configuration",
            &token,
            &Value::Null,
        )
        .await;
    assert_eq!((code, &found["issuer"]), (200, &json!(API)));

    let keys = found["jwks_uri"].as_str().unwrap();
    assert!(keys.ends_with("/openid/v1/jwks"), "{keys}");
    let (code, keys) = client
        .send(Method::GET, "/openid/v1/jwks", &token, &Value::Null)
        .await;
    let head = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap();
    let head: Value = serde_json::from_slice(&head).unwrap();
    assert_eq!((code, &keys["keys"][0]["kid"]), (200, &head["kid"]));
    assert_eq!(client.get("/openid/v1/jwks").await, 401);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_gets_a_token_that_ends_with_it() {
    let server = start_with_namespace().await;
    let secrets = format!("{SHOP}/secrets");
    let secret = json!({
        "metadata": {"name": "robot", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token",
    });
    assert_eq!(server.post(&secrets, &secret).await.0, 201);

    // Manifests may have them in any order.
    let account = json!({"metadata": {"name": "robot"}});
    assert_eq!(
        server.post(&format!("{SHOP}/serviceaccounts"), &account).await.0,
        201
    );

    let start = std::time::Instant::now();
    let data = loop {
        let (_, secret) = server.get(&format!("{secrets}/robot")).await;
        if secret["data"]["token"].is_string() {
            break secret["data"].clone();
        }
        assert!(start.elapsed() < TIMEOUT, "the Secret gets no token: {secret}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };

    let decoded = |key: &str| {
        let bytes = base64::engine::general_purpose::STANDARD.decode(data[key].as_str().unwrap());
        String::from_utf8(bytes.unwrap()).unwrap()
    };

    assert_eq!(decoded("namespace"), "shop");
    assert!(decoded("ca.crt").starts_with("-----BEGIN CERTIFICATE-----"));
    let client = Client::anonymous(&server);
    let token = decoded("token");
    let discovery_status = async || client.send(Method::GET, "/apis", &token, &json!({})).await.0;
    assert_eq!(discovery_status().await, 200);

    // Without its account, neither the token nor the Secret is left.
    assert_eq!(
        server.delete(&format!("{SHOP}/serviceaccounts/robot")).await.0,
        200
    );
    assert_eq!(discovery_status().await, 401);

    while server.get(&format!("{secrets}/robot")).await.0 != 404 {
        assert!(start.elapsed() < TIMEOUT, "the Secret stays");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    server.stop().await;
}
