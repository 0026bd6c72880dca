//! ValidatingAdmissionPolicies and their bindings.

use std::time::Duration;

use serde_json::{Value, json};

use crate::actor::{Actor, RBAC, binding, create, grant, rule};
use crate::harness::{Reply, TIMEOUT, TestServer};
use crate::webhooks::{
    Audited, CONFIG_MAPS, REGISTRATION, audited_server, config_map, create_audited, merged, message, rules,
};

const POLICIES: &str = "validatingadmissionpolicies";
const BINDINGS: &str = "validatingadmissionpolicybindings";
const DENIED: &str =
    "configmaps \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied request: ";

/// The policy `p` for ConfigMaps, with a merge patch of its spec.
fn policy(patch: &Value) -> Value {
    let spec = json!({
        "matchConstraints": {"resourceRules": rules("", "v1", "configmaps")},
        "validations": [{"expression": "false"}],
    });
    json!({"metadata": {"name": "p"}, "spec": merged(spec, patch)})
}

fn policy_binding(patch: &Value) -> Value {
    let spec = json!({"policyName": "p", "validationActions": ["Deny"]});
    json!({"metadata": {"name": "p"}, "spec": merged(spec, patch)})
}

/// Replaces the policy `p` and its binding.
async fn install(server: &TestServer, policy_patch: &Value, binding_patch: &Value) {
    for (resource, object) in [
        (POLICIES, policy(policy_patch)),
        (BINDINGS, policy_binding(binding_patch)),
    ] {
        server.delete(&format!("{REGISTRATION}/{resource}/p")).await;
        create(server, &format!("{REGISTRATION}/{resource}"), object).await;
    }
}

/// Creates the ConfigMap `a` in a dry run.
async fn try_create_config_map(server: &TestServer) -> Reply {
    server
        .post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("a"))
        .await
}

