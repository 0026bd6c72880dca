//! A pod with an API server and a container runtime that exist in memory alone. It is on the host's network,
//! so it needs no root.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use anyhow::bail;
use async_trait::async_trait;
use http::{Method, Request, Response};
use http_body_util::BodyExt as _;
use kube::client::Body;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;
use svcnet_runtime::{Change, Context, Health, Informers, WholeObject};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::entry::{LatestPod, PodEntry};
use super::executor::Executor;
use super::files::PodFiles;
use super::initial_list::by_uid;
use super::shared::{Config, Lab, Shared};
use super::view::PodView;
use super::worker::AdoptedContainers;
use super::{Capacity, ClusterDns, PodTasks, node_driver};
use crate::container::{Container, ContainerRuntime, ContainerSpec, Exit, Io, Session};

#[derive(Default)]
struct Server {
    status: Mutex<Value>,
    greeting: Mutex<String>,
    events: Mutex<Vec<String>>,
    is_deleted: Mutex<bool>,
    /// Responses to GET requests, by path.
    objects: Mutex<BTreeMap<&'static str, Value>>,
    is_down: AtomicBool,
    failed_requests: Mutex<Vec<Method>>,
}

impl Server {
    fn store(&self, path: &'static str, object: Value) {
        self.objects.lock().unwrap().insert(path, object);
    }

    fn move_node_to(&self, rack: &str) {
        self.store(
            "/api/v1/nodes/n1",
            json!({"metadata": {"labels": {"rack": rack}}}),
        );
    }

    /// Whether the container is reported as ready, after this many restarts.
    fn is_ready_after(&self, restarts: u64) -> bool {
        let status = self.status.lock().unwrap();
        let container = &status["containerStatuses"][0];
        container["ready"] == true && container["restartCount"] == restarts
    }

    fn count_failed(&self, method: Method) -> usize {
        let requests = self.failed_requests.lock().unwrap();
        requests.iter().filter(|seen| **seen == method).count()
    }
}

async fn handle(server: Arc<Server>, request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let path = parts.uri.path();

    if server.is_down.load(SeqCst) {
        server.failed_requests.lock().unwrap().push(parts.method);
        return Ok(Response::builder().status(500).body(Body::empty()).unwrap());
    }

    let stored = server
        .objects
        .lock()
        .unwrap()
        .get(path.trim_end_matches('?'))
        .cloned();

    if parts.method == Method::GET
        && let Some(object) = stored
    {
        return Ok(Response::new(object.to_string().into_bytes().into()));
    }

    let response = match parts.method {
        Method::PATCH if path.ends_with("/status") => {
            assert_eq!(body["metadata"]["uid"], "u-1");
            *server.status.lock().unwrap() = body["status"].clone();
            body
        }
        Method::POST if path.ends_with("/events") => {
            let reason = body["reason"].as_str().unwrap().to_string();
            server.events.lock().unwrap().push(reason);
            body
        }
        Method::DELETE => {
            assert_eq!(body["gracePeriodSeconds"], 0);
            *server.is_deleted.lock().unwrap() = true;
            body
        }
        // Watches end at once, and the object is listed again.
        Method::GET if parts.uri.query().is_some_and(|query| query.contains("watch")) => Value::Null,
        _ => json!({
            "metadata": {"resourceVersion": "1"},
            "items": [{"data": {"greeting": *server.greeting.lock().unwrap()}}],
        }),
    };

    let text = if response.is_null() {
        String::new()
    } else {
        response.to_string()
    };
    Ok(Response::new(text.into_bytes().into()))
}

#[derive(Default)]
struct Runtime {
    containers: Mutex<Vec<(ContainerSpec, Arc<FakeContainer>)>>,
    /// The content of the container's volume at its start.
    volume_content: Mutex<String>,
}

struct FakeContainer(watch::Sender<Option<Exit>>);

impl FakeContainer {
    fn exit(&self, code: i32) {
        let exit = Exit {
            code,
            out_of_memory: false,
        };
        self.0.send_replace(Some(exit));
    }
}

