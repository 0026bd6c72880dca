//! Garbage collection and quotas with custom and aggregated kinds, and with extensions that are broken.

use std::time::Duration;

use kube::api::PropagationPolicy;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use super::{WIDGETS, extension, merge, server_with_widgets};
use crate::actor::create;
use crate::aggregation::API_SERVICES;
use crate::harness::TestServer;
use crate::webhooks::mock::Mock;
use crate::webhooks::{CONFIG_MAPS, REGISTRATION};

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Creates an object, and returns a reference to it.
async fn create_and_reference(server: &TestServer, collection: &str, metadata: Value) -> Value {
    let mut object = json!({"metadata": metadata});
    if collection == WIDGETS {
        object["apiVersion"] = "example.com/v1".into();
        object["kind"] = "Widget".into();
    }

    let created = create(server, collection, object).await;
    json!({
        "apiVersion": created["apiVersion"],
        "kind": created["kind"],
        "name": created["metadata"]["name"],
        "uid": created["metadata"]["uid"],
        "blockOwnerDeletion": true,
    })
}

async fn wait_for_deletion(server: &TestServer, path: &str) {
    wait_until(path, async || server.get(path).await.code == 404).await;
}

/// Waits until a quota counts this many widgets. The garbage collector then knows them too.
async fn wait_for_quota_usage(server: &TestServer, count: &str) {
    wait_until("the quota counts the widgets", async || {
        let quota = server.get(&format!("{QUOTAS}/q")).await.body;
        quota["status"]["used"]["count/widgets.example.com"] == count
    })
    .await;
}

fn policy_name(policy: &PropagationPolicy) -> &'static str {
    match policy {
        PropagationPolicy::Background => "Background",
        PropagationPolicy::Foreground => "Foreground",
        PropagationPolicy::Orphan => "Orphan",
    }
}

