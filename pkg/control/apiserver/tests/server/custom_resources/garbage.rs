//! Garbage collection and quotas with custom and aggregated kinds, and with extensions that are broken.

use serde_json::{Value, json};

use super::{WIDGETS, extension, merge, server_with_widgets};
use crate::actor::create;
use crate::collect::until;
use crate::harness::Running;
use crate::webhooks::mock::Mock;
use crate::webhooks::{CONFIG_MAPS, REGISTRATION};

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Creates an object, and returns a reference to it.
async fn add(server: &Running, collection: &str, metadata: Value) -> Value {
    let mut object = json!({"metadata": metadata});
    if collection == WIDGETS {
        object["apiVersion"] = "example.com/v1".into();
        object["kind"] = "Widget".into();
    }
    let created = create(server, collection, object).await;
    json!({
        "apiVersion": created["apiVersion"], "kind": created["kind"], "name": created["metadata"]["name"],
        "uid": created["metadata"]["uid"], "blockOwnerDeletion": true,
    })
}

async fn until_gone(server: &Running, path: &str) {
    until(path, async || server.get(path).await.0 == 404).await;
}

/// Waits until a quota counts this many widgets. The garbage collector then knows them too.
async fn until_counted(server: &Running, count: &str) {
    until("the quota counts the widgets", async || {
        let (_, quota) = server.get(&format!("{QUOTAS}/q")).await;
        quota["status"]["used"]["count/widgets.example.com"] == count
    })
    .await;
}

/// Deletes owners with each policy, with widgets as the owners and as the dependents.
async fn check_policies(server: &Running) {
    let hard = json!({"count/widgets.example.com": "9"});
    create(
        server,
        QUOTAS,
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
    )
    .await;

    for (owners, dependents) in [(WIDGETS, CONFIG_MAPS), (CONFIG_MAPS, WIDGETS)] {
        for policy in ["Background", "Foreground", "Orphan"] {
            let owner = format!("{owners}/owner");
            let dependent = format!("{dependents}/dependent");
            let reference = add(server, owners, json!({"name": "owner"})).await;
            let metadata = json!({"name": "dependent", "ownerReferences": [reference], "finalizers": ["example.com/hold"]});
            add(server, dependents, metadata).await;
            until_counted(server, "1").await;

            server
                .delete(&format!("{owner}?propagationPolicy={policy}"))
                .await;
            if policy == "Orphan" {
                until_gone(server, &owner).await;
                let kept = server.get(&dependent).await.1["metadata"].take();
                assert!(
                    kept["ownerReferences"].is_null() && kept["deletionTimestamp"].is_null(),
                    "{kept}"
                );
                assert_eq!(kept["finalizers"], json!(["example.com/hold"]));
                server.delete(&dependent).await;
            } else {
                until("the dependent is deleted", async || {
                    server.get(&dependent).await.1["metadata"]["deletionTimestamp"].is_string()
                })
                .await;
                assert_eq!(
                    server.get(&owner).await.0 == 200,
                    policy == "Foreground",
                    "{owner}"
                );
            }

            merge(server, &dependent, &json!({"metadata": {"finalizers": null}})).await;
            until_gone(server, &owner).await;
            until_counted(server, "0").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_works_with_custom_resources() {
    check_policies(&server_with_widgets().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_works_with_aggregated_resources() {
    let server = Running::start().await;
    extension::start(&server).await;

    check_policies(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_that_hangs_delays_no_other_kind() {
    let server = Running::start().await;
    let mock = Mock::start().await;
    let first = add(&server, SECRETS, json!({"name": "first"})).await;
    // Together, their calls outlast the test's timeout.
    for name in ["a", "b", "c", "d"] {
        add(
            &server,
            CONFIG_MAPS,
            json!({"name": name, "ownerReferences": [first]}),
        )
        .await;
    }
    let second = add(&server, SECRETS, json!({"name": "second"})).await;
    add(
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
    until("the webhook is called", async || !mock.calls().is_empty()).await;
    server.delete(&format!("{SECRETS}/second")).await;

    until_gone(&server, &format!("{SECRETS}/dependent")).await;
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.0, 200);
}
