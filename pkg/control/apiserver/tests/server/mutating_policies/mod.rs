//! MutatingAdmissionPolicies and their bindings.

mod answers;

use serde_json::{Value, json};

use crate::actor::{Actor, RBAC, binding, create, grant, rule};
use crate::harness::TestServer;
use crate::webhooks::mock::Mock;
use crate::webhooks::{CONFIG_MAPS, REGISTRATION, config_map, merged, message, rules};

const POLICIES: &str = "mutatingadmissionpolicies";
const BINDINGS: &str = "mutatingadmissionpolicybindings";
const LABEL: &str = "Object{metadata: Object.metadata{labels: {'mutated': 'yes'}}}";

/// A policy for all resources, with a merge patch of its spec.
fn policy(name: &str, expressions: &[&str], patch: &Value) -> Value {
    let mutations: Vec<_> = expressions.iter().copied().map(mutation).collect();
    let spec = json!({
        "matchConstraints": {"resourceRules": rules("*", "*", "*")},
        "reinvocationPolicy": "Never",
        "mutations": mutations,
    });
    json!({"metadata": {"name": name}, "spec": merged(spec, patch)})
}

fn mutation(expression: &str) -> Value {
    if expression.contains("JSONPatch") {
        json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
    } else {
        json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
    }
}

fn policy_binding(name: &str, patch: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": merged(json!({"policyName": name}), patch)})
}

/// Replaces a policy and its binding.
async fn install(
    server: &TestServer,
    name: &str,
    expressions: &[&str],
    policy_patch: &Value,
    binding_patch: &Value,
) {
    for (resource, object) in [
        (POLICIES, policy(name, expressions, policy_patch)),
        (BINDINGS, policy_binding(name, binding_patch)),
    ] {
        server.delete(&format!("{REGISTRATION}/{resource}/{name}")).await;
        create(server, &format!("{REGISTRATION}/{resource}"), object).await;
    }
}

fn matching(resource: &str) -> Value {
    json!({"matchConstraints": {"resourceRules": rules("*", "*", resource)}})
}

#[tokio::test]
async fn policies_precede_webhooks_and_both_are_reinvoked_once() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    for (name, reinvocation) in [("q", "Never"), ("p", "IfNeeded")] {
        let append =
            format!("Object{{data: {{'a': object.data.a + ' {name}:' + object.data.?w.orValue('unset')}}}}");
        let patch = json!({"reinvocationPolicy": reinvocation});
        install(&server, name, &[&append], &patch, &json!({})).await;
    }

    let reinvoked = merged(
        mock.webhook("w", "/set/w"),
        &json!({"reinvocationPolicy": "IfNeeded"}),
    );
    let webhooks =
        json!({"metadata": {"name": "test"}, "webhooks": [reinvoked, mock.webhook("x", "/allow")]});
    create(
        &server,
        &format!("{REGISTRATION}/mutatingwebhookconfigurations"),
        webhooks,
    )
    .await;

    let created = create(&server, CONFIG_MAPS, config_map("a")).await;
    assert_eq!(
        created["data"],
        json!({"a": "1 p:unset q:unset p:set", "w": "set"})
    );
    assert_eq!(mock.paths(), ["/set/w", "/allow", "/set/w"]);
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.body, created);
}

#[tokio::test]
async fn selectors_see_the_object_before_all_policies_and_conditions_the_mutated_one() {
    let server = TestServer::start().await;
    let no_patch = json!({});
    let selector = json!({"matchResources": {"objectSelector": {"matchLabels": {"mutated": "yes"}}}});
    let condition = json!({"matchConditions": [{"name": "a", "expression": "has(object.metadata.labels)"}]});

    install(&server, "a", &[LABEL], &no_patch, &no_patch).await;
    install(
        &server,
        "b",
        &["Object{data: {'selector': ''}}"],
        &no_patch,
        &selector,
    )
    .await;
    install(
        &server,
        "c",
        &["Object{data: {'condition': ''}}"],
        &condition,
        &no_patch,
    )
    .await;

    let created = create(&server, CONFIG_MAPS, config_map("a")).await;
    assert_eq!(created["data"], json!({"a": "1", "condition": ""}));
}

