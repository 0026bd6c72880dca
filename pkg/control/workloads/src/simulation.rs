//! An in-memory cluster for tests: an API that stores what the controllers write, and kubelets that start and
//! stop pods. Its watch reports changes late, but in order.
//!
//! Plans go through the real [`apply`], whose client sends its requests to a channel instead of a socket.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use futures::channel::mpsc::{UnboundedReceiver, unbounded};
use futures::channel::oneshot;
use futures::{FutureExt as _, StreamExt as _};
use http::{Method, Request, Response};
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

use crate::apply::apply;
use crate::controller::WorkloadController;
use crate::kind::{Key, Kind, POD};
use crate::operation::{Operation, Plan};
use crate::scale::{ReadError, Target};
use crate::view::Event;

const OWNER_ORDER: &str = "$setElementOrder/ownerReferences";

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
    /// The API refuses new pods.
    pub(crate) rejects_pods: bool,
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

struct Reply {
    code: u16,
    body: Value,
}

impl Reply {
    fn ok(body: Value) -> Self {
        Self { code: 200, body }
    }
}

/// The target of a request.
struct Route {
    resource: ResourceName,
    /// The name is empty for a collection.
    key: ObjectKey,
    has_subresource: bool,
}

fn failure(code: u16, reason: &str, message: &str) -> Reply {
    let status = json!({
        "kind": "Status",
        "status": "Failure",
        "code": code,
        "reason": reason,
        "message": message,
    });
    Reply { code, body: status }
}

