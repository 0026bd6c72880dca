//! One controller for all kinds: they share the view of the pods.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::mpsc::UnboundedSender;
use jiff::Timestamp;
use svcnet_runtime::controller::{Controller, Deadlines, Events, Mark, Writer, changes};
use svcnet_runtime::{Informers, Scope};
use tokio::time::Instant;

use crate::clock::{Reading, Step};
use crate::kind::{Key, Kind};
use crate::object::Entry;
use crate::operation::{Operation, Outcome, Plan};
use crate::scale::Target;
use crate::view::{Event, ObjectChange, View};
use crate::{
    apply, attach, autoscaler, budget, cron_job, daemon_set, deployment, disruption_target, job, replica_set,
    stateful_set, storage_triggers, triggers, volumes,
};

#[derive(Debug)]
pub(crate) struct WorkloadController {
    pub(crate) view: View,
    /// When to requeue objects even if nothing changes.
    due: Deadlines<Key, Timestamp>,
    /// The reported errors of undecodable objects.
    reported: BTreeMap<Key, String>,
    /// The scales to read. It holds each target at most once.
    scale_reads: UnboundedSender<Target>,
    /// Whether the initial lists have been observed.
    has_started: bool,
    last_reading: Reading,
}

impl WorkloadController {
    pub(crate) fn new(scale_reads: UnboundedSender<Target>) -> Self {
        Self {
            view: View::default(),
            due: Deadlines::default(),
            reported: BTreeMap::new(),
            scale_reads,
            has_started: false,
            last_reading: Reading::now(),
        }
    }

    /// Reads the wall clock, and follows a step since the last reading.
    fn now(&mut self) -> Timestamp {
        let reading = Reading::now();
        if let Some(step) = reading.step_since(self.last_reading) {
            self.follow_step(step, reading.wall);
        }
        self.last_reading = reading;
        reading.wall
    }

    pub(crate) fn follow_step(&mut self, step: Step, now: Timestamp) {
        self.view.shift_timers(step);

        // Only a new plan can tell whether a deadline comes from a timer or from a date.
        let mut waiting = std::mem::take(&mut self.due);
        while let Some(key) = waiting.pop_due(Timestamp::MAX) {
            self.due.set(&key, Some(now));
        }
    }

    /// Plans an object. `None` if there is nothing to do.
    pub(crate) fn plan_at(&mut self, key: &Key, now: Timestamp) -> Option<Plan> {
        self.due.set(key, None);

        let meta = self.view.meta(key);
        let (uid, mut outcome) = if let Some(meta) = meta
            && let Some(error) = &meta.undecodable
        {
            (meta.uid.clone(), self.report_undecodable(key, error.to_string()))
        } else if let Some(id) = key.volume_id() {
            (String::new(), attach::reconcile(&mut self.view, &id, now))
        } else {
            if meta.is_none() {
                self.view.create_failures.remove(key);
                self.view.blocked_sets.remove(key);
            }
            self.reported.remove(key);
            outcome(&self.view, key, now)?
        };

        for target in std::mem::take(&mut outcome.scales) {
            let refresh = self.view.scales.refresh(&target, now);
            outcome.requeue_at(refresh.requeue_at);
            if refresh.reads_now {
                // The reader stops only at shutdown.
                _ = self.scale_reads.unbounded_send(target);
            }
        }

        // A time that has passed would produce the same plan again, in a busy loop.
        self.due.set(key, outcome.requeue_at.filter(|at| *at > now));

        if outcome.operations.is_empty() {
            self.view.blocked_sets.remove(key);
            return None;
        }
        Some(Plan {
            key: key.clone(),
            uid,
            operations: outcome.operations,
        })
    }

    fn report_undecodable(&mut self, key: &Key, error: String) -> Outcome {
        let mut outcome = Outcome::default();
        if self.reported.get(key) != Some(&error) {
            tracing::warn!(object = %key, reason = error, "cannot decode a workload, leaving it unchanged");
            let message = format!(
                "Cannot decode {error}. The object and its dependents stay unchanged until it is corrected"
            );
            outcome.add(Operation::warning("FailedDecode", message));
            self.reported.insert(key.clone(), error);
        }
        outcome
    }

    pub(crate) fn observe_at(&mut self, event: Event, now: Timestamp, mark: Mark<'_, Key>) {
        for changed in self.view.apply(event, now) {
            self.view.count_pod_failures(&changed, now);
            job::remember_failure(&mut self.view, &changed);
            self.mark_affected(changed, mark);
        }

        if !self.has_started && self.view.is_synced() {
            self.has_started = true;
            attach::take_over(&mut self.view, now);
        }
    }

