//! The directories of `local-path` volumes on this node.
//!
//! A directory is created when a pod of this node refers to its claim. The node announces this with
//! [`ROLE_VOLUMES`](svcnet_model::wellknown::ROLE_VOLUMES), so that the provisioner makes the kubelet wait
//! for the directory instead of creating it with the wrong mode. A directory that has existed is never created
//! again, so its pod waits for its disk. `parent` and `trash` describe the files.

mod api;
pub mod command;
mod description;
mod directory;
mod expiry;
mod host;
mod inventory;
mod parent;
mod queue;
mod record;
mod release;
mod requests;
mod space;
mod storage_path;
#[cfg(test)]
mod tests;
mod trash;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;
use svcnet_agent_api::Routes;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::task::spawn_blocking;
use svcnet_runtime::{Change, Context, Index, Scope, foreign, reason, ticks};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use self::api::Backing;
pub use self::directory::{Access, Prepared, prepare, start_empty};
use self::host::Host;
pub use self::inventory::{
    Absent, Inventory, Stored, is_in_trash, mark_restored, record_policy, remove, unregister,
};
pub use self::parent::is_metadata;
use self::queue::Queue;
pub use self::record::{Origin, RECORD_FILE, Record, directories, location};
pub use self::storage_path::{InvalidStoragePath, StoragePath};

const RELEASE_INTERVAL: Duration = Duration::from_secs(60);
/// The delay of the first check after a volume is adopted or restored. The command writes the objects later,
/// so further checks follow, at delays that double up to [`RELEASE_INTERVAL`].
const FOLLOW_UP_DELAY_MIN: Duration = Duration::from_secs(1);

/// A claim of a pod on this node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PodClaim {
    pod: ObjectKey,
    pod_uid: String,
    claim: String,
    /// Whether the claim belongs to a generic ephemeral volume, so that the pod must control it.
    is_ephemeral: bool,
}

/// Creates and deletes the directories of this node's volumes.
pub struct VolumeDirectories {
    host: Host,
    started: Instant,
    routes: Option<Routes>,
    pods: Option<mpsc::Receiver<Change<Pod>>>,
    is_in_lab: bool,
}

impl VolumeDirectories {
    /// Without [`Self::watching`], it only corrects and deletes existing directories.
    pub fn new(context: &Context) -> Self {
        Self {
            host: Host::new(context),
            started: Instant::now(),
            routes: None,
            pods: None,
            is_in_lab: false,
        }
    }

    /// Subscribes to Pods. The scope must include those of this node.
    #[must_use]
    pub fn watching(mut self, pods: Scope) -> Self {
        self.pods = Some(self.host.context.informers.subscribe(pods));
        self
    }

    /// Only records new directories. A lab's kubelet creates them, confined to the node's own root.
    #[must_use]
    pub fn in_lab(mut self) -> Self {
        self.is_in_lab = true;
        self
    }

    /// Sets how long released volumes stay in the trash. `kubelet_configuration` returns the
    /// KubeletConfiguration for a data directory, whose eviction thresholds the trash stays clear of.
    #[must_use]
    pub fn with_trash(
        mut self,
        retention: Duration,
        kubelet_configuration: fn(&Path) -> Option<Value>,
    ) -> Self {
        self.host.retention = retention;
        self.host.kubelet_configuration = kubelet_configuration;
        self
    }

    /// Serves the requests of `svcnet volume`.
    #[must_use]
    pub fn serving(mut self, routes: &Routes) -> Self {
        self.routes = Some(routes.clone());
        self
    }

    /// Runs until shutdown.
    pub async fn run(mut self) -> Result<(), Infallible> {
        // Without its root, a lab's node would take the machine's volumes for its own.
        if self.is_in_lab
            && let Err(error) =
                tokio::fs::create_dir_all(self.host.context.data_dir.join(record::LAB_ROOT)).await
        {
            tracing::warn!(%error, "cannot create the root directory of the node");
        }
        if let Some(routes) = &self.routes {
            requests::serve(&self.host, routes);
        }

        let pods = self.pods.take();
        let (sender, pod_claims) = watch::channel(BTreeSet::new());
        let (events, event_writer) = Recorder::new("svcnet-volumes");
        let context = &self.host.context;

        let work = async {
            tokio::join!(
                watch_pods(pods, &context.node_name, &sender),
                self.run_preparation(pod_claims, &events),
                self.run_checks(),
                expiry::run(&self.host),
                event_writer.write(context.client.clone(), Some(context.node_name.clone())),
            )
        };
        context.shutdown.run_until_cancelled(work).await;
        Ok(())
    }

    async fn run_preparation(&self, mut pod_claims: watch::Receiver<BTreeSet<PodClaim>>, events: &Recorder) {
        if !self.is_in_lab {
            let data_dir = self.host.context.data_dir.clone();
            if let Ok(Err(error)) = spawn_blocking(move || directory::correct_existing(&data_dir)).await {
                tracing::warn!(
                    reason = reason(&*error),
                    "cannot prepare the existing volume directories"
                );
            }
        }

        // Another Kubernetes has no built-in provisioner, and does not let the agent read claims.
        _ = pod_claims.wait_for(|pod_claims| !pod_claims.is_empty()).await;
        let mut backoff = Backoff::default();
        loop {
            match foreign::query_is_foreign(&self.host.context.client).await {
                Ok(true) => return,
                Ok(false) => break,
                Err(_) => tokio::time::sleep(backoff.next_jittered_delay()).await,
            }
        }

        self.prepare_all(pod_claims, events).await;
    }