/// Deletes owners with each policy, with widgets as the owners and as the dependents.
async fn check_policies(server: &TestServer) {
    let hard = json!({"count/widgets.example.com": "9"});
    create(
        server,
        QUOTAS,
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
    )
    .await;

    for (owners, dependents) in [(WIDGETS, CONFIG_MAPS), (CONFIG_MAPS, WIDGETS)] {
        for policy in [
            PropagationPolicy::Background,
            PropagationPolicy::Foreground,
            PropagationPolicy::Orphan,
        ] {
            let owner = format!("{owners}/owner");
            let dependent = format!("{dependents}/dependent");
            let reference = create_and_reference(server, owners, json!({"name": "owner"})).await;
            let metadata = json!({
                "name": "dependent",
                "ownerReferences": [reference],
                "finalizers": ["example.com/hold"],
            });

            create_and_reference(server, dependents, metadata).await;
            wait_for_quota_usage(server, "1").await;

            server
                .delete(&format!("{owner}?propagationPolicy={}", policy_name(&policy)))
                .await;

            if matches!(policy, PropagationPolicy::Orphan) {
                wait_for_deletion(server, &owner).await;
                let kept = server.get(&dependent).await.body["metadata"].take();
                assert!(kept["ownerReferences"].is_null(), "{kept}");
                assert!(kept["deletionTimestamp"].is_null(), "{kept}");
                assert_eq!(kept["finalizers"], json!(["example.com/hold"]));

                server.delete(&dependent).await;
            } else {
                wait_until("the dependent is deleted", async || {
                    server.get(&dependent).await.body["metadata"]["deletionTimestamp"].is_string()
                })
                .await;
                assert_eq!(
                    server.get(&owner).await.code == 200,
                    matches!(policy, PropagationPolicy::Foreground),
                    "{owner}"
                );
            }

            merge(server, &dependent, &json!({"metadata": {"finalizers": null}})).await;
            wait_for_deletion(server, &owner).await;
            wait_for_quota_usage(server, "0").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_works_with_custom_resources() {
    check_policies(&server_with_widgets().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_works_with_aggregated_resources() {
    let server = TestServer::start().await;
    extension::start(&server).await;

    check_policies(&server).await;
}

fn widget_reference(api_version: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": "Widget", "name": name})
}

/// Checks that the dependent of an owner whose state is unknown is kept, and that of an absent owner is
/// deleted.
async fn check_unknown_owner(server: &TestServer, unknown: Value, absent: Value) {
    // The collector checks them in this order.
    for (name, mut reference) in [("a", unknown), ("b", absent)] {
        reference["uid"] = name.into();
        create_and_reference(
            server,
            CONFIG_MAPS,
            json!({"name": name, "ownerReferences": [reference]}),
        )
        .await;
    }

    wait_for_deletion(server, &format!("{CONFIG_MAPS}/b")).await;
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.code, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_garbled_response_does_not_mean_that_an_owner_is_gone() {
    let server = TestServer::start().await;
    extension::start(&server).await;

    check_unknown_owner(
        &server,
        widget_reference("example.com/v1", "garbled"),
        widget_reference("example.com/v1", "absent"),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_says_nothing_about_the_owners_of_an_unavailable_backend() {
    let server = server_with_widgets().await;
    let api_service = json!({
        "metadata": {"name": "v2.example.com"},
        "spec": {
            "group": "example.com",
            "version": "v2",
            "groupPriorityMinimum": 2000,
            "versionPriority": 10,
            "service": {"namespace": "default", "name": "missing", "port": 443},
            "insecureSkipTLSVerify": true,
        },
    });
    create(&server, API_SERVICES, api_service).await;

    check_unknown_owner(
        &server,
        widget_reference("example.com/v2", "owner"),
        widget_reference("example.com/v1", "owner"),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dependents_are_orphaned_after_their_api_service_is_repaired() {
    let server = TestServer::start().await;
    extension::start(&server).await;

    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"count/widgets.example.com": "9"}}});
    create(&server, QUOTAS, quota).await;
    let reference = create_and_reference(&server, CONFIG_MAPS, json!({"name": "owner"})).await;

    create_and_reference(
        &server,
        WIDGETS,
        json!({"name": "dependent", "ownerReferences": [reference]}),
    )
    .await;
    wait_for_quota_usage(&server, "1").await;

    let api_service = format!("{API_SERVICES}/v1.example.com");
    merge(
        &server,
        &api_service,
        &json!({"spec": {"service": {"name": "missing"}}}),
    )
    .await;
    wait_until("the API is unavailable", async || {
        server.get(WIDGETS).await.code == 503
    })
    .await;

    // Nothing shows that the watches have followed the change.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let owner = format!("{CONFIG_MAPS}/owner");
    server.delete(&format!("{owner}?propagationPolicy=Orphan")).await;

    merge(
        &server,
        &api_service,
        &json!({"spec": {"service": {"name": "backend"}}}),
    )
    .await;

    wait_for_deletion(&server, &owner).await;
    let kept = server.get(&format!("{WIDGETS}/dependent")).await.assert_code(200);
    assert!(kept["metadata"]["ownerReferences"].is_null(), "{kept}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_that_hangs_delays_no_other_kind() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let first = create_and_reference(&server, SECRETS, json!({"name": "first"})).await;

    // Together, their calls outlast the test's timeout.
    for name in ["a", "b", "c", "d"] {
        create_and_reference(
            &server,
            CONFIG_MAPS,
            json!({"name": name, "ownerReferences": [first]}),
        )
        .await;
    }

    let second = create_and_reference(&server, SECRETS, json!({"name": "second"})).await;
    create_and_reference(
        &server,
        SECRETS,
        json!({"name": "dependent", "ownerReferences": [second]}),
    )
    .await;

    let configuration = json!({"metadata": {"name": "test"}, "webhooks": [mock.webhook("hang", "/hang")]});
    create(
        &server,
        &format!("{REGISTRATION}/validatingwebhookconfigurations"),
        configuration,
    )
    .await;

    server.delete(&format!("{SECRETS}/first")).await;
    wait_until("the webhook is called", async || !mock.calls().is_empty()).await;
    server.delete(&format!("{SECRETS}/second")).await;

    wait_for_deletion(&server, &format!("{SECRETS}/dependent")).await;
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.code, 200);
}
