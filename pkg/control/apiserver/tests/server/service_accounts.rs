//! ServiceAccounts: default accounts, token volumes, and the validity of tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Method;
use serde_json::{Value, json};

use crate::actor::Actor;
use crate::client::Client;
use crate::harness::{Reply, TIMEOUT, TestServer};

const SHOP: &str = "/api/v1/namespaces/shop";
const ROLE_BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
const CLUSTER_ROLE_BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const API: &str = "https://kubernetes.default.svc.cluster.local";

/// A server with a namespace that has its account.
async fn start_with_namespace() -> TestServer {
    let server = TestServer::start().await;
    let created = server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "shop"}}))
        .await;
    assert_eq!(created.code, 201);

    let start = std::time::Instant::now();
    while server.get(&format!("{SHOP}/serviceaccounts/default")).await.code != 200 {
        assert!(start.elapsed() < TIMEOUT, "the namespace gets no account");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    server
}

async fn token(server: &TestServer, spec: Value) -> Reply {
    let path = format!("{SHOP}/serviceaccounts/default/token");
    server.post(&path, &json!({"spec": spec})).await
}

fn issued_token(response: &Value) -> String {
    let issued_token = response["status"]["token"].as_str();
    issued_token.unwrap_or_else(|| panic!("{response}")).to_string()
}

async fn bind(server: &TestServer, bindings: &str, name: &str, role: &str) {
    let binding = json!({
        "metadata": {"name": name},
        "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": "shop"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
    });

    server.post(bindings, &binding).await.assert_code(201);
}

/// A client with the token of an account.
struct Program {
    client: Client,
    token: String,
}

impl Program {
    fn new(server: &TestServer, token: String) -> Self {
        Self {
            client: Client::anonymous(server),
            token,
        }
    }