fn route(url_path: &str) -> Option<Route> {
    let segments: Vec<&str> = url_path.split('/').collect();
    let (["", "api", _, rest @ ..] | ["", "apis", _, _, rest @ ..]) = segments.as_slice() else {
        return None;
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        _ => ("", rest),
    };

    let plural = *rest.first()?;
    let resource = Kind::ALL
        .into_iter()
        .map(Kind::resource)
        .chain([POD])
        .find(|resource| resource.plural == plural)?;
    let name = rest.get(1).copied().unwrap_or_default();
    Some(Route {
        resource,
        key: ObjectKey::new(namespace, name),
        has_subresource: rest.len() > 2,
    })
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
            rejects_pods: false,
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

    fn assign_revision(&mut self, object: &mut Value) {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
    }

    fn watch_event(resource: ResourceName, object: &Value, is_deleted: bool) -> Event {
        fn change<K: serde::de::DeserializeOwned>(object: &Value, is_deleted: bool) -> Change<K> {
            let object = Arc::new(serde_json::from_value(object.clone()).unwrap());
            if is_deleted {
                Change::Delete(object)
            } else {
                Change::Apply(object)
            }
        }

        match Kind::from_name(resource.kind) {
            Some(kind) => Event::Watched(kind, change(object, is_deleted)),
            None => Event::WatchedPod(change(object, is_deleted)),
        }
    }

    fn store(&mut self, resource: ResourceName, mut object: Value) -> Value {
        self.assign_revision(&mut object);
        let key = ObjectKey::new(
            object["metadata"]["namespace"].as_str().unwrap_or_default(),
            object["metadata"]["name"].as_str().unwrap(),
        );

        let finalizers = object["metadata"]["finalizers"].as_array().map_or(0, Vec::len);
        let is_finalized = object["metadata"]["deletionTimestamp"].is_string() && finalizers == 0;
        // A kubelet has to confirm the termination of a bound pod.
        let is_removed = is_finalized
            && (resource != POD || !object["spec"]["nodeName"].is_string() || object["gone"] == true);

        self.watch
            .push_back(Self::watch_event(resource, &object, is_removed));
        if is_removed {
            self.objects.remove(&storage_key(resource, &key));
        } else {
            self.objects.insert(storage_key(resource, &key), object.clone());
        }

        object
    }

    /// Creates an object as a user.
    pub(crate) fn create(&mut self, kind: Kind, object: Value) {
        self.insert(kind.resource(), object);
    }

    pub(crate) fn insert(&mut self, resource: ResourceName, mut object: Value) -> Value {
        let metadata = &mut object["metadata"];
        if let Some(prefix) = metadata["generateName"].as_str() {
            metadata["name"] = json!(format!("{prefix}{:05}", self.revision));
        }

        metadata["uid"] = json!(format!("uid-{:05}", self.revision));
        metadata["creationTimestamp"] = json!(self.now.to_string());
        metadata["generation"] = json!(1);

        if metadata["namespace"].is_null() && !key_of(resource, "").namespace.is_empty() {
            metadata["namespace"] = json!("default");
        }
        if resource == POD {
            object["status"] = json!({"phase": "Pending"});
        }
        self.store(resource, object)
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

    /// Changes an object as a user.
    pub(crate) fn edit(&mut self, resource: ResourceName, name: &str, change: impl FnOnce(&mut Value)) {
        let key = key_of(resource, name);
        let mut object = self.objects[&storage_key(resource, &key)].clone();
        let spec = object["spec"].clone();
        change(&mut object);

        if object["spec"] != spec {
            object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().unwrap() + 1);
        }
        self.store(resource, object);
    }

    pub(crate) fn delete(&mut self, resource: ResourceName, name: &str) {
        let now = self.now.to_string();
        self.edit(resource, name, |object| {
            object["metadata"]["deletionTimestamp"] = json!(now)
        });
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

    /// The number of pods that are running and not being deleted.
    pub(crate) fn running_pod_count(&self) -> usize {
        self.list(POD)
            .into_iter()
            .filter(|pod| {
                pod["metadata"]["deletionTimestamp"].is_null() && pod["status"]["phase"] == "Running"
            })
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

    async fn serve(&mut self) {
        while let Some((request, reply)) = self.requests.next().await {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await.unwrap();
            let body = serde_json::from_slice(&body).unwrap_or_default();

            let Reply { code, body } = self.handle(&head.method, head.uri.path(), body);
            let body = Body::from(body.to_string().into_bytes());
            _ = reply.send(Response::builder().status(code).body(body).unwrap());
        }
    }

    fn handle(&mut self, method: &Method, url_path: &str, body: Value) -> Reply {
        let Some(Route {
            resource,
            key,
            has_subresource,
        }) = route(url_path)
        else {
            return failure(404, "NotFound", "no such resource");
        };

        if method == Method::POST {
            return self.handle_create(resource, body);
        }
        if key.name.is_empty() {
            return Reply::ok(json!({"items": self.list(resource)}));
        }

        let Some(stored) = self.objects.get(&storage_key(resource, &key)).cloned() else {
            return failure(404, "NotFound", "no such object");
        };

        match *method {
            Method::PATCH => self.handle_patch(resource, stored, &body, has_subresource),
            Method::DELETE => self.handle_delete(resource, &key, stored, &body),
            _ => Reply::ok(stored),
        }
    }

    fn handle_create(&mut self, resource: ResourceName, mut object: Value) -> Reply {
        if resource == POD && self.rejects_pods {
            return failure(403, "Forbidden", "no more pods");
        }

        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));
        if self.objects.contains_key(&storage_key(resource, &key)) {
            return failure(409, "AlreadyExists", "the name is taken");
        }

        // The objects that tests create and compare have neither field.
        let fields = object.as_object_mut().unwrap();
        fields.remove("apiVersion");
        fields.remove("kind");
        Reply {
            code: 201,
            body: self.insert(resource, object),
        }
    }

    fn handle_patch(
        &mut self,
        resource: ResourceName,
        stored: Value,
        patch: &Value,
        is_status: bool,
    ) -> Reply {
        let revision = &patch["metadata"]["resourceVersion"];
        if !revision.is_null() && *revision != stored["metadata"]["resourceVersion"] {
            return failure(409, "Conflict", "the object has been modified");
        }

        let mut object = stored.clone();
        merge(&mut object, patch);
        if object == stored {
            return Reply::ok(stored);
        }

        if !is_status && object["spec"] != stored["spec"] {
            let generation = stored["metadata"]["generation"].as_i64().unwrap();
            object["metadata"]["generation"] = json!(generation + 1);
        }

        Reply::ok(self.store(resource, object))
    }

    fn handle_delete(
        &mut self,
        resource: ResourceName,
        key: &ObjectKey,
        mut object: Value,
        options: &Value,
    ) -> Reply {
        if options["preconditions"]["uid"] != object["metadata"]["uid"] {
            return failure(409, "Conflict", "the object has another uid");
        }

        object["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
        let object = self.store(resource, object);
        if self.objects.contains_key(&storage_key(resource, key)) {
            Reply::ok(object)
        } else {
            Reply::ok(json!({"kind": "Status", "status": "Success"}))
        }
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

    /// Advances a pod by one step, as a kubelet would: it is bound, becomes ready, or terminates after its
    /// deletion.
    pub(crate) fn advance_pod(&mut self, name: &str) {
        let key = ObjectKey::new("default", name);
        let Some(mut pod) = self.objects.get(&storage_key(POD, &key)).cloned() else {
            return;
        };

        if pod["metadata"]["deletionTimestamp"].is_string() {
            if !["Succeeded", "Failed"].contains(&pod["status"]["phase"].as_str().unwrap()) {
                pod["status"]["phase"] = json!("Failed");
            }
            pod["gone"] = json!(true);
        } else if pod["spec"]["nodeName"].is_null() {
            pod["spec"]["nodeName"] = json!(target_node(&pod).unwrap_or("n1"));
        } else if pod["status"]["phase"] == "Pending" {
            let ready =
                json!({"type": "Ready", "status": "True", "lastTransitionTime": self.now.to_string()});
            pod["status"] = json!({"phase": "Running", "conditions": [ready]});
        } else {
            return;
        }

        self.store(POD, pod);
    }

    pub(crate) fn advance_pods(&mut self) {
        for name in self.pod_names() {
            self.advance_pod(&name);
        }
    }

    /// Makes a pod exit with this code.
    pub(crate) fn exit_pod(&mut self, name: &str, exit_code: i32) {
        let now = self.now.to_string();
        self.edit(POD, name, |pod| {
            let terminated = json!({"exitCode": exit_code, "finishedAt": now});
            pod["spec"]["nodeName"] = json!("n1");
            pod["status"] = json!({
                "phase": if exit_code == 0 { "Succeeded" } else { "Failed" },
                "containerStatuses": [{"name": "c", "restartCount": 0, "state": {"terminated": terminated}}],
            });
        });
    }

    pub(crate) fn pod_names(&self) -> Vec<String> {
        self.list(POD)
            .into_iter()
            .map(|pod| pod["metadata"]["name"].as_str().unwrap().to_string())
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

/// The node that the affinity of a DaemonSet's pod selects.
pub(crate) fn target_node(pod: &Value) -> Option<&str> {
    let required = &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str()
}

/// Applies a strategic merge patch, as far as the controllers need one.
pub(crate) fn merge(object: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *object = patch.clone();
        return;
    };
    if !object.is_object() {
        *object = json!({});
    }

    for (name, value) in patch {
        if let Some(list) = name.strip_prefix("$deleteFromPrimitiveList/") {
            let removed = value.as_array().unwrap();
            if let Some(list) = object[list].as_array_mut() {
                list.retain(|entry| !removed.contains(entry));
            }
        } else if name == OWNER_ORDER {
            // The order is applied with the list itself.
        } else if name == "ownerReferences" && value.is_array() {
            let mut owners = object[name].as_array().cloned().unwrap_or_default();
            for change in value.as_array().unwrap() {
                owners.retain(|owner| owner["uid"] != change["uid"]);
                if change["$patch"] != "delete" {
                    owners.insert(0, change.clone());
                }
            }

            if let Some(order) = patch.get(OWNER_ORDER).and_then(Value::as_array) {
                owners.sort_by_key(|owner| order.iter().position(|item| item["uid"] == owner["uid"]));
            }

            object[name] = if owners.is_empty() {
                Value::Null
            } else {
                json!(owners)
            };
        } else if value.is_null() {
            object.as_object_mut().unwrap().remove(name);
        } else {
            merge(&mut object[name], value);
        }
    }
}