#[async_trait]
impl ContainerRuntime for Runtime {
    async fn start(&self, spec: &ContainerSpec) -> anyhow::Result<Arc<dyn Container>> {
        let volume = spec.mounts.iter().find(|mount| mount.to == Path::new("/config"));
        let text = std::fs::read_to_string(volume.unwrap().from.join("greeting"))?;
        *self.volume_content.lock().unwrap() = text;

        let container = Arc::new(FakeContainer(watch::Sender::new(None)));
        self.containers
            .lock()
            .unwrap()
            .push((spec.clone(), container.clone()));
        Ok(container)
    }

    async fn running(&self) -> anyhow::Result<Vec<(ContainerSpec, Arc<dyn Container>)>> {
        Ok(Vec::new())
    }

    async fn remove_pod(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Container for FakeContainer {
    fn id(&self) -> String {
        "svcnet://1".to_string()
    }

    async fn wait(&self) -> Exit {
        let mut exit = self.0.subscribe();
        let exit = exit.wait_for(Option::is_some).await.unwrap();
        exit.unwrap()
    }

    async fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.exit(128 + signal as i32);
        Ok(())
    }

    async fn exec(&self, _: &[String], _: Io) -> anyhow::Result<Session> {
        bail!("it has no programs")
    }

    async fn attach(&self, _: Io) -> anyhow::Result<Session> {
        bail!("it has no streams")
    }
}

fn pod() -> WholeObject {
    let env = json!([{
        "name": "WORD",
        "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "greeting"}},
    }]);

    let container = json!({
        "name": "web",
        "image": "nginx",
        "env": env,
        "args": ["echo", "$(WORD)"],
        "volumeMounts": [{"name": "v", "mountPath": "/config"}],
    });
    let spec = json!({
        "hostNetwork": true,
        "containers": [container],
        "volumes": [{"name": "v", "configMap": {"name": "conf"}}],
    });

    let metadata = json!({"name": "web", "namespace": "default", "uid": "u-1"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn context(dir: &Path, server: Arc<Server>) -> Context {
    let service = tower::service_fn(move |request| handle(server.clone(), request));
    let client = kube::Client::new(service, "default");
    let shutdown = CancellationToken::new();
    Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown,
        data_dir: dir.join("data"),
        run_dir: dir.join("run"),
    }
}

fn config(dir: &Path) -> Config {
    Config {
        node_ips: vec!["127.0.0.1".parse().unwrap()],
        capacity: Capacity::default(),
        cluster_dns: ClusterDns::default(),
        lab: Lab {
            engine: "/nonexistent".into(),
            name: "lab".to_string(),
            option: String::new(),
            images: dir.join("images.json"),
        },
    }
}

#[tokio::test]
async fn a_pod_lives_from_its_object_to_its_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Server::default());
    *server.greeting.lock().unwrap() = "hello".to_string();

    let context = context(dir.path(), server.clone());
    let runtime = Arc::new(Runtime::default());
    let (shared, events) = Shared::new(config(dir.path()), &context, runtime.clone());
    tokio::spawn(events);

    let object = pod();
    let view = Arc::new(PodView::of(&object).unwrap());
    let files = PodFiles::new(&context.run_dir, &view.uid);
    files.create().unwrap();
    let latest = LatestPod {
        object: Arc::new(object),
        view: view.clone(),
    };
    let entry = Arc::new(PodEntry::new(files.clone(), None, latest));

    let (views, receiver) = watch::channel(view.clone());
    shared.apply_service_change(Change::Reset(Vec::new()));
    let worker = node_driver::worker(Arc::new(shared), entry, receiver, AdoptedContainers::new());
    let work = tokio::spawn(worker.run());

    wait_until("ready", async || server.is_ready_after(0)).await;
    assert_eq!(*runtime.volume_content.lock().unwrap(), "hello");

    let (spec, container) = runtime.containers.lock().unwrap()[0].clone();
    assert!(
        spec.mounts
            .iter()
            .any(|mount| mount.to == Path::new("/config") && mount.read_only)
    );
    assert_eq!(spec.command.last().unwrap(), "hello");
    assert!(spec.env.contains(&("WORD".to_string(), "hello".to_string())));

    *server.greeting.lock().unwrap() = "bye".to_string();
    let file = files.volume("v").join("greeting");
    wait_until("the new file", async || {
        std::fs::read_to_string(&file).is_ok_and(|text| text == "bye")
    })
    .await;

    container.exit(1);
    wait_until("restarted", async || server.is_ready_after(1)).await;

    views.send_replace(Arc::new(PodView {
        deletion: Some(30),
        ..(*view).clone()
    }));
    work.await.unwrap();
    assert!(*server.is_deleted.lock().unwrap());
    assert!(!files.state().exists());
    assert_eq!(server.status.lock().unwrap()["phase"], "Failed");

    wait_until("events", async || {
        server.events.lock().unwrap().contains(&"Killing".to_string())
    })
    .await;
    assert_eq!(
        server.events.lock().unwrap()[..3],
        ["Pulled", "Created", "Started"]
    );
}

#[tokio::test]
async fn a_worker_sleeps_while_its_removal_fails() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Server::default());
    server.is_down.store(true, SeqCst);
    let context = context(dir.path(), server.clone());
    let (shared, _) = Shared::new(config(dir.path()), &context, Arc::new(Runtime::default()));

    let mut object = pod();
    object.fields["spec"] = json!({"hostNetwork": true, "containers": []});
    let view = Arc::new(PodView::of(&object).unwrap());
    let files = PodFiles::new(&context.run_dir, &view.uid);
    files.create().unwrap();
    let latest = LatestPod {
        object: Arc::new(object),
        view: view.clone(),
    };

    let (views, receiver) = watch::channel(view.clone());
    let entry = Arc::new(PodEntry::new(files, None, latest));
    let mut work =
        Box::pin(node_driver::worker(Arc::new(shared), entry, receiver, AdoptedContainers::new()).run());

    let polls = Arc::new(AtomicUsize::new(0));
    let counter = polls.clone();
    tokio::spawn(std::future::poll_fn(move |context| {
        counter.fetch_add(1, SeqCst);
        work.as_mut().poll(context)
    }));

    wait_until("a failed status write", async || {
        server.count_failed(Method::PATCH) > 0
    })
    .await;

    views.send_replace(Arc::new(PodView {
        deletion: Some(1),
        ..(*view).clone()
    }));
    wait_until("repeated removals", async || {
        server.count_failed(Method::DELETE) >= 4
    })
    .await;

    let requests = server.failed_requests.lock().unwrap().len();
    assert!(
        polls.load(SeqCst) < 10 * requests,
        "{polls:?} polls for {requests} requests"
    );
}