    async fn send(&self, method: Method, path: &str) -> u16 {
        self.client.send(method, path, &self.token, &json!({})).await.code
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_may_do_what_bindings_grant_and_nothing_more() {
    let server = start_with_namespace().await;
    let token = issued_token(&token(&server, json!({})).await.body);
    let program = Program::new(&server, token);
    assert_eq!(program.send(Method::GET, "/apis").await, 200, "discovery");
    assert_eq!(program.send(Method::GET, &format!("{SHOP}/pods")).await, 403);

    bind(&server, ROLE_BINDINGS, "viewers", "view").await;
    assert_eq!(program.send(Method::GET, &format!("{SHOP}/pods")).await, 200);
    assert_eq!(program.send(Method::GET, &format!("{SHOP}/secrets")).await, 403);
    assert_eq!(
        program
            .send(Method::DELETE, &format!("{SHOP}/configmaps/x"))
            .await,
        403
    );
    assert_eq!(
        program.send(Method::GET, "/api/v1/namespaces/default/pods").await,
        403
    );

    bind(&server, ROLE_BINDINGS, "editors", "edit").await;
    assert_eq!(
        program
            .send(Method::DELETE, &format!("{SHOP}/configmaps/x"))
            .await,
        404
    );
    assert_eq!(
        program.send(Method::PUT, &format!("{SHOP}/pods/x/status")).await,
        403
    );

    // The role `edit` cannot create bindings.
    assert_eq!(program.send(Method::POST, ROLE_BINDINGS).await, 403);

    bind(&server, CLUSTER_ROLE_BINDINGS, "root", "cluster-admin").await;
    assert_eq!(program.send(Method::GET, "/api/v1/secrets").await, 200);

    let root = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/root";
    assert_eq!(server.delete(root).await.code, 200);
    assert_eq!(program.send(Method::GET, "/api/v1/secrets").await, 403);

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

/// The status of a TokenReview.
async fn review(server: &TestServer, spec: Value) -> Value {
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    server.post(path, &json!({"spec": spec})).await.body["status"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_pod_and_survives_a_restart_of_the_server() {
    let server = start_with_namespace().await;
    let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let pod = server.post(&format!("{SHOP}/pods"), &pod).await.assert_code(201);

    let response = token(&server, bound_to_pod(&pod["metadata"]["uid"]))
        .await
        .assert_code(201);
    let bearer = issued_token(&response);
    let claims = URL_SAFE_NO_PAD.decode(bearer.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    assert_eq!(claims["sub"], "system:serviceaccount:shop:default");
    assert_eq!(claims["iss"], API);
    assert_eq!(claims["aud"], json!([API]));
    assert_eq!(claims["kubernetes.io"]["pod"]["name"], "web");

    assert_eq!(token(&server, bound_to_pod(&json!("other"))).await.code, 409);
    assert_eq!(token(&server, json!({"expirationSeconds": 5})).await.code, 422);

    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;

    let status = review(&server, json!({"token": bearer})).await;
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
    let vault = issued_token(&token(&server, json!({"audiences": ["vault"]})).await.body);
    assert_eq!(
        review(&server, json!({"token": vault})).await["authenticated"],
        Value::Null
    );

    let status = review(&server, json!({"token": vault, "audiences": ["vault", "other"]})).await;
    assert_eq!(status["authenticated"], true);
    assert_eq!(status["audiences"], json!(["vault"]));

    let client = Client::anonymous(&server);
    assert_eq!(client.get_with_token("/apis", &vault).await, 401);

    let no_grace_period = json!({"gracePeriodSeconds": 0}).to_string();
    let deletion = server
        .http(
            Method::DELETE,
            &format!("{SHOP}/pods/web"),
            "application/json",
            no_grace_period,
        )
        .await;
    assert_eq!(deletion.code, 200);
    assert_eq!(
        review(&server, json!({"token": bearer})).await["error"],
        "invalid bearer token"
    );

    server.stop().await;
}

async fn create_pod(server: &TestServer, name: &str, mut spec: Value) -> Reply {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    let pod = json!({"metadata": {"name": name}, "spec": spec});
    server.post(&format!("{SHOP}/pods"), &pod).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_get_the_token_of_their_account() {
    let server = start_with_namespace().await;

    let mounted = create_pod(&server, "a", json!({})).await.body;
    let mount = &mounted["spec"]["containers"][0]["volumeMounts"][0];
    assert_eq!(
        mount["mountPath"],
        "/var/run/secrets/kubernetes.io/serviceaccount"
    );
    assert_eq!(mount["name"], mounted["spec"]["volumes"][0]["name"]);
    assert_eq!(mounted["spec"]["serviceAccountName"], "default");

    let unmounted = create_pod(&server, "b", json!({"automountServiceAccountToken": false}))
        .await
        .body;
    assert_eq!(unmounted["spec"]["volumes"], Value::Null);

    let refused = create_pod(&server, "c", json!({"serviceAccountName": "none"}))
        .await
        .assert_code(403);
    assert_eq!(
        refused["message"],
        "pods \"c\" is forbidden: error looking up service account shop/none: serviceaccount \"none\" not \
         found"
    );

    let account = json!({
        "metadata": {"name": "builder"},
        "automountServiceAccountToken": false,
        "imagePullSecrets": [{"name": "registry"}],
    });
    server
        .post(&format!("{SHOP}/serviceaccounts"), &account)
        .await
        .assert_code(201);

    let builder = create_pod(&server, "d", json!({"serviceAccountName": "builder"}))
        .await
        .body;
    assert_eq!(builder["spec"]["imagePullSecrets"], json!([{"name": "registry"}]));
    assert_eq!(builder["spec"]["volumes"], Value::Null);

    server.stop().await;
}

/// A TokenRequest that is bound to an existing pod.
async fn request_for_pod(server: &TestServer, name: &str) -> Value {
    let pod = server.get(&format!("{SHOP}/pods/{name}")).await.body;
    let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": pod["metadata"]["uid"]});
    json!({"spec": {"boundObjectRef": reference}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_tokens_for_its_own_pods() {
    let server = start_with_namespace().await;
    for (name, node) in [("here", "n1"), ("there", "n2")] {
        server
            .post("/api/v1/nodes", &json!({"metadata": {"name": node}}))
            .await;
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
        });
        assert_eq!(server.post(&format!("{SHOP}/pods"), &pod).await.code, 201);
    }

    let node = Actor::node(&server, "n1");
    let path = format!("{SHOP}/serviceaccounts/default/token");

    let own = request_for_pod(&server, "here").await;
    node.post(&path, &own).await.assert_code(201);

    let foreign = request_for_pod(&server, "there").await;
    node.post(&path, &foreign)
        .await
        .assert_refused(403, "a different node");

    let unbound = json!({"spec": {}});
    node.post(&path, &unbound)
        .await
        .assert_refused(403, "not bound to a pod");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_find_the_public_key() {
    let server = start_with_namespace().await;
    let token = issued_token(&token(&server, json!({})).await.body);
    let client = Client::anonymous(&server);
    let found = client
        .send(
            Method::GET,
            "/.well-known/openid-configuration",
            &token,
            &Value::Null,
        )
        .await
        .assert_code(200);
    assert_eq!(found["issuer"], API);

    let keys = found["jwks_uri"].as_str().unwrap();
    assert!(keys.ends_with("/openid/v1/jwks"), "{keys}");

    let keys = client
        .send(Method::GET, "/openid/v1/jwks", &token, &Value::Null)
        .await;
    let head = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap();
    let head: Value = serde_json::from_slice(&head).unwrap();
    assert_eq!(keys.code, 200);
    assert_eq!(keys.body["keys"][0]["kid"], head["kid"]);
    assert_eq!(client.get("/openid/v1/jwks").await, 401);

    server.stop().await;
}

/// A value of a Secret's data.
fn decoded(data: &Value, key: &str) -> String {
    let bytes = base64::engine::general_purpose::STANDARD.decode(data[key].as_str().unwrap());
    String::from_utf8(bytes.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_gets_a_token_that_ends_with_it() {
    let server = start_with_namespace().await;
    let secrets = format!("{SHOP}/secrets");
    let secret = json!({
        "metadata": {"name": "robot", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token",
    });
    assert_eq!(server.post(&secrets, &secret).await.code, 201);

    // Manifests may have them in any order.
    let account = json!({"metadata": {"name": "robot"}});
    server
        .post(&format!("{SHOP}/serviceaccounts"), &account)
        .await
        .assert_code(201);

    let start = std::time::Instant::now();
    let data = loop {
        let secret = server.get(&format!("{secrets}/robot")).await.body;
        if secret["data"]["token"].is_string() {
            break secret["data"].clone();
        }
        assert!(start.elapsed() < TIMEOUT, "the Secret gets no token: {secret}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    };

    assert_eq!(decoded(&data, "namespace"), "shop");
    assert!(decoded(&data, "ca.crt").starts_with("-----BEGIN CERTIFICATE-----"));

    let program = Program::new(&server, decoded(&data, "token"));
    assert_eq!(program.send(Method::GET, "/apis").await, 200);

    // Without its account, neither the token nor the Secret is left.
    assert_eq!(
        server.delete(&format!("{SHOP}/serviceaccounts/robot")).await.code,
        200
    );
    assert_eq!(program.send(Method::GET, "/apis").await, 401);

    while server.get(&format!("{secrets}/robot")).await.code != 404 {
        assert!(start.elapsed() < TIMEOUT, "the Secret stays");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    server.stop().await;
}
