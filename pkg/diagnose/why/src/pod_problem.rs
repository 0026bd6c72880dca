//! Determines why a pod accepts no connections, from its status and from the Events of the scheduler, its
//! kubelet and others.

use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::volume::Phase;
use svcnet_model::read::{node, pod};
use svcnet_model::types::pod::{ContainerStatus, Terminated, Waiting};
use svcnet_model::types::{ObjectKey, Pod};

use crate::cluster::{Cluster, ObjectEvent, key_of, name_of, namespace_of};
use crate::kubernetes_messages::{
    EventReason, ProbeFailure, PullFailure, SchedulingFailure, SchedulingObstacle, WaitingReason,
    is_pull_failure, missing_object, pull_error, start_error,
};
use crate::reason::{Diagnosis, Reason, reason};
use crate::workload::is_built_in;

/// Why a Service should not send connections to a pod. `subject` starts the text, as in `its Deployment web`.
pub(crate) fn pod_problem(cluster: &Cluster, pod: &Pod, subject: &str) -> Option<Reason> {
    diagnose_pod(cluster, pod, subject).map(|diagnosis| diagnosis.reason)
}

/// Like [`pod_problem`], with the command of the hint.
pub(crate) fn diagnose_pod(cluster: &Cluster, pod: &Pod, subject: &str) -> Option<Diagnosis> {
    let check = PodCheck {
        cluster,
        pod,
        subject,
    };
    let diagnosis = check.problem()?;
    if diagnosis.reason.hint.is_some() {
        return Some(diagnosis);
    }

    let describe = format!("kubectl -n {} describe pod {}", check.namespace(), check.name());
    Some(diagnosis.reason.command(describe))
}

struct PodCheck<'a> {
    cluster: &'a Cluster,
    pod: &'a Pod,
    subject: &'a str,
}

