//! Runs the kubelet's pod worker for a single pod, without a kubelet. This is the engine of `svcnet pod run`.
//!
//! The worker restarts the container with back-off, schedules its readiness checks, writes the status, and
//! terminates the pod. The caller's [`PodHost`] provides the network and the process. Unlike a kubelet, a
//! standalone pod:
//!
//! - fails if it cannot be connected or started the first time, so that the command can exit with the cause;
//! - is withdrawn from the API before its container is stopped: the API server does not wait for pods without
//!   a kubelet;
//! - writes no Events, and no status while it is being created.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, pod};
use svcnet_model::types::Pod;
use svcnet_runtime::{Change, Informers, Scope, WholeObject};
use svcnet_sync::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::api;
use super::clock::SteadyClock;
use super::driver::{Driver, LaunchedContainer, PodSnapshot};
use super::error::PodError;
use super::handler::Target;
use super::state::PodState;
use super::status_types::{ConditionReason, CurrentState, PodStatus, WaitingReason};
use super::transition::{PodEvent, REASON_BACK_OFF, StartError, StartedContainer};
use super::view::{PodView, Probe};
use super::worker::{AdoptedContainers, Worker};
use crate::container::Container;

/// Time between SIGTERM and SIGKILL.
pub const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Limit for stopping the container and releasing the network, after the pod was withdrawn.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The reason for operations that are skipped because the pod is terminating.
const TERMINATING: &str = "the pod is terminating";

/// The network and the single container of a standalone pod.
#[async_trait]
pub trait PodHost: Send + Sync + 'static {
    /// Sets up the network and returns the pod's addresses. Should give up once `stopping` is cancelled.
    async fn connect(&self, stopping: CancellationToken) -> anyhow::Result<Vec<IpAddr>>;

    /// Starts or restarts the container.
    fn start(&self) -> anyhow::Result<Arc<dyn Container>>;

    /// The readiness check, used if the container declares ports. The error becomes the message of the Ready
    /// condition.
    fn check_ready(&self) -> Result<(), String>;

    /// Called when the API server has accepted a status. An error terminates the pod.
    fn reported(&self, health: Health) -> anyhow::Result<()>;

    /// Removes the pod from the API, and waits until it receives no more traffic.
    async fn withdraw(&self);

    /// Releases everything else, after the container has exited. Also called if [`Self::connect`] failed.
    async fn release(&self) -> anyhow::Result<()>;
}

/// A summary of the pod's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Ready,
    NotReady,
    /// The container has exited and is waiting for its restart.
    BackingOff,
}

/// A standalone pod whose Pod object exists.
pub struct StandalonePod {
    pub client: kube::Client,
    /// The Pod object, with its UID and one container.
    pub object: WholeObject,
    /// The addresses of the node, the primary one first. May be empty.
    pub node_ips: Vec<IpAddr>,
    pub host: Arc<dyn PodHost>,
}

impl StandalonePod {
    /// Runs the pod until `shutdown`, a failure, or the deletion of its Pod object, then removes it.
    pub async fn run(self, shutdown: &CancellationToken) -> anyhow::Result<()> {
        let view = Arc::new(view_of(&self.object)?);
        let driver = Arc::new(StandaloneDriver {
            has_probe: view
                .spec
                .containers
                .iter()
                .any(|container| container.readiness_probe.is_some()),
            pod: self,
            stopping: shutdown.child_token(),
            started: Notify::new(),
            outdated: Notify::new(),
            inner: Mutex::default(),
        });

        let (views, receiver) = watch::channel(view.clone());
        let state = PodState::new(driver.now());
        let worker = Worker::new(driver.clone(), receiver, state, AdoptedContainers::new());

        let terminate = async {
            driver
                .stopping
                .run_until_cancelled(driver.wait_for_deletion(&view))
                .await;
            driver.stopping.cancel();
            driver.pod.host.withdraw().await;
            views.send_replace(Arc::new(PodView {
                deletion: Some(GRACE_PERIOD.as_secs()),
                ..(*view).clone()
            }));
            tokio::time::sleep(TERMINATION_TIMEOUT).await;
        };
        tokio::select! {
            // The worker only releases a network that it has begun to set up, so it must run first.
            biased;
            () = worker.run() => {}
            () = terminate => driver.fail(anyhow!(
                "pod {} did not terminate within {}s: `svcnet pod rm` removes what is left",
                view.key.name,
                TERMINATION_TIMEOUT.as_secs()
            )),
        }

        let failure = driver.inner.lock().failure.take();
        failure.map_or(Ok(()), Err)
    }
}

