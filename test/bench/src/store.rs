//! The API server's store: durable writes against etcd on the same disk, a large list, and one change to many
//! watchers.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::Api;
use kube::api::{ListParams, PostParams};
use kube::client::Body;
use serde_json::json;
use svcnet_runtime::connect;
use svcnet_store::SharedValues;
use tokio::task::JoinSet;

use crate::etcd::{Etcd, port};
use crate::memory::{peak_mb, resident_mb};
use crate::stats::{Spread, ratios, row};
use crate::synthetic;

/// Concurrent writers, each with its own connection.
const CLIENTS: usize = 16;
/// Concurrent creates while the Services are loaded.
const WRITERS: usize = 32;
/// Bytes of data in an object, besides its metadata.
const PAYLOAD: usize = 256;
/// Idle time before a process's memory is measured.
const SETTLE: Duration = Duration::from_secs(2);

pub(crate) struct Plan {
    pub(crate) runs: usize,
    pub(crate) seconds: u64,
    pub(crate) services: u32,
    pub(crate) watchers: usize,
}

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    // Both servers use the disk of the build directory, since /tmp may be a tmpfs.
    let directory = std::env::current_dir()?.join("target");
    std::fs::create_dir_all(&directory)?;
    _ = tempfile::env::override_temp_dir(&directory);

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        writes(plan).await?;
        large_list(plan).await?;
        fan_out(plan).await
    })
}

