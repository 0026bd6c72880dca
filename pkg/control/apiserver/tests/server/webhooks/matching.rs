//! Which requests reach a webhook.

use serde_json::{Value, json};

use super::mock::Mock;
use super::{
    CONFIG_MAPS, MUTATING, VALIDATING, config_map, configure, merged, message, rules, try_create_config_map,
};
use crate::actor::{Actor, DEFAULT, create, grant, rule};
use crate::harness::TestServer;

fn rules_with_scope(scope: &str) -> Value {
    json!([merged(rules("*", "*", "*")[0].take(), &json!({"scope": scope}))])
}

/// A webhook that is called at `/allow/NAME`, with a merge patch.
fn named_webhook(mock: &Mock, name: &str, patch: Value) -> Value {
    merged(mock.webhook(name, &format!("/allow/{name}")), &patch)
}

#[tokio::test]
async fn rules_and_selectors_choose_the_requests() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let selector = json!({"matchLabels": {"chosen": "yes"}});

    let webhooks = [
        named_webhook(&mock, "cluster", json!({"rules": rules_with_scope("Cluster")})),
        named_webhook(
            &mock,
            "namespaced",
            json!({"rules": rules_with_scope("Namespaced")}),
        ),
        named_webhook(&mock, "status", json!({"rules": rules("*", "*", "*/status")})),
        named_webhook(
            &mock,
            "namespace",
            json!({"rules": rules_with_scope("*"), "namespaceSelector": selector}),
        ),
        named_webhook(&mock, "object", json!({"objectSelector": selector})),
    ];
    configure(&server, MUTATING, &webhooks).await;

    let labeled = json!({"metadata": {"name": "a", "labels": {"chosen": "yes"}}});

    // A Namespace is selected by its own labels.
    create(&server, "/api/v1/namespaces", labeled.clone()).await;
    assert_eq!(mock.paths(), ["/allow/cluster", "/allow/namespace"]);

    create(&server, "/api/v1/namespaces/a/configmaps", config_map("a")).await;
    assert_eq!(mock.paths(), ["/allow/namespaced", "/allow/namespace"]);

    create(&server, CONFIG_MAPS, labeled).await;
    assert_eq!(mock.paths(), ["/allow/namespaced", "/allow/object"]);

    // The old object counts too.
    server
        .put(&format!("{CONFIG_MAPS}/a"), &config_map("a"))
        .await
        .assert_code(200);
    assert_eq!(mock.paths(), ["/allow/namespaced", "/allow/object"]);

    // Other cluster-scoped objects match every namespace selector.
    let node = create(&server, "/api/v1/nodes", json!({"metadata": {"name": "a"}})).await;
    assert_eq!(mock.paths(), ["/allow/cluster", "/allow/namespace"]);
    assert_eq!(server.put("/api/v1/nodes/a/status", &node).await.code, 200);
    assert_eq!(mock.paths(), ["/allow/status"]);
}

#[tokio::test]
async fn an_equivalent_request_is_converted_both_ways() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let for_v1 = json!({"rules": rules("autoscaling", "v1", "horizontalpodautoscalers")});
    let exact = merged(mock.webhook("exact", "/allow"), &json!({"matchPolicy": "Exact"}));
    let webhooks = [mock.webhook("a", "/reply"), exact].map(|webhook| merged(webhook, &for_v1));
    configure(&server, MUTATING, &webhooks).await;

    mock.reply_with_patch(
        &json!([{"op": "add", "path": "/spec/targetCPUUtilizationPercentage", "value": 42}]),
    );

    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"scaleTargetRef": target, "maxReplicas": 2}});
    let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    let created = create(&server, path, autoscaler).await;
    assert_eq!(
        created["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"],
        42
    );

    let calls = mock.calls();
    let request = &calls[0].review["request"];
    assert_eq!(calls.len(), 1);
    assert_eq!(request["object"]["apiVersion"], "autoscaling/v1");
    assert_eq!(request["kind"]["version"], "v1");
    assert_eq!(request["requestKind"]["version"], "v2");
}

