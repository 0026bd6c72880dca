//! Watches the pods that are bound to this node, and starts a worker for each.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse};
use k8s_openapi::api::core::v1::Service;
use svcnet_runtime::{Change, Context, Scope, WholeObject};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::access::Pods;
use super::entry::{LatestPod, PodEntry};
use super::files::{PodFiles, read_json, replace};
use super::initial_list::{PODS, PodList, SERVER_TIMEOUT, by_uid, current_pods, field_selector};
use super::node_driver;
use super::shared::{Config, Shared};
use super::started_elsewhere::is_started_elsewhere;
use super::view::PodView;
use super::worker::AdoptedContainers;
use crate::container::ContainerRuntime;

/// The grace period of a pod whose object was force-deleted, in seconds.
const GRACE_FORCE_DELETED: u64 = 1;

pub struct PodTasks {
    shared: Arc<Shared>,
    pods: Arc<Pods>,
    changes: mpsc::Receiver<Change<WholeObject>>,
    services: mpsc::Receiver<Change<Service>>,
    /// The channels to the workers, by UID.
    views: HashMap<String, watch::Sender<Arc<PodView>>>,
    adopted: HashMap<String, AdoptedContainers>,
    events: tokio::task::JoinHandle<()>,
    shutdown: CancellationToken,
    ready: svcnet_runtime::Component,
}

impl PodTasks {
    /// Subscribes to the pods of this node and to Services.
    pub fn new(config: Config, context: &Context, runtime: Arc<dyn ContainerRuntime>) -> Self {
        let scope = Scope {
            fields: Some(field_selector(&context.node_name)),
            resource: Some(PODS),
            ..Scope::default()
        };

        let (shared, events) = Shared::new(config, context, runtime);
        Self {
            shared: Arc::new(shared),
            pods: Arc::default(),
            changes: context.informers.subscribe(scope),
            services: context.informers.subscribe(Scope::default()),
            views: HashMap::new(),
            adopted: HashMap::new(),
            events: svcnet_runtime::task::spawn(events),
            shutdown: context.shutdown.clone(),
            ready: context.health.component("pods"),
        }
    }

    /// The handle through which the kubelet's HTTPS server reaches the pods.
    pub fn access(&self) -> Arc<Pods> {
        self.pods.clone()
    }