#[tokio::test]
async fn match_conditions_are_evaluated_again_after_a_mutation() {
    let server = TestServer::start().await;
    let fails_once_mutated = "!has(object.metadata.labels) || object.spec.x == 1";
    let conditions = json!([{"name": "a", "expression": fails_once_mutated}]);

    for (policy, code) in [("Ignore", 201), ("Fail", 403)] {
        let patch = json!({"matchConditions": conditions, "failurePolicy": policy});
        let patch = merged(patch, &matching("configmaps"));
        install(&server, "a", &[LABEL], &patch, &json!({})).await;

        let path = format!("{CONFIG_MAPS}?dryRun=All");
        let body = server.post(&path, &config_map("a")).await.assert_code(code);
        assert!(
            code == 201 || message(&body).ends_with("no such key: spec"),
            "{body}"
        );
    }
}

#[tokio::test]
async fn only_a_policy_that_names_nodes_mutates_their_own_writes() {
    let server = TestServer::start().await;
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    for (name, resource, path, expected) in [
        ("n1", "*/*", "/api/v1/nodes", Value::Null),
        ("n2", "nodes", "/api/v1/nodes", json!("yes")),
        ("n2", "leases", lease, Value::Null),
    ] {
        install(&server, "p", &[LABEL], &matching(resource), &json!({})).await;
        let object = json!({"metadata": {"name": name}});
        let created = Actor::node(&server, name)
            .post(path, &object)
            .await
            .assert_code(201);
        assert_eq!(created["metadata"]["labels"]["mutated"], expected, "{created}");
    }

    // Nothing mutates the policies themselves.
    install(&server, "p", &[LABEL], &json!({}), &json!({})).await;
    let created = create(
        &server,
        &format!("{REGISTRATION}/{BINDINGS}"),
        policy_binding("q", &json!({})),
    )
    .await;
    assert_eq!(created["metadata"].get("labels"), None);
}

#[tokio::test]
async fn denied_writes_of_nodes_are_reported_until_the_policy_changes() {
    let server = TestServer::start().await;
    install(
        &server,
        "p",
        &["Object{spec: object.missing}"],
        &matching("nodes"),
        &json!({}),
    )
    .await;

    let object = json!({"metadata": {"name": "n1"}});
    let status = Actor::node(&server, "n1")
        .post("/api/v1/nodes", &object)
        .await
        .assert_code(403);

    let path = "/svcnet/v1/extensions";
    assert_eq!(
        server.get(path).await.body["denials"],
        json!([{
            "kind": "MutatingAdmissionPolicy",
            "policy": "p",
            "resource": "nodes",
            "name": "n1",
            "message": message(&status),
        }])
    );

    server.delete(&format!("{REGISTRATION}/{BINDINGS}/p")).await;
    assert_eq!(server.get(path).await.body["denials"], json!([]));
}

#[tokio::test]
async fn the_author_must_be_able_to_read_the_parameters() {
    let server = TestServer::start().await;
    let role = json!({
        "metadata": {"name": "author"},
        "rules": [rule(&["*"], "admissionregistration.k8s.io", &["*"])],
    });
    create(&server, &format!("{RBAC}/clusterroles"), role).await;
    let author = binding("author", "alice", "ClusterRole", "author");
    create(&server, &format!("{RBAC}/clusterrolebindings"), author).await;

    let alice = Actor::user(&server, "alice");

    let policies = format!("{REGISTRATION}/{POLICIES}");
    let policy = policy(
        "p",
        &[LABEL],
        &json!({"paramKind": {"apiVersion": "v1", "kind": "Secret"}}),
    );
    assert_eq!(
        Actor::user(&server, "bob").post(&policies, &policy).await.code,
        403
    );

    let status = alice.post(&policies, &policy).await.body;
    assert!(message(&status).contains("spec.paramKind: Forbidden"), "{status}");

    create(&server, &policies, policy).await;

    let bindings = format!("{REGISTRATION}/{BINDINGS}");
    let reference = json!({"namespace": "default", "name": "a", "parameterNotFoundAction": "Allow"});
    let bound = policy_binding("p", &json!({"paramRef": reference}));
    let status = alice.post(&bindings, &bound).await.body;
    assert!(message(&status).contains("spec.paramRef: Forbidden"), "{status}");

    grant(
        &server,
        "reader",
        "alice",
        json!([rule(&["get"], "", &["secrets"])]),
    )
    .await;
    assert_eq!(alice.post(&bindings, &bound).await.code, 201);
}