#[tokio::test]
async fn a_subresource_has_its_own_kind() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    let pod =
        json!({"metadata": {"labels": {"a": "a"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    let path = format!("{DEFAULT}/replicationcontrollers");
    create(
        &server,
        &path,
        json!({"metadata": {"name": "a"}, "spec": {"template": pod}}),
    )
    .await;

    create(
        &server,
        &format!("{DEFAULT}/pods"),
        merged(pod, &json!({"metadata": {"name": "a"}})),
    )
    .await;

    let webhook = merged(
        mock.webhook("a", "/reply"),
        &json!({"rules": rules("", "v1", "*/*")}),
    );
    configure(&server, MUTATING, &[webhook]).await;

    mock.reply_with_patch(&json!([{"op": "replace", "path": "/spec/replicas", "value": 3}]));
    let scale = json!({"metadata": {"name": "a"}, "spec": {"replicas": 9}});
    assert_eq!(server.put(&format!("{path}/a/scale"), &scale).await.code, 200);
    assert_eq!(server.get(&format!("{path}/a")).await.body["spec"]["replicas"], 3);

    let request = mock.calls()[0].review["request"].take();
    assert_eq!(
        request["kind"],
        json!({"group": "autoscaling", "version": "v1", "kind": "Scale"})
    );
    assert_eq!(request["subResource"], "scale");

    mock.reply_with_patch(&json!([{"op": "replace", "path": "/spec/replicas", "value": "4"}]));
    assert_eq!(server.put(&format!("{path}/a/scale"), &scale).await.code, 500);
    assert_eq!(server.get(&format!("{path}/a")).await.body["spec"]["replicas"], 3);

    let account = json!({"metadata": {"name": "a"}});
    mock.reply(json!({"allowed": true}));
    create(&server, &format!("{DEFAULT}/serviceaccounts"), account).await;

    mock.reply_with_patch(&json!([{"op": "add", "path": "/metadata/labels", "value": 1}]));
    for subresource in ["pods/a/eviction", "pods/a/binding", "serviceaccounts/a/token"] {
        let body = json!({"metadata": {"name": "a"}});
        let status = server.post(&format!("{DEFAULT}/{subresource}"), &body).await.body;
        assert!(
            message(&status).contains("a patch with an invalid result"),
            "{status}"
        );
    }
    // Discard the recorded calls.
    mock.calls();

    mock.reply(json!({"allowed": false}));
    let status = server
        .post(&format!("{DEFAULT}/pods/a/attach?stdin=true"), &json!({}))
        .await
        .body;
    assert!(message(&status).contains("denied the request"), "{status}");

    let request = mock.calls()[0].review["request"].take();
    assert_eq!(request["operation"], "CONNECT");
    assert_eq!(request["kind"]["kind"], "PodAttachOptions");
    assert_eq!(request["object"]["stdin"], true);
}

fn conditional_webhook(mock: &Mock, expressions: &[&str], failure_policy: &str) -> Value {
    let conditions: Value = expressions
        .iter()
        .enumerate()
        .map(|(index, text)| json!({"name": format!("c{index}"), "expression": text}))
        .collect();
    let patch = json!({"matchConditions": conditions, "failurePolicy": failure_policy});
    merged(mock.webhook("a", "/allow"), &patch)
}

#[tokio::test]
async fn match_conditions_see_the_request_and_the_authorizer() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    grant(
        &server,
        "writer",
        "alice",
        json!([rule(&["create"], "", &["configmaps"])]),
    )
    .await;

    let unprivileged = [
        "request.namespace == 'default'",
        "!authorizer.requestResource.check('delete').allowed()",
    ];
    configure(
        &server,
        VALIDATING,
        &[conditional_webhook(&mock, &unprivileged, "Fail")],
    )
    .await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
    assert_eq!(mock.paths().len(), 0);

    Actor::user(&server, "alice")
        .post(CONFIG_MAPS, &config_map("a"))
        .await
        .assert_code(201);
    assert_eq!(mock.paths().len(), 1);

    let broken = "object.spec.x == 1";
    for (expressions, policy, code) in [
        ([broken, "false"], "Fail", 201),
        ([broken, "true"], "Ignore", 201),
        ([broken, "true"], "Fail", 403),
    ] {
        configure(
            &server,
            VALIDATING,
            &[conditional_webhook(&mock, &expressions, policy)],
        )
        .await;

        let status = try_create_config_map(&server).await.assert_code(code);
        assert_eq!(mock.paths().len(), 0);
        let expected = "is forbidden: expression 'object.spec.x == 1' resulted in error: no such key: spec";
        assert!(code == 201 || message(&status).ends_with(expected), "{status}");
    }
}

#[tokio::test]
async fn match_conditions_are_evaluated_again_after_a_mutation() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    let fails_once_mutated = "!has(object.data.b) || object.spec.x == 1";
    for (policy, later, code) in [
        ("Fail", "/allow", 201),
        ("Ignore", "/set/b", 201),
        ("Fail", "/set/b", 403),
    ] {
        let webhooks = [
            conditional_webhook(&mock, &[fails_once_mutated], policy),
            mock.webhook("b", later),
        ];
        configure(&server, MUTATING, &webhooks).await;

        try_create_config_map(&server).await.assert_code(code);
        assert_eq!(mock.paths(), ["/allow", later]);
    }
}

#[tokio::test]
async fn match_conditions_do_not_fail_on_an_injected_container() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    create(
        &server,
        &format!("{DEFAULT}/limitranges"),
        json!({
            "metadata": {"name": "a"},
            "spec": {"limits": [{"type": "Container", "default": {"memory": "1Gi"}}]},
        }),
    )
    .await;

    let has_limits = "object.spec.containers.all(c, c.resources.limits.memory != '')";
    let for_pods = json!({"rules": rules("", "v1", "pods")});
    let webhooks = [
        merged(conditional_webhook(&mock, &[has_limits], "Fail"), &for_pods),
        merged(mock.webhook("b", "/reply"), &for_pods),
    ];
    configure(&server, MUTATING, &webhooks).await;
    let sidecar = json!({"name": "b", "image": "b"});
    mock.reply_with_patch(&json!([{"op": "add", "path": "/spec/containers/-", "value": sidecar}]));

    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    let created = create(&server, &format!("{DEFAULT}/pods?dryRun=All"), pod).await;
    assert_eq!(
        created["spec"]["containers"][1]["resources"]["limits"]["memory"],
        "1Gi"
    );
    assert_eq!(mock.paths(), ["/allow", "/reply"]);
}

#[tokio::test]
async fn match_conditions_do_not_fail_on_a_removed_class() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "a", "annotations": is_default}, "provisioner": "a"});
    create(&server, "/apis/storage.k8s.io/v1/storageclasses", class).await;

    let is_fast = "object.spec.storageClassName == 'fast'";
    let for_claims = json!({"rules": rules("", "v1", "persistentvolumeclaims")});
    let webhooks = [
        merged(conditional_webhook(&mock, &[is_fast], "Fail"), &for_claims),
        merged(mock.webhook("b", "/reply"), &for_claims),
    ];
    configure(&server, MUTATING, &webhooks).await;
    mock.reply_with_patch(&json!([{"op": "remove", "path": "/spec/storageClassName"}]));

    let spec = json!({
        "storageClassName": "fast",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let claim = json!({"metadata": {"name": "a"}, "spec": spec});
    let path = format!("{DEFAULT}/persistentvolumeclaims?dryRun=All");
    let created = create(&server, &path, claim).await;
    assert_eq!(created["spec"]["storageClassName"], "a");
}