    /// Runs until shutdown. The containers keep running afterwards.
    pub async fn run(mut self) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.shared.node_dir).context("create the directory for volumes")?;

        let running = self
            .shared
            .runtime
            .running()
            .await
            .context("find the containers of the previous agent")?;
        for (spec, container) in running {
            let adopted = self.adopted.entry(spec.pod_uid).or_default();
            adopted.insert(spec.name, container);
        }

        let shutdown = self.shutdown.clone();
        shutdown.run_until_cancelled(self.watch_pods()).await;
        self.events.abort();
        Ok(())
    }

    async fn watch_pods(&mut self) {
        // Containers need the Services for their environment variables.
        while !self
            .shared
            .with_services(super::services::ServiceTable::is_synced)
        {
            match self.services.recv().await {
                Some(change) => self.shared.apply_service_change(change),
                None => return,
            }
        }

        // An informer starts with a complete list.
        let Some(Change::Reset(first)) = self.changes.recv().await else {
            return;
        };
        let (unconfirmed, mut current) = self.start_initial_pods(by_uid(first)).await;

        loop {
            tokio::select! {
                current = &mut current => self.terminate_missing(&unconfirmed, &current),
                Some(change) = self.services.recv() => self.shared.apply_service_change(change),
                change = self.changes.recv() => match change {
                    Some(change) => self.handle_change(change),
                    None => return,
                },
            }
        }
    }

    /// Starts the pods of the initial list that still exist. If the server does not respond, starts all of
    /// them and terminates none.
    ///
    /// Returns the UIDs that still have to be checked against the server's list, and the request for that
    /// list.
    pub(super) async fn start_initial_pods(
        &mut self,
        initial: PodList,
    ) -> (HashSet<String>, Fuse<BoxFuture<'static, PodList>>) {
        let mut known: HashSet<String> = initial.keys().cloned().collect();
        known.extend(PodFiles::all(&self.shared.run_dir));
        let mut request = Fuse::terminated();

        if !known.is_empty() {
            request = current_pods(self.shared.client.clone(), self.shared.node.clone())
                .boxed()
                .fuse();
            match tokio::time::timeout(SERVER_TIMEOUT, &mut request).await {
                // The watch reports the other pods. Its list may be older than this one, and would terminate
                // them.
                Ok(current) => {
                    for pod in known.iter().filter_map(|uid| current.get(uid)) {
                        self.apply(pod);
                    }
                    self.terminate_missing(&known, &current);
                }
                Err(_) => {
                    for pod in initial.values() {
                        self.apply(pod);
                    }
                }
            }
        }

        self.ready.ready();
        (known, request)
    }

    /// Terminates the `known` pods that the server no longer has.
    fn terminate_missing(&mut self, known: &HashSet<String>, current: &PodList) {
        for uid in known.iter().filter(|uid| !current.contains_key(*uid)) {
            if self.views.contains_key(uid) {
                self.terminate(uid);
            } else {
                self.terminate_orphan(uid);
            }
        }
    }

    fn handle_change(&mut self, change: Change<WholeObject>) {
        match change {
            Change::Apply(object) => self.apply(&object),
            Change::Delete(object) => self.terminate(object.metadata.uid.as_deref().unwrap_or_default()),
            Change::Reset(objects) => {
                for object in &objects {
                    self.apply(object);
                }

                // The directories include those of pods that were deleted while this program was not running.
                let mut known: HashSet<String> = self.views.keys().cloned().collect();
                known.extend(PodFiles::all(&self.shared.run_dir));
                self.terminate_missing(&known, &by_uid(objects));
            }
        }
    }

    fn apply(&mut self, object: &Arc<WholeObject>) {
        if is_started_elsewhere(object) {
            return;
        }

        let view = match PodView::of(object) {
            Ok(mut view) => {
                // A deletion is final, even if an older state of the pod arrives later: its network may
                // already be gone.
                if let Some(previous) = self
                    .views
                    .get(&view.uid)
                    .and_then(|previous| previous.borrow().deletion)
                {
                    view.deletion = Some(view.deletion.map_or(previous, |grace| grace.min(previous)));
                }
                Arc::new(view)
            }
            Err(error) => {
                let name = object.metadata.name.as_deref().unwrap_or_default();
                tracing::warn!(
                    object.kind = "Pod",
                    object.name = name,
                    %error,
                    "cannot decode a pod: not starting it"
                );
                return;
            }
        };

        let latest = LatestPod {
            object: object.clone(),
            view: view.clone(),
        };
        if let Some(entry) = self.pods.get(&view.uid) {
            entry.set_latest(latest);
            if let Some(sender) = self.views.get(&view.uid) {
                sender.send_if_modified(|previous| {
                    let is_new = **previous != *view;
                    if is_new {
                        *previous = view;
                    }
                    is_new
                });
            }
            return;
        }

        let files = PodFiles::new(&self.shared.run_dir, &view.uid);
        let is_known = files.state().exists();
        // A pod that is already removed may still have an object, because of finalizers.
        let is_gone = view.deletion == Some(0);
        let is_runnable = !is_gone && !view.has_finished();
        if is_known || is_runnable {
            self.start(files, latest);
        }
    }

    /// Terminates a pod whose object no longer exists.
    fn terminate(&mut self, uid: &str) {
        let Some(sender) = self.views.get(uid) else { return };
        sender.send_if_modified(|view| {
            let is_new = view.deletion.is_none_or(|grace| grace > GRACE_FORCE_DELETED);
            if is_new {
                *view = Arc::new(PodView {
                    deletion: Some(GRACE_FORCE_DELETED),
                    ..(**view).clone()
                });
            }
            is_new
        });
    }

    /// Terminates a pod of a previous agent whose object no longer exists.
    fn terminate_orphan(&mut self, uid: &str) {
        let files = PodFiles::new(&self.shared.run_dir, uid);
        let Some(object) = read_json::<WholeObject>(&files.object()) else {
            return;
        };
        let Ok(mut view) = PodView::of(&object) else {
            return;
        };

        view.deletion = Some(GRACE_FORCE_DELETED);
        let latest = LatestPod {
            object: Arc::new(object),
            view: Arc::new(view),
        };
        self.start(files, latest);
    }

    fn start(&mut self, files: PodFiles, latest: LatestPod) {
        let created = files
            .create()
            .and_then(|()| replace(&files.object(), &serde_json::to_vec(&*latest.object)?));
        let view = latest.view.clone();
        if let Err(error) = created {
            tracing::error!(
                object.kind = "Pod",
                object.name = view.key.name,
                %error,
                "cannot create the directory of a pod"
            );
            return;
        }

        let uid = view.uid.clone();
        let adopted = self.adopted.remove(&uid).unwrap_or_default();
        let netns = if view.spec.host_network {
            None
        } else {
            Some(self.shared.netns(&view))
        };
        let entry = Arc::new(PodEntry::new(files, netns, latest));

        let (sender, views) = watch::channel(view);
        self.views.retain(|_, sender| !sender.is_closed());
        self.views.insert(uid.clone(), sender);
        self.pods.insert(uid.clone(), entry.clone());

        let worker = node_driver::worker(self.shared.clone(), entry, views, adopted);
        let pods = self.pods.clone();
        let shutdown = self.shutdown.clone();
        svcnet_runtime::task::spawn(async move {
            if shutdown.run_until_cancelled(worker.run()).await.is_some() {
                pods.remove(&uid);
            }
        });
    }
}