/// Builds the pod's view, with a readiness probe for containers that have ports. The probe represents
/// [`PodHost::check_ready`], and is not in the Pod object.
fn view_of(object: &WholeObject) -> anyhow::Result<PodView> {
    let mut view = PodView::of(object).context("read the Pod")?;
    for container in &mut view.spec.containers {
        container.readiness_probe = if container.ports.is_empty() {
            None
        } else {
            Some(Probe {
                period_seconds: 1,
                failure_threshold: 1,
                ..Probe::default()
            })
        };
    }

    Ok(view)
}

struct StandaloneDriver {
    pod: StandalonePod,
    has_probe: bool,
    stopping: CancellationToken,
    /// Notified when the container has started.
    started: Notify,
    /// Notified when the status has to be written again.
    outdated: Notify,
    inner: Mutex<DriverState>,
}

#[derive(Default)]
struct DriverState {
    clock: SteadyClock,
    /// The first fatal error.
    failure: Option<anyhow::Error>,
    /// The last readiness check of the current run.
    last_check: Option<Result<(), PodError>>,
    /// The last status that the API server accepted.
    reported: Option<Health>,
    /// The controllers have marked the node as lost and its pods as not ready. The pod must not contradict
    /// them.
    is_node_lost: bool,
}

impl StandaloneDriver {
    /// Terminates the pod, and keeps the first error for the caller.
    fn fail(&self, error: anyhow::Error) {
        self.inner.lock().failure.get_or_insert(error);
        self.stopping.cancel();
    }

    /// Watches the Pod and its Node until the Pod is deleted or replaced.
    async fn wait_for_deletion(&self, view: &PodView) {
        // Starting late skips the events of the pod's setup.
        self.started.notified().await;

        let informers = Informers::new(self.pod.client.clone(), None, self.stopping.child_token());
        let mut pods =
            informers.subscribe::<Pod>(named_scope(&view.key.name, Some(view.key.namespace.as_str())));
        let mut nodes = informers.subscribe::<Node>(named_scope(&view.spec.node_name, None));
        informers.start();

        loop {
            tokio::select! {
                Some(change) = pods.recv() => match current(&change).filter(|pod| is_live(pod, &view.uid)) {
                    Some(pod) => self.observe_pod(pod),
                    None => {
                        tracing::info!(object.name = view.key.name, "the Pod was deleted: stopping");
                        return;
                    }
                },
                Some(change) = nodes.recv() => self.observe_node(current(&change)),
                else => return,
            }
        }
    }

    /// Corrects the readiness if another client has changed it, as the controllers do for a lost node.
    fn observe_pod(&self, pod: &Pod) {
        let reported = self.inner.lock().reported;
        if reported.is_some_and(|health| (health == Health::Ready) != pod::is_ready(pod)) {
            self.outdated.notify_one();
        }
    }

    fn observe_node(&self, node: Option<&Node>) {
        let is_lost = node.and_then(node::readiness) == Some(ConditionStatus::Unknown);
        let was_lost = std::mem::replace(&mut self.inner.lock().is_node_lost, is_lost);
        if was_lost && !is_lost {
            self.outdated.notify_one();
        }
    }
}

#[async_trait]
impl Driver for StandaloneDriver {
    fn node_ips(&self) -> &[IpAddr] {
        &self.pod.node_ips
    }

    fn now(&self) -> Timestamp {
        self.inner.lock().clock.read(Timestamp::now(), Instant::now())
    }

    fn record_event(&self, _: &PodView, event: PodEvent) {
        if event.reason == REASON_BACK_OFF {
            tracing::info!("{}", event.message);
        } else {
            tracing::debug!(reason = event.reason, "{}", event.message);
        }
    }

    async fn connect(&self, _: PodSnapshot) -> Result<Vec<IpAddr>, PodError> {
        let connecting = self.pod.host.connect(self.stopping.clone());
        match self.stopping.run_until_cancelled(connecting).await {
            Some(Ok(addresses)) => return Ok(addresses),
            Some(Err(error)) if !self.stopping.is_cancelled() => self.fail(error),
            _ => {}
        }

        Err(PodError::new(TERMINATING))
    }

