//! Unknown and duplicate fields, and parameters that contradict each other.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{RawReply, TestServer};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// A path for lists. Each namespace has a ConfigMap of the server's own.
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";

async fn send(server: &TestServer, method: Method, path: &str, media: &str, body: &str) -> RawReply {
    let headers = [("content-type", media)];
    server.http_raw(method, path, &headers, body.to_string()).await
}

/// Creates a Service with an unknown field and a duplicate one. `host` makes its name and address unique.
async fn create_bad_service(server: &TestServer, host: u8, validation: &str) -> RawReply {
    let service = format!(
        r#"{{
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {{"name": "w{host}"}},
            "spec": {{
                "clusterIP": "10.96.1.{host}",
                "foo": 1,
                "ports": [{{"port": 80, "port": 81}}]
            }}
        }}"#
    );

    let path = format!("{SERVICES}?fieldValidation={validation}");
    send(server, Method::POST, &path, JSON, &service).await
}

#[tokio::test]
async fn unknown_and_duplicate_fields_follow_the_validation_mode() {
    let server = TestServer::start().await;
    let status = create_bad_service(&server, 1, "Strict")
        .await
        .into_reply()
        .assert_code(400);
    assert_eq!(
        status["message"],
        "Service in version \"v1\" cannot be handled as a Service: strict decoding error: unknown field \
             \"spec.foo\", duplicate field \"spec.ports[0].port\""
    );

    let reply = create_bad_service(&server, 2, "Warn").await;
    assert_eq!(reply.code, 201);
    assert_eq!(
        reply.warnings(),
        [
            "299 - \"unknown field \\\"spec.foo\\\"\"",
            "299 - \"duplicate field \\\"spec.ports[0].port\\\"\""
        ]
    );

    let reply = create_bad_service(&server, 3, "Ignore").await;
    assert_eq!(reply.code, 201);
    assert_eq!(reply.warnings(), Vec::<&str>::new());

    let status = create_bad_service(&server, 4, "Loose")
        .await
        .into_reply()
        .assert_code(422);
    assert_eq!(
        status["message"],
        "CreateOptions.meta.k8s.io \"\" is invalid: fieldValidation: Unsupported value: \"Loose\": \
         supported values: \"\", \"Ignore\", \"Strict\", \"Warn\""
    );

    server.stop().await;
}

#[tokio::test]
async fn yaml_errors_name_the_line() {
    let server = TestServer::start().await;
    let duplicate_key = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: m\ndata:\n  a: x\n  a: z\n";

    let status = send(
        &server,
        Method::POST,
        &format!("{MAPS}?fieldValidation=Strict"),
        YAML,
        duplicate_key,
    )
    .await
    .into_reply()
    .assert_code(400);
    assert_eq!(
        status["message"],
        "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: yaml: \
         unmarshal errors:\n  line 7: key \"a\" already set in map"
    );

    let reply = send(&server, Method::POST, MAPS, YAML, duplicate_key).await;
    let warnings = reply.warnings();
    assert_eq!(reply.code, 201);
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].contains("line 7: key \\\"a\\\" already set in map"),
        "{warnings:?}"
    );

    let created = server.get(&format!("{MAPS}/m")).await.body;
    assert_eq!(created["data"]["a"], "z", "the last one counts");

    let apply = format!("{MAPS}/m?fieldManager=a&force=true&fieldValidation=Strict");
    let status = send(
        &server,
        Method::PATCH,
        &apply,
        "application/apply-patch+yaml",
        duplicate_key,
    )
    .await
    .into_reply()
    .assert_code(400);
    assert_eq!(
        status["message"],
        "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  line 7: key \
         \"a\" already set in map"
    );

    server.stop().await;
}