/// `svcnet apiserver` in a directory of its own.
pub(crate) struct Server {
    child: Child,
    kubeconfig: PathBuf,
    _directory: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl Server {
    pub(crate) async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let port = port::reserve()?;
        let kubeconfig = directory.path().join("kubeconfig.yaml");

        let child = svcnet_e2e::role_command()
            .args([
                "apiserver",
                "--node-name",
                "b1",
                "--node-ip",
                "127.0.0.1",
                "--bind-address",
                "127.0.0.1",
            ])
            .args([
                "--secure-port",
                &port.to_string(),
                "--max-requests-inflight",
                "10000",
            ])
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            .arg("--run-dir")
            .arg(directory.path().join("run"))
            .arg("--kubeconfig-out")
            .arg(&kubeconfig)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("start svcnet apiserver")?;

        let server = Self {
            child,
            kubeconfig,
            _directory: directory,
        };

        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Ok(client) = server.client().await
                && client.apiserver_version().await.is_ok()
            {
                return Ok(server);
            }

            ensure!(Instant::now() < deadline, "svcnet apiserver does not answer");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn client(&self) -> Result<kube::Client> {
        Ok(connect::client(&self.kubeconfig).await?)
    }

    pub(crate) fn resident_mb(&self) -> Result<f64> {
        resident_mb(self.child.id())
    }

    pub(crate) fn peak_mb(&self) -> Result<f64> {
        peak_mb(self.child.id())
    }
}

/// A client that writes. Neither kind decodes the response, so that the servers are measured, not the
/// clients.
enum Writer {
    Ours(kube::Client),
    Etcd(Box<SharedValues>, String),
}

impl Writer {
    async fn write(&self, name: &str) -> Result<()> {
        match self {
            Self::Ours(client) => {
                let map = json!({"metadata": {"name": name}, "data": {"x": "x".repeat(PAYLOAD)}});
                let request = http::Request::post("/api/v1/namespaces/default/configmaps")
                    .header("content-type", "application/json")
                    .body(Body::from(map.to_string().into_bytes()))?;

                let response = client.send(request).await?;
                ensure!(response.status() == 201, "{}", response.status());
                response.into_body().collect().await?;
            }
            Self::Etcd(values, value) => values.set(name, value.clone().into()).await?,
        }
        Ok(())
    }
}

/// Writes per second of clients that each have one write in flight.
async fn rate(seconds: u64, writers: Vec<Writer>) -> Result<f64> {
    for (index, writer) in writers.iter().enumerate() {
        // Connect before the measurement starts.
        writer.write(&format!("c{index}")).await?;
    }

    let mut tasks = JoinSet::new();
    let start_time = Instant::now();
    let deadline = start_time + Duration::from_secs(seconds);
    for (index, writer) in writers.into_iter().enumerate() {
        tasks.spawn(async move {
            let mut count = 0_u32;
            while Instant::now() < deadline {
                writer.write(&format!("c{index}-{count}")).await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }

    let mut total = 0;
    while let Some(count) = tasks.join_next().await {
        total += count??;
    }
    Ok(f64::from(total) / start_time.elapsed().as_secs_f64())
}

async fn writes(plan: &Plan) -> Result<()> {
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let value = "x".repeat(stored_len()?);
    for _ in 0..plan.runs {
        let server = Server::start().await?;
        let mut writers = Vec::new();
        for _ in 0..CLIENTS {
            writers.push(Writer::Ours(server.client().await?));
        }
        ours.push(rate(plan.seconds, writers).await?);
        drop(server);

        let etcd = Etcd::start().await;
        let mut writers = Vec::new();
        for _ in 0..CLIENTS {
            let values = SharedValues::new(&etcd.config("/bench"))?;
            writers.push(Writer::Etcd(Box::new(values), value.clone()));
        }
        theirs.push(rate(plan.seconds, writers).await?);
    }

    row(
        &format!(
            "creates per second, durable when answered, {CLIENTS} clients; \
             puts of etcd 3.4 of the same size, same disk"
        ),
        &Spread::new(&ours, 0).to_string(),
        &Spread::new(&theirs, 0).to_string(),
        &format!("{} (bar 1.0)", Spread::new(&ratios(&ours, &theirs), 2)),
    );
    Ok(())
}

/// Approximate stored size of such a ConfigMap.
fn stored_len() -> Result<usize> {
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "data": {"x": "x".repeat(PAYLOAD)},
        "metadata": {
            "name": "c10-1000",
            "namespace": "default",
            "resourceVersion": "1000000",
            "uid": "00000000-0000-4000-8000-000000000000",
            "creationTimestamp": "2026-01-01T00:00:00Z",
        },
    });
    Ok(serde_json::to_string(&object)?.len())
}

async fn large_list(plan: &Plan) -> Result<()> {
    let server = Server::start().await?;
    let client = server.client().await?;
    create_services(&client, plan.services).await?;
    tokio::time::sleep(SETTLE).await;
    let before = server.resident_mb()?;

    let mut seconds = Vec::new();
    let mut bytes = 0;
    for _ in 0..plan.runs {
        let start_time = Instant::now();
        bytes = drain(&client, "/api/v1/services").await?;
        seconds.push(start_time.elapsed().as_secs_f64());
    }

    let peak = server.peak_mb()?;
    row(
        &format!(
            "listing {} Services: time; bytes; memory of the server before, and the most it ever was",
            plan.services
        ),
        &format!(
            "{}; {} MB; {before:.0} MB, {peak:.0} MB",
            Spread::s(&seconds),
            bytes / 1_000_000
        ),
        "",
        "",
    );
    Ok(())
}

async fn create_services(client: &kube::Client, services: u32) -> Result<()> {
    let service_api: Api<Service> = Api::namespaced(client.clone(), "default");
    futures::stream::iter(0..services)
        .map(async |n| -> Result<()> {
            service_api
                .create(&PostParams::default(), &synthetic::service(n)?)
                .await?;
            Ok(())
        })
        .buffer_unordered(WRITERS)
        .try_collect::<Vec<()>>()
        .await?;
    Ok(())
}

pub(crate) async fn drain(client: &kube::Client, path: &str) -> Result<usize> {
    let response = client.send(http::Request::get(path).body(Body::empty())?).await?;
    ensure!(response.status().is_success(), "{}", response.status());

    let mut body = response.into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame?.data_ref().map_or(0, bytes::Bytes::len);
    }
    Ok(bytes)
}

async fn fan_out(plan: &Plan) -> Result<()> {
    let server = Server::start().await?;
    let client = server.client().await?;
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    tokio::time::sleep(SETTLE).await;
    let before = server.resident_mb()?;

    let listed = config_maps.list(&ListParams::default()).await?;
    let revision = listed
        .metadata
        .resource_version
        .context("a list has a revision")?;

    let (sender, mut events) = tokio::sync::mpsc::channel(plan.watchers);
    for _ in 0..plan.watchers {
        let path = format!("/api/v1/namespaces/default/configmaps?watch=1&resourceVersion={revision}");
        let response = client.send(http::Request::get(path).body(Body::empty())?).await?;
        ensure!(response.status().is_success(), "a watch: {}", response.status());

        let mut body = response.into_body();
        let sender = sender.clone();
        tokio::spawn(async move {
            while let Some(Ok(frame)) = body.frame().await {
                let len = frame.data_ref().map_or(0, bytes::Bytes::len);
                if sender.send((Instant::now(), len)).await.is_err() {
                    return;
                }
            }
        });
    }

    tokio::time::sleep(SETTLE).await;
    let with_watchers = server.resident_mb()?;

    let mut seconds = Vec::new();
    let mut sent = 0;
    for run in 0..plan.runs {
        let map = json!({"metadata": {"name": format!("m{run}")}, "data": {"x": "x".repeat(PAYLOAD)}});
        let start_time = Instant::now();
        config_maps
            .create(&PostParams::default(), &serde_json::from_value(map)?)
            .await?;

        let mut last = start_time;
        sent = 0;
        for _ in 0..plan.watchers {
            let (at, bytes) = events.recv().await.context("a watch has ended")?;
            last = last.max(at);
            sent += bytes;
        }
        seconds.push((last - start_time).as_secs_f64());
    }

    let after = server.resident_mb()?;
    #[expect(clippy::cast_precision_loss, reason = "thousands")]
    let per_watcher_kb = (with_watchers - before) * 1024.0 / plan.watchers as f64;
    row(
        &format!(
            "one create to all of {} watchers, from asking for it; bytes; \
             memory for a watcher, with its TLS connection",
            plan.watchers
        ),
        &format!(
            "{}; {} kB; {per_watcher_kb:.0} kB \
             ({before:.0} MB without, {with_watchers:.0} MB with, {after:.0} MB afterwards)",
            Spread::ms(&seconds),
            sent / 1000
        ),
        "",
        "",
    );
    Ok(())
}
