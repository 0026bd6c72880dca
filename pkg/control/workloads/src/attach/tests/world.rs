//! What surrounds the controller: the API, kubelets, an attacher, and a network that fails. It checks the
//! invariants on each write of the controller.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use svcnet_model::read::attachment::{NodeVolumes, VolumeId};
use svcnet_model::{Fields as _, meta};

use super::api::{ATTACHMENTS, Api, CLAIMS, RESOURCES, Reply, Request, VOLUMES};
use crate::kind::{NODE, POD};

pub(super) const DRIVER: &str = "disk.example.com";
pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The handles. Only `shared` allows several nodes.
pub(super) const DISKS: [&str; 3] = ["a", "b", SHARED];
pub(super) const SHARED: &str = "shared";
/// The names of the PersistentVolumes and their claims, with their handles.
const BINDINGS: [(&str, &str); 4] = [("a", "a"), ("alias", "a"), ("b", "b"), (SHARED, SHARED)];

#[derive(Debug)]
pub(super) struct World {
    pub(super) api: Api,
    pub(super) seed: u64,
    random_state: u64,
    /// Whether requests fail, and others act between them.
    pub(super) is_chaotic: bool,
    /// Replaces the fate of the next write.
    pub(super) next_fault: Option<Fault>,
    /// Whether the controller's process has died.
    pub(super) has_crashed: bool,
    /// Runs before the controller's next write.
    pub(super) before_write: Option<fn(&mut World)>,
    pub(super) request_count: usize,
    late_writes: Vec<(Timestamp, Request)>,
    powered_off: BTreeSet<&'static str>,
    /// The stages by node and handle.
    stages: BTreeMap<(&'static str, &'static str), Stage>,
    pod_count: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Refused,
    RequestLost,
    ResponseLost,
    /// The request fails, and takes effect after this many seconds.
    Late(i64),
}

/// A kubelet's progress with a volume. Each change takes one request, so others may act in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The volume is in `volumesInUse`.
    Reported,
    /// The kubelet has then seen it in `volumesAttached`.
    Verified,
    Mounted,
}