async fn type_warnings(server: &TestServer, generation: i64) -> Value {
    let checked = async {
        loop {
            let mut policy = server.get(&format!("{REGISTRATION}/{POLICIES}/p")).await.body;
            if policy["status"]["observedGeneration"] == generation {
                assert!(policy["status"]["typeChecking"].is_object(), "{policy}");
                return policy["status"]["typeChecking"]["expressionWarnings"].take();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, checked).await.unwrap()
}

#[tokio::test]
async fn a_validation_decides_the_code_and_the_message() {
    let server = TestServer::start().await;
    let variables = json!([
        {"name": "a", "expression": "object.data.a"},
        {"name": "twice", "expression": "variables.a + variables.a"},
        {"name": "unused", "expression": "object.missing"},
        {"name": "cycle", "expression": "dyn(variables).cycle"},
    ]);
    let sees_all = "variables.twice == '11' && oldObject == null \
                    && request.dryRun && request.operation == 'CREATE' \
                    && namespaceObject.metadata.name == request.namespace \
                    && !authorizer.serviceAccount('default', 'default')\
                    .group('').resource('pods').check('get').allowed()";

    for (validation, code, expected) in [
        (json!({"expression": sees_all}), 201, ""),
        (json!({"expression": " 1 > 2 "}), 422, "failed expression: 1 > 2"),
        (json!({"message": "no", "reason": "Forbidden"}), 403, "no"),
        (
            json!({"message": "no", "messageExpression": "'a is ' + variables.a"}),
            422,
            "a is 1",
        ),
        (
            json!({"message": "no", "messageExpression": "'' + variables.unused"}),
            422,
            "no",
        ),
        (
            json!({"message": "no", "messageExpression": "'a\\nb'"}),
            422,
            "no",
        ),
        (
            json!({"expression": "object.x == 1"}),
            422,
            "expression 'object.x == 1' resulted in error: no such key: x",
        ),
        (
            json!({"expression": "variables.cycle == 1"}),
            422,
            "depends on itself",
        ),
    ] {
        let validation = merged(json!({"expression": "false"}), &validation);
        install(
            &server,
            &json!({"variables": variables, "validations": [validation]}),
            &json!({}),
        )
        .await;

        let reply = try_create_config_map(&server).await;
        assert_eq!(reply.code, code, "{validation}: {reply}");
        assert!(reply.message().ends_with(expected), "{validation}: {reply}");
    }

    let failing = json!({"failurePolicy": "Ignore", "validations": [{"expression": "object.x == 1"}]});
    install(&server, &failing, &json!({})).await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
}

fn rules_for_name(name: &str) -> Value {
    json!([merged(
        rules("*", "*", "*")[0].take(),
        &json!({"resourceNames": [name]})
    )])
}

fn match_condition(text: &str) -> Value {
    json!({"matchConditions": [{"name": "a", "expression": text}]})
}

#[tokio::test]
async fn both_the_policy_and_the_binding_must_match() {
    let server = TestServer::start().await;
    let selector = json!({"matchLabels": {"a": "a"}});

    for (policy_patch, resources, code) in [
        (json!({}), json!(null), 422),
        (json!({}), json!({"resourceRules": rules_for_name("a")}), 422),
        (json!({}), json!({"resourceRules": rules_for_name("b")}), 201),
        (json!({}), json!({"namespaceSelector": selector}), 201),
        (
            json!({"matchConstraints": {"objectSelector": selector}}),
            json!(null),
            201,
        ),
        (
            json!({"matchConstraints": {"excludeResourceRules": rules_for_name("a")}}),
            json!(null),
            201,
        ),
        (
            json!({"matchConstraints": {"excludeResourceRules": rules_for_name("b")}}),
            json!(null),
            422,
        ),
        (match_condition("request.name == 'a'"), json!(null), 422),
        (match_condition("request.name == 'b'"), json!(null), 201),
    ] {
        install(&server, &policy_patch, &json!({"matchResources": resources})).await;
        assert_eq!(
            try_create_config_map(&server).await.code,
            code,
            "{policy_patch} {resources}"
        );
    }

    install(&server, &json!({}), &json!({"policyName": "other"})).await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
}

#[tokio::test]
async fn every_selected_parameter_object_is_evaluated() {
    let server = TestServer::start().await;
    for (name, allowed) in [("one", "1"), ("two", "2")] {
        let params =
            json!({"metadata": {"name": name, "labels": {"params": ""}}, "data": {"allowed": allowed}});
        create(&server, CONFIG_MAPS, params).await;
    }

    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{
            "expression": "object.data.a == params.data.allowed",
            "messageExpression": "'' + params.metadata.name",
        }],
    });
    let missing =
        "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";

    for (reference, code, expected) in [
        (json!({"name": "one"}), 201, ""),
        (json!({"name": "two"}), 422, "two"),
        (json!({"selector": {"matchLabels": {"params": ""}}}), 422, "two"),
        (json!({"name": "one", "namespace": "kube-system"}), 422, missing),
        (
            json!({"name": "three", "parameterNotFoundAction": "Allow"}),
            201,
            "",
        ),
    ] {
        let reference = merged(json!({"parameterNotFoundAction": "Deny"}), &reference);
        install(&server, &spec, &json!({"paramRef": reference})).await;

        let reply = try_create_config_map(&server).await;
        assert_eq!(reply.code, code, "{reply}");
        assert_eq!(reply.message().trim_start_matches(DENIED), expected);
    }

    install(
        &server,
        &json!({"paramKind": {"apiVersion": "example.com/v1", "kind": "No"}}),
        &json!({}),
    )
    .await;

    let reply = try_create_config_map(&server).await;
    let reason = reply.message();
    assert!(
        reason.ends_with("failed to find resource referenced by paramKind: 'example.com/v1, Kind=No'"),
        "{reason}"
    );
}

