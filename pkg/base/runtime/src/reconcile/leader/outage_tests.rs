use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::DeleteParams;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{Health, Informers};

/// An API with one Lease.
#[derive(Default)]
struct Server {
    lease: Lease,
    is_down: bool,
    deletions: usize,
}

async fn respond(
    server: Arc<Mutex<Server>>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect_bytes().await.unwrap();
    let mut server = server.lock().unwrap();

    if head.method == http::Method::DELETE {
        server.deletions += 1;
        return Ok(http::Response::new(Body::from(br#"{"metadata":{}}"#.to_vec())));
    }
    if server.is_down {
        return Ok(http::Response::builder().status(503).body(Body::empty()).unwrap());
    }
    if head.method == http::Method::PUT {
        server.lease = serde_json::from_slice(&body).unwrap();
    }
    Ok(http::Response::new(
        serde_json::to_vec(&server.lease).unwrap().into(),
    ))
}

async fn leader() -> (Candidate, Arc<Mutex<Server>>) {
    let server = Arc::<Mutex<Server>>::default();
    let shared = server.clone();
    let client = kube::Client::new(
        tower::service_fn(move |request| respond(shared.clone(), request)),
        "ns",
    );

    let context = Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, CancellationToken::new()),
        client,
        health: Health::default(),
        shutdown: CancellationToken::new(),
        data_dir: Default::default(),
        run_dir: Default::default(),
    };

    let mut candidate = Candidate::new(
        &context,
        ObjectKey::new("ns", "work"),
        ("the work", "test"),
        Timing::default(),
    );
    candidate.acquire(|| {}).await;
    (candidate, server)
}

async fn write(client: kube::Client) -> bool {
    let maps = Api::<ConfigMap>::default_namespaced(client);
    maps.delete("a", &DeleteParams::default()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_holder_without_a_competitor_outlasts_an_outage_and_writes_nothing_during_it() {
    let (mut candidate, server) = leader().await;
    let client = candidate.fenced();
    let holding = tokio::spawn(async move { candidate.hold().await });

    server.lock().unwrap().is_down = true;
    sleep(Duration::from_secs(60)).await;
    let stale = tokio::spawn(write(client.clone()));
    sleep(Duration::from_secs(60)).await;
    server.lock().unwrap().is_down = false;

    assert!(!stale.await.unwrap());
    assert_eq!(server.lock().unwrap().deletions, 0);

    assert!(write(client).await);
    assert!(!holding.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_paused_holder_writes_nothing_after_another_has_taken_over() {
    let (mut candidate, server) = leader().await;
    sleep(Duration::from_secs(60)).await;
    let successor = Some("successor".to_string());
    server
        .lock()
        .unwrap()
        .lease
        .spec
        .as_mut()
        .unwrap()
        .holder_identity
        .clone_from(&successor);

    let stale = tokio::spawn(write(candidate.fenced()));
    timeout(Duration::from_secs(60), candidate.hold()).await.unwrap();
    candidate.release().await;
    drop(candidate);
    assert!(!stale.await.unwrap());

    let server = server.lock().unwrap();
    assert_eq!(server.deletions, 0);
    assert_eq!(server.lease.spec.as_ref().unwrap().holder_identity, successor);
}
