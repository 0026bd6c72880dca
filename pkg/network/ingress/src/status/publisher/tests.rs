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

/// An API server with one Gateway, which reports the paths of patches and never responds to them.
fn hanging_server(patches: UnboundedSender<String>) -> kube::Client {
    let server = tower::service_fn(move |request: http::Request<Body>| {
        let method = request.method().clone();
        let uri = request.uri().clone();
        if method == Method::PATCH {
            _ = patches.send(uri.path().to_string());
        }

        async move {
            if method == Method::PATCH || uri.to_string().contains("watch=true") {
                std::future::pending::<()>().await;
            }

            let (code, body) = if method == Method::GET {
                (200, list(uri.path().rsplit('/').next().unwrap()))
            } else {
                (409, conflict())
            };
            let body = Body::from(body.to_string().into_bytes());
            Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
        }
    });
    kube::Client::new(server, "d")
}

#[tokio::test]
async fn hanging_writes_of_statuses_and_of_services_do_not_wait_for_each_other() {
    let (sender, mut patches) = unbounded_channel();
    let client = hanging_server(sender);
    let shutdown = CancellationToken::new();
    let dir = tempfile::tempdir().unwrap();
    let context = Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown,
        data_dir: dir.path().into(),
        run_dir: dir.path().into(),
    };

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