#[tokio::test]
async fn the_author_must_be_able_to_read_the_parameters() {
    let server = TestServer::start().await;
    let role = json!({
        "metadata": {"name": "author"},
        "rules": [rule(&["*"], "admissionregistration.k8s.io", &["*"])],
    });
    create(&server, &format!("{RBAC}/clusterroles"), role).await;
    create(
        &server,
        &format!("{RBAC}/clusterrolebindings"),
        binding("author", "alice", "ClusterRole", "author"),
    )
    .await;

    let alice = Actor::user(&server, "alice");
    let policies = format!("{REGISTRATION}/{POLICIES}");
    let bindings = format!("{REGISTRATION}/{BINDINGS}");

    let policy = policy(&json!({"paramKind": {"apiVersion": "v1", "kind": "Secret"}}));
    let reply = alice.post(&policies, &policy).await;
    reply.assert_refused(422, "spec.paramKind: Forbidden");

    create(&server, &policies, policy).await;

    let reference = json!({"namespace": "default", "name": "a", "parameterNotFoundAction": "Allow"});
    let bound = policy_binding(&json!({"paramRef": reference}));
    let reply = alice.post(&bindings, &bound).await;
    reply.assert_refused(422, "spec.paramRef: Forbidden");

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
async fn a_refused_write_has_its_warnings() {
    let server = TestServer::start().await;
    install(&server, &json!({}), &json!({})).await;

    let mut warning = policy_binding(&json!({"validationActions": ["Warn"]}));
    warning["metadata"]["name"] = json!("a-warning");
    create(&server, &format!("{REGISTRATION}/{BINDINGS}"), warning).await;

    let printed = server.kubectl_error(&["create", "configmap", "a"], "").await;
    assert!(printed.contains("Warning: Validation failed"), "{printed}");
    assert!(printed.contains("denied request"), "{printed}");
}

#[tokio::test]
async fn failures_can_warn_and_be_audited() {
    let server = audited_server().await;
    let spec = json!({
        "validations": [{"expression": "true"}, {"expression": "false", "message": "no"}],
        "auditAnnotations": [
            {"key": "a", "valueExpression": "string(object.data.a)"},
            {"key": "b", "valueExpression": "null"},
        ],
    });
    install(&server, &spec, &json!({"validationActions": ["Warn", "Audit"]})).await;

    let Audited {
        warnings,
        annotations,
    } = create_audited(&server, CONFIG_MAPS, &config_map("a"), "test").await;
    assert_eq!(
        warnings,
        ["299 - \"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': no\""]
    );
    assert_eq!(annotations["p/a"], "1");
    assert_eq!(annotations["p/b"], Value::Null);

    let failure = annotations["validation.policy.admission.k8s.io/validation_failure"]
        .as_str()
        .unwrap();
    assert_eq!(
        serde_json::from_str::<Value>(failure).unwrap(),
        json!([{
            "message": "no",
            "policy": "p",
            "binding": "p",
            "expressionIndex": 1,
            "validationActions": ["Warn", "Audit"],
        }])
    );
}

fn expensive_variable(index: usize) -> Value {
    json!({
        "name": format!("v{index}"),
        "expression": "string(object.data.a).contains(string(object.data.a))",
    })
}

#[tokio::test]
async fn variables_count_against_the_budget() {
    let server = TestServer::start().await;

    // Each variable's search costs the product of a tenth of each length: 640,000 here.
    let object = json!({"metadata": {"name": "a"}, "data": {"a": "a".repeat(8000)}});

    for (count, code) in [(10, 201), (20, 422)] {
        let variables: Vec<_> = (0..count).map(expensive_variable).collect();
        let validations: Vec<_> = (0..count)
            .map(|index| json!({"expression": format!("variables.v{index}")}))
            .collect();
        install(
            &server,
            &json!({"variables": variables, "validations": validations}),
            &json!({}),
        )
        .await;

        let reply = server.post(&format!("{CONFIG_MAPS}?dryRun=All"), &object).await;
        assert_eq!(reply.code, code, "{}", reply.message());
        assert!(
            code == 201 || reply.message().contains("running out of cost budget"),
            "{reply}"
        );
    }
}

#[tokio::test]
async fn only_a_policy_that_names_nodes_applies_to_their_own_writes() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n2");
    let object = json!({"metadata": {"name": "n2"}});

    for (resource, code) in [("nodes", 422), ("*/*", 201)] {
        install(
            &server,
            &json!({"matchConstraints": {"resourceRules": rules("*", "*", resource)}}),
            &json!({}),
        )
        .await;
        assert_eq!(node.post("/api/v1/nodes", &object).await.code, code);
    }

    assert_eq!(try_create_config_map(&server).await.code, 422);
    assert_eq!(
        server.delete(&format!("{REGISTRATION}/{BINDINGS}/p")).await.code,
        200
    );
}

