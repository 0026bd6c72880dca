//! The lifecycle of a pod: set up in order, maintained, removed in reverse order.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use nix::sys::signal::Signal;
use svcnet_api::read::{node, pod};
use svcnet_api::types::Pod;
use svcnet_lab_kubelet::cni::{self, CniError};
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::{Change, Informers, Scope};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::cleanup_record::{CleanupRecord, Stage};
use super::object::{self, Readiness, Status};
use super::output::PodLogs;
use super::program::Program;
use super::spec::PodSpec;
use super::teardown;
pub use crate::compat::pod_supervisor::*;
use crate::exec::resolv_conf_of;
use crate::process::{self, ProcessId};

/// How long to wait for an agent that is starting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);
const AGENT_RETRY: Duration = Duration::from_millis(20);
/// Interval between readiness checks.
const POLL_UNREADY: Duration = Duration::from_millis(5);
const POLL_READY: Duration = Duration::from_millis(500);
/// Delay before resending a status that the server did not accept.
const REPORT_RETRY: Duration = Duration::from_millis(500);
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs a pod until `shutdown`, or until its Pod object is deleted, then removes it.
pub async fn run(spec: PodSpec, client: kube::Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    if let Some(left) = CleanupRecord::read(&spec.run_dir, &spec.netns)? {
        if left.supervisor.is_alive() {
            bail!(
                "pod {} is already running (process {}); `svcnet pod rm` or `svcnet lab pod rm` stops it",
                left.pod,
                left.supervisor.pid
            );
        }
        tracing::info!(object.name = left.pod, "cleaning up after a killed supervisor");
        teardown::remove(&left, &spec.run_dir, Some(&client)).await?;
    }
    let netns = match NetNs::create(&spec.netns) {
        Err(netns::Error::Exists(name)) => {
            bail!(
                "the network namespace {name} exists and does not belong to a pod of svcnet; choose another with --netns"
            )
        }
        created => created?,
    };
    let mut record = CleanupRecord {
        supervisor: ProcessId::this().unwrap_or(ProcessId { pid: 0, started: 0 }),
        netns: spec.netns.clone(),
        pod: spec.name.clone(),
        namespace: spec.namespace.clone(),
        uid: None,
        container_id: format!("{:032x}", rand::random::<u128>()),
        address: None,
        stage: Stage::Starting,
    };
    let lived = tokio::select! {
        lived = live(&spec, &client, &netns, &mut record, &shutdown) => lived,
        () = shutdown.cancelled() => Ok(()),
    };
    drop(netns);
    let removed = teardown::remove(&record, &spec.run_dir, Some(&client)).await;
    lived.and(removed)
}

/// Stops a pod through its supervisor, or cleans up after a supervisor that was killed.
pub async fn remove(
    pod: &str,
    netns: &str,
    run_dir: &Path,
    client: Option<&kube::Client>,
) -> anyhow::Result<()> {
    let record =
        CleanupRecord::read(run_dir, netns)?.with_context(|| format!("no pod {pod} on this node"))?;
    let supervisor = [record.supervisor];
    let ended =
        tokio::task::spawn_blocking(move || process::stop(&supervisor, Signal::SIGTERM, STOP_TIMEOUT)).await;
    ended.unwrap_or(Ok(()))?;
    match CleanupRecord::read(run_dir, netns)? {
        None => Ok(()),
        Some(left) => teardown::remove(&left, run_dir, client).await,
    }
}

/// Sets the pod up and maintains it until its Pod object is deleted.
async fn live(
    spec: &PodSpec,
    client: &kube::Client,
    netns: &NetNs,
    record: &mut CleanupRecord,
    shutdown: &CancellationToken,
) -> anyhow::Result<()> {
    record.write(&spec.run_dir)?;
    cni::prepare(netns).with_context(|| format!("prepare {}", spec.netns))?;
    let pods = Api::<Pod>::namespaced(client.clone(), &spec.namespace);
    let uid = create(client, &pods, spec).await?;
    record.uid = Some(uid.clone());
    record.write(&spec.run_dir)?;
    connect(spec, record).await?;
    record.write(&spec.run_dir)?;
    let program = Program::start(spec, PodLogs::new(&spec.run_dir, &uid)?)?;
    // Watches end with the pod, because one process can run several (in tests).
    let informers = Informers::new(client.clone(), None, shutdown.child_token());
    let own = |name: &str, namespace: Option<&str>| Scope {
        namespace: namespace.map(str::to_string),
        fields: Some(format!("metadata.name={name}")),
        ..Scope::default()
    };
    let mut running = Running {
        spec,
        pods,
        uid,
        record,
        program,
        pod_changes: informers.subscribe::<Pod>(own(&spec.name, Some(&spec.namespace))),
        node_changes: informers.subscribe::<Node>(own(&spec.node, None)),
        node_is_lost: false,
        reported: None,
    };
    informers.start();
    running.until_deleted().await
}

