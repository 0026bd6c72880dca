//! Provides the pod worker with the network and the process of `svcnet pod run`, and keeps the cleanup record
//! current.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use async_trait::async_trait;
use svcnet_lab_kubelet::cni;
use svcnet_lab_kubelet::container::Container;
use svcnet_lab_kubelet::pod::standalone::{Health, PodHost};
use svcnet_netlink::netns::NetNs;
use svcnet_sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::cleanup_record::{CleanupRecord, Stage};
use super::output::PodLogs;
use super::program::Program;
use super::spec::PodSpec;
use super::{readiness, teardown};
use crate::exec::resolv_conf_of;

/// How long to wait for an agent that is starting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ProcessHost {
    spec: PodSpec,
    client: kube::Client,
    record: Mutex<CleanupRecord>,
    /// The process of the current run.
    pid: AtomicU32,
}

impl ProcessHost {
    /// The network namespace and the Pod object of the record must exist.
    pub(super) fn new(spec: PodSpec, client: kube::Client, record: CleanupRecord) -> Self {
        Self {
            spec,
            client,
            record: Mutex::new(record),
            pid: AtomicU32::new(0),
        }
    }
}

#[async_trait]
impl PodHost for ProcessHost {
    async fn connect(&self, stopping: CancellationToken) -> anyhow::Result<Vec<IpAddr>> {
        let netns = NetNs::open(&self.spec.netns)?;
        let attachment = self.record.lock().attachment();
        let run_dir = self.spec.run_dir.clone();
        let deadline = Instant::now() + AGENT_TIMEOUT;

        let connecting = svcnet_runtime::task::spawn_blocking(move || {
            cni::connect(&netns, &attachment, &run_dir, || {
                Instant::now() < deadline && !stopping.is_cancelled()
            })
        });
        let node = &self.spec.node;
        let added = connecting.await?.with_context(|| {
            format!("connect the pod to the network of node {node} (is `svcnet agent` running there?)")
        })?;

        // `svcnet lab pod run --no-wait` returns once the record has an address, so the resolver must be in
        // place.
        if let Some(text) = added.resolv_conf() {
            let path = resolv_conf_of(&self.spec.netns);
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))
                .and_then(|()| std::fs::write(&path, text))
                .with_context(|| format!("write {}", path.display()))?;
        }

        let addresses = added.addresses();
        let mut record = self.record.lock();
        record.address = addresses.first().copied();
        record.write(&self.spec.run_dir)?;
        Ok(addresses)
    }

    fn start(&self) -> anyhow::Result<Arc<dyn Container>> {
        let uid = self.record.lock().uid.clone().unwrap_or_default();
        let program = Program::start(&self.spec, &PodLogs::new(&self.spec.run_dir, &uid)?)?;
        self.pid.store(program.pid, Ordering::Relaxed);
        Ok(Arc::new(program))
    }

    fn check_ready(&self) -> Result<(), String> {
        match readiness::first_closed_port(self.pid.load(Ordering::Relaxed), &self.spec.ports) {
            Ok(None) => Ok(()),
            Ok(Some(port)) => Err(format!("nothing listens on {port}")),
            Err(_) => Err("the process is not running".to_string()),
        }
    }

    fn reported(&self, health: Health) -> anyhow::Result<()> {
        let mut record = self.record.lock();
        let stage = match health {
            Health::Ready => Stage::Ready,
            Health::BackingOff => Stage::Waiting,
            Health::NotReady if record.stage == Stage::Starting => Stage::Starting,
            Health::NotReady => Stage::NotReady,
        };

        if stage != record.stage {
            record.stage = stage;
            record.write(&self.spec.run_dir)?;
            tracing::info!(object.name = self.spec.name, ?stage, "the pod changed");
        }

        Ok(())
    }

    async fn withdraw(&self) {
        let record = self.record.lock().clone();
        teardown::withdraw(&self.client, &record).await;
    }

    async fn release(&self) -> anyhow::Result<()> {
        let record = self.record.lock().clone();
        teardown::release(&record, &self.spec.run_dir).await
    }
}
