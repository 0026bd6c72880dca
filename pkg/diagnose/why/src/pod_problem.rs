//! Determines why a pod accepts no connections, from its status and from the Events of the scheduler, its
//! kubelet and others.

use svcnet_api::read::{node, pod};
use svcnet_api::types::Pod;
use svcnet_api::types::pod::{ContainerStatus, Terminated, Waiting};

use crate::cluster::{Cluster, key, name, namespace};
use crate::reason::{Reason, reason};
use crate::workload::is_built_in;

/// Why a Service should not send connections to a pod. `called` is the subject of the text, as in `its
/// Deployment web`.
pub(crate) fn pod_problem(cluster: &Cluster, pod: &Pod, called: &str) -> Option<Reason> {
    let check = PodCheck { cluster, pod, called };
    let reason = check.problem()?;
    let describe = || format!("kubectl -n {} describe pod {}", check.namespace(), check.name());
    let hint = reason.hint.clone().unwrap_or_else(describe);
    Some(reason.hint(hint))
}

struct PodCheck<'a> {
    cluster: &'a Cluster,
    pod: &'a Pod,
    called: &'a str,
}

impl<'a> PodCheck<'a> {
    fn namespace(&self) -> &'a str {
        namespace(&self.pod.metadata)
    }

    fn name(&self) -> &'a str {
        name(&self.pod.metadata)
    }

    fn key(&self) -> String {
        key(&self.pod.metadata)
    }

    fn problem(&self) -> Option<Reason> {
        let (pod, called) = (self.pod, self.called);
        if pod.metadata.deletion_timestamp.is_some() {
            return Some(reason!("Deleted", {pod: self.key()}, "{called} is being deleted"));
        }
        if pod::has_finished(pod) {
            return Some(self.finished());
        }
        if pod::is_ready(pod) && !pod::addresses(pod).is_empty() {
            return None;
        }
        let Some(node) = pod::node_name(pod) else {
            return Some(self.unscheduled());
        };
        if let Some(why) = self.cluster.node_down(node) {
            let reason = reason!(
                "NodeDown",
                {pod: self.key(), node, why},
                "{called} is on the node {node}, which is down: {why}"
            );
            return Some(reason.hint(format!("check the host {node} and its agent")));
        }
        let mut containers = pod::containers(pod);
        let stopped = containers.find_map(|container| self.stopped(container));
        let started = || self.not_started(node);
        Some(stopped.or_else(started).unwrap_or_else(|| self.not_ready()))
    }

    fn finished(&self) -> Reason {
        let (called, phase) = (self.called, pod::phase(self.pod));
        let mut ended =
            pod::containers(self.pod).filter_map(|container| last_termination(container).map(|(_, how)| how));
        let code = ended
            .find(|ended| ended.exit_code != 0)
            .map(|ended| ended.exit_code);
        let how = code.map_or_else(String::new, |code| format!(" with exit code {code}"));
        reason!("Finished", {pod: self.key(), phase, exitCode: code}, "{called} has exited{how}")
            .hint("a Service needs pods that keep running, such as those of a Deployment")
    }

    /// Why no node runs the pod.
    fn unscheduled(&self) -> Reason {
        let called = self.called;
        let full_message =
            pod::condition(self.pod, "PodScheduled").and_then(|condition| condition.message.as_deref());
        let full_message = full_message.unwrap_or_default();
        if full_message.to_lowercase().contains("persistentvolumeclaim")
            && let Some(reason) = self.claim()
        {
            return reason;
        }
        if !self.cluster.nodes.iter().any(node::has_kubelet) {
            return reason!(
                "NoKubelet",
                {pod: self.key()},
                "no node can run {called}, because no node has a kubelet to start containers"
            )
            .hint(
                "join a host with install.sh agent --with-kubelet, or run a process as a pod: svcnet pod run",
            );
        }
        // kube-scheduler adds what preemption would change.
        let why = full_message
            .split(". ")
            .next()
            .unwrap_or_default()
            .trim_end_matches('.');
        if why.is_empty() {
            return reason!("NotScheduled", {pod: self.key()}, "{called} is not scheduled yet")
                .hint("check that a scheduler is running: svcnet server, or kube-scheduler");
        }
        let remedies = [
            (
                "Insufficient",
                "lower the requests of its containers, or add a node",
            ),
            ("taint", "tolerate the taint, or remove it: kubectl taint nodes"),
            ("unschedulable", "kubectl uncordon a node"),
            (
                "affinity/selector",
                "label a node as the pod's nodeSelector and affinity require, or change these",
            ),
            ("free ports", "remove hostPort, or add a node"),
        ];
        let reason = reason!("Unschedulable", {pod: self.key(), why}, "no node can run {called}: {why}");
        match remedies.into_iter().find(|(word, _)| why.contains(word)) {
            Some((_, remedy)) => reason.hint(remedy),
            None => reason,
        }
    }

    /// Why a pod cannot have its volumes.
    fn claim(&self) -> Option<Reason> {
        let claims = self.cluster.claims.as_ref()?;
        let called = self.called;
        pod::claims(self.pod).find_map(|claim| {
            let key = svcnet_api::types::ObjectKey::new(self.namespace(), claim);
            let Some(phase) = claims.get(&key) else {
                return Some(self.lacks("PersistentVolumeClaim", claim));
            };
            let mut events = self
                .cluster
                .events("PersistentVolumeClaim", self.namespace(), claim);
            let (reported, why) = events.next().unwrap_or(("", "it is not bound to a volume"));
            // Such a claim is bound once its pod has a node.
            let is_bound = phase == "Bound" || reported == "WaitForFirstConsumer";
            (!is_bound).then(|| {
                reason!(
                    "ClaimWaits",
                    {pod: self.key(), claim, why},
                    "{called} is waiting for the PersistentVolumeClaim {claim}: {why}"
                )
                .hint(
                    "set the claim's storageClassName to a class from kubectl get storageclass, or create \
                     a PersistentVolume for it",
                )
            })
        })
    }

    fn lacks(&self, kind: &str, missing: &str) -> Reason {
        let (called, namespace) = (self.called, self.namespace());
        reason!(
            "ObjectMissing",
            {pod: self.key(), kind, name: missing},
            "{called} needs the {kind} {missing}, which does not exist"
        )
        .hint(format!(
            "create it in the namespace {namespace}, or correct its name in the pod"
        ))
    }

    /// Why a container is not running.
    fn stopped(&self, container: &ContainerStatus) -> Option<Reason> {
        let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
        let why = waiting.and_then(|waiting| waiting.reason.as_deref());
        match why {
            Some("ContainerCreating" | "PodInitializing") => None,
            Some(why) if is_about_image(why) => Some(self.image(container, waiting?)),
            Some(why) if why != "CrashLoopBackOff" => {
                Some(self.cannot_start(waiting?.message.as_deref().unwrap_or(why)))
            }
            // A completed init container, or a running container.
            None if last_termination(container)
                .is_none_or(|(is_over, ended)| !is_over || ended.exit_code == 0) =>
            {
                None
            }
            _ => Some(self.exits(container)),
        }
    }

    fn image(&self, container: &ContainerStatus, waiting: &Waiting) -> Reason {
        let (called, namespace) = (self.called, self.namespace());
        let image = container.image.as_deref().unwrap_or("of its container");
        // Later Events only report the back-off.
        let mut events = self.cluster.events("Pod", namespace, self.name());
        let reported =
            events.find_map(|(_, message)| message.starts_with("Failed to pull image").then_some(message));
        let full_message = reported.or(waiting.message.as_deref()).unwrap_or_default();
        let why = pull_error(full_message);
        let node = pod::node_name(self.pod).unwrap_or("its node");
        let correction = match self.cluster.creator(self.pod) {
            // `kubectl set image` only knows the built-in kinds.
            Some(creator) if !is_built_in(&creator.kind) => format!("edit {}", creator.resource()),
            Some(creator) => format!("set image {} {}=IMAGE", creator.resource(), container.name),
            None => format!("set image pod/{} {}=IMAGE", self.name(), container.name),
        };
        let is_unknown = [
            "not found",
            "does not exist",
            "manifest unknown",
            "invalid reference",
        ];
        let hint = if waiting.reason.as_deref() == Some("ErrImageNeverPull") {
            format!("load it on {node}, or change imagePullPolicy: Never")
        } else if is_unknown.iter().any(|text| full_message.contains(text)) {
            let login = if full_message.contains("authoriz") {
                "; a private image needs imagePullSecrets"
            } else {
                ""
            };
            format!("correct its name: kubectl -n {namespace} {correction}{login}")
        } else {
            format!("check that {node} reaches the registry")
        };
        let colon = if why.is_empty() { "" } else { ": " };
        reason!(
            "ImagePull",
            {pod: self.key(), container: container.name, image, why},
            "{called} cannot pull the image {image}{colon}{why}"
        )
        .hint(hint)
    }

    /// Explains a container that exited and is restarted after a back-off.
    fn exits(&self, container: &ContainerStatus) -> Reason {
        let (called, container_name) = (self.called, &container.name);
        let Some((is_over, ended)) = last_termination(container) else {
            return self.cannot_start("its containers exit soon after each start");
        };
        let previous = if is_over { "" } else { " --previous" };
        let log = format!(
            "kubectl -n {} logs {} -c {container_name}{previous}",
            self.namespace(),
            self.name()
        );
        let code = ended.exit_code;
        match ended.reason.as_deref() {
            Some("OOMKilled") => reason!(
                "OutOfMemory",
                {pod: self.key(), container: container_name},
                "{called} exceeds its memory limit, so its container {container_name} is OOM-killed"
            )
            .hint("raise resources.limits.memory"),
            Some("StartError" | "ContainerCannotRun") => {
                self.cannot_start(ended.message.as_deref().unwrap_or("its command fails"))
            }
            _ => {
                let hint = match code {
                    0 => format!("give it a command that keeps running; its log: {log}"),
                    _ => format!("check its log for the cause: {log}"),
                };
                reason!(
                    "Exits",
                    {pod: self.key(), container: container_name, exitCode: code},
                    "{called} keeps exiting with code {code} (container {container_name})"
                )
                .hint(hint)
            }
        }
    }

    fn cannot_start(&self, full_message: &str) -> Reason {
        if let Some((kind, missing)) = missing_object(full_message) {
            return self.lacks(kind, missing);
        }
        let (called, why) = (self.called, start_error(full_message));
        reason!("CannotStart", {pod: self.key(), why}, "{called} cannot start: {why}")
    }

    /// Why a kubelet has not created the containers of a pod.
    fn not_started(&self, node: &str) -> Option<Reason> {
        let called = self.called;
        let is_new = pod::containers(self.pod).all(|container| {
            let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some() && last_termination(container).is_none()
        });
        let has_address = !pod::addresses(self.pod).is_empty();
        if has_address || !is_new {
            return None;
        }
        if let Some(network) = self
            .cluster
            .exhausted_pod_cidr(node)
            .filter(|_| !pod::is_on_host_network(self.pod))
        {
            return Some(
                reason!(
                    "NoFreeAddress",
                    {pod: self.key(), node, network: network.to_string()},
                    "{called} has no address, because all addresses of {network} on {node} are in use"
                )
                .hint("delete pods there, or run this one on another node"),
            );
        }
        let events = || self.cluster.events("Pod", self.namespace(), self.name());
        let missing = events().find_map(|(_, message)| missing_object(message));
        let failed = || {
            events().find(|(reported, _)| reported.starts_with("Failed") && *reported != "FailedScheduling")
        };
        let missing = missing.map(|(kind, name)| self.lacks(kind, name));
        let reason = missing
            .or_else(|| self.claim())
            .or_else(|| failed().map(|(_, message)| self.cannot_start(message)));
        reason.or_else(|| {
            let has_kubelet = self.cluster.node(node).is_some_and(node::has_kubelet);
            let why = if has_kubelet {
                "its containers are being created"
            } else {
                "this node has no kubelet to start containers"
            };
            Some(reason!("NoAddress", {pod: self.key(), node, why}, "{called} has no address yet on {node}: {why}"))
        })
    }

    /// Why a running pod is not ready.
    fn not_ready(&self) -> Reason {
        let called = self.called;
        let mut events = self.cluster.events("Pod", self.namespace(), self.name());
        let failed = events.find_map(|(reported, message)| {
            let (probe, why) = message
                .split_once(" probe ")
                .filter(|_| reported == "Unhealthy")?;
            let (_, why) = why.split_once(": ")?;
            Some((probe.to_lowercase(), why.lines().next().unwrap_or_default()))
        });
        if let Some((probe, why)) = failed {
            return reason!(
                "ProbeFails",
                {pod: self.key(), probe, why},
                "{called} fails its {probe} probe: {why}"
            )
            .hint(format!(
                "correct the probe, or check why the process does not respond: kubectl -n {} logs {}",
                self.namespace(),
                self.name()
            ));
        }
        let condition = ["Initialized", "Ready"]
            .into_iter()
            .find_map(|type_| pod::condition(self.pod, type_).filter(|condition| condition.status != "True"));
        let text = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let why =
            condition.and_then(|condition| text(&condition.message).or_else(|| text(&condition.reason)));
        let why = why.unwrap_or_else(|| "its kubelet has not reported its state".to_string());
        reason!("NotReady", {pod: self.key(), why}, "{called} is not ready: {why}")
    }
}