#[tokio::test]
async fn patches_with_unreadable_results_show_them() {
    let server = TestServer::start().await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}});
    server.post(MAPS, &map).await;

    let strict = format!("{MAPS}/m?fieldValidation=Strict");
    let strategic = "application/strategic-merge-patch+json";

    let status = send(
        &server,
        Method::PATCH,
        &strict,
        strategic,
        r#"{"foo":{"b":1,"a":"x"}}"#,
    )
    .await
    .into_reply()
    .assert_code(422);
    assert_eq!(
        status["message"],
        " \"\" is invalid: patch: Invalid value: \"map[foo:map[a:x b:1]]\": strict decoding error: unknown \
         field \"foo\""
    );

    let merge = "application/merge-patch+json";
    let status = send(
        &server,
        Method::PATCH,
        &strict,
        merge,
        r#"{"data":{"a":"x","a":"y"}}"#,
    )
    .await
    .into_reply()
    .assert_code(422);

    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with(" \"\" is invalid: patch: Invalid value: \"{\\\"apiVersion\\\":\\\"v1\\\""),
        "{message}"
    );
    assert!(
        message.ends_with(": strict decoding error: duplicate field \"data.a\""),
        "{message}"
    );

    let reply = send(
        &server,
        Method::PATCH,
        &format!("{MAPS}/m"),
        strategic,
        r#"{"foo":1}"#,
    )
    .await;
    assert_eq!(reply.code, 200);
    assert_eq!(reply.warnings(), ["299 - \"unknown field \\\"foo\\\"\""]);

    let status = send(
        &server,
        Method::PATCH,
        &format!("{MAPS}/m"),
        merge,
        r#"{"data":5}"#,
    )
    .await
    .into_reply()
    .assert_code(422);

    let message = status["message"].as_str().unwrap();
    assert!(
        message.contains(
            "json: cannot unmarshal number into Go struct field ConfigMap.data of type map[string]string"
        ),
        "{message}"
    );

    server.stop().await;
}

fn secret(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}})
}