    fn mark_affected(&mut self, changed: ObjectChange, mark: Mark<'_, Key>) {
        storage_triggers::observe(&mut self.view, &changed, mark);
        triggers::mark_affected(&self.view, changed, mark);
    }

    pub(crate) fn tick_at(&mut self, now: Timestamp, mark: Mark<'_, Key>) {
        for changed in self.view.expire(now) {
            self.mark_affected(changed, mark);
        }
        while let Some(key) = self.due.pop_due(now) {
            mark(key);
        }
    }

    /// When the next object is due.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.due.earliest()
    }
}

fn outcome(view: &View, key: &Key, now: Timestamp) -> Option<(String, Outcome)> {
    fn plan_object<V: Entry>(
        view: &View,
        object: Option<&V>,
        plan: fn(&View, &V, Timestamp) -> Outcome,
        now: Timestamp,
    ) -> Option<(String, Outcome)> {
        let object = object?;
        Some((object.meta().uid.clone(), plan(view, object, now)))
    }

    let name = &key.object;
    match key.kind {
        Kind::ControllerRevision | Kind::CsiDriver | Kind::VolumeAttachment => None,
        Kind::CronJob => plan_object(view, view.cron_jobs.get(name), cron_job::plan, now),
        Kind::DaemonSet => plan_object(view, view.daemon_sets.get(name), daemon_set::plan, now),
        Kind::Deployment => plan_object(view, view.deployments.get(name), deployment::plan, now),
        Kind::HorizontalPodAutoscaler => plan_object(view, view.autoscalers.get(name), autoscaler::plan, now),
        Kind::Job if name.name.is_empty() => {
            Some((String::new(), job::release_orphans(view, &name.namespace)))
        }
        Kind::Job => plan_object(view, view.jobs.get(name), job::plan, now),
        Kind::PersistentVolume => plan_object(view, view.volumes.get(name), volumes::plan_volume, now),
        Kind::PersistentVolumeClaim if name.name.is_empty() => Some((
            String::new(),
            volumes::plan_deleted_claims(view, &name.namespace, now),
        )),
        Kind::PersistentVolumeClaim if view.claims.get(name).is_none() => {
            Some((String::new(), volumes::plan_missing_claim(view, name)))
        }
        Kind::PersistentVolumeClaim => plan_object(view, view.claims.get(name), volumes::plan_claim, now),
        Kind::PodDisruptionBudget if name.name.is_empty() => {
            Some((String::new(), disruption_target::plan(view, &name.namespace, now)))
        }
        Kind::PodDisruptionBudget => plan_object(view, view.budgets.get(name), budget::plan, now),
        Kind::ReplicaSet => plan_object(view, view.replica_sets.get(name), replica_set::plan, now),
        Kind::ReplicationController => plan_object(
            view,
            view.replication_controllers.get(name),
            replica_set::plan,
            now,
        ),
        Kind::StatefulSet => plan_object(view, view.stateful_sets.get(name), stateful_set::plan, now),
        Kind::StorageClass => plan_object(view, view.classes.get(name), volumes::plan_class, now),
        Kind::VolumeAttributesClass => plan_object(
            view,
            view.attributes_classes.get(name),
            volumes::plan_attributes_class,
            now,
        ),
    }
}

impl Controller for WorkloadController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "workloads";
    const PERIOD: Duration = Duration::from_secs(30);

    fn watch(informers: &Informers) -> Events<Event> {
        let mut events = Events::new();
        for kind in Kind::ALL {
            let scope = Scope {
                resource: Some(kind.resource()),
                ..Scope::default()
            };
            events.push(changes(informers, scope, move |change| {
                Event::Watched(kind, change)
            }));
        }

        events.push(changes(informers, Scope::default(), Event::WatchedPod));
        events.push(changes(informers, Scope::default(), Event::WatchedNode));
        events
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        let now = self.now();
        self.observe_at(event, now, mark);
    }

    fn is_synced(&self) -> bool {
        self.view.is_synced()
    }

    fn plan(&mut self, key: &Key) -> Option<Plan> {
        let now = self.now();
        self.plan_at(key, now)
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }

    fn tick(&mut self, _: Instant, mark: Mark<'_, Key>) {
        let now = self.now();
        self.tick_at(now, mark);
    }

    fn next_tick(&self) -> Option<Instant> {
        Some(self.last_reading.instant_of(self.next_due()?))
    }
}