/// The container's last termination, and whether it has not been restarted since.
fn last_termination(container: &ContainerStatus) -> Option<(bool, &Terminated)> {
    let now = container
        .state
        .as_ref()
        .and_then(|state| state.terminated.as_ref());
    let before = container
        .last_state
        .as_ref()
        .and_then(|state| state.terminated.as_ref());
    now.map(|ended| (true, ended))
        .or(before.map(|ended| (false, ended)))
}

/// Whether a reason is one of those in `k8s.io/kubernetes/pkg/kubelet/images/types.go`.
fn is_about_image(why: &str) -> bool {
    why.contains("Image") || why == "RegistryUnavailable"
}

/// The last part of a container runtime's pull error. Each of the earlier parts repeats the image.
fn pull_error(full_message: &str) -> &str {
    let cause = full_message.rsplit_once("\": ").map_or("", |(_, cause)| cause);
    if cause.ends_with(": not found") {
        return "not found";
    }
    cause.split(": server message").next().unwrap_or(cause)
}

/// The last part of a container runtime's error for a container that does not start.
fn start_error(full_message: &str) -> &str {
    let parts = ["unable to start container process: ", " desc = "];
    let cause = parts
        .into_iter()
        .find_map(|part| full_message.split_once(part))
        .map_or(full_message, |(_, cause)| cause);
    cause.trim_end_matches(": unknown").trim_end()
}

/// The object that a kubelet's message reports as missing, as in `configmap "web" not found`.
fn missing_object(message: &str) -> Option<(&'static str, &str)> {
    let kinds = [
        ("configmap", "ConfigMap"),
        ("secret", "Secret"),
        ("persistentvolumeclaim", "PersistentVolumeClaim"),
        ("serviceaccount", "ServiceAccount"),
    ];
    kinds.into_iter().find_map(|(word, kind)| {
        let (_, quoted) = message.split_once(&format!("{word} \""))?;
        let (name, rest) = quoted.split_once('"')?;
        rest.starts_with(" not found").then_some((kind, name))
    })
}
