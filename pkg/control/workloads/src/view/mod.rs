//! The controllers' cache: compact copies of workloads, their pods and the nodes.

mod links;
pub(crate) mod objects;
mod pod_failures;
pub(crate) mod records;
pub(crate) mod storage;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::attachment::{NodeVolumes, VolumeId};
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::undecodable::is_placeholder;
use svcnet_runtime::{Change, Index, ResourceName, WholeObject};

use self::objects::Objects;
use self::pod_failures::{PodFailures, SERIES_TTL};
use self::records::Records;
use self::storage::StorageIndex;
use crate::clock::Step;
use crate::kind::{Key, Kind, volume_key};
use crate::object::attachment::{Attachment, Driver};
use crate::object::autoscaler::Autoscaler;
use crate::object::budget::Budget;
use crate::object::cron_job::CronJob;
use crate::object::daemon_set::DaemonSet;
use crate::object::deployment::Deployment;
use crate::object::job::Job;
use crate::object::meta::{Meta, Owner};
use crate::object::node::NodeView;
use crate::object::pod::PodView;
use crate::object::replica_set::ReplicaSet;
use crate::object::revision::Revision;
use crate::object::stateful_set::StatefulSet;
use crate::object::volume::{AttributesClass, Claim, Class, Volume};
use crate::object::{Entry, FromObject};
use crate::scale::{ScaleResult, Scales, Target};

#[derive(Debug)]
pub(crate) enum Event {
    Watched(Kind, Change<WholeObject>),
    WatchedPod(Change<Pod>),
    WatchedNode(Change<Node>),
    /// The response to a write.
    Stored(Kind, Box<WholeObject>, WriteKind),
    StoredPod(Box<Pod>, WriteKind),
    /// The server no longer has the object with this uid.
    Deleted(ResourceName, ObjectKey, String),
    /// Why the last creation of a pod or a ReplicaSet for an object failed, if it did.
    CreateFailure(Key, Option<String>),
    /// A failed write keeps this ReplicaSet from deleting pods.
    DeletionsBlocked(Key),
    Scale(Target, ScaleResult),
    /// The server has an attachment of the volume to this node, which the view lacked.
    FoundAttachment(VolumeId, String),
    /// The server has no attachment of the volume to this node, and the Node's status lists none.
    Detached(VolumeId, String),
    /// A request that concerns the volume's attachments failed, but may still take effect.
    UnknownOutcome(VolumeId),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum WriteKind {
    Create,
    Update,
}

impl Event {
    pub(crate) fn into_created(self) -> Self {
        match self {
            Self::Stored(kind, object, _) => Self::Stored(kind, object, WriteKind::Create),
            Self::StoredPod(pod, _) => Self::StoredPod(pod, WriteKind::Create),
            other => other,
        }
    }

    /// The name of the stored object.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Stored(_, object, _) => object.metadata.name.as_deref(),
            Self::StoredPod(pod, _) => pod.metadata.name.as_deref(),
            _ => None,
        }
    }
}

/// An object whose state has changed.
#[derive(Debug)]
pub(crate) enum ObjectChange {
    Object(Key, Option<Owner>),
    /// A changed pod, with its previous state.
    Pod(ObjectKey, Option<Box<PodView>>),
    Nodes,
    /// A Node whose volumes or health changed, with its previous state.
    NodeVolumes(ObjectKey, Option<NodeVolumes>),
    /// The record of the volume with this [`volume_key`] changed.
    Record(ObjectKey),
    Scale(Target),
}

