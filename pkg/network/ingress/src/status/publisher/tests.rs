use std::convert::Infallible;

use http::Method;
use kube::client::Body;
use svcnet_runtime::Informers;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::*;

fn metadata(name: &str, namespace: Option<&str>) -> Value {
    json!({
        "name": name,
        "namespace": namespace,
        "uid": name,
        "resourceVersion": "1",
        "generation": 1,
    })
}

fn items(plural: &str) -> Value {
    match plural {
        "gatewayclasses" => json!([{
            "metadata": metadata(gateway::CLASS, None),
            "spec": {"controllerName": gateway::CONTROLLER},
        }]),
        "gateways" => json!([{
            "metadata": metadata("g", Some("d")),
            "spec": {
                "gatewayClassName": gateway::CLASS,
                "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
            },
        }]),
        "httproutes" => Value::from_iter(["failing", "working"].map(
            |name| json!({"metadata": metadata(name, Some("d")), "spec": {"parentRefs": [{"name": "g"}]}}),
        )),
        _ => json!([]),
    }
}

fn list(plural: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "List",
        "metadata": {"resourceVersion": "1"},
        "items": items(plural),
    })
}

fn conflict() -> Value {
    json!({
        "kind": "Status",
        "status": "Failure",
        "code": 409,
        "reason": "AlreadyExists",
    })
}

/// An API server with one Gateway, which reports the paths of patches. `respond` returns the status code for
/// a patch, or `None` to hang.
fn server(patches: UnboundedSender<String>, respond: fn(&str) -> Option<u16>) -> kube::Client {
    let server = tower::service_fn(move |request: http::Request<Body>| {
        let method = request.method().clone();
        let uri = request.uri().clone();
        if method == Method::PATCH {
            _ = patches.send(uri.path().to_string());
        }

        async move {
            let patch_code = respond(uri.path());
            if (method == Method::PATCH && patch_code.is_none()) || uri.to_string().contains("watch=true") {
                std::future::pending::<()>().await;
            }

            let (code, body) = if method == Method::GET {
                (200, list(uri.path().rsplit('/').next().unwrap()))
            } else if method == Method::PATCH
                && let Some(code) = patch_code
            {
                (code, json!({"metadata": {}, "status": "Failure", "code": code}))
            } else {
                (409, conflict())
            };
            let body = Body::from(body.to_string().into_bytes());
            Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
        }
    });
    kube::Client::new(server, "d")
}

fn context(client: kube::Client, dir: &tempfile::TempDir) -> Context {
    let shutdown = CancellationToken::new();

    Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown,
        data_dir: dir.path().into(),
        run_dir: dir.path().into(),
    }
}

#[tokio::test]
async fn hanging_writes_of_statuses_and_of_services_do_not_wait_for_each_other() {
    let (sender, mut patches) = unbounded_channel();
    let client = server(sender, |_| None);
    let dir = tempfile::tempdir().unwrap();
    let context = context(client, &dir);
    let publisher = Publisher::new(&context, true, None);
    context.informers.start();

    let mut has_status = false;
    let mut has_service = false;
    let both = async {
        while !(has_status && has_service) {
            let path = patches.recv().await.unwrap();
            has_status |= path.ends_with("/status");
            has_service |= path.contains("/namespaces/d/services/");
        }
    };
    tokio::select! {
        _ = publisher.run() => {}
        _ = tokio::time::timeout(Duration::from_secs(60), both) => {}
    }

    assert!(has_status);
    assert!(has_service);
    assert_eq!(
        context.health.reason("ingress-status"),
        None,
        "readiness waits for no write"
    );
}

#[tokio::test]
async fn a_failed_status_is_written_again_and_a_written_one_waits_for_its_echo() {
    let (sender, mut patches) = unbounded_channel();
    let client = server(sender, |path| {
        Some(if path.contains("failing") { 500 } else { 200 })
    });
    let dir = tempfile::tempdir().unwrap();
    let context = context(client, &dir);
    let mut publisher = Publisher::new(&context, true, None);
    context.informers.start();
    while !publisher.is_listed() {
        publisher.next().await;
    }

    let mut written_routes = || -> Vec<String> {
        std::iter::from_fn(|| patches.try_recv().ok())
            .filter_map(|path| Some(path.split_once("/httproutes/")?.1.to_string()))
            .collect()
    };
    assert!(publisher.sync().await.is_err());
    assert_eq!(written_routes(), ["failing/status", "working/status"]);
    assert!(publisher.sync().await.is_err());
    assert_eq!(written_routes(), ["failing/status"]);

    assert_eq!(publisher.check(), Trigger::Sync);
    assert!(publisher.sync().await.is_err());
    assert_eq!(written_routes(), ["failing/status", "working/status"]);
}

#[test]
fn ports_are_written_only_if_they_differ() {
    let http = json!({"name": "http", "port": 80});
    let desired = [json!({"name": "tcp-53", "port": 53, "appProtocol": APP_PROTOCOL})];
    let stored = json!({
        "name": "tcp-53",
        "port": 53,
        "appProtocol": APP_PROTOCOL,
        "nodePort": 30053,
    });
    let plain = json!({"spec": {"ports": [http]}});
    let extended = json!({"spec": {"ports": [http, stored]}});

    assert!(has_forwarded_ports(&plain, &[]));
    assert!(has_forwarded_ports(&extended, &desired));
    assert!(!has_forwarded_ports(&plain, &desired));
    assert!(!has_forwarded_ports(&extended, &[]));
}
