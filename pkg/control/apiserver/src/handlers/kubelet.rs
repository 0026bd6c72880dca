//! Warns about Pods that no kubelet will start, as svcnet itself runs no containers, and recognizes kubelets.

use std::sync::LazyLock;

use http::HeaderMap;
use http::header::USER_AGENT;
use svcnet_api::registry::by_resource;
use svcnet_api::{Kind, wellknown};

use crate::object::projection::Projection;
use crate::object::text;
use crate::registry::Registry;

/// The warning for a Pod that awaits scheduling. kube-apiserver has no such warning, because it expects a
/// scheduler.
const NO_KUBELET_WARNING: &str = "svcnet runs no containers: this Pod stays Pending. Containers are started \
    by a kubelet (`install.sh server --with-kubelet`), or by containerd, CRI-O or podman, whose Pods appear \
    by themselves. To run a process as a pod: `svcnet pod run NAME`, in a lab `svcnet lab pod run NAME \
    --node n2`";

static NODE_NAME: LazyLock<Projection> = LazyLock::new(|| Projection::of_paths(["spec.nodeName"]));
static KUBELET_VERSION: LazyLock<Projection> =
    LazyLock::new(|| Projection::of_paths(["status.nodeInfo.kubeletVersion"]));

/// Whether the client is a kubelet: `kubelet/v1.33.2 (linux/amd64) kubernetes/…`. An agent of the same node
/// has the same identity.
pub(super) fn is_client(headers: &HeaderMap) -> bool {
    headers
        .get(USER_AGENT)
        .is_some_and(|agent| agent.as_bytes().starts_with(b"kubelet/"))
}

/// The warning for the creator of a Pod, if nothing in the cluster will start it.
pub(super) fn warning(registry: &Registry, kind: &Kind, new: &[u8]) -> Option<String> {
    if !kind.graceful {
        return None;
    }

    let pod = NODE_NAME.decode(new).ok()?;
    if !text(&pod, "/spec/nodeName").is_empty() {
        return None;
    }

    let nodes = by_resource("", "v1", "nodes")?;
    if registry.entries(nodes, None).any(|node| has_kubelet(&node.value)) {
        return None;
    }
    Some(NO_KUBELET_WARNING.to_string())
}

fn has_kubelet(node: &[u8]) -> bool {
    let Ok(node) = KUBELET_VERSION.decode(node) else {
        return false;
    };
    wellknown::is_kubelet(text(&node, "/status/nodeInfo/kubeletVersion"))
}
