//! The responses of kube-apiserver 1.34.3 to dry runs under one policy each.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use super::install;
use crate::actor::create;
use crate::harness::{Reply, TIMEOUT, TestServer};
use crate::webhooks::{message, rules};

/// Sends `[METHOD, PATH, BODY]` as a dry run.
async fn send(server: &TestServer, request: &Value) -> Reply {
    let method: Method = request[0].as_str().unwrap().parse().unwrap();
    let path = format!("{}?dryRun=All", request[1].as_str().unwrap());
    let media = match method {
        Method::PATCH => "application/merge-patch+json",
        _ => "application/json",
    };

    let headers = [("content-type", media)];
    let reply = server
        .http_raw(method, &path, &headers, request[2].to_string())
        .await;
    Reply {
        code: reply.code,
        body: reply.json(),
    }
}

/// The parts of a response that the case has recorded.
fn recorded_parts(case: &Value, code: u16, body: &Value) -> Value {
    let mut parts = case.clone();
    parts["code"] = code.into();
    if code >= 300 {
        parts["message"] = message(body).into();
    }

    if let Some(causes) = parts.get_mut("causes") {
        let found = body["details"]["causes"].as_array().into_iter().flatten();
        *causes = found.map(message).collect();
    }

    if let Some(Value::Object(fields)) = parts.get_mut("fields") {
        for (pointer, value) in fields {
            *value = body.pointer(pointer).cloned().unwrap_or_default();
        }
    }

    parts
}

#[tokio::test]
async fn mutations_and_errors_are_those_of_kubernetes() {
    let recording: Value = serde_json::from_str(include_str!("answers.json")).unwrap();
    let server = TestServer::start().await;
    for stored in recording["stored"].as_array().unwrap() {
        create(&server, stored[0].as_str().unwrap(), stored[1].clone()).await;
    }

    let served = async {
        while server.get("/apis/example.com/v1/widgets").await.code != 200 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, served).await.unwrap();

    let mut differences = Vec::new();
    for case in recording["cases"].as_array().unwrap() {
        let sources = case["mutations"].as_array().unwrap();
        let mutations: Vec<_> = sources.iter().map(|source| source.as_str().unwrap()).collect();
        let policy_patch = case.get("policy").cloned().unwrap_or(json!({}));
        let binding_patch = case.get("binding").cloned().unwrap_or(json!({}));
        install(&server, "p", &mutations, &policy_patch, &binding_patch).await;

        let request_name = case["request"].as_str().unwrap();
        let Reply { code, body } = send(&server, &recording["requests"][request_name]).await;
        let found = recorded_parts(case, code, &body);
        if found != *case {
            differences.push(format!("expected {case}\n   found {found}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// These differences from Kubernetes are listed in test/conformance/suites/README.md.
#[tokio::test]
async fn mutations_that_kubernetes_cannot_convert_are_applied() {
    let recording: Value = serde_json::from_str(include_str!("answers.json")).unwrap();
    let server = TestServer::start().await;
    let deployment = &recording["stored"][3];
    create(&server, deployment[0].as_str().unwrap(), deployment[1].clone()).await;

    for (request, resource, fields, pointer, expected) in [
        (
            "scale",
            "deployments/scale",
            "replicas: object.spec.replicas + 1",
            "/spec/replicas",
            json!(4),
        ),
        (
            "pod",
            "pods",
            "containers: [{'name': 'c', 'image': 'new'}]",
            "/spec/containers/0/image",
            json!("new"),
        ),
        (
            "pod",
            "pods",
            "containers: [Object.spec.containers{name: 'c', image: 'new', imagePullPolicy: null}]",
            "/spec/containers/0/imagePullPolicy",
            json!("Always"),
        ),
        (
            "autoscaler",
            "horizontalpodautoscalers",
            "targetCPUUtilizationPercentage: 33",
            "/spec/metrics/0/resource/target/averageUtilization",
            json!(33),
        ),
    ] {
        let expression = format!("Object{{spec: Object.spec{{{fields}}}}}");
        let constraints = json!({"matchConstraints": {"resourceRules": rules("*", "v1", resource)}});
        install(&server, "p", &[&expression], &constraints, &json!({})).await;

        let body = send(&server, &recording["requests"][request]).await.body;
        assert_eq!(body.pointer(pointer), Some(&expected), "{body}");
    }
}
