use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;

use http::{Method, Request, Response, StatusCode};
use kube::client::Body;

use super::*;
use crate::protocol::{Attachment, RuntimeConfig};

/// An API without the namespace `nowhere`, and the paths of the pods that were created.
fn api() -> (kube::Client, Arc<Mutex<BTreeSet<String>>>) {
    let created = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&created);
    let service = tower::service_fn(move |request: Request<Body>| {
        let path = request.uri().path().to_string();
        let refused = path.contains("/nowhere/");
        let (status, answer) = match *request.method() {
            Method::GET => (
                StatusCode::NOT_FOUND,
                json!({"code": 404, "reason": "NotFound", "message": "no pod"}),
            ),
            Method::POST if refused => (
                StatusCode::NOT_FOUND,
                json!({"code": 404, "reason": "NotFound", "message": "no namespace"}),
            ),
            _ => (StatusCode::OK, json!({"metadata": {}})),
        };
        if *request.method() == Method::POST && !refused {
            seen.lock().insert(path);
        }
        let answer = Body::from(answer.to_string().into_bytes());
        std::future::ready(Ok::<_, Infallible>(
            Response::builder().status(status).body(answer).unwrap(),
        ))
    });
    (kube::Client::new(service, "default"), created)
}

fn lease(namespace: &str) -> Lease {
    Lease {
        serial: 1,
        attachment: Attachment::new(namespace, "eth0").unwrap(),
        addresses: vec![[10, 244, 1, 2].into()],
        netns: PathBuf::new(),
        pod: Some(PodRef {
            namespace: namespace.to_string(),
            name: "web".to_string(),
            uid: None,
        }),
        network: "svcnet".to_string(),
        runtime: RuntimeConfig::default(),
        unpinned: false,
    }
}

#[tokio::test]
async fn a_refused_pod_does_not_delay_others() {
    let (client, created) = api();
    let reporter = Reporter {
        client,
        node: "n1".to_string(),
        runtime: None,
        has_kubelet: false,
    };
    let (registrar, mut backoff) = (Registrar::default(), Backoff::default());
    let waiting = || -> Vec<String> {
        registrar
            .pending()
            .keys()
            .map(|key| key.namespace.clone())
            .collect()
    };
    registrar.register(&lease("nowhere"), None);
    registrar.register(&lease("shop"), None);
    let next = registrar.report_due(&reporter, &mut backoff).await;
    assert!(
        next.is_some_and(|next| next > Instant::now()),
        "the refused report is retried later"
    );
    assert_eq!(waiting(), ["nowhere"]);
    registrar.register(&lease("toys"), None);
    registrar.report_due(&reporter, &mut backoff).await;
    assert_eq!(waiting(), ["nowhere"]);
    assert_eq!(created.lock().len(), 2);
}
