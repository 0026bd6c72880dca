//! The commands `svcnet pod run` and `svcnet pod rm`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use kube::api::{Api, DeleteParams};
use nix::sys::signal::Signal;
use svcnet_lab_kubelet::pod::standalone::StandalonePod;
use svcnet_model::types::Pod;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::WholeObject;
use tokio_util::sync::CancellationToken;

use super::cleanup_record::{CleanupRecord, Stage};
use super::host::ProcessHost;
use super::spec::PodSpec;
use super::{object, teardown};
pub use crate::compat::pod_supervisor::*;
use crate::process::{self, ProcessId};

const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs a pod until `shutdown`, or until its Pod object is deleted, then removes it.
pub async fn run(spec: PodSpec, client: kube::Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    if let Some(stale) = CleanupRecord::read(&spec.run_dir, &spec.netns)? {
        if stale.supervisor.is_alive() {
            bail!(
                "pod {} is already running (process {}); `svcnet pod rm` or `svcnet lab pod rm` stops it",
                stale.pod,
                stale.supervisor.pid
            );
        }
        tracing::info!(object.name = stale.pod, "cleaning up after a killed supervisor");
        teardown::remove(&stale, &spec.run_dir, Some(&client)).await?;
    }

    match NetNs::create(&spec.netns) {
        Err(netns::Error::Exists(name)) => {
            bail!(
                "the network namespace {name} exists and does not belong to a pod of svcnet; choose another \
                 with --netns"
            )
        }
        created => drop(created?),
    }

    let mut record = CleanupRecord {
        supervisor: ProcessId::this().unwrap_or(ProcessId { pid: 0, started: 0 }),
        netns: spec.netns.clone(),
        pod: spec.name.clone(),
        namespace: spec.namespace.clone(),
        uid: None,
        container_id: format!("{:032x}", rand::random::<u128>()),
        address: None,
        stage: Stage::Starting,
    };

    let registered = shutdown
        .run_until_cancelled(register(&spec, &client, &mut record))
        .await;
    let object = match registered {
        Some(Ok(object)) => object,
        Some(Err(error)) => {
            _ = teardown::remove(&record, &spec.run_dir, Some(&client)).await;
            return Err(error);
        }
        None => return teardown::remove(&record, &spec.run_dir, Some(&client)).await,
    };

    let pod = StandalonePod {
        client: client.clone(),
        object,
        node_ips: spec.host_ips.map(|ips| ips.iter().collect()).unwrap_or_default(),
        host: Arc::new(ProcessHost::new(spec, client, record)),
    };
    pod.run(&shutdown).await
}

/// Stops a pod through its supervisor, or cleans up after a supervisor that was killed.
pub async fn remove(
    pod: &str,
    netns: &str,
    run_dir: &Path,
    client: Option<&kube::Client>,
) -> anyhow::Result<()> {
    let record =
        CleanupRecord::read(run_dir, netns)?.with_context(|| format!("no pod {pod} on this node"))?;
    let supervisor = [record.supervisor];
    let stopped = svcnet_runtime::task::spawn_blocking(move || {
        process::stop(&supervisor, Signal::SIGTERM, STOP_TIMEOUT)
    })
    .await;
    stopped.unwrap_or(Ok(()))?;

    match CleanupRecord::read(run_dir, netns)? {
        None => Ok(()),
        Some(stale) => teardown::remove(&stale, run_dir, client).await,
    }
}

/// Writes the cleanup record and creates the Pod object.
async fn register(
    spec: &PodSpec,
    client: &kube::Client,
    record: &mut CleanupRecord,
) -> anyhow::Result<WholeObject> {
    record.write(&spec.run_dir)?;
    let uid = create(client, spec).await?;
    record.uid = Some(uid.clone());
    record.write(&spec.run_dir)?;

    let mut object: WholeObject = serde_json::from_value(object::pod(spec))?;
    object.metadata.uid = Some(uid);
    Ok(object)
}

/// Creates the Pod object and returns its uid. Replaces an existing one on this node: its supervisor and
/// cleanup record are gone, for example after a reboot.
async fn create(client: &kube::Client, spec: &PodSpec) -> anyhow::Result<String> {
    let PodSpec { namespace, name, .. } = spec;
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let context = format!("create the Pod {namespace}/{name}");

    for is_last_attempt in [false, true] {
        let conflict = match svcnet_runtime::create::<Pod>(client, object::pod(spec)).await {
            Ok(created) => return Ok(created.uid.unwrap_or_default()),
            Err(kube::Error::Api(status)) if status.code == 409 && !is_last_attempt => {
                kube::Error::Api(status)
            }
            Err(error) => return Err(error).context(context),
        };

        let Some(existing) = pods.get_opt(name).await.with_context(|| context.clone())? else {
            continue;
        };
        let node = existing.spec.and_then(|spec| spec.node_name).unwrap_or_default();
        if node != spec.node {
            bail!(
                "Pod {namespace}/{name} already exists on node {node}; delete it first: kubectl delete \
                 pod -n {namespace} {name}"
            );
        }

        tracing::info!(
            object.name = spec.name,
            reason = %conflict,
            "replacing a Pod whose supervisor has exited"
        );
        pods.delete(name, &DeleteParams::default().grace_period(0))
            .await
            .with_context(|| context.clone())?;
    }

    unreachable!("the second try returns")
}
