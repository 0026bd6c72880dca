//! An in-memory cluster for tests: an API that stores what the controllers write, and kubelets that start and
//! stop pods. Its watch reports changes late, but in order.
//!
//! Plans go through the real [`apply`], whose client sends its requests to a channel instead of a socket.

mod api;
mod kubelet;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use futures::channel::mpsc::{UnboundedReceiver, unbounded};
use futures::channel::oneshot;
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, Response};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube::client::Body;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};
use svcnet_model::meta;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::{Change, ResourceName};
use tokio::runtime::Runtime;

pub(crate) use self::api::merge;
pub(crate) use self::kubelet::target_node;
use crate::apply::apply;
use crate::clock::Step;
use crate::controller::WorkloadController;
use crate::kind::{Key, Kind, POD};
use crate::operation::{Operation, Plan};
use crate::scale::{ReadError, Target};
use crate::view::Event;

/// More steps than this mean that a controller does not converge.
const STEPS_MAX: usize = 2_000;
/// Maximum number of rounds in which all pods advance.
const ROUNDS_MAX: usize = 200;

pub(crate) struct Simulation {
    pub(crate) controller: WorkloadController,
    objects: BTreeMap<(&'static str, ObjectKey), Value>,
    queue: BTreeSet<Key>,
    watch: VecDeque<Event>,
    scale_reads: UnboundedReceiver<Target>,
    client: kube::Client,
    requests: UnboundedReceiver<(Request<Body>, oneshot::Sender<Response<Body>>)>,
    runtime: Rc<Runtime>,
    revision: u64,
    pub(crate) now: Timestamp,
    /// The operations of all plans.
    pub(crate) log: Vec<Operation>,
    /// The API refuses new objects of this kind.
    pub(crate) refused: Option<ResourceName>,
    /// The API refuses to delete objects of this kind.
    pub(crate) undeletable: Option<ResourceName>,
    /// The API refuses to write the status of the object with this name.
    pub(crate) frozen_status: Option<String>,
    pub(crate) is_namespace_terminating: bool,
}

fn storage_key(resource: ResourceName, key: &ObjectKey) -> (&'static str, ObjectKey) {
    (resource.plural, key.clone())
}

/// The key of an object that tests refer to by name.
fn key_of(resource: ResourceName, name: &str) -> ObjectKey {
    let is_cluster_scoped =
        resource == Kind::PersistentVolume.resource() || resource.group == "storage.k8s.io";
    ObjectKey::new(if is_cluster_scoped { "" } else { "default" }, name)
}

/// The configuration of property tests that run a simulation in each case.
pub(crate) fn proptest_config() -> Config {
    Config {
        cases: 30,
        max_shrink_iters: 100,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}

impl Simulation {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();

        let (request_sender, requests) = unbounded();
        let service = tower::service_fn(move |request: Request<Body>| {
            let (reply, response) = oneshot::channel::<Response<Body>>();
            request_sender.unbounded_send((request, reply)).unwrap();
            response
        });
        let client = runtime.block_on(async { kube::Client::new(service, "default") });

        let (sender, scale_reads) = unbounded();
        let mut simulation = Self {
            controller: WorkloadController::new(sender),
            scale_reads,
            client,
            requests,
            runtime: Rc::new(runtime),
            objects: BTreeMap::new(),
            queue: BTreeSet::new(),
            watch: VecDeque::new(),
            revision: 0,
            now: Timestamp::from_second(1_767_225_600).unwrap(),
            log: Vec::new(),
            refused: None,
            undeletable: None,
            frozen_status: None,
            is_namespace_terminating: false,
        };

        for kind in Kind::ALL {
            simulation.observe(Event::Watched(kind, Change::Reset(Vec::new())));
        }
        simulation.observe(Event::WatchedPod(Change::Reset(Vec::new())));
        simulation.observe(Event::WatchedNode(Change::Reset(Vec::new())));
        simulation
    }

    fn observe(&mut self, event: Event) {
        let queue = &mut self.queue;
        self.controller
            .observe_at(event, self.now, &mut |key| _ = queue.insert(key));
    }

    pub(crate) fn set_node(&mut self, name: &str, spec: Value) {
        let info = json!({
            "architecture": "",
            "bootID": "",
            "containerRuntimeVersion": "",
            "kernelVersion": "",
            "kubeProxyVersion": "",
            "kubeletVersion": "v1.34.3",
            "machineID": "",
            "operatingSystem": "",
            "osImage": "",
            "systemUUID": "",
        });

        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "spec": spec,
            "status": {"nodeInfo": info},
        });
        let node: Node = serde_json::from_value(node).unwrap();
        self.observe(Event::WatchedNode(Change::Apply(Arc::new(node))));
    }

    pub(crate) fn get(&self, kind: Kind, name: &str) -> &Value {
        &self.objects[&storage_key(kind.resource(), &key_of(kind.resource(), name))]
    }

    pub(crate) fn list(&self, resource: ResourceName) -> Vec<&Value> {
        self.objects
            .iter()
            .filter(|((plural, _), _)| *plural == resource.plural)
            .map(|(_, object)| object)
            .collect()
    }

    pub(crate) fn pod(&self, name: &str) -> &Value {
        &self.objects[&storage_key(POD, &ObjectKey::new("default", name))]
    }

    /// The number of pods that are not being deleted.
    pub(crate) fn non_terminating_pod_count(&self) -> usize {
        self.list(POD)
            .into_iter()
            .filter(|pod| !meta::is_terminating(pod))
            .count()
    }

    /// Delivers up to `count` pending watch events to the controller.
    pub(crate) fn deliver(&mut self, count: usize) {
        for _ in 0..count {
            let Some(event) = self.watch.pop_front() else {
                return;
            };
            self.observe(event);
        }
    }

    /// Drops the next watch event, as if the watch of its kind were behind the others.
    pub(crate) fn skip_watch_event(&mut self) {
        self.watch.pop_front();
    }

    /// Plans and applies one object. Returns false if none is queued.
    pub(crate) fn step(&mut self) -> bool {
        while let Some(Some(target)) = self.scale_reads.next().now_or_never() {
            self.observe(Event::Scale(
                target,
                Err(ReadError("this API has no custom kinds".to_string())),
            ));
        }

        let queue = &mut self.queue;
        self.controller
            .tick_at(self.now, &mut |key| _ = queue.insert(key));

        let Some(key) = self.queue.pop_first() else {
            return false;
        };
        let Some(plan) = self.controller.plan_at(&key, self.now) else {
            return true;
        };

        self.log.extend_from_slice(&plan.operations);
        if !self.apply(plan) {
            self.queue.insert(key);
        }
        true
    }

    /// Applies a plan, and lets the controller observe the responses. Returns false if a request failed.
    fn apply(&mut self, plan: Plan) -> bool {
        let (recorder, _notices) = Recorder::new("test");
        let mut writer = Writer {
            client: self.client.clone(),
            recorder,
            stored: Vec::new(),
        };

        let result = self.runtime.clone().block_on(async {
            tokio::select! {
                result = apply(plan, &mut writer) => result,
                () = self.serve() => unreachable!("the client keeps the channel open"),
            }
        });

        for event in writer.stored {
            self.observe(event);
        }
        result.is_ok()
    }

    /// Runs the controllers until nothing is left to do, without advancing pods.
    pub(crate) fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            self.deliver(1);
            if !self.step() && self.watch.is_empty() {
                return;
            }
        }
        panic!("no fixed point; the last writes:\n{}", self.last_writes());
    }

    /// Runs the controllers for a while, if a refused write keeps them from settling.
    pub(crate) fn retry(&mut self) {
        for _ in 0..20 {
            self.deliver(1);
            self.step();
        }
    }

    fn last_writes(&self) -> String {
        let last = &self.log[self.log.len().saturating_sub(20)..];
        let lines: Vec<String> = last.iter().map(Operation::to_string).collect();
        lines.join("\n")
    }

    /// The number of pod creations in the log.
    pub(crate) fn pod_creations(&self) -> usize {
        self.log
            .iter()
            .filter(|operation| matches!(operation, Operation::Create { resource, .. } if *resource == POD))
            .count()
    }

    /// The messages of the Events in the log that have this reason.
    pub(crate) fn events(&self, wanted: &str) -> Vec<&str> {
        let mut messages = Vec::new();
        for operation in &self.log {
            if let Operation::Event { reason, message, .. } | Operation::PodWarning { reason, message, .. } =
                operation
                && *reason == wanted
            {
                messages.push(message.as_str());
            }
        }
        messages
    }

    pub(crate) fn advance_clock(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// Sets the clock, without time passing.
    pub(crate) fn step_clock(&mut self, by: SignedDuration) {
        self.now += by;
        self.controller.follow_step(Step(by), self.now);
    }

    pub(crate) fn pod_names(&self) -> Vec<String> {
        self.list(POD)
            .into_iter()
            .map(|pod| meta::name(pod).to_string())
            .collect()
    }

    /// Runs the controllers and the kubelets until nothing changes.
    pub(crate) fn run(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.settle();
            let before = self.revision;
            self.advance_pods();
            if self.revision == before {
                return;
            }
        }
        panic!("the pods never rest; the last writes:\n{}", self.last_writes());
    }
}
