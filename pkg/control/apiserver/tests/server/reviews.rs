//! `kubectl auth can-i` and `auth whoami`: the results must match the authorizer's decisions.

use http::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::harness::{TestServer, text};

/// Writes a kubeconfig with a token.
fn kubeconfig(server: &TestServer, name: &str, token: &str) -> std::path::PathBuf {
    let admin = std::fs::read_to_string(&server.kubeconfig).unwrap();
    let users = admin.find("users:").unwrap();
    let path = server.path(name);
    std::fs::write(
        &path,
        format!(
            "{}users:\n- name: svcnet\n  user:\n    token: {token}\n",
            &admin[..users]
        ),
    )
    .unwrap();
    path
}

async fn use_token(server: &mut TestServer, request: Value) -> String {
    let admin = Client::from_kubeconfig(server, "etc/kubeconfig.yaml");
    let token = admin.create_token(request).await;
    server.user_kubeconfig = Some(kubeconfig(server, "other.yaml", &token));
    token
}

/// Returns the output of `kubectl auth can-i`, after checking that the exit code matches it.
async fn can_i(server: &TestServer, query: &str) -> String {
    let mut args = vec!["auth", "can-i"];
    args.extend(query.split_whitespace());
    let output = server.kubectl_output(&args, "").await;
    let stdout = text(&output.stdout);
    assert_eq!(
        output.status.success(),
        stdout.starts_with("yes"),
        "{query}: {stdout}{}",
        text(&output.stderr)
    );
    stdout.trim().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn administrators_may_do_everything() {
    let server = TestServer::start().await;
    for query in [
        "* *",
        "delete secrets -A",
        "create services/status",
        "get /metrics",
        "post /svcnet/v1/tokens",
    ] {
        assert_eq!(can_i(&server, query).await, "yes", "{query}");
    }

    let listed = server.kubectl(&["auth", "can-i", "--list"]).await;
    assert!(listed.contains("*.*"), "{listed}");
    assert!(listed.contains("[*]"), "{listed}");

    let resources = server.kubectl(&["api-resources", "--verbs=create"]).await;
    assert!(resources.contains("selfsubjectaccessreviews"), "{resources}");

    let identity = server.kubectl(&["auth", "whoami"]).await;
    assert!(identity.contains("svcnet-admin"), "{identity}");
    assert!(
        identity.contains("[system:masters system:authenticated]"),
        "{identity}"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_for_viewers_match_their_rights() {
    let mut server = TestServer::start().await;
    use_token(&mut server, json!({"role": "viewer", "user": "alice"})).await;
    for (query, response) in [
        ("list pods -A", "yes"),
        ("watch endpointslices", "yes"),
        ("get services/status", "yes"),
        ("get secrets", "no"),
        ("create services", "no"),
        ("delete nodes/n1", "no"),
        ("get /metrics", "yes"),
        ("post /svcnet/v1/tokens", "no"),
        ("create selfsubjectaccessreviews.authorization.k8s.io", "yes"),
        ("create subjectaccessreviews.authorization.k8s.io", "no"),
        ("* *", "no"),
    ] {
        assert_eq!(can_i(&server, query).await, response, "{query}");
    }

    let listed = server.kubectl(&["auth", "can-i", "--list"]).await;
    assert!(listed.contains("[get list watch]"), "{listed}");
    assert!(!listed.contains("secrets"), "{listed}");

    let identity = server.kubectl(&["auth", "whoami", "-o", "json"]).await;
    let identity: Value = serde_json::from_str(&identity).unwrap();
    assert_eq!(identity["status"]["userInfo"]["username"], "alice");
    assert_eq!(
        identity["status"]["userInfo"]["groups"],
        json!(["svcnet:viewers", "system:authenticated"])
    );

    let refused = server.kubectl_error(&["get", "secrets"], "").await;
    assert_eq!(
        refused.trim(),
        "Error from server (Forbidden): secrets is forbidden: User \"alice\" cannot list resource \
         \"secrets\" in API group \"\" in the namespace \"default\""
    );

    let refused = server.kubectl_error(&["get", "pods", "--as", "bob"], "").await;
    assert!(
        refused.contains("cannot impersonate resource \"users\" in API group \"\" at the cluster scope"),
        "{refused}"
    );

    server.user_kubeconfig = Some(kubeconfig(&server, "wrong.yaml", "no.token"));
    let refused = server.kubectl_error(&["get", "pods"], "").await;
    assert!(
        refused.contains("You must be logged in to the server"),
        "{refused}"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_for_nodes_match_their_rights() {
    let mut server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    for (name, node) in [("mine", "n1"), ("theirs", "n2")] {
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
        });
        admin
            .send(Method::POST, "/api/v1/namespaces/default/pods", "", &pod)
            .await
            .assert_code(201);
    }

    use_token(&mut server, json!({"role": "node", "node": "n1"})).await;
    let own = "no - node \"n1\" may only do this to its own pods";
    let theirs = "no - pods \"theirs\" is forbidden: node \"n1\" can only delete pods with spec.nodeName \
                  set to itself";
    for (query, response) in [
        ("list services -A", "yes"),
        ("update services", "no"),
        ("update nodes/n1", "yes"),
        (
            "update nodes/n2",
            "no - nodes \"n2\" is forbidden: node \"n1\" is not allowed to modify node \"n2\"",
        ),
        ("create pods", "yes"),
        ("delete pods", own),
        ("delete pods/mine", "yes"),
        ("delete pods/theirs", theirs),
        ("update leases/n1 -n kube-node-lease", "yes"),
        ("get secrets/any", "no"),
        ("post /svcnet/v1/tokens", "no"),
    ] {
        assert_eq!(can_i(&server, query).await, response, "{query}");
    }

    let listed = server.kubectl_output(&["auth", "can-i", "--list"], "").await;
    assert!(text(&listed.stdout).contains("[n1]"), "{}", text(&listed.stdout));
    assert!(
        text(&listed.stderr).contains("incomplete"),
        "{}",
        text(&listed.stderr)
    );

    server.stop().await;
}

fn access_review(user: &str, groups: Value, verb: &str) -> Value {
    json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "spec": {"user": user, "groups": groups, "resourceAttributes": {"verb": verb, "resource": "pods"}},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn administrators_ask_about_others() {
    let server = TestServer::start().await;
    for (query, response) in [
        ("list pods --as alice", "no"),
        ("list pods --as alice --as-group svcnet:viewers", "yes"),
        ("list secrets --as alice --as-group svcnet:viewers", "no"),
        (
            "update nodes/n2 --as system:node:n2 --as-group system:nodes",
            "yes",
        ),
    ] {
        assert_eq!(can_i(&server, query).await, response, "{query}");
    }

    let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let viewers = json!(["svcnet:viewers"]);
    let response = server
        .post(reviews, &access_review("alice", viewers.clone(), "list"))
        .await
        .assert_code(201);
    assert_eq!(response["status"], json!({"allowed": true}));

    let response = server
        .post(reviews, &access_review("alice", viewers, "create"))
        .await
        .body;
    assert_eq!(response["status"], json!({"allowed": false}));

    let refused = server
        .post(reviews, &access_review("", json!([]), "list"))
        .await
        .assert_code(422);
    assert_eq!(
        refused["message"],
        "SubjectAccessReview.authorization.k8s.io \"\" is invalid: spec.user: Invalid value: \"\": at \
         least one of user or group must be specified"
    );

    let refused = server
        .post(
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            &json!({"spec": {}}),
        )
        .await
        .assert_code(422);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .ends_with("must be specified"),
        "{refused}"
    );
    assert_eq!(server.get(reviews).await.code, 405);

    let tokens = "/apis/authentication.k8s.io/v1/tokenreviews";
    let unknown = server.post(tokens, &json!({"spec": {"token": "x.y"}})).await.body;
    assert_eq!(unknown["status"]["error"], "invalid bearer token");

    let token = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml")
        .create_token(json!({"role": "viewer", "user": "eve"}))
        .await;
    let known = server.post(tokens, &json!({"spec": {"token": token}})).await.body;
    assert_eq!(known["status"]["authenticated"], true);
    assert_eq!(known["status"]["user"]["username"], "eve");

    let api = "https://kubernetes.default.svc.cluster.local";
    for (audiences, is_valid) in [
        (json!([]), true),
        (json!(["vault", api]), true),
        (json!(["vault"]), false),
    ] {
        let spec = json!({"token": token, "audiences": audiences});
        let review = server.post(tokens, &json!({"spec": spec})).await.body;
        let expected = if is_valid { json!([api]) } else { Value::Null };
        assert_eq!(review["status"]["audiences"], expected, "{audiences}");
        assert_eq!(review["status"]["authenticated"] == true, is_valid, "{audiences}");
    }

    server.stop().await;
}
