//! Removes a pod without losing requests: first from the API, then from the data planes, then its process.

use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, DeleteParams, ListParams, Preconditions};
use nix::sys::signal::Signal;
use svcnet_api::types::Pod;
use svcnet_lab_kubelet::cni;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::lenient::Lenient as _;
use tokio::time::{Instant, sleep, timeout};

use super::cleanup_record::CleanupRecord;
use crate::exec::resolv_conf_of;
use crate::process;

const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait until the endpoints are withdrawn.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);
const WITHDRAWAL_POLL: Duration = Duration::from_millis(20);
/// Time for all nodes to program the withdrawal, and for requests in flight to finish.
const DRAIN: Duration = Duration::from_millis(200);
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes everything in the record. Continues after a failure and returns the first one; can be repeated.
pub(super) async fn remove(
    record: &CleanupRecord,
    run_dir: &std::path::Path,
    client: Option<&kube::Client>,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    if let Some(client) = client {
        let withdrawn = timeout(SERVER_TIMEOUT, delete_object(client, record)).await;
        match withdrawn {
            Ok(Ok(())) => drain(client, record).await,
            Ok(Err(error)) => tracing::warn!(%error, "cannot delete the Pod object"),
            Err(_) => tracing::warn!("the server does not respond: the Pod object remains"),
        }
    }
    let (of, run_dir_too) = (record.clone(), run_dir.to_path_buf());
    let blocking = tokio::task::spawn_blocking(move || {
        let mut failures = Vec::new();
        failures.extend(stop_processes(&of).err());
        let disconnected = cni::del(&of.attachment(), &run_dir_too);
        let disconnected = disconnected.with_context(|| format!("disconnect pod {}", of.pod));
        failures.extend(disconnected.err());
        match netns::delete(&of.netns) {
            Err(error) if !error.is_gone() => failures.push(error.into()),
            _ => {}
        }
        failures
    });
    failures.extend(blocking.await.unwrap_or_default());
    let resolv_conf = resolv_conf_of(&record.netns);
    if let Some(dir) = resolv_conf.parent() {
        // Removes /etc/netns too if this was its last entry.
        _ = std::fs::remove_file(&resolv_conf);
        _ = std::fs::remove_dir(dir).and_then(|()| dir.parent().map_or(Ok(()), std::fs::remove_dir));
    }
    if failures.is_empty() {
        record.remove(run_dir);
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Deletes the Pod object at once. Succeeds if it is gone or was replaced.
async fn delete_object(client: &kube::Client, record: &CleanupRecord) -> Result<(), kube::Error> {
    let Some(uid) = &record.uid else { return Ok(()) };
    let params = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some(uid.clone()),
            resource_version: None,
        }),
        ..DeleteParams::default().grace_period(0)
    };
    let pods = Api::<Pod>::namespaced(client.clone(), &record.namespace);
    match pods.delete(&record.pod, &params).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(error) => Err(error),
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
        let mut endpoints = listed
            .items
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten());
        if !endpoints.any(|endpoint| endpoint.addresses.contains(&address)) {
            break;
        }
        sleep(WITHDRAWAL_POLL).await;
    }
    sleep(DRAIN).await;
}

fn stop_processes(record: &CleanupRecord) -> anyhow::Result<()> {
    let Ok(namespace) = NetNs::open(&record.netns) else {
        return Ok(());
    };
    let inside = process::inside(&[namespace.id()?]);
    process::stop(&inside, Signal::SIGTERM, PROGRAM_TIMEOUT)
}
