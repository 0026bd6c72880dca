//! Serves the subscribers of pods from the scheduler's watch, so that each change is sent and decoded once.

use std::any::TypeId;
use std::sync::Arc;

use svcnet_model::types::{Pod, PodWithRequests};
use tokio::sync::mpsc;

use super::{Change, Informers, Scope};

type Senders = Vec<mpsc::Sender<Change<Pod>>>;

impl Informers {
    /// Does nothing unless both types have subscribers for all pods.
    pub(super) fn share_pod_watch(&self) {
        let Some(senders) = self.take_pod_senders() else {
            return;
        };

        let changes = self.subscribe(Scope::default());
        let shutdown = self.shutdown.clone();
        crate::task::spawn(shutdown.run_until_cancelled_owned(forward(changes, senders)));
    }

    fn take_pod_senders(&self) -> Option<Senders> {
        let mut subscriptions = self.subscriptions();
        if !subscriptions.contains_key(&(TypeId::of::<PodWithRequests>(), Scope::default())) {
            return None;
        }

        let subscription = subscriptions.remove(&(TypeId::of::<Pod>(), Scope::default()))?;
        subscription.senders.downcast().ok().map(|senders| *senders)
    }
}

async fn forward(mut changes: mpsc::Receiver<Change<PodWithRequests>>, senders: Senders) {
    while let Some(change) = changes.recv().await {
        let change = match change {
            Change::Reset(pods) => Change::Reset(pods.into_iter().map(into_pod).collect()),
            Change::Apply(pod) => Change::Apply(into_pod(pod)),
            Change::Delete(pod) => Change::Delete(into_pod(pod)),
        };
        for sender in &senders {
            // Fails if the role has stopped.
            _ = sender.send(change.clone()).await;
        }
    }
}

fn into_pod(watched: Arc<PodWithRequests>) -> Arc<Pod> {
    match Arc::try_unwrap(watched) {
        Ok(watched) => Arc::new(watched.pod),
        Err(shared) => Arc::new(shared.pod.clone()),
    }
}