#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) pods: Objects<PodView>,
    pub(crate) nodes: Index<NodeView>,
    /// Unlike `nodes`, it includes those without a kubelet.
    pub(crate) node_volumes: Index<NodeVolumes>,
    pub(crate) attachments: Objects<Attachment>,
    pub(crate) attributes_classes: Objects<AttributesClass>,
    pub(crate) autoscalers: Objects<Autoscaler>,
    pub(crate) budgets: Objects<Budget>,
    pub(crate) claims: Objects<Claim>,
    pub(crate) classes: Objects<Class>,
    pub(crate) cron_jobs: Objects<CronJob>,
    pub(crate) daemon_sets: Objects<DaemonSet>,
    pub(crate) deployments: Objects<Deployment>,
    pub(crate) drivers: Objects<Driver>,
    pub(crate) jobs: Objects<Job>,
    pub(crate) replica_sets: Objects<ReplicaSet>,
    pub(crate) replication_controllers: Objects<ReplicaSet>,
    pub(crate) revisions: Objects<Revision>,
    pub(crate) stateful_sets: Objects<StatefulSet>,
    pub(crate) volumes: Objects<Volume>,
    pub(crate) storage: StorageIndex,
    pub(crate) records: Records,
    pub(crate) scales: Scales,
    pub(crate) pod_failures: PodFailures,
    /// When the deleted pods of a Job failed, latest first, by the uid of the Job.
    pub(crate) deleted_job_pods: BTreeMap<String, Vec<Timestamp>>,
    /// Why the pods or the ReplicaSet of these objects could not be created.
    pub(crate) create_failures: BTreeMap<Key, String>,
    /// The ReplicaSets that a failed write keeps from deleting pods, until their plan is empty.
    pub(crate) blocked_sets: BTreeSet<Key>,
    /// `--default-local-storage-path`, if it is set.
    pub(crate) storage_path: Option<String>,
    /// Whether `--disable-autoscaler` is set.
    pub(crate) is_autoscaler_disabled: bool,
}

/// Borrows the objects of a kind, as in `with_objects!([&mut] view, kind, |objects| …)`.
macro_rules! with_objects {
    ([$($borrow:tt)+] $view:ident, $kind:expr, |$objects:ident| $body:expr) => {
        match $kind {
            Kind::ControllerRevision => { let $objects = $($borrow)+ $view.revisions; $body }
            Kind::CronJob => { let $objects = $($borrow)+ $view.cron_jobs; $body }
            Kind::CsiDriver => { let $objects = $($borrow)+ $view.drivers; $body }
            Kind::DaemonSet => { let $objects = $($borrow)+ $view.daemon_sets; $body }
            Kind::Deployment => { let $objects = $($borrow)+ $view.deployments; $body }
            Kind::HorizontalPodAutoscaler => { let $objects = $($borrow)+ $view.autoscalers; $body }
            Kind::Job => { let $objects = $($borrow)+ $view.jobs; $body }
            Kind::PersistentVolume => { let $objects = $($borrow)+ $view.volumes; $body }
            Kind::PersistentVolumeClaim => { let $objects = $($borrow)+ $view.claims; $body }
            Kind::PodDisruptionBudget => { let $objects = $($borrow)+ $view.budgets; $body }
            Kind::ReplicaSet => { let $objects = $($borrow)+ $view.replica_sets; $body }
            Kind::ReplicationController => { let $objects = $($borrow)+ $view.replication_controllers; $body }
            Kind::StatefulSet => { let $objects = $($borrow)+ $view.stateful_sets; $body }
            Kind::StorageClass => { let $objects = $($borrow)+ $view.classes; $body }
            Kind::VolumeAttachment => { let $objects = $($borrow)+ $view.attachments; $body }
            Kind::VolumeAttributesClass => { let $objects = $($borrow)+ $view.attributes_classes; $body }
        }
    };
}

impl View {
    /// Applies an event, and returns what changed.
    pub(crate) fn apply(&mut self, event: Event, now: Timestamp) -> Vec<ObjectChange> {
        match event {
            Event::Watched(kind, change) => with_objects!([&mut] self, kind, |objects| {
                let changes = apply_change(objects, change, of_object, now);
                changes.into_iter().map(|(key, old)| object_change(kind, key, old)).collect()
            }),
            Event::WatchedPod(change) => apply_change(&mut self.pods, change, PodView::of, now)
                .into_iter()
                .map(|(key, old)| ObjectChange::Pod(key, old.map(Box::new)))
                .collect(),
            Event::WatchedNode(change) => self.apply_nodes(change),
            Event::Stored(kind, object, write) => with_objects!([&mut] self, kind, |objects| {
                let key = ObjectKey::of(&object.metadata);
                match store(objects, &key, of_object(&object), write, now) {
                    Some(old) => vec![object_change(kind, key, old)],
                    None => Vec::new(),
                }
            }),
            Event::StoredPod(pod, write) => {
                let key = ObjectKey::of(&pod.metadata);
                match store(&mut self.pods, &key, PodView::of(&pod), write, now) {
                    Some(old) => vec![ObjectChange::Pod(key, old.map(Box::new))],
                    None => Vec::new(),
                }
            }
            Event::Deleted(resource, key, uid) => match Kind::from_name(resource.kind) {
                Some(kind) => with_objects!([&mut] self, kind, |objects| {
                    match objects.delete(&key, &uid) {
                        Some(old) => vec![object_change(kind, key, Some(old))],
                        None => Vec::new(),
                    }
                }),
                None => match self.pods.delete(&key, &uid) {
                    Some(old) => vec![ObjectChange::Pod(key, Some(Box::new(old)))],
                    None => Vec::new(),
                },
            },
            Event::Scale(target, result) => self.apply_scale(target, result),
            Event::FoundAttachment(id, node) => {
                let key = volume_key(&id);
                self.records.add_node(&key, node);
                vec![ObjectChange::Record(key)]
            }
            Event::Detached(id, node) => {
                let key = volume_key(&id);
                if self.records.forget_node(&key, &node) {
                    vec![ObjectChange::Record(key)]
                } else {
                    Vec::new()
                }
            }
            Event::UnknownOutcome(id) => {
                let key = volume_key(&id);
                self.records.pause(&key, now);
                vec![ObjectChange::Record(key)]
            }
            Event::DeletionsBlocked(key) => {
                if self.blocked_sets.insert(key.clone()) {
                    vec![ObjectChange::Object(key, None)]
                } else {
                    Vec::new()
                }
            }
            Event::CreateFailure(key, message) => {
                // Compare only the presence, because each message contains a different generated name.
                let differs = message.is_some() != self.create_failures.contains_key(&key);
                match message {
                    Some(message) => self.create_failures.insert(key.clone(), message),
                    None => self.create_failures.remove(&key),
                };

                if differs {
                    vec![ObjectChange::Object(key, None)]
                } else {
                    Vec::new()
                }
            }
        }
    }