#[derive(Debug, PartialEq)]
enum AfterRestart {
    NoWorker,
    Running,
    Terminating,
}

/// Starts the pods of a node whose journal has `journal`, and whose server has `current`, if it is reachable.
async fn after_restart(journal: Vec<WholeObject>, current: Option<Value>, has_run: bool) -> AfterRestart {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Server::default());
    server.is_down.store(current.is_none(), SeqCst);
    let list = json!({"metadata": {}, "items": current});
    server.store("/api/v1/pods", list);

    let context = context(dir.path(), server);
    if has_run {
        let files = PodFiles::new(&context.run_dir, "u-1");
        files.create().unwrap();
        std::fs::write(files.object(), json!(pod()).to_string()).unwrap();
    }

    let mut tasks = PodTasks::new(config(dir.path()), &context, Arc::new(Runtime::default()));
    _ = tasks
        .start_initial_pods(by_uid(journal.into_iter().map(Arc::new)))
        .await;

    match tasks.access().get("u-1") {
        None => AfterRestart::NoWorker,
        Some(entry) if entry.latest().view.deletion.is_some() => AfterRestart::Terminating,
        Some(_) => AfterRestart::Running,
    }
}

#[tokio::test(start_paused = true)]
async fn the_journal_neither_revives_nor_ends_a_pod() {
    let no_pods = Some(json!([]));
    let one_pod = Some(json!([pod()]));

    assert_eq!(
        after_restart(vec![pod()], no_pods.clone(), false).await,
        AfterRestart::NoWorker
    );
    assert_eq!(
        after_restart(vec![pod()], no_pods, true).await,
        AfterRestart::Terminating
    );
    assert_eq!(after_restart(vec![], one_pod, true).await, AfterRestart::Running);

    // Without a server, the journal starts pods, but its gaps prove nothing.
    assert_eq!(
        after_restart(vec![pod()], None, false).await,
        AfterRestart::Running
    );
    assert_eq!(after_restart(vec![], None, true).await, AfterRestart::NoWorker);
}

