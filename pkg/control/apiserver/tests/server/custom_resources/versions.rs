//! Several versions of a custom kind, with and without a conversion webhook.

use serde_json::{Value, json};

use super::{DEFINITION, WIDGETS, define, definition, merge, server_with_widgets, version, widget};
use crate::actor::create;
use crate::harness::TestServer;
use crate::webhooks::merged;
use crate::webhooks::mock::Mock;

const WIDGETS_V2: &str = "/apis/example.com/v2/namespaces/default/widgets";

fn conversion(mock: &Mock, path: &str) -> Value {
    let client = &mock.webhook("converter", path)["clientConfig"];
    let webhook = json!({"clientConfig": client, "conversionReviewVersions": ["v1"]});
    json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}}})
}

async fn server_with_converter(mock: &Mock) -> TestServer {
    let server = TestServer::start().await;
    let mut widgets = merged(definition("Widget"), &conversion(mock, "/convert"));
    widgets["spec"]["versions"] = json!([version("v1", true), version("v2", false)]);
    define(&server, widgets).await;
    server
}

#[tokio::test]
async fn a_webhook_converts_reads_writes_and_watches() {
    let mock = Mock::start().await;
    let server = server_with_converter(&mock).await;
    let mut watch = server.watch(&format!("{WIDGETS_V2}?watch=true")).await;

    create(&server, WIDGETS, widget("a", &json!({"host": "one"}))).await;
    let event = watch.next().await.unwrap();
    assert_eq!(event["object"]["apiVersion"], "example.com/v2");
    assert_eq!(
        event["object"]["spec"],
        json!({"color": "red", "hostname": "one"})
    );

    let patch = json!({"spec": {"hostname": "two"}});
    let patched = merge(&server, &format!("{WIDGETS_V2}/a"), &patch).await.body;
    assert_eq!(patched["spec"], json!({"color": "red", "hostname": "two"}));
    assert_eq!(server.get(WIDGETS_V2).await.body["items"], json!([patched]));

    let stored = server.get(&format!("{WIDGETS}/a")).await.body;
    assert_eq!(stored["spec"], json!({"color": "red", "host": "two"}));
}

#[tokio::test]
async fn all_versions_have_the_hash_of_the_storage_version() {
    let mock = Mock::start().await;
    let server = server_with_converter(&mock).await;
    for path in ["/apis/example.com/v1", "/apis/example.com/v2"] {
        assert_eq!(
            crate::lists::storage_hash(&server, path, "widgets").await,
            "gIwvi5rymmg="
        );
    }
}

#[tokio::test]
async fn a_broken_webhook_fails_only_the_requests_that_need_it() {
    let mock = Mock::start().await;
    let server = server_with_converter(&mock).await;
    create(&server, WIDGETS, widget("a", &json!({"host": "one"}))).await;

    for path in ["/broken", "/garbage", "/huge", "/allow"] {
        assert_eq!(
            merge(&server, DEFINITION, &conversion(&mock, path)).await.code,
            200
        );

        let reply = server.get(WIDGETS_V2).await;
        assert_eq!(reply.code, 500, "{path}: {reply}");
        assert!(
            reply.message().contains("conversion webhook for"),
            "{path}: {reply}"
        );
        assert_eq!(server.get(WIDGETS).await.code, 200, "{path}");
    }
}

#[tokio::test]
async fn a_collection_that_cannot_be_converted_is_not_deleted() {
    let mock = Mock::start().await;
    let server = server_with_converter(&mock).await;
    create(&server, WIDGETS, widget("a", &json!({"host": "one"}))).await;

    merge(&server, DEFINITION, &conversion(&mock, "/broken"))
        .await
        .assert_code(200);

    let reply = server.delete(WIDGETS_V2).await;
    reply.assert_refused(500, "conversion webhook for");
    assert_eq!(server.get(&format!("{WIDGETS}/a")).await.code, 200);

    merge(&server, DEFINITION, &conversion(&mock, "/convert"))
        .await
        .assert_code(200);

    let deleted = server.delete(WIDGETS_V2).await.body;
    assert_eq!(deleted["items"][0]["spec"]["hostname"], "one", "{deleted}");
    assert_eq!(server.get(&format!("{WIDGETS}/a")).await.code, 404);
}

#[tokio::test]
async fn old_objects_follow_a_new_storage_version_and_its_defaults() {
    let server = server_with_widgets().await;
    create(&server, WIDGETS, widget("a", &json!({}))).await;

    let mut first = merged(version("v1", false), &json!({"selectableFields": null}));
    first["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["host"]["default"] = "new".into();
    let patch = json!({"spec": {"versions": [first, version("v2", true)]}});
    let updated = merge(&server, DEFINITION, &patch).await.body;
    assert_eq!(
        updated["status"]["storedVersions"],
        json!(["v1", "v2"]),
        "{updated}"
    );

    let object = server.get(&format!("{WIDGETS_V2}/a")).await.body;
    assert_eq!(object["apiVersion"], "example.com/v2");
    assert_eq!(object["spec"], json!({"color": "red", "host": "new"}));

    let patch = json!({"spec": {"versions": [version("v2", true)]}});
    let reply = merge(&server, DEFINITION, &patch).await;
    reply.assert_refused(422, "status.storedVersions[0]");
}
