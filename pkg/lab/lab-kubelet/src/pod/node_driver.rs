//! The driver of the pods that a lab's kubelet runs: sandboxed containers, with volumes, Events and stored
//! state.

use std::hash::{DefaultHasher, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use tokio::sync::watch;

use super::api;
use super::driver::{Driver, LaunchedContainer, PodSnapshot};
use super::entry::PodEntry;
use super::error::PodError;
use super::executor::Executor;
use super::files::{read_json, replace};
use super::handler::Target;
use super::shared::Shared;
use super::sources::PodSources;
use super::state::PodState;
use super::status_types::PodStatus;
use super::transition::{PodEvent, StartError, StartedContainer};
use super::view::{PodView, Probe};
use super::worker::{AdoptedContainers, Worker};
use crate::container::Container;

struct NodeDriver {
    shared: Arc<Shared>,
    entry: Arc<PodEntry>,
    /// Hash of the state on disk.
    saved: AtomicU64,
}

/// Creates the worker of a pod on this node. It resumes from the stored state, if there is one.
pub(crate) fn worker(
    shared: Arc<Shared>,
    entry: Arc<PodEntry>,
    views: watch::Receiver<Arc<PodView>>,
    adopted: AdoptedContainers,
) -> Worker {
    let now = Timestamp::now();
    let state = match read_json::<PodState>(&entry.files.state()) {
        None => PodState::new(now),
        Some(mut state) => {
            let ids = adopted
                .iter()
                .map(|(name, container)| (name.clone(), container.id()))
                .collect();
            state.resume(&views.borrow(), &ids, entry.has_network(), now);
            state
        }
    };

    let driver = NodeDriver {
        shared,
        entry,
        saved: AtomicU64::new(0),
    };
    Worker::new(Arc::new(driver), views, state, adopted)
}

impl NodeDriver {
    fn executor(&self, pod: PodSnapshot) -> Executor {
        Executor {
            shared: self.shared.clone(),
            view: pod.view,
            files: self.entry.files.clone(),
            sources: pod.sources,
            addresses: pod.addresses,
        }
    }
}

#[async_trait]
impl Driver for NodeDriver {
    fn node_ips(&self) -> &[IpAddr] {
        &self.shared.config.node_ips
    }

    fn watch_sources(&self, view: &PodView) -> PodSources {
        self.shared
            .sources
            .of_pod(&view.key.namespace, view.spec.sources())
    }

    fn save(&self, state: &PodState) {
        let Ok(text) = serde_json::to_vec(state) else {
            return;
        };

        let mut hasher = DefaultHasher::new();
        hasher.write(&text);
        let hash = hasher.finish();
        let previous = self.saved.swap(hash, Ordering::Relaxed);
        if previous == hash {
            return;
        }

        if let Err(error) = replace(&self.entry.files.state(), &text) {
            tracing::warn!(
                %error,
                "cannot store the state of a pod: it will be restarted if the agent restarts"
            );
        }
    }

    fn record_event(&self, view: &PodView, event: PodEvent) {
        self.shared.report(view, event);
    }

    async fn write_volumes(&self, pod: PodSnapshot) -> Result<Option<Timestamp>, PodError> {
        self.executor(pod).write_volumes().await
    }

    async fn connect(&self, pod: PodSnapshot) -> Result<Vec<IpAddr>, PodError> {
        self.executor(pod).connect().await
    }

    async fn disconnect(&self, pod: PodSnapshot) -> Result<(), PodError> {
        self.executor(pod).disconnect().await
    }

    async fn start(
        &self,
        pod: PodSnapshot,
        name: &str,
        attempt: u32,
    ) -> Result<LaunchedContainer, StartError> {
        let program = self.executor(pod).start(name.to_string(), attempt).await?;
        let image = if program.is_skipped {
            PodEvent::warning(name, "StandInSkipped", program.note)
        } else {
            PodEvent::normal(name, "Pulled", program.note)
        };

        Ok(LaunchedContainer {
            started: StartedContainer {
                id: program.container.id(),
                image_id: program.image_id,
            },
            container: program.container,
            events: vec![
                image,
                PodEvent::normal(name, "Created", format!("Created container: {name}")),
            ],
        })
    }

    fn register(&self, name: &str, container: &Arc<dyn Container>) {
        self.entry.set_container(name, container.clone());
    }

    async fn probe(&self, target: &Target, probe: &Probe) -> Result<(), PodError> {
        let timeout = Duration::from_secs(probe.timeout_seconds.max(1).into());
        target.handle(&probe.handler, Some(timeout)).await
    }

    async fn exited(&self, pod: PodSnapshot, name: &str, code: i32) -> String {
        self.executor(pod).termination_message(name, code).await
    }

    async fn write_status(&self, view: &PodView, status: &PodStatus) -> Result<(), kube::Error> {
        api::write_status(&self.shared.client, view, status).await
    }

    async fn remove(&self, pod: PodSnapshot, final_status: Option<PodStatus>) -> Result<(), PodError> {
        self.executor(pod).remove(final_status).await
    }
}