    fn apply_nodes(&mut self, change: Change<Node>) -> Vec<ObjectChange> {
        let mut changes: Vec<ObjectChange> = self
            .node_volumes
            .take(change.clone(), |node| Some(NodeVolumes::of(node)))
            .into_iter()
            .map(|update| ObjectChange::NodeVolumes(update.key, update.old))
            .collect();

        if !self.nodes.take(change, NodeView::of).is_empty() {
            changes.push(ObjectChange::Nodes);
        }
        changes
    }

    fn apply_scale(&mut self, target: Target, result: ScaleResult) -> Vec<ObjectChange> {
        if self.scales.store(target.clone(), result) {
            vec![ObjectChange::Scale(target)]
        } else {
            Vec::new()
        }
    }

    pub(crate) fn meta(&self, key: &Key) -> Option<&Meta> {
        with_objects!([&] self, key.kind, |objects| objects.get(&key.object).map(Entry::meta))
    }

    /// The metadata and `spec.replicas` of a workload that has the `scale` subresource.
    pub(crate) fn scale_of(&self, kind: Kind, key: &ObjectKey) -> Option<(&Meta, i32)> {
        match kind {
            Kind::Deployment => {
                let deployment = self.deployments.get(key)?;
                Some((&deployment.meta, deployment.spec.replicas))
            }
            Kind::ReplicaSet => {
                let set = self.replica_sets.get(key)?;
                Some((&set.meta, set.spec.replicas))
            }
            Kind::ReplicationController => {
                let set = self.replication_controllers.get(key)?;
                Some((&set.meta, set.spec.replicas))
            }
            Kind::StatefulSet => {
                let set = self.stateful_sets.get(key)?;
                Some((&set.meta, set.spec.replicas))
            }
            _ => None,
        }
    }

    /// Tracks which controllers have pods that keep failing.
    pub(crate) fn count_pod_failures(&mut self, changed: &ObjectChange, now: Timestamp) {
        // Pods that had already failed when they were first listed are not new failures.
        let ObjectChange::Pod(key, Some(old)) = changed else {
            return;
        };
        let Some(pod) = self.pods.get(key) else { return };
        let Some(owner) = &pod.meta.owner else { return };

        let has_recovered = pod.is_ready() && !old.is_ready();
        let has_failed = pod.is_finished() && old.is_active() && !pod.meta.is_terminating;
        if !has_recovered && !has_failed {
            return;
        }

        let name = ObjectKey::new(&key.namespace, &owner.name);
        let (controller, slot) = match owner.built_in_kind() {
            Some(Kind::DaemonSet) => (
                self.daemon_sets.get(&name).map(Entry::meta),
                Some(pod.node.as_str()),
            ),
            Some(Kind::StatefulSet) => (
                self.stateful_sets.get(&name).map(Entry::meta),
                Some(key.name.as_str()),
            ),
            Some(Kind::ReplicaSet) => (self.replica_sets.get(&name).map(Entry::meta), None),
            Some(Kind::ReplicationController) => {
                (self.replication_controllers.get(&name).map(Entry::meta), None)
            }
            _ => return,
        };
        let Some(controller) = controller.filter(|controller| controller.uid == owner.uid) else {
            return;
        };

        if has_recovered {
            self.pod_failures.forget(controller, slot);
        } else {
            self.pod_failures.record_failure(controller, slot, now);
        }
    }

