//! RBAC as in Kubernetes: rules grant what they say, and nobody grants more than they hold.

use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};

use crate::actor::{Actor, DEFAULT, RBAC, binding, create, grant, rule};
use crate::client::Client;
use crate::harness::{Running, SOON};

const GROUP: &str = "rbac.authorization.k8s.io";
const APPLY: &str = "application/apply-patch+yaml";

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let start = Instant::now();
    while !holds().await {
        assert!(start.elapsed() < SOON, "timed out until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_grant_reviews_and_resources_that_are_not_served() {
    let server = Running::start().await;
    let (app, helper) = (Actor::user(&server, "app"), Actor::user(&server, "helper"));
    let (tokens, review) = (
        "/apis/authentication.k8s.io/v1/tokenreviews",
        json!({"spec": {"token": "x"}}),
    );
    assert_eq!(app.post(tokens, &review).await.0, 403);

    let rules = json!([
        rule(&["create"], "authentication.k8s.io", &["tokenreviews"]),
        rule(&["get"], "", &["nodes/metrics"]),
        rule(&["polish"], "example.com", &["gadgets"]),
    ]);
    grant(&server, "app", "app", rules).await;
    assert_eq!(app.post(tokens, &review).await.0, 201);
    assert!(app.can("get", "", "nodes/metrics").await && app.can("polish", "example.com", "gadgets").await);
    assert!(!app.can("get", "", "nodes").await && !app.can("get", "", "nodes/proxy").await);

    let delegated = binding("helper", "helper", "ClusterRole", "system:auth-delegator");
    create(&server, &format!("{RBAC}/clusterrolebindings"), delegated).await;
    assert_eq!(helper.post(tokens, &review).await.0, 201);

    // Bindings add to a built-in role.
    let viewer = Actor::user(&server, "app").in_group("svcnet:viewers");
    assert_eq!(
        (
            viewer.post(tokens, &review).await.0,
            viewer.get("/api/v1/nodes").await
        ),
        (201, 200)
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_granted_but_never_the_cluster_api() {
    let server = Running::start().await;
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
    let server = Running::start().await;
    grant(
        &server,
        "labeler",
        "labeler",
        json!([rule(&["patch", "update"], "", &["pods", "services"])]),
    )
    .await;
    let labeler = Actor::user(&server, "labeler");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "new"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let service = json!({"metadata": {"name": "new"}, "spec": {"ports": [{"port": 80}]}});
    let (pod_path, service_path) = (
        format!("{DEFAULT}/pods/new?fieldManager=x"),
        format!("{DEFAULT}/services/new"),
    );
    let apply = async || labeler.send(Method::PATCH, &pod_path, APPLY, &pod).await;
    let put = async || {
        labeler
            .send(Method::PUT, &service_path, "application/json", &service)
            .await
    };

    for (code, refused) in [apply().await, put().await] {
        assert!(
            code == 403 && refused["message"].as_str().unwrap().contains("cannot create"),
            "{refused}"
        );
    }
    grant(
        &server,
        "creator",
        "labeler",
        json!([rule(&["create"], "", &["pods", "services"])]),
    )
    .await;
    assert_eq!((apply().await.0, put().await.0), (201, 201));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_and_bindings_stay_within_the_writers_permissions() {
    let server = Running::start().await;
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
    let (roles, bindings) = (
        format!("{RBAC}/namespaces/default/roles"),
        format!("{RBAC}/namespaces/default/rolebindings"),
    );
    let role = |name: &str, resource: &str| json!({"metadata": {"name": name}, "rules": [rule(&["get"], "", &[resource])]});

    assert_eq!(operator.post(&roles, &role("reader", "configmaps")).await.0, 201);
    assert_eq!(
        operator
            .post(&bindings, &binding("reader", "bob", "Role", "reader"))
            .await
            .0,
        201
    );
    let (code, refused) = operator.post(&roles, &role("thief", "secrets")).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            403,
            "roles.rbac.authorization.k8s.io \"thief\" is forbidden: user \"operator\" (groups=[\"system:authenticated\"]) is attempting to \
             grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"
        )
    );
    assert_eq!(
        operator
            .patch(&format!("{roles}/reader"), &role("reader", "secrets"))
            .await
            .0,
        403
    );
    let root = binding("root", "operator", "ClusterRole", "cluster-admin");
    assert_eq!(operator.post(&bindings, &root).await.0, 403);
    let later = binding("later", "operator", "ClusterRole", "not-yet");
    assert_eq!(
        operator.post(&bindings, &later).await.0,
        404,
        "the role could get any rules"
    );
    let all = json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": [{}]}});
    assert_eq!(operator.post(&format!("{RBAC}/clusterroles"), &all).await.0, 403);

    let mut bind = rule(&["bind"], GROUP, &["clusterroles"]);
    bind["resourceNames"] = json!(["view"]);
    grant(
        &server,
        "delegate",
        "operator",
        json!([bind, rule(&["escalate"], GROUP, &["roles"])]),
    )
    .await;
    assert_eq!(
        operator
            .post(&bindings, &binding("view", "bob", "ClusterRole", "view"))
            .await
            .0,
        201
    );
    assert_eq!(operator.post(&bindings, &root).await.0, 403);
    assert_eq!(operator.post(&roles, &role("thief", "secrets")).await.0, 201);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patch_that_only_omits_defaults_is_no_escalation() {
    let server = Running::start().await;
    grant(
        &server,
        "operator",
        "operator",
        json!([rule(&["patch"], GROUP, &["clusterrolebindings"])]),
    )
    .await;
    let (operator, path) = (
        Actor::user(&server, "operator"),
        format!("{RBAC}/clusterrolebindings/root"),
    );
    let root = |user| binding("root", user, "ClusterRole", "cluster-admin");
    create(&server, &format!("{RBAC}/clusterrolebindings"), root("carol")).await;
    assert_eq!(operator.patch(&path, &root("carol")).await.0, 200);
    assert_eq!(operator.patch(&path, &root("operator")).await.0, 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn default_roles_aggregate_and_are_restored() {
    let server = Running::start().await;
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
    let more = json!({"metadata": {"name": "more", "labels": labels}, "rules": [rule(&["list"], "example.com", &["gadgets"])]});
    create(&server, &format!("{RBAC}/clusterroles"), more).await;
    let lists = async |user: &Actor<'_>| user.can("list", "example.com", "gadgets").await;
    until("view and admin include the rule", async || {
        lists(&users[0]).await && lists(&users[2]).await
    })
    .await;
    assert_eq!(server.delete(&format!("{RBAC}/clusterroles/more")).await.0, 200);
    until("admin loses the rule", async || !lists(&users[2]).await).await;

    assert_eq!(server.delete(&format!("{RBAC}/clusterroles/view")).await.0, 200);
    until("view is restored", async || {
        users[0].can("list", "", "pods").await
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn impersonation_needs_a_rule_for_each_attribute() {
    let server = Running::start().await;
    let (_, token) = Client::of(&server, "etc/kubeconfig.yaml")
        .token(json!({"role": "viewer", "user": "proxy"}))
        .await;
    let (client, bearer) = (Client::anonymous(&server), format!("Bearer {token}"));
    let code = async |more: &[(&str, &str)]| {
        let headers = [&[("authorization", bearer.as_str())], more].concat();
        client.ask(Method::GET, "/api", &headers, "").await.0
    };
    let account = ("impersonate-user", "system:serviceaccount:default:default");
    assert_eq!(code(&[account]).await, 403);

    grant(
        &server,
        "proxy",
        "proxy",
        json!([rule(&["impersonate"], "", &["serviceaccounts"])]),
    )
    .await;
    assert_eq!(code(&[account]).await, 200);
    assert_eq!(code(&[("impersonate-user", "svcnet-admin")]).await, 403);
    for more in [
        ("impersonate-group", "system:masters"),
        ("impersonate-uid", "1"),
        ("impersonate-extra-scopes", "all"),
    ] {
        assert_eq!(code(&[account, more]).await, 403, "{more:?}");
    }
    assert_eq!(code(&[("impersonate-group", "system:masters")]).await, 500);
    assert_eq!(client.ask(Method::GET, "/api", &[account], "").await.0, 401);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_review_has_no_table_form() {
    let server = Running::start().await;
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}).to_string();
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (accept, expected) in [
        (table.to_string(), 406),
        (format!("{table},application/json"), 201),
    ] {
        let headers = [("accept", accept.as_str()), ("content-type", "application/json")];
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        let (code, _, body) = server
            .http_full(Method::POST, path, &headers, review.clone())
            .await;
        assert_eq!(
            code,
            expected,
            "{}",
            serde_json::from_slice::<Value>(&body).unwrap()
        );
    }
    server.stop().await;
}