impl<'a> PodCheck<'a> {
    fn namespace(&self) -> &'a str {
        namespace_of(&self.pod.metadata)
    }

    fn name(&self) -> &'a str {
        name_of(&self.pod.metadata)
    }

    fn key(&self) -> String {
        key_of(&self.pod.metadata)
    }

    fn events(&self) -> impl Iterator<Item = ObjectEvent<'a>> {
        self.cluster.events("Pod", self.namespace(), self.name())
    }

    fn problem(&self) -> Option<Diagnosis> {
        let Self { pod, subject, .. } = *self;
        if pod.metadata.deletion_timestamp.is_some() {
            return Some(reason!(Deleted, {pod: self.key()}, "{subject} is being deleted").into());
        }
        if pod::has_finished(pod) {
            return Some(self.termination_reason().into());
        }
        if pod::is_ready(pod) && !pod::addresses(pod).is_empty() {
            return None;
        }
        let Some(node) = pod::node_name(pod) else {
            return Some(self.diagnose_scheduling());
        };

        if let Some(why) = self.cluster.node_down(node) {
            let reason = reason!(
                NodeDown,
                {pod: self.key(), node, why},
                "{subject} is on the node {node}, which is not ready: {why}"
            );
            let hint = format!(
                "check the host {node} and its agent; if both run, svcnet status on {node} shows whether it \
                 reaches the API server, which a firewall or a low path MTU can prevent"
            );
            return Some(reason.hint(hint).into());
        }

        let diagnosis = pod::containers(pod)
            .find_map(|container| self.diagnose_container(container))
            .or_else(|| self.creation_problem(node).map(Diagnosis::from))
            .unwrap_or_else(|| self.diagnose_readiness());
        Some(diagnosis)
    }

    fn termination_reason(&self) -> Reason {
        let subject = self.subject;
        let phase = pod::phase(self.pod);
        let code = pod::containers(self.pod)
            .filter_map(last_termination)
            .map(|termination| termination.state.exit_code)
            .find(|code| *code != 0);

        let exit_detail = code.map_or_else(String::new, |code| format!(" with exit code {code}"));
        reason!(Finished, {pod: self.key(), phase, exitCode: code}, "{subject} has exited{exit_detail}")
            .hint("a Service needs pods that keep running, such as those of a Deployment")
    }

    /// Why no node runs the pod.
    fn diagnose_scheduling(&self) -> Diagnosis {
        let subject = self.subject;
        if let Some(reason) = self.gate_problem() {
            return reason.into();
        }

        let full_message = pod::condition(self.pod, "PodScheduled")
            .and_then(|condition| condition.message.as_deref())
            .unwrap_or_default();
        let failure = SchedulingFailure::parse(full_message);
        if failure.concerns_claim
            && let Some(reason) = self.claim_problem()
        {
            return reason.into();
        }

        if !self.cluster.nodes.iter().any(node::has_kubelet) {
            return reason!(
                NoKubelet,
                {pod: self.key()},
                "no node can run {subject}, because no node has a kubelet to start containers"
            )
            .hint_with_command(
                "join a host with install.sh agent --with-kubelet, or run a process as a pod",
                "svcnet pod run",
            );
        }

        let why = failure.summary;
        if why.is_empty() {
            let spec = self.pod.spec.as_ref();
            let hint = match spec.and_then(|spec| non_empty(&spec.scheduler_name)) {
                None | Some("default-scheduler") => {
                    "check that a scheduler is running: svcnet server, or kube-scheduler".to_string()
                }
                Some(name) => format!("check that the scheduler {name} is running, or remove schedulerName"),
            };
            return reason!(NotScheduled, {pod: self.key()}, "{subject} is not scheduled yet")
                .hint(hint)
                .into();
        }

        let reason = reason!(Unschedulable, {pod: self.key(), why}, "no node can run {subject}: {why}");
        match failure.obstacle {
            Some(obstacle) => with_scheduling_remedy(self.cluster, reason, obstacle),
            None => reason.into(),
        }
    }

    /// No scheduler considers a pod that has gates.
    fn gate_problem(&self) -> Option<Reason> {
        let gates = self.pod.spec.as_ref()?.scheduling_gates.as_ref()?;
        let names: Vec<&str> = gates.iter().filter_map(|gate| gate["name"].as_str()).collect();
        if names.is_empty() {
            return None;
        }

        let subject = self.subject;
        let why = format!("it has schedulingGates ({})", names.join(", "));
        let reason = reason!(Unschedulable, {pod: self.key(), why}, "{subject} is not scheduled: {why}");
        Some(reason.hint("check the controller that should remove them, or remove them yourself"))
    }

    /// Why a pod cannot have its volumes.
    fn claim_problem(&self) -> Option<Reason> {
        let claims = self.cluster.claims.as_ref()?;
        let subject = self.subject;

        for claim in pod::claims(self.pod) {
            let Some(phase) = claims.get(&ObjectKey::new(self.namespace(), claim)) else {
                return Some(self.missing_object_reason("PersistentVolumeClaim", claim));
            };

            let latest = self
                .cluster
                .events("PersistentVolumeClaim", self.namespace(), claim)
                .next()
                .unwrap_or(ObjectEvent {
                    reason: EventReason::Other,
                    message: "it is not bound to a volume",
                });

            // A claim that waits for its first consumer is bound once its pod has a node.
            if phase == Phase::Bound.as_str() || latest.reason == EventReason::WaitForFirstConsumer {
                continue;
            }

            let why = latest.message;
            let reason = reason!(
                ClaimWaits,
                {pod: self.key(), claim, why},
                "{subject} is waiting for the PersistentVolumeClaim {claim}: {why}"
            );
            let hint = match latest.reason {
                EventReason::Provisioning => "check that its provisioner is running, and its log",
                _ => {
                    "set the claim's storageClassName to a class from kubectl get storageclass, or create \
                     a PersistentVolume for it"
                }
            };
            return Some(reason.hint(hint));
        }

        None
    }

    fn missing_object_reason(&self, kind: &str, missing: &str) -> Reason {
        let subject = self.subject;
        let namespace = self.namespace();

        reason!(
            ObjectMissing,
            {pod: self.key(), kind, name: missing},
            "{subject} needs the {kind} {missing}, which does not exist"
        )
        .hint(format!(
            "create it in the namespace {namespace}, or correct its name in the pod"
        ))
    }

    /// Why a container is not running.
    fn diagnose_container(&self, container: &ContainerStatus) -> Option<Diagnosis> {
        if let Some(waiting) = container.state.as_ref().and_then(|state| state.waiting.as_ref())
            && let Some(why) = waiting.reason.as_deref()
        {
            return match WaitingReason::parse(why) {
                WaitingReason::Starting => None,
                WaitingReason::ImageNeverPull | WaitingReason::ImageError => {
                    Some(self.diagnose_image_pull(container, waiting))
                }
                WaitingReason::CrashLoopBackOff => Some(self.diagnose_crash_loop(container)),
                WaitingReason::Other => {
                    let message = waiting.message.as_deref().unwrap_or(why);
                    Some(self.start_failure(message).into())
                }
            };
        }

        // A running container and a completed init container are not problems.
        let termination = last_termination(container)?;
        if termination.is_current && termination.state.exit_code != 0 {
            Some(self.diagnose_crash_loop(container))
        } else {
            None
        }
    }

    fn diagnose_image_pull(&self, container: &ContainerStatus, waiting: &Waiting) -> Diagnosis {
        let subject = self.subject;
        let namespace = self.namespace();
        let image = container.image.as_deref().unwrap_or("of its container");
        // Later Events only report the back-off.
        let full_message = self
            .events()
            .map(|event| event.message)
            .find(|message| is_pull_failure(message))
            .or(waiting.message.as_deref())
            .unwrap_or_default();
        let why = pull_error(full_message);

        let node = pod::node_name(self.pod).unwrap_or("its node");
        let correction = match self.cluster.root_owner(self.pod) {
            // `kubectl set image` only knows the built-in kinds.
            Some(creator) if !is_built_in(&creator.kind) => format!("edit {}", creator.resource()),
            Some(creator) => format!("set image {} {}=IMAGE", creator.resource(), container.name),
            None => format!("set image pod/{} {}=IMAGE", self.name(), container.name),
        };
        let command = format!("kubectl -n {namespace} {correction}");

        let colon = if why.is_empty() { "" } else { ": " };
        let reason = reason!(
            ImagePull,
            {pod: self.key(), container: container.name, image, why},
            "{subject} cannot pull the image {image}{colon}{why}"
        );
        if waiting.reason.as_deref().map(WaitingReason::parse) == Some(WaitingReason::ImageNeverPull) {
            let hint = format!("load it on {node}, or change imagePullPolicy: Never");
            return reason.hint(hint).into();
        }

        match PullFailure::parse(full_message) {
            PullFailure::UnknownImage => reason.hint_with_command("correct its name", command),
            PullFailure::UnknownOrPrivateImage => {
                let hint = format!("correct its name: {command}; a private image needs imagePullSecrets");
                reason.hint(hint).into()
            }
            PullFailure::Other => reason
                .hint(format!("check that {node} reaches the registry"))
                .into(),
        }
    }

    /// Explains a container that exited and is restarted after a back-off.
    fn diagnose_crash_loop(&self, container: &ContainerStatus) -> Diagnosis {
        let subject = self.subject;
        let container_name = &container.name;
        let Some(Termination {
            state: terminated,
            is_current,
        }) = last_termination(container)
        else {
            return self
                .start_failure("its containers exit soon after each start")
                .into();
        };

        let previous = if is_current { "" } else { " --previous" };
        let log = format!(
            "kubectl -n {} logs {} -c {container_name}{previous}",
            self.namespace(),
            self.name()
        );
        let code = terminated.exit_code;

        match terminated.reason.as_deref() {
            Some("OOMKilled") => reason!(
                OutOfMemory,
                {pod: self.key(), container: container_name},
                "{subject} exceeds its memory limit, so its container {container_name} is OOM-killed"
            )
            .hint("raise resources.limits.memory")
            .into(),
            Some("StartError" | "ContainerCannotRun") => self
                .start_failure(terminated.message.as_deref().unwrap_or("its command fails"))
                .into(),
            _ => {
                let advice = match code {
                    0 => "give it a command that keeps running; its log",
                    _ => "check its log for the cause",
                };
                reason!(
                    Exits,
                    {pod: self.key(), container: container_name, exitCode: code},
                    "{subject} keeps exiting with code {code} (container {container_name})"
                )
                .hint_with_command(advice, log)
            }
        }
    }

    fn start_failure(&self, full_message: &str) -> Reason {
        if let Some((kind, missing)) = missing_object(full_message) {
            return self.missing_object_reason(kind, missing);
        }
        let subject = self.subject;
        let why = start_error(full_message);
        reason!(CannotStart, {pod: self.key(), why}, "{subject} cannot start: {why}")
    }

    /// Why a kubelet has not created the containers of a pod.
    fn creation_problem(&self, node: &str) -> Option<Reason> {
        let subject = self.subject;
        let is_new = pod::containers(self.pod).all(|container| {
            let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some() && last_termination(container).is_none()
        });
        let has_address = !pod::addresses(self.pod).is_empty();
        if has_address || !is_new {
            return None;
        }

        if !pod::is_on_host_network(self.pod)
            && let Some(network) = self.cluster.exhausted_pod_cidr(node)
        {
            return Some(
                reason!(
                    NoFreeAddress,
                    {pod: self.key(), node, network: network.to_string()},
                    "{subject} has no address, because all addresses of {network} on {node} are in use"
                )
                .hint("delete pods there, or run this one on another node"),
            );
        }

        if let Some((kind, name)) = self.events().find_map(|event| missing_object(event.message)) {
            return Some(self.missing_object_reason(kind, name));
        }
        if let Some(reason) = self.claim_problem() {
            return Some(reason);
        }

        if let Some(failure) = self.events().find(|event| event.reason.is_failure()) {
            return Some(self.start_failure(failure.message));
        }

        let why = if self.cluster.node(node).is_some_and(node::has_kubelet) {
            "its containers are being created"
        } else {
            "this node has no kubelet to start containers"
        };

        Some(reason!(
            NoAddress,
            {pod: self.key(), node, why},
            "{subject} has no address yet on {node}: {why}"
        ))
    }

    /// Why a running pod is not ready.
    fn diagnose_readiness(&self) -> Diagnosis {
        let subject = self.subject;
        let failed = self
            .events()
            .filter(|event| event.reason == EventReason::Unhealthy)
            .find_map(|event| ProbeFailure::parse(event.message));
        if let Some(ProbeFailure { probe, why }) = failed {
            return reason!(
                ProbeFails,
                {pod: self.key(), probe, why},
                "{subject} fails its {probe} probe: {why}"
            )
            .hint_with_command(
                "correct the probe, or check why the process does not respond",
                format!("kubectl -n {} logs {}", self.namespace(), self.name()),
            );
        }

        let condition = ["Initialized", "Ready"]
            .into_iter()
            .filter_map(|type_| pod::condition(self.pod, type_))
            .find(|condition| !ConditionStatus::True.matches(&condition.status));
        let why = condition
            .and_then(|condition| non_empty(&condition.message).or(non_empty(&condition.reason)))
            .unwrap_or("its kubelet has not reported its state");
        reason!(NotReady, {pod: self.key(), why}, "{subject} is not ready: {why}").into()
    }
}

