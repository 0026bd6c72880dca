//! The state of a pod that is shared with `kubectl exec`, `logs` and similar requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use svcnet_netlink::netns;
use svcnet_runtime::WholeObject;
use svcnet_sync::Mutex;

use super::files::PodFiles;
use super::view::PodView;
use crate::container::Container;

pub(crate) struct PodEntry {
    pub(crate) files: PodFiles,
    /// Name of the pod's network namespace. `None` with `hostNetwork`.
    pub(crate) netns: Option<String>,
    latest: Mutex<LatestPod>,
    containers: Mutex<BTreeMap<String, Arc<dyn Container>>>,
}

#[derive(Clone)]
pub(crate) struct LatestPod {
    pub(crate) object: Arc<WholeObject>,
    pub(crate) view: Arc<PodView>,
}

impl PodEntry {
    pub(crate) fn new(files: PodFiles, netns: Option<String>, latest: LatestPod) -> Self {
        Self {
            files,
            netns,
            latest: Mutex::new(latest),
            containers: Mutex::default(),
        }
    }

    pub(crate) fn latest(&self) -> LatestPod {
        self.latest.lock().clone()
    }

    pub(crate) fn set_latest(&self, latest: LatestPod) {
        *self.latest.lock() = latest;
    }

    /// The last run of a container, which may have exited.
    pub(crate) fn container(&self, name: &str) -> Option<Arc<dyn Container>> {
        self.containers.lock().get(name).cloned()
    }

    pub(crate) fn containers(&self) -> BTreeMap<String, Arc<dyn Container>> {
        self.containers.lock().clone()
    }

    pub(crate) fn set_container(&self, name: &str, container: Arc<dyn Container>) {
        self.containers.lock().insert(name.to_string(), container);
    }

    /// Whether the pod's network namespace exists.
    pub(crate) fn has_network(&self) -> bool {
        self.netns
            .as_ref()
            .is_none_or(|name| netns::NetNs::open(name).is_ok())
    }
}
