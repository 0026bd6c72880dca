//! Runs in the agent: removes the Pods of `svcnet pod run` that have lost their supervisor and their program,
//! as after a power cut. No kubelet reports on them, so they would stay ready and receive traffic.
//!
//! Such a Pod is first marked as not ready, and deleted later. A supervisor that the agent cannot see, such
//! as one in another PID namespace, corrects the status in the meantime, and then keeps its Pod.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use kube::api::{Api, Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use svcnet_lab_kubelet::pod::delete_pod;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::wellknown::{ANNOTATION_NOT_FOR_KUBELETS, PROCESS_IMAGE_PREFIX};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Change, Context, Index, Scope, WholeObject, reason, ticks};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::cleanup_record::CleanupRecord;
use super::spec::ContainerPort;
use super::{readiness, teardown};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The time between marking a Pod as not ready and deleting it.
const DELETION_DELAY: Duration = Duration::from_secs(20);
const REASON: &str = "ProcessLost";
const MESSAGE: &str = "`svcnet pod run` is no longer running on the node: start it again";

/// A Pod of this node that no kubelet runs.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidate {
    key: ObjectKey,
    uid: String,
    ports: Vec<ContainerPort>,
}

/// The state of a candidate that seemed abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CandidateState {
    MarkedAt(Instant),
    /// The Pod does not belong to `svcnet pod run`, is already deleted, or its supervisor has responded.
    Ignored,
}

/// The spec and the status are decoded separately, so that an error in one does not hide the other.
#[derive(Deserialize)]
struct WithSpec {
    spec: Spec,
}

#[derive(Deserialize)]
struct WithStatus {
    status: Status,
}

#[derive(Deserialize)]
struct Spec {
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    image: Option<String>,
}

#[derive(Deserialize)]
struct Status {
    conditions: Vec<Condition>,
}

#[derive(PartialEq, Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    type_: Option<String>,
    status: Option<String>,
    reason: Option<String>,
}

impl Condition {
    /// The condition that [`mark_not_ready`] writes.
    fn process_lost() -> Self {
        Self {
            type_: Some("Ready".to_string()),
            status: Some("False".to_string()),
            reason: Some(REASON.to_string()),
        }
    }
}

/// Removes the Pods of `svcnet pod run` whose processes are gone.
pub struct AbandonedPods {
    context: Context,
    pods: mpsc::Receiver<Change<Pod>>,
}

impl AbandonedPods {
    /// Subscribes to Pods. The scope must include those of this node.
    pub fn new(context: &Context, pods: Scope) -> Self {
        Self {
            context: context.clone(),
            pods: context.informers.subscribe(pods),
        }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let context = &self.context;
        let (sender, candidates) = watch::channel(Vec::new());
        let watch_pods = async {
            let mut index = Index::default();
            while let Some(change) = self.pods.recv().await {
                let changed = index.take(change, |pod| candidate(pod, &context.node_name));
                if !changed.is_empty() {
                    sender.send_replace(index.iter().map(|(_, pod)| pod.clone()).collect());
                }
            }
        };

        let work = async { tokio::join!(watch_pods, check_periodically(context, candidates)) };
        context.shutdown.run_until_cancelled(work).await;
        Ok(())
    }
}

fn candidate(pod: &Pod, node: &str) -> Option<Candidate> {
    let annotations = pod.metadata.annotations.as_ref()?;
    if pod::node_name(pod) != Some(node) || !annotations.contains_key(ANNOTATION_NOT_FOR_KUBELETS) {
        return None;
    }

    let ports = pod::ports(pod).map(|port| ContainerPort {
        number: port.number,
        protocol: port.protocol,
        name: None,
    });
    Some(Candidate {
        key: ObjectKey::of(&pod.metadata),
        uid: pod.metadata.uid.clone()?,
        ports: ports.collect(),
    })
}

