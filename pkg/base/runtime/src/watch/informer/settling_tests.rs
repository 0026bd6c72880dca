use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::client::Body;
use serde_json::{Value, json};
use svcnet_model::read::endpoint_slice;
use tokio::time::{sleep, timeout};

use super::*;

/// An agent that watches one slice. Each request to its API gets the next queued response.
struct Agent {
    responses: mpsc::UnboundedSender<String>,
    changes: mpsc::Receiver<Change<EndpointSlice>>,
    renewals: LeaseRenewals,
    _journal: tempfile::TempDir,
}

fn slice(ready: bool) -> Value {
    json!({
        "metadata": {"namespace": "ns", "name": "web", "resourceVersion": "1"},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.1.5"], "nodeName": "n2", "conditions": {"ready": ready}}],
    })
}

impl Agent {
    /// Starts with a ready endpoint and a renewed Lease.
    async fn start() -> Self {
        let (responses, queue) = mpsc::unbounded_channel::<String>();
        let queue = Arc::new(tokio::sync::Mutex::new(queue));
        let server = tower::service_fn(move |_: http::Request<Body>| {
            let queue = queue.clone();
            async move {
                let text = queue.lock().await.recv().await.unwrap_or_default();
                Ok::<_, Infallible>(http::Response::new(Body::from(text.into_bytes())))
            }
        });

        let journal = tempfile::tempdir().unwrap();
        let client = kube::Client::new(server, "ns");
        let informers = Informers::new(client, Some(journal.path().into()), CancellationToken::new());
        let mut agent = Self {
            responses,
            changes: informers.subscribe(Scope::default()),
            renewals: informers.lease_renewals(),
            _journal: journal,
        };
        informers.start();

        agent.list(true);
        assert_eq!(agent.delivered_within(1).await, [true]);
        agent.renewals.renewed();
        agent
    }

    fn list(&self, ready: bool) {
        let list = json!({"metadata": {"resourceVersion": "1"}, "items": [slice(ready)]});
        self.responses.send(list.to_string()).unwrap();
    }

    fn event(&self, type_: &str, object: &Value) {
        let event = json!({"type": type_, "object": object});
        self.responses.send(format!("{event}\n")).unwrap();
    }

    async fn outage(&self) {
        sleep(Duration::from_secs(25)).await;
        self.renewals.renewed();
    }

    /// The readiness of the endpoint in each change that the roles receive.
    async fn delivered_within(&mut self, seconds: u64) -> Vec<bool> {
        let mut delivered = Vec::new();
        let receive = async {
            while let Some(change) = self.changes.recv().await {
                let slice = match &change {
                    Change::Reset(slices) => &slices[0],
                    Change::Apply(slice) | Change::Delete(slice) => slice,
                };
                delivered.extend(endpoint_slice::endpoints(slice).map(|endpoint| endpoint.ready));
            }
        };
        _ = timeout(Duration::from_secs(seconds), receive).await;
        delivered
    }
}

#[tokio::test(start_paused = true)]
async fn endpoints_that_are_restored_after_an_outage_never_appear_unready() {
    let mut agent = Agent::start().await;
    agent.outage().await;
    agent.event("MODIFIED", &slice(false));
    assert!(agent.delivered_within(5).await.is_empty());

    agent.event("MODIFIED", &slice(true));
    assert_eq!(agent.delivered_within(60).await, [true]);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_stays_unready_is_delivered_late_also_from_a_list() {
    let mut agent = Agent::start().await;
    agent.outage().await;
    agent.event(
        "ERROR",
        &json!({"kind": "Status", "status": "Failure", "code": 410}),
    );
    agent.list(false);
    assert_eq!(agent.delivered_within(5).await, [true]);
    assert_eq!(agent.delivered_within(60).await, [false]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_delayed_without_an_outage() {
    let mut agent = Agent::start().await;
    agent.event("MODIFIED", &slice(false));
    assert_eq!(agent.delivered_within(1).await, [false]);
}
