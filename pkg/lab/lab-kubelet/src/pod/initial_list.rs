//! Checks the initial list of this node's pods against the API server.
//!
//! That list comes from the informer's journal if there is one, and may be stale in both directions: it may
//! contain pods that were deleted while the node was off, and lack pods that are running.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube::api::{ListParams, ObjectList};
use kube::core::Request;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{ResourceName, WholeObject, lenient};

pub(super) const PODS: ResourceName = ResourceName {
    group: "",
    version: "v1",
    kind: "Pod",
    plural: "pods",
};
/// How long pods wait for the API server before they start from the journal.
pub(super) const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Pods by uid.
pub(super) type PodList = HashMap<String, Arc<WholeObject>>;

pub(super) fn field_selector(node: &str) -> String {
    format!("spec.nodeName={node}")
}

pub(super) fn by_uid(pods: impl IntoIterator<Item = Arc<WholeObject>>) -> PodList {
    pods.into_iter()
        .map(|pod| (pod.metadata.uid.clone().unwrap_or_default(), pod))
        .collect()
}

/// Lists the pods of a node, and retries until the server responds.
pub(super) async fn current_pods(client: kube::Client, node: String) -> PodList {
    let params = ListParams::default().fields(&field_selector(&node));
    let mut backoff = Backoff::default();

    loop {
        // `list_leniently` skips undecodable pods, which would then count as deleted.
        let request = Request::new("/api/v1/pods").list(&params);
        let response = lenient::request::<ObjectList<WholeObject>>(&client, request);

        // The informer logs why the server is not responding.
        if let Ok(Ok(list)) = tokio::time::timeout(SERVER_TIMEOUT, response).await {
            return by_uid(list.items.into_iter().map(Arc::new));
        }
        tokio::time::sleep(backoff.next_jittered_delay()).await;
    }
}
