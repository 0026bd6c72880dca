//! Runs the real controller and its `apply` against a [`World`], one step at a time.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::channel::mpsc::unbounded;
use kube::client::Body;
use svcnet_runtime::controller::{Controller as _, Writer};
use svcnet_runtime::events::{Notice, Recorder};
use svcnet_runtime::{Change, ResourceName};
use tokio::runtime::Runtime;

use super::api::{RESOURCES, Request};
use super::world::World;
use crate::apply::apply;
use crate::clock::Step;
use crate::controller::WorkloadController;
use crate::kind::{Key, Kind};
use crate::view::Event;

/// More plans than this without any change mean that the controller does not converge.
const PLANS_MAX: usize = 500;

pub(super) struct Cluster {
    world: Arc<Mutex<World>>,
    pub(super) controller: WorkloadController,
    queue: BTreeSet<Key>,
    /// The keys that are retried when time passes.
    failed: BTreeSet<Key>,
    client: kube::Client,
    runtime: Runtime,
    pub(super) events: Vec<Notice>,
}

async fn serve(
    world: Arc<Mutex<World>>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect_bytes().await.unwrap();
    let body = serde_json::from_slice(&body).unwrap_or_default();

    let request = Request::new(head.method, head.uri.path(), body);
    let reply = world.lock().unwrap().serve(request);
    let body = Body::from(reply.body.to_string().into_bytes());
    Ok(http::Response::builder().status(reply.code).body(body).unwrap())
}

fn new_controller() -> WorkloadController {
    let (scale_reads, _) = unbounded();
    WorkloadController::new(scale_reads)
}

impl Cluster {
    /// The volumes are created after the controller has started, so they are not paused.
    pub(super) fn new(seed: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let world = Arc::new(Mutex::new(World::new(seed)));
        let served = world.clone();
        let service = tower::service_fn(move |request: http::Request<Body>| serve(served.clone(), request));
        let client = runtime.block_on(async { kube::Client::new(service, "default") });

        let mut cluster = Self {
            world,
            controller: new_controller(),
            queue: BTreeSet::new(),
            failed: BTreeSet::new(),
            client,
            runtime,
            events: Vec::new(),
        };
        cluster.restart();
        cluster.settle();
        cluster.world().populate();
        cluster.settle();
        cluster
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    /// The number of a pod's Events with this reason whose message contains `text`.
    pub(super) fn count_events(&self, pod: &str, reason: &str, text: &str) -> usize {
        self.events
            .iter()
            .filter(|event| event.about.name.as_deref() == Some(pod))
            .filter(|event| event.reason == reason && event.message.contains(text))
            .count()
    }

    /// Replaces the controller by a new leader.
    pub(super) fn restart(&mut self) {
        self.controller = new_controller();
        self.queue.clear();
        self.failed.clear();
        self.world().has_crashed = false;

        for kind in Kind::ALL {
            if !RESOURCES.contains(&kind.resource()) {
                self.observe(Event::Watched(kind, Change::Reset(Vec::new())));
            }
        }
        for resource in RESOURCES {
            self.world().api.relist(resource);
        }
    }

    fn observe(&mut self, event: Event) {
        let now = self.world().api.now;
        let queue = &mut self.queue;
        self.controller.observe_at(event, now, &mut |key| {
            queue.insert(key);
        });
    }

    /// Delivers the next change of a kind. False if there is none.
    pub(super) fn deliver_one(&mut self, resource: ResourceName) -> bool {
        let event = self.world().api.next_event(resource);
        let Some(event) = event else { return false };
        self.observe(event);
        true
    }

    pub(super) fn deliver(&mut self, resource: ResourceName) {
        while self.deliver_one(resource) {}
    }

    pub(super) fn advance_clock(&mut self, seconds: i64) {
        self.world().advance_clock(seconds);
        self.queue.append(&mut self.failed);

        let now = self.world().api.now;
        let queue = &mut self.queue;
        self.controller.tick_at(now, &mut |key| {
            queue.insert(key);
        });
    }

    /// Sets the clock, without time passing.
    pub(super) fn step_clock(&mut self, hours: i64) {
        let by = jiff::SignedDuration::from_hours(hours);
        self.world().api.now += by;
        let now = self.world().api.now;
        self.controller.follow_step(Step(by), now);
    }

    /// Plans and applies one of the queued keys. False if there is none.
    pub(super) fn step(&mut self) -> bool {
        let keys: Vec<Key> = self.queue.iter().cloned().collect();
        let key = self.world().pick(&keys);
        let Some(key) = key else { return false };
        if !self.controller.is_synced() {
            return false;
        }

        self.queue.remove(&key);
        let now = self.world().api.now;
        let Some(plan) = self.controller.plan_at(&key, now) else {
            return true;
        };

        let (recorder, mut notices) = Recorder::new("test");
        let mut writer = Writer {
            client: self.client.clone(),
            recorder,
            stored: Vec::new(),
        };
        let result = self.runtime.block_on(apply(plan, &mut writer));
        while let Some(notice) = notices.try_next() {
            self.events.push(notice);
        }

        let has_crashed = self.world().has_crashed;
        if has_crashed {
            self.restart();
            return true;
        }

        for event in writer.stored {
            self.observe(event);
        }
        if result.is_err() {
            self.queue.remove(&key);
            self.failed.insert(key);
        }
        true
    }

    /// Runs the controller until it has nothing to do, with the watches of these kinds only.
    pub(super) fn settle_with(&mut self, resources: &[ResourceName]) {
        for _ in 0..PLANS_MAX {
            for resource in resources {
                self.deliver(*resource);
            }
            if !self.step() {
                return;
            }
        }
        panic!("seed {}: the controller does not converge", self.world().seed);
    }

    pub(super) fn settle(&mut self) {
        self.settle_with(&RESOURCES);
    }

    /// Runs the controller, the attacher and the kubelets for long enough to move a volume. No time passes.
    pub(super) fn run(&mut self) {
        for _ in 0..12 {
            self.settle();
            self.world().run_all();
        }
        self.settle();
    }

    pub(super) fn run_after(&mut self, seconds: i64) {
        self.advance_clock(seconds);
        self.run();
    }
}