/// Creates the Pod object and returns its uid. Replaces an existing one on this node: its supervisor and cleanup record are
/// gone, for example after a reboot.
async fn create(client: &kube::Client, pods: &Api<Pod>, spec: &PodSpec) -> anyhow::Result<String> {
    let (namespace, name) = (&spec.namespace, &spec.name);
    let failed = || format!("create the Pod {namespace}/{name}");
    for last in [false, true] {
        let conflict = match svcnet_runtime::create::<Pod>(client, object::pod(spec)).await {
            Ok(made) => return Ok(made.uid.unwrap_or_default()),
            Err(kube::Error::Api(status)) if status.code == 409 && !last => kube::Error::Api(status),
            Err(error) => return Err(error).with_context(failed),
        };
        let Some(there) = pods.get_opt(name).await.with_context(failed)? else {
            continue;
        };
        let node = there.spec.and_then(|spec| spec.node_name).unwrap_or_default();
        if node != spec.node {
            bail!(
                "a Pod {namespace}/{name} exists already, on node {node}; delete it first: kubectl delete pod -n {namespace} {name}"
            );
        }
        tracing::info!(object.name = spec.name, reason = %conflict, "replacing a Pod whose supervisor has exited");
        pods.delete(name, &DeleteParams::default().grace_period(0))
            .await
            .with_context(failed)?;
    }
    unreachable!("the second try returns")
}

/// Calls CNI ADD, waits for an agent that is still starting, and writes the pod's `resolv.conf`.
async fn connect(spec: &PodSpec, record: &mut CleanupRecord) -> anyhow::Result<()> {
    let begun = tokio::time::Instant::now();
    let added = loop {
        let (of, run_dir) = (record.attachment(), spec.run_dir.clone());
        let tried = tokio::task::spawn_blocking(move || cni::add(&of, &run_dir)).await;
        match tried.unwrap_or_else(|panic| Err(CniError::Run(io::Error::other(panic)))) {
            Ok(added) => break added,
            Err(error) if error.is_passing() && begun.elapsed() < AGENT_TIMEOUT => {
                tracing::debug!(%error, "waiting for the agent");
                tokio::time::sleep(AGENT_RETRY).await;
            }
            Err(error) => {
                let node = &spec.node;
                return Err(error).with_context(|| {
                    format!(
                        "connect the pod to the network of node {node} (is `svcnet agent` running there?)"
                    )
                });
            }
        }
    };
    record.address = added.addresses().first().copied();
    if let Some(text) = added.resolv_conf() {
        let path = resolv_conf_of(&spec.netns);
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
            std::fs::write(&path, &text)
        };
        write().with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// A pod that is set up.
struct Running<'a> {
    spec: &'a PodSpec,
    pods: Api<Pod>,
    uid: String,
    record: &'a mut CleanupRecord,
    program: Program,
    pod_changes: mpsc::Receiver<Change<Pod>>,
    node_changes: mpsc::Receiver<Change<Node>>,
    /// The controllers have marked the node as lost and its pods as not ready: do not contradict them.
    node_is_lost: bool,
    /// The last status that the server accepted.
    reported: Option<Status>,
}

impl Running<'_> {
    async fn until_deleted(&mut self) -> anyhow::Result<()> {
        loop {
            self.program.update();
            let pause = self.report().await?;
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.program.event() => {}
                Some(change) = self.pod_changes.recv() => {
                    if self.pod_is_deleted(&change) {
                        tracing::info!(object.name = self.spec.name, "the Pod was deleted: stopping");
                        return Ok(());
                    }
                }
                Some(change) = self.node_changes.recv() => self.update_node(&change),
            }
        }
    }

    /// Reports a changed status and returns the time until the next check.
    async fn report(&mut self) -> anyhow::Result<Duration> {
        let status = self.program.status();
        let pause = match status.readiness {
            Readiness::Ready => POLL_READY,
            Readiness::NotListening(_) => POLL_UNREADY,
            Readiness::NotRunning => POLL_READY,
        };
        if self.node_is_lost || self.reported.as_ref() == Some(&status) {
            return Ok(pause);
        }
        let patch = Patch::Merge(object::status_patch(self.spec, &status));
        let params = PatchParams::default();
        match self.pods.patch_status(&self.spec.name, &params, &patch).await {
            Ok(_) => {
                let stage = match &status.readiness {
                    Readiness::Ready => Stage::Ready,
                    Readiness::NotRunning => Stage::Waiting,
                    Readiness::NotListening(_) => match self.record.stage {
                        Stage::Starting => Stage::Starting,
                        _ => Stage::NotReady,
                    },
                };
                if stage != self.record.stage {
                    self.record.stage = stage;
                    self.record.write(&self.spec.run_dir)?;
                    tracing::info!(object.name = self.spec.name, stage = ?stage, "the pod changed");
                }
                self.reported = Some(status);
                Ok(pause)
            }
            Err(error) => {
                tracing::debug!(%error, "the server did not accept the status");
                Ok(REPORT_RETRY)
            }
        }
    }

    fn pod_is_deleted(&mut self, change: &Change<Pod>) -> bool {
        let Some(pod) = current(change) else { return true };
        let meta = &pod.metadata;
        if meta.uid.as_ref() != Some(&self.uid) || meta.deletion_timestamp.is_some() {
            return true;
        }
        let ready = pod::is_ready(pod);
        let reported = self.reported.as_ref();
        if reported.is_some_and(|status| (status.readiness == Readiness::Ready) != ready) {
            // Changed by another client, as the controllers do for a lost node: report again.
            self.reported = None;
        }
        false
    }

    fn update_node(&mut self, change: &Change<Node>) {
        let ready = current(change).and_then(node::ready);
        let lost = ready.is_some_and(|ready| ready.status == "Unknown");
        if self.node_is_lost && !lost {
            self.reported = None;
        }
        self.node_is_lost = lost;
    }
}

/// The object of a watch for a single one; none if it is deleted.
fn current<K>(change: &Change<K>) -> Option<&K> {
    match change {
        Change::Reset(all) => all.first().map(AsRef::as_ref),
        Change::Apply(object) => Some(object),
        Change::Delete(_) => None,
    }
}