fn named_object(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

#[tokio::test]
async fn denied_writes_of_nodes_are_reported_until_the_policy_changes() {
    let server = TestServer::start().await;
    let for_nodes = json!({"matchConstraints": {"resourceRules": rules("", "v1", "nodes")}});
    install(&server, &for_nodes, &json!({})).await;

    // The write of the policy's status is a change too.
    type_warnings(&server, 1).await;

    // A user sees the response.
    assert_eq!(server.post("/api/v1/nodes", &named_object("n1")).await.code, 422);

    let status = Actor::node(&server, "n2")
        .post("/api/v1/nodes", &named_object("n2"))
        .await
        .body;
    let path = "/svcnet/v1/extensions";
    assert_eq!(
        server.get(path).await.body["denials"],
        json!([{
            "kind": "ValidatingAdmissionPolicy",
            "policy": "p",
            "resource": "nodes",
            "name": "n2",
            "message": message(&status),
        }])
    );

    server.delete(&format!("{REGISTRATION}/{BINDINGS}/p")).await;
    assert_eq!(server.get(path).await.body["denials"], json!([]));
}

#[tokio::test]
async fn a_policy_for_leases_stops_neither_heartbeats_nor_elections() {
    let server = audited_server().await;
    let for_leases = json!({"matchConstraints": {"resourceRules": rules("*", "*", "leases")}});

    let policies = format!("{REGISTRATION}/{POLICIES}");
    let warnings = create_audited(&server, &policies, &policy(&for_leases), "test")
        .await
        .warnings;
    assert!(warnings[0].contains("does not apply when nodes"), "{warnings:?}");

    create(
        &server,
        &format!("{REGISTRATION}/{BINDINGS}"),
        policy_binding(&json!({})),
    )
    .await;

    let controller = Actor::user(&server, "controller").in_group("system:controller");
    let admin = Actor::user(&server, "admin").in_group("system:masters");
    for (writer, namespace, code) in [
        (Actor::node(&server, "n2"), "kube-node-lease", 201),
        (controller, "kube-system", 201),
        (admin, "default", 422),
    ] {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
        writer
            .post(&path, &json!({"metadata": {"name": "n2"}}))
            .await
            .assert_code(code);
    }
}

#[tokio::test]
async fn the_empty_lists_of_a_policy_are_omitted() {
    let server = TestServer::start().await;
    let annotation = json!({"key": "a", "valueExpression": "'a'"});
    let only_audits = policy(&json!({"validations": [], "auditAnnotations": [annotation]}));

    let created = create(&server, &format!("{REGISTRATION}/{POLICIES}"), only_audits).await;
    assert_eq!(created["spec"].get("validations"), None);
    assert_eq!(created["spec"]["auditAnnotations"], json!([annotation]));
}

#[tokio::test]
async fn expressions_are_type_checked_against_built_in_kinds() {
    let server = TestServer::start().await;
    let constraints = json!({"resourceRules": rules("apps", "v1", "deployments")});
    let correct = json!([{"expression": "object.spec.replicas > 1 && object.metadata.namespace != ''"}]);

    install(
        &server,
        &json!({"matchConstraints": constraints, "validations": correct}),
        &json!({}),
    )
    .await;
    assert_eq!(type_warnings(&server, 1).await, Value::Null);

    let mistyped =
        json!([{"expression": "object.spec.replicas > '1'", "messageExpression": "'' + object.spec.x"}]);
    let admin = Actor::user(&server, "admin").in_group("system:masters");
    let path = format!("{REGISTRATION}/{POLICIES}/p");
    admin
        .patch(&path, &json!({"spec": {"validations": mistyped}}))
        .await
        .assert_code(200);

    let warnings = type_warnings(&server, 2).await;
    let expected = "apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload for '_>_' \
                    applied to '(int, string)'\n | object.spec.replicas > '1'\n | .....................^\n";
    assert_eq!(
        warnings[0],
        json!({"fieldRef": "spec.validations[0].expression", "warning": expected})
    );
    assert_eq!(warnings[1]["fieldRef"], "spec.validations[0].messageExpression");
}

fn limit(name: &str, max: i64) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Limit", "metadata": {"name": name}, "max": max})
}

#[tokio::test]
async fn a_custom_kind_is_type_checked_and_can_be_the_parameters() {
    let server = TestServer::start().await;
    let schema = json!({"type": "object", "properties": {"max": {"type": "integer"}}});
    let definition = json!({
        "metadata": {"name": "limits.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": "limits", "kind": "Limit"},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    });

    create(
        &server,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        definition,
    )
    .await;
    server
        .kubectl(&["wait", "--for=condition=Established", "crd/limits.example.com"])
        .await;

    let limits = "/apis/example.com/v1/limits";
    create(&server, limits, limit("top", 5)).await;

    let spec = json!({
        "paramKind": {"apiVersion": "example.com/v1", "kind": "Limit"},
        "matchConstraints": {"resourceRules": rules("example.com", "v1", "limits")},
        "validations": [
            {"expression": "object.max <= params.max && object.metadata.name != ''"},
            {"expression": "!has(params.min)"},
        ],
    });
    install(
        &server,
        &spec,
        &json!({"paramRef": {"name": "top", "parameterNotFoundAction": "Deny"}}),
    )
    .await;

    assert_eq!(server.post(limits, &limit("a", 6)).await.code, 422);
    assert_eq!(server.post(limits, &limit("a", 5)).await.code, 201);

    let warnings = type_warnings(&server, 1).await;
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[1].expression");
    assert!(
        warnings[0]["warning"]
            .as_str()
            .unwrap()
            .contains("undefined field 'min'"),
        "{warnings}"
    );
}