pub(super) fn id(disk: &str) -> VolumeId {
    VolumeId::new(DRIVER, disk)
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            api: Api::new(),
            seed,
            random_state: seed,
            is_chaotic: false,
            next_fault: None,
            has_crashed: false,
            before_write: None,
            request_count: 0,
            late_writes: Vec::new(),
            powered_off: BTreeSet::new(),
            stages: BTreeMap::new(),
            pod_count: 0,
        }
    }

    /// Creates the nodes, and bound volumes that need nothing from the binder.
    pub(super) fn populate(&mut self) {
        for node in NODES {
            self.power_on(node);
        }

        for (name, disk) in BINDINGS {
            let mode = if disk == SHARED {
                "ReadWriteMany"
            } else {
                "ReadWriteOnce"
            };
            let modes = [mode];
            let claim = json!({
                "metadata": {
                    "name": name,
                    "finalizers": ["kubernetes.io/pvc-protection"],
                    "annotations": {"pv.kubernetes.io/bind-completed": "yes"},
                },
                "spec": {"volumeName": name, "accessModes": modes},
                "status": {"phase": "Bound", "accessModes": modes},
            });
            let claim = self.api.create(CLAIMS, claim);

            let volume = json!({
                "metadata": {"name": name, "finalizers": ["kubernetes.io/pv-protection"]},
                "spec": {
                    "accessModes": modes,
                    "csi": {"driver": DRIVER, "volumeHandle": disk},
                    "claimRef": {"namespace": "default", "name": name, "uid": meta::uid(&claim)},
                },
                "status": {"phase": "Bound"},
            });
            self.api.create(VOLUMES, volume);
        }
    }

    /// A number below `bound`, from a linear congruential generator with the constants of Knuth's MMIX.
    pub(super) fn random(&mut self, bound: usize) -> usize {
        self.random_state = self
            .random_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random_state >> 33).unwrap() % bound
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        let index = self.random(items.len().max(1));
        items.get(index).cloned()
    }

    pub(super) fn create_pod(&mut self, name: &str, node: &str, claim: &str) {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "volumes": volumes},
        });
        self.api.create(POD, pod);
    }

    /// Powers a node on. It also registers the Node again, if it was deleted.
    pub(super) fn power_on(&mut self, node: &'static str) {
        if self.api.get(NODE, node).is_none() {
            let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
            self.api.create(
                NODE,
                json!({"metadata": {"name": node, "annotations": annotations}}),
            );
        }

        self.powered_off.remove(node);
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        self.api
            .patch(NODE, node, &json!({"spec": {"taints": null}, "status": status}));
        self.report_in_use(node);
    }

    pub(super) fn power_off(&mut self, node: &'static str) {
        self.powered_off.insert(node);
        self.stages.retain(|(other, _), _| *other != node);
        let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
        self.api.patch(NODE, node, &json!({"status": status}));
    }

    pub(super) fn taint_out_of_service(&mut self, node: &str) {
        let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
        self.api.patch(NODE, node, &json!({"spec": {"taints": [taint]}}));
    }

    /// The nodes on which a pod needs a disk.
    pub(super) fn needed_on(&self, disk: &str) -> Vec<&'static str> {
        let mut nodes = BTreeSet::new();
        for pod in self.api.list(POD) {
            let claim = pod["spec"]["volumes"][0]["persistentVolumeClaim"].text("claimName");
            let uses_disk = BINDINGS
                .iter()
                .any(|(name, handle)| *name == claim && *handle == disk);
            if uses_disk && pod["status"]["phase"] != "Succeeded" {
                nodes.insert(pod["spec"].text("nodeName"));
            }
        }
        NODES.into_iter().filter(|node| nodes.contains(node)).collect()
    }

    /// The nodes with an attachment of a disk, in any state.
    pub(super) fn attached_to(&self, disk: &str) -> Vec<&'static str> {
        NODES
            .into_iter()
            .filter(|node| self.attachment(disk, node).is_some())
            .collect()
    }

    pub(super) fn published_on(&self, disk: &str) -> Vec<&'static str> {
        NODES
            .into_iter()
            .filter(|node| {
                let node = self.api.get(NODE, node);
                node.is_some_and(|node| NodeVolumes::from_json(node).is_published(&id(disk)))
            })
            .collect()
    }

    pub(super) fn mounted_on(&self, disk: &'static str) -> Vec<&'static str> {
        NODES
            .into_iter()
            .filter(|node| self.stages.get(&(*node, disk)) == Some(&Stage::Mounted))
            .collect()
    }

    pub(super) fn attachment(&self, disk: &str, node: &str) -> Option<&Value> {
        self.api.get(ATTACHMENTS, &id(disk).attachment_name(node))
    }

    /// Takes one step of a kubelet's volume manager.
    pub(super) fn run_kubelet(&mut self, node: &'static str, disk: &'static str) {
        if self.powered_off.contains(node) {
            return;
        }

        let is_needed = self.needed_on(disk).contains(&node);
        let is_attached = self.attachment(disk, node).is_some_and(|attachment| {
            attachment["status"].flag("attached") && !meta::is_terminating(attachment)
        });
        let next = match (is_needed, self.stages.get(&(node, disk)).copied()) {
            (true, None) => Some(Stage::Reported),
            (true, Some(Stage::Reported)) if self.published_on(disk).contains(&node) => Some(Stage::Verified),
            (true, Some(Stage::Verified)) if is_attached => Some(Stage::Mounted),
            (true, unchanged) => unchanged,
            (false, Some(Stage::Verified | Stage::Mounted)) => Some(Stage::Reported),
            (false, _) => None,
        };

        match next {
            Some(stage) => self.stages.insert((node, disk), stage),
            None => self.stages.remove(&(node, disk)),
        };
        self.report_in_use(node);
    }

    fn report_in_use(&mut self, node: &str) {
        let in_use: Vec<String> = self
            .stages
            .keys()
            .filter(|(other, _)| *other == node)
            .map(|(_, disk)| id(disk).unique_name())
            .collect();
        self.api
            .patch(NODE, node, &json!({"status": {"volumesInUse": in_use}}));
    }

    /// Takes one step of the external attacher.
    pub(super) fn run_attacher(&mut self, name: &str) {
        let Some(attachment) = self.api.get(ATTACHMENTS, name) else {
            return;
        };

        let patch = if meta::is_terminating(attachment) {
            json!({"metadata": {"finalizers": null}})
        } else if !attachment["metadata"].has("finalizers") {
            json!({"metadata": {"finalizers": ["external-attacher/disk-example-com"]}})
        } else {
            json!({"status": {"attached": true, "attachError": null}})
        };
        self.api.patch(ATTACHMENTS, name, &patch);
    }

    /// Takes one step of the attacher and of each kubelet, for each volume.
    pub(super) fn run_all(&mut self) {
        for name in self.api.names(ATTACHMENTS) {
            self.run_attacher(&name);
        }
        for node in NODES {
            for disk in DISKS {
                self.run_kubelet(node, disk);
            }
        }
    }

    /// Lets a kubelet, the attacher, a user or a fault take one step.
    pub(super) fn act_randomly(&mut self) {
        let node = self.pick(&NODES).unwrap();
        let pods = self.api.names(POD);
        let pod = self.pick(&pods).unwrap_or_default();
        let attachments = self.api.names(ATTACHMENTS);
        let attachment = self.pick(&attachments).unwrap_or_default();
        let is_off = self.powered_off.contains(node);

        match self.random(100) {
            0..40 => {
                for disk in DISKS {
                    self.run_kubelet(node, disk);
                }
            }
            40..68 => self.run_attacher(&attachment),
            68..76 if pods.len() < 5 => {
                let (claim, _) = self.pick(&BINDINGS).unwrap();
                self.pod_count += 1;
                self.create_pod(&format!("pod-{}", self.pod_count), node, claim);
            }
            76..82 => _ = self.api.delete(POD, &pod),
            82 => {
                _ = self
                    .api
                    .patch(POD, &pod, &json!({"status": {"phase": "Succeeded"}}))
            }
            83 => self.power_off(node),
            84..88 if is_off => self.power_on(node),
            88..90 if is_off => self.taint_out_of_service(node),
            90 if is_off => _ = self.api.delete(NODE, node),
            91 => _ = self.api.delete(ATTACHMENTS, &attachment),
            92 => {
                _ = self
                    .api
                    .patch(ATTACHMENTS, &attachment, &json!({"status": {"attached": false}}))
            }
            93..95 => {
                let resource = self.pick(&RESOURCES).unwrap();
                let names = self.api.names(resource);
                let name = self.pick(&names).unwrap_or_default();
                self.api.set_undecodable(resource, &name, true);
            }
            95..98 => self.correct_all(),
            _ => {}
        }
    }

    pub(super) fn correct_all(&mut self) {
        for resource in RESOURCES {
            for name in self.api.names(resource) {
                self.api.set_undecodable(resource, &name, false);
            }
        }
    }

    pub(super) fn advance_clock(&mut self, seconds: i64) {
        self.api.now += SignedDuration::from_secs(seconds);
        for (at, request) in std::mem::take(&mut self.late_writes) {
            if at <= self.api.now {
                self.execute(&request);
            } else {
                self.late_writes.push((at, request));
            }
        }
    }

    /// Serves a request of the controller.
    pub(super) fn serve(&mut self, request: Request) -> Reply {
        self.request_count += 1;
        if request.method == Method::GET {
            self.interleave();
            return self.api.handle(&request);
        }

        if let Some(action) = self.before_write.take() {
            action(self);
        }
        self.interleave();

        match self.next_fault.take().or_else(|| self.random_fault()) {
            None => return self.execute(&request),
            Some(Fault::Refused) => return Reply::failure(403, "Forbidden"),
            Some(Fault::RequestLost) => {}
            Some(Fault::ResponseLost) => _ = self.execute(&request),
            Some(Fault::Late(seconds)) => {
                let at = self.api.now + SignedDuration::from_secs(seconds);
                self.late_writes.push((at, request));
            }
        }

        // To the API, a process that dies during a request looks like one that gets no response.
        self.has_crashed = self.is_chaotic && self.random(3) == 0;
        Reply::failure(504, "Timeout")
    }

    fn interleave(&mut self) {
        while self.is_chaotic && self.random(2) == 0 {
            self.act_randomly();
        }
    }

    fn random_fault(&mut self) -> Option<Fault> {
        if !self.is_chaotic {
            return None;
        }

        match self.random(24) {
            0 => Some(Fault::Refused),
            1 => Some(Fault::RequestLost),
            2 => Some(Fault::ResponseLost),
            3 => Some(Fault::Late(3)),
            4 => Some(Fault::Late(14)),
            _ => None,
        }
    }

    /// Performs a write of the controller, and checks the invariants.
    fn execute(&mut self, request: &Request) -> Reply {
        let reply = self.api.handle(request);
        let seed = self.seed;
        if request.resource != ATTACHMENTS || reply.code != 200 {
            return reply;
        }

        for disk in DISKS {
            let nodes = self.attached_to(disk);
            assert!(
                disk == SHARED || nodes.len() <= 1,
                "seed {seed}: {disk} is attached to {nodes:?}"
            );

            for node in self.mounted_on(disk) {
                let is_detached =
                    request.method == Method::DELETE && request.name == id(disk).attachment_name(node);
                assert!(
                    !is_detached,
                    "seed {seed}: {disk} is detached while {node} has it mounted"
                );
            }
        }

        reply
    }
}
