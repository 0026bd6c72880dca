//! RBAC as in Kubernetes: rule matching, aggregation and privilege escalation prevention.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, DEFAULT, RBAC, binding, create, grant, rule};
use crate::client::Client;
use crate::harness::TestServer;

const GROUP: &str = "rbac.authorization.k8s.io";
const JSON: &str = "application/json";
const APPLY: &str = "application/apply-patch+yaml";

#[tokio::test(flavor = "multi_thread")]
async fn rules_grant_reviews_and_resources_that_are_not_served() {
    let server = TestServer::start().await;
    let app = Actor::user(&server, "app");
    let helper = Actor::user(&server, "helper");
    let tokens = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = json!({"spec": {"token": "x"}});
    assert_eq!(app.post(tokens, &review).await.code, 403);

    let rules = json!([
        rule(&["create"], "authentication.k8s.io", &["tokenreviews"]),
        rule(&["get"], "", &["nodes/metrics"]),
        rule(&["polish"], "example.com", &["gadgets"]),
    ]);
    grant(&server, "app", "app", rules).await;
    assert_eq!(app.post(tokens, &review).await.code, 201);
    assert!(app.can("get", "", "nodes/metrics").await);
    assert!(app.can("polish", "example.com", "gadgets").await);
    assert!(!app.can("get", "", "nodes").await);
    assert!(!app.can("get", "", "nodes/proxy").await);

    let delegated = binding("helper", "helper", "ClusterRole", "system:auth-delegator");
    create(&server, &format!("{RBAC}/clusterrolebindings"), delegated).await;
    assert_eq!(helper.post(tokens, &review).await.code, 201);

    // Bindings add to a built-in role.
    let viewer = Actor::user(&server, "app").in_group("svcnet:viewers");
    assert_eq!(viewer.post(tokens, &review).await.code, 201);
    assert_eq!(viewer.get("/api/v1/nodes").await, 200);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_granted_but_never_the_cluster_api() {
    let server = TestServer::start().await;
    let monitor = Actor::user(&server, "monitor");
    assert_eq!(monitor.get("/metrics").await, 403);

    grant(
        &server,
        "monitor",
        "monitor",
        json!([{"verbs": ["*"], "nonResourceURLs": ["*"]}]),
    )
    .await;
    assert_eq!(monitor.get("/metrics").await, 200);
    assert_eq!(monitor.get("/svcnet/v1/store/snapshot").await, 403);

    grant(&server, "root", "monitor", json!([rule(&["*"], "*", &["*"])])).await;
    assert_eq!(monitor.get("/svcnet/v1/tokens").await, 200);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_by_apply_or_put_needs_the_verb_create() {
    let server = TestServer::start().await;
    grant(
        &server,
        "labeler",
        "labeler",
        json!([rule(&["patch", "update"], "", &["pods", "services"])]),
    )
    .await;

    let labeler = Actor::user(&server, "labeler");
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "new"},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    });
    let service = json!({"metadata": {"name": "new"}, "spec": {"ports": [{"port": 80}]}});
    let pod_path = format!("{DEFAULT}/pods/new?fieldManager=x");
    let service_path = format!("{DEFAULT}/services/new");

    let applied = labeler.send(Method::PATCH, &pod_path, APPLY, &pod).await;
    applied.assert_refused(403, "cannot create");

    let put = labeler.send(Method::PUT, &service_path, JSON, &service).await;
    put.assert_refused(403, "cannot create");

    grant(
        &server,
        "creator",
        "labeler",
        json!([rule(&["create"], "", &["pods", "services"])]),
    )
    .await;

    let applied = labeler.send(Method::PATCH, &pod_path, APPLY, &pod).await;
    assert_eq!(applied.code, 201);

    let put = labeler.send(Method::PUT, &service_path, JSON, &service).await;
    assert_eq!(put.code, 201);

    server.stop().await;
}