async fn check_periodically(context: &Context, mut candidates: watch::Receiver<Vec<Candidate>>) {
    let mut states: BTreeMap<String, CandidateState> = BTreeMap::new();
    let mut backoff = Backoff::default();
    let mut interval = ticks::every(CHECK_INTERVAL);

    loop {
        let mut pending = candidates.borrow_and_update().clone();
        states.retain(|uid, _| pending.iter().any(|pod| pod.uid == *uid));
        pending.retain(|pod| states.get(&pod.uid) != Some(&CandidateState::Ignored));
        if pending.is_empty() {
            if candidates.changed().await.is_err() {
                return;
            }
            continue;
        }

        let run_dir = context.run_dir.clone();
        let abandoned = svcnet_runtime::task::spawn_blocking(move || find_abandoned(pending, &run_dir)).await;
        for pod in abandoned.unwrap_or_default() {
            match reconcile(&context.client, &pod, states.get(&pod.uid).copied()).await {
                Ok(state) => {
                    backoff.reset();
                    states.insert(pod.uid, state);
                }
                Err(error) => {
                    backoff.failed("cannot remove the Pod of a lost process", &reason(&error));
                }
            }
        }

        interval.tick().await;
    }
}

/// Returns the candidates that have neither a supervisor nor a serving program. The records are complete: a
/// supervisor writes its record before it creates the Pod, and removes it after it has deleted the Pod.
fn find_abandoned(mut candidates: Vec<Candidate>, run_dir: &Path) -> Vec<Candidate> {
    let records = CleanupRecord::all(run_dir);
    candidates.retain(|pod| {
        !records
            .iter()
            .filter(|record| record.pod == pod.key.name && record.namespace == pod.key.namespace)
            .any(|record| record.supervisor.is_alive() || is_serving(record, &pod.ports))
    });
    candidates
}

/// Whether the program has survived its supervisor, and still listens.
fn is_serving(record: &CleanupRecord, ports: &[ContainerPort]) -> bool {
    let processes = teardown::processes(&record.netns).unwrap_or_default();
    let pid = processes.first().map(|process| process.pid.cast_unsigned());
    pid.is_some_and(|pid| matches!(readiness::first_closed_port(pid, ports), Ok(None)))
}

async fn reconcile(
    client: &kube::Client,
    pod: &Candidate,
    state: Option<CandidateState>,
) -> Result<CandidateState, kube::Error> {
    if let Some(CandidateState::MarkedAt(marked_at)) = state
        && marked_at.elapsed() < DELETION_DELAY
    {
        return Ok(CandidateState::MarkedAt(marked_at));
    }

    // Watched Pods have no images, and may be outdated.
    let ObjectKey { namespace, name } = &pod.key;
    let request = kube::core::Request::new(format!("/api/v1/namespaces/{namespace}/pods"))
        .get(name, &kube::api::GetParams::default())
        .map_err(kube::Error::BuildRequest)?;
    let object: WholeObject = match client.request(request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(CandidateState::Ignored),
        result => result?,
    };
    if object.metadata.uid.as_ref() != Some(&pod.uid) || !is_process_pod(&object) {
        return Ok(CandidateState::Ignored);
    }

    if state.is_none() {
        mark_not_ready(client, pod).await?;
        return Ok(CandidateState::MarkedAt(Instant::now()));
    }
    if is_marked(&object) {
        delete_pod(client, namespace, name, &pod.uid).await?;
        tracing::info!(object.ns = %namespace, object.name = %name, "deleted the Pod of a lost process");
    }
    Ok(CandidateState::Ignored)
}

/// Whether the Pod belongs to `svcnet pod run`. The other candidates are containers of a runtime, which the
/// CNI daemon removes, and the Pods of the ingress.
fn is_process_pod(object: &WholeObject) -> bool {
    let Ok(WithSpec { spec }) = WithSpec::deserialize(&object.fields) else {
        return false;
    };

    spec.containers
        .first()
        .and_then(|container| container.image.as_deref())
        .is_some_and(|image| image.starts_with(PROCESS_IMAGE_PREFIX))
}

fn is_marked(object: &WholeObject) -> bool {
    let Ok(WithStatus { status }) = WithStatus::deserialize(&object.fields) else {
        return false;
    };

    status.conditions.contains(&Condition::process_lost())
}

async fn mark_not_ready(client: &kube::Client, pod: &Candidate) -> Result<(), kube::Error> {
    let condition = json!({
        "type": "Ready",
        "status": "False",
        "reason": REASON,
        "message": MESSAGE,
        "lastTransitionTime": jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    });
    let patch = json!({
        "metadata": {"uid": pod.uid},
        "status": {"conditions": [condition]},
    });

    Api::<Pod>::namespaced(client.clone(), &pod.key.namespace)
        .patch_status(&pod.key.name, &PatchParams::default(), &Patch::Strategic(patch))
        .await?;
    tracing::warn!(object.ns = %pod.key.namespace, object.name = %pod.key.name, "{MESSAGE}");
    Ok(())
}