    /// A failure is returned to the caller instead of being retried.
    async fn disconnect(&self, _: PodSnapshot) -> Result<(), PodError> {
        if let Err(error) = self.pod.host.release().await {
            self.fail(error);
        }
        Ok(())
    }

    async fn start(&self, _: PodSnapshot, _: &str, attempt: u32) -> Result<LaunchedContainer, StartError> {
        if self.stopping.is_cancelled() {
            return Err(StartError::Failed(TERMINATING.to_string()));
        }

        let container = self.pod.host.start().map_err(|error| {
            let message = format!("{error:#}");
            if attempt == 0 {
                self.fail(error);
            } else {
                // The program was removed since the first start. Keep trying, as a kubelet does for a missing
                // image.
                tracing::warn!(error = message, "cannot restart the pod's process");
            }
            StartError::Failed(message)
        })?;

        self.inner.lock().last_check = None;
        self.started.notify_one();
        Ok(LaunchedContainer {
            container,
            started: StartedContainer::default(),
            events: Vec::new(),
        })
    }

    async fn probe(&self, _: &Target, _: &Probe) -> Result<(), PodError> {
        let result = self.pod.host.check_ready().map_err(PodError::new);
        self.inner.lock().last_check = Some(result.clone());
        result
    }

    async fn exited(&self, _: PodSnapshot, _: &str, code: i32) -> String {
        if !self.stopping.is_cancelled() {
            tracing::info!(code, "the pod's process exited");
        }
        format!("the process exited with status {code}")
    }

    fn prepare_status(&self, mut status: PodStatus) -> Option<PodStatus> {
        let inner = self.inner.lock();
        let state = status
            .container_statuses
            .first()
            .map(|container| &container.state);
        let is_running = matches!(state, Some(CurrentState::Running { .. }));

        // These states last only milliseconds, and are not worth a write.
        let is_transient = match state {
            Some(CurrentState::Waiting { reason, .. }) => *reason == WaitingReason::ContainerCreating,
            Some(CurrentState::Running { .. }) => self.has_probe && inner.last_check.is_none(),
            Some(CurrentState::Terminated(_)) | None => false,
        };
        if is_transient || inner.is_node_lost || self.stopping.is_cancelled() {
            return None;
        }

        if is_running && let Some(Err(message)) = &inner.last_check {
            set_unready_message(&mut status, &message.to_string());
        }

        if self.pod.node_ips.is_empty() {
            status.host = None;
        }

        Some(status)
    }

    async fn write_status(&self, view: &PodView, status: &PodStatus) -> Result<(), kube::Error> {
        api::write_status(&self.pod.client, view, status).await?;

        let health = health_of(status);
        self.inner.lock().reported = Some(health);
        // The host may already have released the pod.
        if !self.stopping.is_cancelled()
            && let Err(error) = self.pod.host.reported(health)
        {
            self.fail(error);
        }

        Ok(())
    }

    async fn status_outdated(&self) {
        self.outdated.notified().await;
    }

    /// [`PodHost::withdraw`] has deleted the object.
    async fn remove(&self, _: PodSnapshot, _: Option<PodStatus>) -> Result<(), PodError> {
        Ok(())
    }
}

/// Replaces the message of the conditions that are false because the container is not ready.
fn set_unready_message(status: &mut PodStatus, message: &str) {
    for condition in &mut status.conditions {
        if condition.reason == Some(ConditionReason::ContainersNotReady) {
            condition.message = Some(message.to_string());
        }
    }
}

fn named_scope(name: &str, namespace: Option<&str>) -> Scope {
    Scope {
        namespace: namespace.map(str::to_string),
        fields: Some(format!("metadata.name={name}")),
        ..Scope::default()
    }
}

fn health_of(status: &PodStatus) -> Health {
    match status.container_statuses.first() {
        Some(container) if container.ready => Health::Ready,
        Some(container) if matches!(container.state, CurrentState::Running { .. }) => Health::NotReady,
        _ => Health::BackingOff,
    }
}

fn is_live(pod: &Pod, uid: &str) -> bool {
    pod.metadata.uid.as_deref() == Some(uid) && pod.metadata.deletion_timestamp.is_none()
}

/// The object of a watch that selects a single one. `None` if it is deleted.
fn current<K>(change: &Change<K>) -> Option<&K> {
    match change {
        Change::Reset(all) => all.first().map(AsRef::as_ref),
        Change::Apply(object) => Some(object),
        Change::Delete(_) => None,
    }
}