    async fn prepare_all(&self, mut pod_claims: watch::Receiver<BTreeSet<PodClaim>>, events: &Recorder) {
        let mut queue = Queue::default();
        let mut failures = Backoff::default();
        queue.update(&pod_claims.borrow_and_update());

        loop {
            for pod_claim in queue.due_batch(Instant::now()) {
                match self.prepare_claim(&pod_claim, events).await {
                    Ok(true) => queue.finish(pod_claim),
                    Ok(false) => queue.postpone(&pod_claim, Instant::now()),
                    Err(error) => {
                        queue.postpone(&pod_claim, Instant::now());

                        let reason = reason(&*error);
                        if failures.should_log(&reason) {
                            tracing::warn!(
                                object.ns = %pod_claim.pod.namespace,
                                object.name = %pod_claim.claim,
                                reason,
                                "cannot prepare the directory of a claim, retrying"
                            );
                        }
                    }
                }
            }

            let now = Instant::now();
            let next = queue.next_time(now);
            if next.is_none() && failures.reset() {
                tracing::info!("the directories of all claims are prepared");
            }

            tokio::select! {
                biased;
                Ok(()) = pod_claims.changed() => queue.update(&pod_claims.borrow_and_update()),
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
                else => return,
            }
        }
    }

    /// Returns false while the claim has no volume.
    async fn prepare_claim(&self, pod_claim: &PodClaim, events: &Recorder) -> anyhow::Result<bool> {
        let claim = ObjectKey::new(pod_claim.pod.namespace.as_str(), pod_claim.claim.as_str());
        let owner_uid = if pod_claim.is_ephemeral {
            Some(pod_claim.pod_uid.as_str())
        } else {
            None
        };

        let context = &self.host.context;
        let needed = match api::backing(&context.client, &context.node_name, &claim, owner_uid).await? {
            Backing::Pending => return Ok(false),
            Backing::Other => return Ok(true),
            Backing::Directory(needed) => needed,
        };

        self.host.identify().await?;
        let data_dir = context.data_dir.clone();
        if self.is_in_lab {
            return spawn_blocking(move || directory::describe(&data_dir, &needed)).await?;
        }

        let observed = needed.observed.clone();
        let is_new = observed.is_new(Timestamp::now(), self.started.elapsed().try_into()?);
        let parent = needed.path.parent().unwrap_or(&needed.path).display().to_string();
        let pod = reference::<Pod>(&pod_claim.pod, pod_claim.pod_uid.as_str());
        let access = match spawn_blocking(move || directory::provide(&data_dir, &needed, is_new)).await? {
            Ok(access) => access,
            Err(error) => {
                events.warning(pod, "FailedMount", format!("claim {claim}: {error:#}"));
                return Err(error);
            }
        };

        api::confirm_directory(&context.client, &observed).await;

        if access == Access::OtherUsers {
            let message = format!(
                "other users of the node can access the volume of claim {claim}: {parent} has another owner \
                 or other uses, so svcnet does not make it private. Run `chown root` and `chmod 700` on it, \
                 or set --default-local-storage-path to a directory only for volumes"
            );
            tracing::warn!("{message}");
            events.warning(pod, "VolumeNotPrivate", message);
        }

        Ok(true)
    }

    async fn run_checks(&self) {
        const FAILURE: &str = "cannot check the directories of volumes, retrying";
        let mut interval = ticks::after_each(RELEASE_INTERVAL);
        let mut follow_up = RELEASE_INTERVAL;
        let mut failures = Backoff::default();
        loop {
            let errors = match release::check_all(&self.host).await {
                Ok(errors) => errors,
                Err(error) => {
                    tokio::time::sleep(failures.failed_quietly(FAILURE, &reason(&*error))).await;
                    continue;
                }
            };

            if errors.is_empty() && failures.reset() {
                tracing::info!("the directories of all volumes are checked");
            }
            for error in errors {
                failures.failed(FAILURE, &reason(&*error));
            }

            loop {
                tokio::select! {
                    _ = interval.tick() => break,
                    () = self.host.volume_recovered.notified() => follow_up = FOLLOW_UP_DELAY_MIN,
                    () = tokio::time::sleep(follow_up), if follow_up < RELEASE_INTERVAL => {
                        follow_up *= 2;
                        break;
                    }
                }
            }
        }
    }
}

async fn watch_pods(
    pods: Option<mpsc::Receiver<Change<Pod>>>,
    node: &str,
    pod_claims: &watch::Sender<BTreeSet<PodClaim>>,
) {
    let Some(mut pods) = pods else { return };
    let mut index = Index::default();
    while let Some(change) = pods.recv().await {
        if !index.take(change, |pod| claims_of(pod, node)).is_empty() {
            let all = index
                .iter()
                .flat_map(|(_, pod_claims)| pod_claims.iter().cloned());
            pod_claims.send_replace(all.collect());
        }
    }
}

/// The claims of an unfinished pod on this node; `None` if there are none.
fn claims_of(pod: &Pod, node: &str) -> Option<Vec<PodClaim>> {
    if pod::node_name(pod) != Some(node) || pod::has_finished(pod) {
        return None;
    }

    let named = pod::claims(pod).map(|claim| (claim.to_string(), false));
    let ephemeral = pod::ephemeral_claims(pod).map(|claim| (claim, true));

    let mut pod_claims = Vec::new();
    for (claim, is_ephemeral) in named.chain(ephemeral) {
        pod_claims.push(PodClaim {
            pod: ObjectKey::of(&pod.metadata),
            pod_uid: pod.metadata.uid.clone().unwrap_or_default(),
            claim,
            is_ephemeral,
        });
    }

    if pod_claims.is_empty() {
        None
    } else {
        Some(pod_claims)
    }
}