fn names(list: &Value) -> Vec<String> {
    let items = list["items"].as_array().unwrap().iter();
    items
        .map(|item| item["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

#[tokio::test]
async fn lists_have_the_requested_revision() {
    let server = TestServer::start().await;
    let first = server.post(SECRETS, &secret("a")).await.body;
    server.post(SECRETS, &secret("b")).await;
    let revision = first["metadata"]["resourceVersion"].as_str().unwrap().to_string();

    for (query, expected) in [
        (
            format!("resourceVersion={revision}&resourceVersionMatch=Exact"),
            vec!["a"],
        ),
        (format!("resourceVersion={revision}&limit=5"), vec!["a"]),
        (
            format!("resourceVersion={revision}&resourceVersionMatch=NotOlderThan"),
            vec!["a", "b"],
        ),
        (format!("resourceVersion={revision}"), vec!["a", "b"]),
        ("resourceVersion=0".to_string(), vec!["a", "b"]),
        (
            "resourceVersion=0&resourceVersionMatch=NotOlderThan&limit=1".to_string(),
            vec!["a"],
        ),
    ] {
        let list = server.get(&format!("{SECRETS}?{query}")).await;
        assert_eq!(list.code, 200, "{query}");
        assert_eq!(names(&list.body), expected, "{query}");
    }

    server
        .get(&format!("{SECRETS}/b?resourceVersion={revision}"))
        .await
        .assert_code(200);

    let ahead = server
        .get(&format!("{SECRETS}/b?resourceVersion=99999999"))
        .await
        .assert_code(504);
    assert_eq!(ahead["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");

    let page = server.get(&format!("{SECRETS}?limit=1")).await.body;
    let token = page["metadata"]["continue"].as_str().unwrap();
    for (query, code, expected_message) in [
        (
            format!("limit=1&continue={token}&resourceVersion={revision}"),
            400,
            "specifying resource version is not allowed when using continue",
        ),
        (
            "resourceVersionMatch=Exact".to_string(),
            422,
            "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: \
             resourceVersionMatch is forbidden unless resourceVersion is provided",
        ),
        (
            "watch=1&sendInitialEvents=true".to_string(),
            422,
            "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: sendInitialEvents \
             requires setting resourceVersionMatch to NotOlderThan",
        ),
    ] {
        let refused = server.get(&format!("{SECRETS}?{query}")).await.assert_code(code);
        assert_eq!(refused["message"], expected_message);
    }

    server.stop().await;
}

#[tokio::test]
async fn metadata_informers_get_only_metadata() {
    let server = TestServer::start().await;
    let map = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "m"}, "data": {"a": "Yg=="}});
    server.post(SECRETS, &map).await;

    let list = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
                application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
    let reply = server
        .http_raw(Method::GET, SECRETS, &[("accept", list)], "")
        .await;
    let all = reply.json();
    assert_eq!(reply.code, 200);
    assert_eq!(all["kind"], "PartialObjectMetadataList");
    assert_eq!(all["apiVersion"], "meta.k8s.io/v1");

    let one = &all["items"][0];
    assert_eq!(one.get("kind"), None);
    assert_eq!(one["metadata"]["name"], "m");
    assert_eq!(one.get("data"), None);
    assert!(one["metadata"]["managedFields"].is_array());
    assert!(all["metadata"]["resourceVersion"].is_string());

    let one = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let reply = server
        .http_raw(Method::GET, &format!("{SECRETS}/m"), &[("accept", one)], "")
        .await;
    let actual = reply.json();
    assert_eq!(actual["kind"], "PartialObjectMetadata");
    assert_eq!(actual.get("data"), None);

    server.stop().await;
}

#[tokio::test]
async fn an_expired_page_token_can_continue_at_the_current_revision() {
    let server = TestServer::start().await;
    for name in ["a", "b", "c"] {
        server.post(SECRETS, &secret(name)).await;
    }

    let first = server.get(&format!("{SECRETS}?limit=1")).await.body;
    let token = first["metadata"]["continue"].as_str().unwrap().to_string();
    server.delete(&format!("{SECRETS}/b")).await;

    // A restarted server has no history.
    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let expired = server
        .get(&format!("{SECRETS}?limit=1&continue={token}"))
        .await
        .assert_code(410);
    assert_eq!(expired["reason"], "Expired");
    assert!(
        expired["message"]
            .as_str()
            .unwrap()
            .starts_with("The provided continue parameter is too old to display a consistent list result.")
    );

    let token = expired["metadata"]["continue"].as_str().unwrap();
    let rest = server
        .get(&format!("{SECRETS}?limit=1&continue={token}"))
        .await
        .assert_code(200);
    assert_eq!(rest["items"][0]["metadata"]["name"], "c");
    assert_eq!(rest["metadata"].get("continue"), None);

    server.stop().await;
}

fn nested_secret(levels: usize) -> Value {
    let fields = (0..levels).fold(json!({}), |inner, _| json!({"f:a": inner}));
    let managed = json!([{
        "manager": "x",
        "operation": "Update",
        "apiVersion": "v1",
        "fieldsType": "FieldsV1",
        "time": "2026-01-01T00:00:00Z",
        "fieldsV1": fields,
    }]);
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a", "managedFields": managed}})
}

/// Clients cannot parse lists that nest deeper than 128 levels: one such object would block every informer of
/// its kind.
#[tokio::test(flavor = "multi_thread")]
async fn objects_that_nest_too_deep_are_refused() {
    let server = TestServer::start().await;
    let refused = server.post(SECRETS, &nested_secret(120)).await.assert_code(400);
    assert_eq!(refused["message"], "the object nests deeper than 118 levels");
    assert_eq!(server.post(SECRETS, &nested_secret(90)).await.code, 201);

    server
        .put(&format!("{SECRETS}/a"), &nested_secret(120))
        .await
        .assert_code(400);

    let list = server.get(SECRETS).await.assert_code(200);
    assert_eq!(list["items"].as_array().unwrap().len(), 1);

    server.stop().await;
}