#[tokio::test]
async fn a_volume_is_mounted_only_on_a_node_that_matches_its_affinity() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Server::default());

    let term = json!({
        "matchExpressions": [{"key": "rack", "operator": "In", "values": ["a"]}],
    });
    let volume = json!({
        "metadata": {"name": "disk"},
        "spec": {
            "local": {"path": "/mnt/disk"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": {"namespace": "default", "name": "data"},
        },
    });

    let claim = json!({
        "metadata": {"namespace": "default", "name": "data"},
        "spec": {"volumeName": "disk"},
        "status": {"phase": "Bound"},
    });

    server.store("/api/v1/persistentvolumes/disk", volume);
    server.store("/api/v1/namespaces/default/persistentvolumeclaims/data", claim);

    let context = context(dir.path(), server.clone());
    let (shared, _) = Shared::new(config(dir.path()), &context, Arc::new(Runtime::default()));
    std::fs::create_dir_all(&shared.node_dir).unwrap();
    let directory = shared.node_dir.join("mnt/disk");

    let mut object = pod();
    object.fields["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let executor = Executor {
        shared: Arc::new(shared),
        view: Arc::new(PodView::of(&object).unwrap()),
        files: PodFiles::new(&context.run_dir, "u-1"),
        sources: Default::default(),
        addresses: Vec::new(),
    };

    server.move_node_to("b");
    let error = executor.clone().write_volumes().await.unwrap_err().to_string();
    assert!(error.contains("NodeAffinity check failed"), "{error}");
    assert!(!directory.exists());

    server.move_node_to("a");
    executor.clone().write_volumes().await.unwrap();
    assert!(directory.is_dir());

    // A running pod keeps its volume.
    server.move_node_to("b");
    executor.write_volumes().await.unwrap();
}

#[tokio::test]
async fn an_ephemeral_volume_is_mounted_only_from_a_live_claim_of_its_pod() {
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(Server::default());
    let context = context(dir.path(), server.clone());
    let (shared, _) = Shared::new(config(dir.path()), &context, Arc::new(Runtime::default()));
    std::fs::create_dir_all(&shared.node_dir).unwrap();

    let mut object = pod();
    object.metadata.name = Some("web".to_string());
    object.fields["spec"]["volumes"] = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {}}}]);
    let executor = Executor {
        shared: Arc::new(shared),
        view: Arc::new(PodView::of(&object).unwrap()),
        files: PodFiles::new(&context.run_dir, "u-1"),
        sources: Default::default(),
        addresses: Vec::new(),
    };

    let volume = json!({
        "metadata": {"name": "disk"},
        "spec": {"local": {"path": "/mnt/disk"}, "claimRef": {"namespace": "default", "name": "web-v"}},
    });
    server.store("/api/v1/persistentvolumes/disk", volume);
    server.store("/api/v1/nodes/n1", json!({"metadata": {}}));

    for (owner_uid, deleted, expected) in [
        ("u-2", None, Some("pod is not owner")),
        ("u-1", Some("2026-01-01T00:00:00Z"), Some("PVC is being deleted")),
        ("u-1", None, None),
    ] {
        let owner = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "name": "web",
            "uid": owner_uid,
            "controller": true,
        });
        let claim = json!({
            "metadata": {
                "namespace": "default",
                "name": "web-v",
                "ownerReferences": [owner],
                "deletionTimestamp": deleted,
            },
            "spec": {"volumeName": "disk"},
            "status": {"phase": "Bound"},
        });

        let path = "/api/v1/namespaces/default/persistentvolumeclaims/web-v";
        server.store(path, claim);

        let result = executor.clone().write_volumes().await;
        match expected {
            Some(text) => assert!(result.unwrap_err().to_string().contains(text), "{text}"),
            None => assert_eq!(result.unwrap(), None),
        }
    }

    assert!(executor.shared.node_dir.join("mnt/disk").is_dir());
}