fn with_scheduling_remedy(cluster: &Cluster, reason: Reason, obstacle: SchedulingObstacle) -> Diagnosis {
    let hint = match obstacle {
        SchedulingObstacle::Resources => "lower the requests of its containers, or add a node",
        SchedulingObstacle::Taint => {
            return reason.hint_with_command("tolerate the taint, or remove it", "kubectl taint nodes");
        }
        SchedulingObstacle::Cordon => match cluster.nodes.iter().find(|found| node::is_cordoned(found)) {
            Some(cordoned) => {
                let command = format!("kubectl uncordon {}", name_of(&cordoned.metadata));
                return reason.hint_with_command("uncordon a node that suits the pod", command);
            }
            None => "kubectl uncordon a node",
        },
        SchedulingObstacle::PodAffinity => {
            "a single pod must match all required podAffinity terms: run one on a schedulable node, or \
             change the terms"
        }
        SchedulingObstacle::Affinity => {
            "label a node as the pod's nodeSelector and affinity require, or change these"
        }
        SchedulingObstacle::HostPort => "remove hostPort, or add a node",
    };
    reason.hint(hint).into()
}

fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

struct Termination<'a> {
    state: &'a Terminated,
    /// Whether the container has not been restarted since.
    is_current: bool,
}

fn last_termination(container: &ContainerStatus) -> Option<Termination<'_>> {
    if let Some(state) = container
        .state
        .as_ref()
        .and_then(|state| state.terminated.as_ref())
    {
        return Some(Termination {
            state,
            is_current: true,
        });
    }

    let state = container.last_state.as_ref()?.terminated.as_ref()?;
    Some(Termination {
        state,
        is_current: false,
    })
}
