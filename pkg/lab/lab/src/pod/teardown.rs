//! Removes a pod without losing requests: first from the API, then from the data planes, then its process.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, ListParams};
use nix::sys::signal::Signal;
use svcnet_lab_kubelet::cni;
use svcnet_lab_kubelet::pod::delete_pod;
use svcnet_lab_kubelet::pod::standalone::GRACE_PERIOD;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::lenient::Lenient as _;
use tokio::time::{Instant, sleep, timeout};

use super::cleanup_record::CleanupRecord;
use crate::exec::resolv_conf_of;
use crate::process::{self, ProcessId};

const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait until the endpoints are withdrawn.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);
const WITHDRAWAL_POLL: Duration = Duration::from_millis(20);
/// Time for all nodes to program the withdrawal, and for requests in flight to finish.
const DRAIN_DELAY: Duration = Duration::from_millis(200);

/// Removes a pod that has no worker, because its supervisor was killed or failed early. Idempotent.
pub(super) async fn remove(
    record: &CleanupRecord,
    run_dir: &Path,
    client: Option<&kube::Client>,
) -> anyhow::Result<()> {
    if let Some(client) = client {
        withdraw(client, record).await;
    }
    release(record, run_dir).await
}

/// Deletes the Pod object and drains the pod. Failures are only logged: a pod must stop without the API
/// server too.
pub(super) async fn withdraw(client: &kube::Client, record: &CleanupRecord) {
    let Some(uid) = &record.uid else { return };

    let deletion = delete_pod(client, &record.namespace, &record.pod, uid);
    match timeout(SERVER_TIMEOUT, deletion).await {
        Ok(Ok(())) => drain(client, record).await,
        Ok(Err(error)) => tracing::warn!(%error, "cannot delete the Pod object"),
        Err(_) => tracing::warn!("the API server is not responding: the Pod object was not deleted"),
    }
}

/// Removes the pod's remaining processes, its network and its files. Continues after a failure, returns the
/// first one, and keeps the record in that case.
pub(super) async fn release(record: &CleanupRecord, run_dir: &Path) -> anyhow::Result<()> {
    let record = record.clone();
    let run_dir = run_dir.to_path_buf();

    svcnet_runtime::task::spawn_blocking(move || {
        let stopped =
            processes(&record.netns).and_then(|all| process::stop(&all, Signal::SIGTERM, GRACE_PERIOD));
        let disconnected = cni::disconnect(&record.attachment(), &run_dir);
        if disconnected.is_err() {
            // A later DEL does not need the namespace.
            _ = netns::delete(&record.netns);
        }
        remove_resolv_conf(&record.netns);

        stopped?;
        disconnected.with_context(|| format!("disconnect pod {}", record.pod))?;
        record.remove(&run_dir);
        Ok(())
    })
    .await?
}

fn remove_resolv_conf(netns: &str) {
    let path = resolv_conf_of(netns);
    _ = std::fs::remove_file(&path);

    // Remove /etc/netns too if this was its last entry.
    if let Some(dir) = path.parent()
        && std::fs::remove_dir(dir).is_ok()
        && let Some(parent) = dir.parent()
    {
        _ = std::fs::remove_dir(parent);
    }
}

/// Waits until clients no longer send requests to the pod.
async fn drain(client: &kube::Client, record: &CleanupRecord) {
    let Some(address) = record.address.map(|address| address.to_string()) else {
        return;
    };

    let slices = Api::<EndpointSlice>::namespaced(client.clone(), &record.namespace);
    let deadline = Instant::now() + WITHDRAWAL_TIMEOUT;
    while Instant::now() < deadline {
        let listed = timeout(SERVER_TIMEOUT, slices.list_leniently(&ListParams::default())).await;
        let Ok(Ok(listed)) = listed else { return };
        let is_listed = listed
            .items
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten())
            .any(|endpoint| endpoint.addresses.contains(&address));
        if !is_listed {
            break;
        }
        sleep(WITHDRAWAL_POLL).await;
    }

    sleep(DRAIN_DELAY).await;
}

/// The processes in a pod's network namespace.
pub(super) fn processes(netns: &str) -> anyhow::Result<Vec<ProcessId>> {
    match NetNs::open(netns) {
        Ok(netns) => Ok(process::inside(&[netns.id()?])),
        Err(_) => Ok(Vec::new()),
    }
}