#[tokio::test]
async fn a_mutation_cannot_exhaust_memory_or_change_the_kind() {
    let server = TestServer::start().await;
    let doubled = format!("Object{{data: [1]{}}}", ".map(x, [x, x])".repeat(30));
    let megabyte = format!("'a'{}", ".replace('a', 'aaaaaaaaaa')".repeat(6));
    let large = "Object{data: [1, 2, 3, 4, 5, 6, 7, 8, 9].transformMapEntry(i, v, {string(i): variables.a})}";

    for (expression, expected) in [
        (doubled.as_str(), "actual cost limit exceeded"),
        (large, "the mutated object is larger than 8388608 bytes"),
        ("Object{data: variables.all}", "nested too deeply"),
        (
            "[JSONPatch{op: 'replace', path: '/kind', value: 'Secret'}]",
            "may not change the object's kind",
        ),
        (
            "[JSONPatch{op: 'replace', path: '', value: 1}]",
            "the result is not an object",
        ),
    ] {
        let variable = if expression.contains("variables.all") {
            json!({"name": "all", "expression": "dyn(variables)"})
        } else {
            json!({"name": "a", "expression": megabyte})
        };
        install(
            &server,
            "p",
            &[expression],
            &json!({"variables": [variable]}),
            &json!({}),
        )
        .await;

        let reply = server.post(CONFIG_MAPS, &config_map("a")).await;
        assert_eq!(reply.code, 403, "{expression}: {reply}");
        assert!(reply.message().ends_with(expected), "{expression}: {reply}");
    }
}

#[tokio::test]
async fn kubectl_shows_the_columns_of_kubernetes() {
    let server = TestServer::start().await;
    let kind = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}});
    let reference = json!({"paramRef": {"name": "a", "parameterNotFoundAction": "Allow"}});
    install(&server, "p", &[LABEL, LABEL], &kind, &reference).await;

    for (resource, expected) in [
        (POLICIES, "NAME MUTATIONS PARAMKIND AGE p 2 v1/ConfigMap"),
        (BINDINGS, "NAME POLICYNAME PARAMREF AGE p p */a"),
    ] {
        let table = server.kubectl(&["get", resource]).await;
        let words: Vec<_> = table.split_whitespace().take(7).collect();
        assert_eq!(words.join(" "), expected);
    }
}

#[tokio::test]
async fn a_mistyped_patch_of_a_binding_does_not_reach_the_pod() {
    let server = TestServer::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    create(&server, pods, pod).await;

    let binding = json!({"metadata": {"name": "a"}, "target": {"name": "n"}});
    for (value, code, stored) in [("1", 500, Value::Null), ("'1'", 201, json!("1"))] {
        let patch =
            format!("[JSONPatch{{op: 'add', path: '/metadata/annotations', value: {{'a': {value}}}}}]");
        install(&server, "p", &[&patch], &matching("pods/binding"), &json!({})).await;

        server
            .post(&format!("{pods}/a/binding"), &binding)
            .await
            .assert_code(code);
        let pod = server.get(&format!("{pods}/a")).await.body;
        assert_eq!(pod["metadata"]["annotations"]["a"], stored);
    }
}

#[tokio::test]
async fn a_policy_sees_the_defaults_for_a_patch_in_another_version() {
    let server = TestServer::start().await;
    let add = "[JSONPatch{op: 'add', path: '/spec/parentRefs', value: [{'name': 'g'}]}]";
    let older = json!({"matchConstraints": {"resourceRules": rules("*", "v1beta1", "httproutes")}});
    install(&server, "p", &[add], &older, &json!({})).await;
    let copy = "Object{metadata: Object.metadata{labels: {'parent': object.spec.parentRefs[0].kind}}}";
    install(&server, "q", &[copy], &matching("httproutes"), &json!({})).await;

    let routes = "/apis/gateway.networking.k8s.io/v1/namespaces/default/httproutes";
    let route = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"name": "a"}, "spec": {}});
    let created = create(&server, routes, route).await;
    assert_eq!(created["metadata"]["labels"]["parent"], "Gateway");
}
