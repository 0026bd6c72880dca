//! The interface for the side effects of a pod's worker. The worker decides what happens and when; its driver
//! does it.
//!
//! [`super::node_driver`] runs the sandboxed containers of a lab's node, and [`super::standalone`] the
//! process of `svcnet pod run`.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use jiff::Timestamp;

use super::error::PodError;
use super::handler::Target;
use super::sources::PodSources;
use super::state::PodState;
use super::status_types::PodStatus;
use super::transition::{PodEvent, StartError, StartedContainer};
use super::view::{PodView, Probe};
use crate::container::Container;

/// The pod at the time an operation begins.
pub(crate) struct PodSnapshot {
    pub(crate) view: Arc<PodView>,
    pub(crate) sources: PodSources,
    pub(crate) addresses: Vec<IpAddr>,
}

/// A container that was just started.
pub(crate) struct LaunchedContainer {
    pub(crate) container: Arc<dyn Container>,
    pub(crate) started: StartedContainer,
    /// Events that precede `Started`.
    pub(crate) events: Vec<PodEvent>,
}

/// The worker retries failed operations with back-off. The default methods suit a pod without volumes and
/// stored state.
#[async_trait]
pub(crate) trait Driver: Send + Sync + 'static {
    /// The addresses of the node, the primary one first.
    fn node_ips(&self) -> &[IpAddr];

    /// The clock of the pod's deadlines and status.
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    /// Watches the ConfigMaps and Secrets that the pod uses.
    fn watch_sources(&self, _view: &PodView) -> PodSources {
        PodSources::default()
    }

    /// Stores the state for the next process.
    fn save(&self, _state: &PodState) {}

    fn record_event(&self, view: &PodView, event: PodEvent);

    /// Creates the volumes, or updates their files. Returns when the first token has to be renewed.
    async fn write_volumes(&self, _pod: PodSnapshot) -> Result<Option<Timestamp>, PodError> {
        Ok(None)
    }

    /// Sets up the pod's network and returns its addresses.
    async fn connect(&self, pod: PodSnapshot) -> Result<Vec<IpAddr>, PodError>;

    async fn disconnect(&self, pod: PodSnapshot) -> Result<(), PodError>;

    /// Starts a container. `attempt` is its restart count.
    async fn start(
        &self,
        pod: PodSnapshot,
        name: &str,
        attempt: u32,
    ) -> Result<LaunchedContainer, StartError>;

    /// Called for each container that the worker supervises, including those of an earlier process.
    fn register(&self, _name: &str, _container: &Arc<dyn Container>) {}

    async fn probe(&self, target: &Target, probe: &Probe) -> Result<(), PodError>;

    /// Called when a container has exited. Returns its termination message.
    async fn exited(&self, pod: PodSnapshot, name: &str, code: i32) -> String;

    /// Adapts the status before it is written. `None` withholds it.
    fn prepare_status(&self, status: PodStatus) -> Option<PodStatus> {
        Some(status)
    }

    async fn write_status(&self, view: &PodView, status: &PodStatus) -> Result<(), kube::Error>;

    /// Completes when the status has to be written again, although it has not changed.
    async fn status_outdated(&self) {
        std::future::pending().await
    }

    /// Deletes the pod, as its final operation. `final_status` is a status that the API server does not have
    /// yet.
    async fn remove(&self, pod: PodSnapshot, final_status: Option<PodStatus>) -> Result<(), PodError>;
}
