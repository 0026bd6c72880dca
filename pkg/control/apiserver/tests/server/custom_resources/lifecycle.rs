//! Custom resources as ordinary data: restarts, garbage collection, quotas, and the deletion of definitions.

use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use super::{
    DEFINITION, DEFINITIONS, WIDGETS, define, definition, merge, names, server_with_widgets, widget,
};
use crate::actor::create;
use crate::harness::TestServer;
use crate::webhooks::{CONFIG_MAPS, config_map, merged};

fn owned_by(owner: &Value) -> Value {
    let name = &owner["metadata"]["name"];
    let uid = &owner["metadata"]["uid"];
    let reference =
        json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": name, "uid": uid});
    json!({"metadata": {"ownerReferences": [reference]}})
}

async fn wait_for_deletion(server: &TestServer, path: &str) {
    wait_until(path, async || server.get(path).await.code == 404).await;
}

#[tokio::test]
async fn objects_and_their_owners_survive_a_restart() {
    let server = server_with_widgets().await;
    let top = create(&server, CONFIG_MAPS, config_map("top")).await;
    let middle = create(
        &server,
        WIDGETS,
        merged(widget("middle", &json!({})), &owned_by(&top)),
    )
    .await;
    create(
        &server,
        CONFIG_MAPS,
        merged(config_map("bottom"), &owned_by(&middle)),
    )
    .await;

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    assert_eq!(server.get(&format!("{WIDGETS}/middle")).await.body, middle);
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/bottom")).await.code, 200);

    server.delete(&format!("{CONFIG_MAPS}/top")).await;
    wait_for_deletion(&server, &format!("{WIDGETS}/middle")).await;
    wait_for_deletion(&server, &format!("{CONFIG_MAPS}/bottom")).await;
}

#[tokio::test]
async fn a_definition_is_removed_after_its_objects() {
    let server = server_with_widgets().await;
    let free = create(&server, WIDGETS, widget("free", &json!({}))).await;
    create(
        &server,
        CONFIG_MAPS,
        merged(config_map("dependent"), &owned_by(&free)),
    )
    .await;

    let hold = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    create(&server, WIDGETS, merged(widget("held", &json!({})), &hold)).await;
    let mut watch = server.watch(&format!("{WIDGETS}?watch=true")).await;

    assert_eq!(server.delete(DEFINITION).await.code, 200);

    wait_for_deletion(&server, &format!("{CONFIG_MAPS}/dependent")).await;
    let reply = server.post(WIDGETS, &widget("late", &json!({}))).await;
    assert!(reply.code >= 400, "{reply}");
    assert!(reply.message().contains("terminating"), "{reply}");
    assert_eq!(names(&server, WIDGETS).await, ["held"]);

    merge(
        &server,
        &format!("{WIDGETS}/held"),
        &json!({"metadata": {"finalizers": null}}),
    )
    .await;
    wait_for_deletion(&server, DEFINITION).await;

    let mut deleted = Vec::new();
    while let Some(event) = watch.next().await {
        if event["type"] == "DELETED" {
            deleted.push(event["object"]["metadata"]["name"].clone());
        }
    }
    assert_eq!(deleted, ["free", "held"]);
    assert_eq!(server.get(WIDGETS).await.code, 404);

    define(&server, definition("Widget")).await;
    assert_eq!(names(&server, WIDGETS).await, Vec::<String>::new());
}

#[tokio::test]
async fn a_definition_waits_for_a_name_that_is_in_use() {
    let server = server_with_widgets().await;
    let conflicting = merged(
        definition("Gadget"),
        &json!({"spec": {"names": {"shortNames": ["widget"]}}}),
    );
    let gadgets = WIDGETS.replace("widgets", "gadgets");

    create(&server, DEFINITIONS, conflicting).await;
    wait_until("the conflict is reported", async || {
        let conflicting = server
            .get(&format!("{DEFINITIONS}/gadgets.example.com"))
            .await
            .body;
        conflicting["status"]["conditions"]
            .as_array()
            .is_some_and(|conditions| conditions.iter().any(|c| c["reason"] == "ShortNamesConflict"))
    })
    .await;
    assert_eq!(server.get(&gadgets).await.code, 404);

    server.delete(DEFINITION).await;
    wait_until("gadgets are served", async || {
        server.get(&gadgets).await.code == 200
    })
    .await;
}

fn custom_secret(name: &str) -> Value {
    merged(widget(name, &json!({})), &json!({"kind": "Secret"}))
}

#[tokio::test]
async fn a_quota_counts_custom_resources_under_their_group_only() {
    let server = TestServer::start().await;
    define(&server, definition("Secret")).await;
    let secrets = WIDGETS.replace("widgets", "secrets");
    let hard = json!({"count/secrets.example.com": "1", "secrets": "0"});
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    create(
        &server,
        quotas,
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}),
    )
    .await;

    create(&server, &secrets, custom_secret("a")).await;
    let reply = server.post(&secrets, &custom_secret("b")).await;
    reply.assert_refused(403, "exceeded quota");
    wait_until("the usage is reported", async || {
        server.get(&format!("{quotas}/q")).await.body["status"]["used"] == hard
    })
    .await;
}

#[tokio::test]
async fn a_terminating_definition_reports_it_and_accepts_updates() {
    const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
    let server = TestServer::start().await;
    let hold = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    define(&server, merged(definition("Widget"), &hold)).await;

    create(&server, WIDGETS, merged(widget("held", &json!({})), &hold)).await;

    assert_eq!(server.delete(DEFINITION).await.code, 200);

    wait_until("the definition reports its deletion", async || {
        let definition = server.get(DEFINITION).await.body;
        let mut conditions = definition["status"]["conditions"].as_array().unwrap().iter();
        conditions.any(|c| {
            c["type"] == "Terminating" && c["status"] == "True" && c["reason"] == "InstanceDeletionInProgress"
        })
    })
    .await;

    let update = json!({"metadata": {"labels": {"seen": "yes"}, "finalizers": [CLEANUP]}});
    merge(&server, DEFINITION, &update).await.assert_code(200);

    let release = json!({"metadata": {"finalizers": null}});
    merge(&server, &format!("{WIDGETS}/held"), &release).await;
    wait_for_deletion(&server, DEFINITION).await;
}