    pub(crate) fn shift_timers(&mut self, step: Step) {
        self.pod_failures.shift_timers(step);
        step.shift(self.deleted_job_pods.values_mut().flatten());
        self.records.shift_timers(step);
        self.scales.shift_timers(step);
        self.pods.shift_timers(step);
        for kind in Kind::ALL {
            with_objects!([&mut] self, kind, |objects| objects.shift_timers(step));
        }
    }

    /// Removes created objects that the watch never reported.
    pub(crate) fn expire(&mut self, now: Timestamp) -> Vec<ObjectChange> {
        self.pod_failures.expire(now);
        self.deleted_job_pods.retain(|_, failures| {
            failures
                .first()
                .is_some_and(|last| now.duration_since(*last) < SERIES_TTL)
        });
        self.scales.expire(now);

        let mut all = Vec::new();
        for kind in Kind::ALL {
            with_objects!([&mut] self, kind, |objects| {
                for key in objects.take_expired(now) {
                    let old = objects.remove(&key);
                    all.push(object_change(kind, key, old));
                }
            });
        }

        for key in self.pods.take_expired(now) {
            let old = self.pods.remove(&key).map(Box::new);
            all.push(ObjectChange::Pod(key, old));
        }

        all
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.pods.is_synced()
            && self.nodes.is_synced()
            && Kind::ALL
                .into_iter()
                .all(|kind| with_objects!([&] self, kind, |objects| objects.is_synced()))
    }
}

fn object_change<V: Entry>(kind: Kind, object: ObjectKey, old: Option<V>) -> ObjectChange {
    ObjectChange::Object(
        Key { kind, object },
        old.and_then(|old| old.meta().owner.as_deref().cloned()),
    )
}

fn store<V: Entry>(
    objects: &mut Objects<V>,
    key: &ObjectKey,
    mut object: V,
    write: WriteKind,
    now: Timestamp,
) -> Option<Option<V>> {
    let previous = objects
        .get(key)
        .filter(|previous| previous.meta().uid == object.meta().uid);
    object.observe_dates(previous, now);

    match write {
        WriteKind::Create => objects.apply_created(key, object, now),
        WriteKind::Update => objects.apply(key, object),
    }
}

/// Applies a change, and returns the changed objects with their previous states.
fn apply_change<K: kube::Resource, V: Entry>(
    objects: &mut Objects<V>,
    change: Change<K>,
    reduce: fn(&K) -> V,
    now: Timestamp,
) -> Vec<(ObjectKey, Option<V>)> {
    match change {
        Change::Apply(object) => {
            let key = ObjectKey::of(object.meta());
            match store(objects, &key, reduce(&object), WriteKind::Update, now) {
                Some(old) => vec![(key, old)],
                None => Vec::new(),
            }
        }
        Change::Delete(object) => {
            let key = ObjectKey::of(object.meta());
            match objects.delete(&key, object.meta().uid.as_deref().unwrap_or_default()) {
                Some(old) => vec![(key, Some(old))],
                None => Vec::new(),
            }
        }
        Change::Reset(all) => {
            let listed: BTreeSet<ObjectKey> = all.iter().map(|object| ObjectKey::of(object.meta())).collect();
            let mut changes = Vec::new();
            for key in objects.missing_from(&listed, now) {
                let old = objects.remove(&key);
                changes.push((key, old));
            }

            for object in all {
                let key = ObjectKey::of(object.meta());
                // The last good state stays, unless it is that of an earlier object with this name.
                if is_placeholder(object.meta())
                    && let Some(known) = objects.get(&key)
                    && object
                        .meta()
                        .uid
                        .as_ref()
                        .is_none_or(|uid| *uid == known.meta().uid)
                {
                    continue;
                }

                if let Some(old) = store(objects, &key, reduce(&object), WriteKind::Update, now) {
                    changes.push((key, old));
                }
            }
            changes
        }
    }
}

fn of_object<V: FromObject>(object: &WholeObject) -> V {
    V::of(Meta::of(&object.metadata), object)
}