fn reader_role(name: &str, resource: &str) -> Value {
    json!({"metadata": {"name": name}, "rules": [rule(&["get"], "", &[resource])]})
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_and_bindings_stay_within_the_writers_permissions() {
    let server = TestServer::start().await;
    let rules = json!([
        rule(&["get"], "", &["configmaps"]),
        rule(
            &["create", "patch"],
            GROUP,
            &["roles", "rolebindings", "clusterroles"]
        ),
    ]);
    grant(&server, "operator", "operator", rules).await;

    let operator = Actor::user(&server, "operator");
    let roles = format!("{RBAC}/namespaces/default/roles");
    let bindings = format!("{RBAC}/namespaces/default/rolebindings");

    operator
        .post(&roles, &reader_role("reader", "configmaps"))
        .await
        .assert_code(201);
    operator
        .post(&bindings, &binding("reader", "bob", "Role", "reader"))
        .await
        .assert_code(201);

    let refused = operator
        .post(&roles, &reader_role("thief", "secrets"))
        .await
        .assert_code(403);
    assert_eq!(
        refused["message"],
        "roles.rbac.authorization.k8s.io \"thief\" is forbidden: user \"operator\" \
         (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently \
         held:\n{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"
    );
    operator
        .patch(&format!("{roles}/reader"), &reader_role("reader", "secrets"))
        .await
        .assert_code(403);

    let root = binding("root", "operator", "ClusterRole", "cluster-admin");
    assert_eq!(operator.post(&bindings, &root).await.code, 403);

    let later = binding("later", "operator", "ClusterRole", "not-yet");
    assert_eq!(
        operator.post(&bindings, &later).await.code,
        404,
        "the role could get any rules"
    );

    let all = json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": [{}]}});
    assert_eq!(
        operator.post(&format!("{RBAC}/clusterroles"), &all).await.code,
        403
    );

    let mut bind = rule(&["bind"], GROUP, &["clusterroles"]);
    bind["resourceNames"] = json!(["view"]);
    grant(
        &server,
        "delegate",
        "operator",
        json!([bind, rule(&["escalate"], GROUP, &["roles"])]),
    )
    .await;
    operator
        .post(&bindings, &binding("view", "bob", "ClusterRole", "view"))
        .await
        .assert_code(201);
    assert_eq!(operator.post(&bindings, &root).await.code, 403);
    assert_eq!(
        operator.post(&roles, &reader_role("thief", "secrets")).await.code,
        201
    );

    server.stop().await;
}

fn root_binding(user: &str) -> Value {
    binding("root", user, "ClusterRole", "cluster-admin")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patch_that_only_omits_defaults_is_no_escalation() {
    let server = TestServer::start().await;
    grant(
        &server,
        "operator",
        "operator",
        json!([rule(&["patch"], GROUP, &["clusterrolebindings"])]),
    )
    .await;

    let operator = Actor::user(&server, "operator");
    let path = format!("{RBAC}/clusterrolebindings/root");
    create(
        &server,
        &format!("{RBAC}/clusterrolebindings"),
        root_binding("carol"),
    )
    .await;
    assert_eq!(operator.patch(&path, &root_binding("carol")).await.code, 200);
    assert_eq!(operator.patch(&path, &root_binding("operator")).await.code, 403);

    server.stop().await;
}

async fn can_list_gadgets(user: &Actor<'_>) -> bool {
    user.can("list", "example.com", "gadgets").await
}

#[tokio::test(flavor = "multi_thread")]
async fn default_roles_aggregate_and_are_restored() {
    let server = TestServer::start().await;
    for role in ["view", "edit", "admin"] {
        create(
            &server,
            &format!("{RBAC}/namespaces/default/rolebindings"),
            binding(role, role, "ClusterRole", role),
        )
        .await;
    }

    let users = ["view", "edit", "admin"].map(|name| Actor::user(&server, name));
    for (verb, group, resource, expected) in [
        ("get", "", "pods/log", [true; 3]),
        ("list", "gateway.networking.k8s.io", "httproutes", [true; 3]),
        ("get", "", "secrets", [false, true, true]),
        ("get", "metallb.io", "bgppeers", [false, true, true]),
        ("create", "", "pods/exec", [false, true, true]),
        (
            "create",
            "gateway.networking.k8s.io",
            "httproutes",
            [false, true, true],
        ),
        ("create", GROUP, "rolebindings", [false, false, true]),
        ("update", "", "pods/status", [false; 3]),
        ("update", "discovery.k8s.io", "endpointslices", [false; 3]),
        ("update", "", "resourcequotas", [false; 3]),
        ("patch", "", "namespaces", [false; 3]),
        ("create", "metallb.io", "ipaddresspools", [false; 3]),
    ] {
        for (user, expected) in users.iter().zip(expected) {
            assert_eq!(
                user.can(verb, group, resource).await,
                expected,
                "{verb} {resource}"
            );
        }
    }

    let labels = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    let more = json!({
        "metadata": {"name": "more", "labels": labels},
        "rules": [rule(&["list"], "example.com", &["gadgets"])],
    });
    create(&server, &format!("{RBAC}/clusterroles"), more).await;
    wait_until("view and admin include the rule", async || {
        can_list_gadgets(&users[0]).await && can_list_gadgets(&users[2]).await
    })
    .await;
    assert_eq!(
        server.delete(&format!("{RBAC}/clusterroles/more")).await.code,
        200
    );

    wait_until("admin loses the rule", async || {
        !can_list_gadgets(&users[2]).await
    })
    .await;

    assert_eq!(
        server.delete(&format!("{RBAC}/clusterroles/view")).await.code,
        200
    );

    wait_until("view is restored", async || {
        users[0].can("list", "", "pods").await
    })
    .await;

    server.stop().await;
}

/// The status code of a request with a token and impersonation headers.
async fn impersonate(client: &Client, token: &str, attributes: &[(&str, &str)]) -> u16 {
    let bearer = format!("Bearer {token}");
    let headers = [&[("authorization", bearer.as_str())], attributes].concat();
    client.request(Method::GET, "/api", &headers, "").await.code
}

#[tokio::test(flavor = "multi_thread")]
async fn impersonation_needs_a_rule_for_each_attribute() {
    let server = TestServer::start().await;
    let token = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml")
        .create_token(json!({"role": "viewer", "user": "proxy"}))
        .await;
    let client = Client::anonymous(&server);

    let account = ("impersonate-user", "system:serviceaccount:default:default");
    assert_eq!(impersonate(&client, &token, &[account]).await, 403);

    grant(
        &server,
        "proxy",
        "proxy",
        json!([rule(&["impersonate"], "", &["serviceaccounts"])]),
    )
    .await;
    assert_eq!(impersonate(&client, &token, &[account]).await, 200);
    assert_eq!(
        impersonate(&client, &token, &[("impersonate-user", "svcnet-admin")]).await,
        403
    );

    for more in [
        ("impersonate-group", "system:masters"),
        ("impersonate-uid", "1"),
        ("impersonate-extra-scopes", "all"),
    ] {
        assert_eq!(
            impersonate(&client, &token, &[account, more]).await,
            403,
            "{more:?}"
        );
    }

    assert_eq!(
        impersonate(&client, &token, &[("impersonate-group", "system:masters")]).await,
        500
    );
    assert_eq!(
        client.request(Method::GET, "/api", &[account], "").await.code,
        401
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_review_has_no_table_form() {
    let server = TestServer::start().await;
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}).to_string();
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (accept, expected) in [
        (table.to_string(), 406),
        (format!("{table},application/json"), 201),
    ] {
        let headers = [("accept", accept.as_str()), ("content-type", JSON)];
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        let reply = server
            .http_raw(Method::POST, path, &headers, review.clone())
            .await;
        assert_eq!(reply.code, expected, "{}", reply.json());
    }

    server.stop().await;
}
