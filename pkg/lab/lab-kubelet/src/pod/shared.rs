//! The state that all pods of this node share.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::{Change, Context};
use svcnet_sync::RwLock;

use super::environment::Capacity;
use super::resolver::ClusterDns;
use super::services::ServiceTable;
use super::sources::SourceWatches;
use super::transition::PodEvent;
use super::view::PodView;
use crate::container::ContainerRuntime;
use crate::pod_netns::PodNetns;

/// The source component of a kubelet's Events.
const COMPONENT: &str = "kubelet";

#[derive(Debug, Clone)]
pub struct Config {
    /// The addresses of this node, the primary one first.
    pub node_ips: Vec<IpAddr>,
    pub capacity: Capacity,
    pub cluster_dns: ClusterDns,
    pub lab: Lab,
}

/// The lab of this node.
#[derive(Debug, Clone)]
pub struct Lab {
    pub name: String,
    /// Selects the lab in suggested commands, as in ` --lab tour`.
    pub option: String,
    /// The file with the images that users have added.
    pub images: PathBuf,
    /// The directory of the engine with real images. It exists only in labs that use one.
    pub engine: PathBuf,
}

pub(crate) struct Shared {
    pub(crate) node: String,
    pub(crate) client: kube::Client,
    pub(crate) config: Config,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    /// The agent's run directory.
    pub(crate) run_dir: PathBuf,
    /// The directory that serves as this node's `/` in the paths of volumes.
    pub(crate) node_dir: PathBuf,
    pub(crate) sources: SourceWatches,
    services: RwLock<ServiceTable>,
    recorder: Recorder,
}

impl Shared {
    /// Also returns the future that writes Events.
    pub(crate) fn new(
        config: Config,
        context: &Context,
        runtime: Arc<dyn ContainerRuntime>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (recorder, queue) = Recorder::new(COMPONENT);
        let node = context.node_name.clone();
        let writer = queue.write(context.client.clone(), Some(node.clone()));

        let shared = Self {
            node,
            client: context.client.clone(),
            config,
            runtime,
            run_dir: context.run_dir.clone(),
            node_dir: context.data_dir.join("node-files"),
            sources: SourceWatches::new(context.client.clone()),
            services: RwLock::default(),
            recorder,
        };
        (shared, writer)
    }

    /// The name of a pod's network namespace.
    pub(crate) fn netns(&self, view: &PodView) -> String {
        let key = &view.key;
        PodNetns::new(
            &self.config.lab.name,
            &self.node,
            &key.namespace,
            &key.name,
            &view.uid,
        )
        .to_string()
    }

    pub(crate) fn apply_service_change(&self, change: Change<Service>) {
        let mut services = self.services.write();
        services.apply(change);
    }

    pub(crate) fn with_services<T>(&self, read: impl FnOnce(&ServiceTable) -> T) -> T {
        read(&self.services.read())
    }

    /// Writes an Event about a pod, or about one of its containers.
    pub(crate) fn report(&self, view: &PodView, event: PodEvent) {
        let involved_object = ObjectReference {
            field_path: event.container.map(|name| format!("spec.containers{{{name}}}")),
            ..reference::<svcnet_model::types::Pod>(&view.key, view.uid.as_str())
        };

        if event.is_warning {
            self.recorder
                .warning(involved_object, event.reason, event.message);
        } else {
            self.recorder.normal(involved_object, event.reason, event.message);
        }
    }
}
