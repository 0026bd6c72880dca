//! Memory of whole processes: a server (API, store and controllers) and the proxy, empty and with many
//! Services, in a network namespace with only a loopback link.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IPAddress;
use kube::Api;
use kube::api::{ListParams, PostParams};
use svcnet_e2e::wait_until;
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;

use crate::memory::{SETTLE, peak_mb, resident_mb};
use crate::stats::{Spread, row};
use crate::synthetic;

/// Concurrent writes.
const WRITERS: usize = 32;
/// Port of the proxy's metrics.
const PROXY_METRICS: u16 = 10_249;
const API_PORT: u16 = 6443;
/// Time limit for the controllers to write the IPAddresses of all Services.
const IP_ADDRESS_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Memory {
    server_idle: Vec<f64>,
    server: Vec<f64>,
    proxy_idle: Vec<f64>,
    proxy: Vec<f64>,
    proxy_peak: Vec<f64>,
}

/// A process that is killed when dropped.
struct Process(Child);

impl Process {
    fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn megabytes(values: &[f64]) -> String {
    Spread::new(values, 1).unit(" MB").to_string()
}

/// Prints rows for `services` Services with an EndpointSlice of three endpoints each.
pub(crate) fn measure(services: u32, runs: usize) -> Result<()> {
    let mut memory = Memory::default();
    for _ in 0..runs {
        memory.run(services)?;
    }

    let load = format!("with {services} services x 3 and their slices; without any");
    row(
        &format!("resident memory of `svcnet server --disable-agent` {load}"),
        &megabytes(&memory.server),
        &megabytes(&memory.server_idle),
        "bars 150 MB, 30 MB",
    );
    row(
        &format!("resident memory of `svcnet proxy` {load}"),
        &megabytes(&memory.proxy),
        &megabytes(&memory.proxy_idle),
        "bar 60 MB",
    );
    row(
        &format!("the most that `svcnet proxy` held while {services} services x 3 came in"),
        &megabytes(&memory.proxy_peak),
        "",
        "",
    );
    Ok(())
}

impl Memory {
    fn run(&mut self, services: u32) -> Result<()> {
        let netns = OwnedNetNs::unique("bench")?;
        Rtnl::open_in(&netns)?.set_loopback_up()?;
        let directory = tempfile::tempdir()?;
        let kubeconfig = directory.path().join("kubeconfig.yaml");

        let server = start(&netns, directory.path(), "server", |command| {
            command
                .args([
                    "server",
                    "--disable-agent",
                    "--disable",
                    "ingress",
                    "--node-ip",
                    "127.0.0.1",
                ])
                .args(["--metrics-bind-address", "127.0.0.1:0", "--kubeconfig-out"]);
            command.arg(&kubeconfig);
        })?;
        netns.run(|| svcnet_e2e::until("the API answers", || connect(API_PORT).ok()))?;
        self.server_idle.push(idle_resident_mb(&server)?);

        let idle = start_proxy(&netns, directory.path(), &kubeconfig)?;
        netns.run(|| wait_for_services(0))?;
        self.proxy_idle.push(idle_resident_mb(&idle)?);
        drop(idle);

        netns.run(|| create_services(&kubeconfig, services))??;
        let loaded = start_proxy(&netns, directory.path(), &kubeconfig)?;
        netns.run(|| wait_for_services(services))?;
        self.proxy.push(idle_resident_mb(&loaded)?);
        self.proxy_peak.push(peak_mb(loaded.pid())?);

        self.server.push(resident_mb(server.pid())?);
        Ok(())
    }
}

fn start_proxy(netns: &OwnedNetNs, directory: &Path, kubeconfig: &Path) -> Result<Process> {
    start(netns, directory, "proxy", |command| {
        command.arg("proxy").arg("--kubeconfig").arg(kubeconfig);
    })
}

fn start(
    netns: &OwnedNetNs,
    directory: &Path,
    name: &str,
    arguments: impl FnOnce(&mut Command),
) -> Result<Process> {
    let mut command = svcnet_e2e::command();
    arguments(&mut command);
    for (flag, suffix) in [("--data-dir", "data"), ("--run-dir", "run")] {
        command.arg(flag).arg(directory.join(format!("{name}-{suffix}")));
    }
    command.args(["--node-name", "b1"]);
    command.stdout(Stdio::null()).stderr(Stdio::null());

    // A child process inherits the network namespace of the thread that spawns it.
    let child = netns.run(|| command.spawn())?;
    Ok(Process(child.with_context(|| format!("start {command:?}"))?))
}

fn idle_resident_mb(process: &Process) -> Result<f64> {
    std::thread::sleep(SETTLE);
    resident_mb(process.pid())
}

fn connect(port: u16) -> std::io::Result<TcpStream> {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port))
}

/// Waits until the proxy has programmed this many Services.
fn wait_for_services(services: u32) {
    wait_until("the proxy has programmed all Services", || {
        programmed_services().is_some_and(|count| count >= f64::from(services))
    });
}

/// Reads the number of Services from the proxy's metrics.
fn programmed_services() -> Option<f64> {
    let mut stream = connect(PROXY_METRICS).ok()?;
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .ok()?;

    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;

    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("svcnet_proxy_services "))?;
    value.trim().parse().ok()
}

/// Creates the Services and their slices through the API.
fn create_services(kubeconfig: &Path, services: u32) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let client = svcnet_runtime::connect::client(kubeconfig).await?;
        let service_api: Api<Service> = Api::namespaced(client.clone(), "default");
        let slice_api: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
        let parameters = PostParams::default();

        futures::stream::iter(0..services)
            .map(async |n| -> Result<()> {
                let service = synthetic::service(n)?;
                let slice = synthetic::slice(n, synthetic::ENDPOINTS)?;
                service_api.create(&parameters, &service).await?;
                slice_api.create(&parameters, &slice).await?;
                Ok(())
            })
            .buffer_unordered(WRITERS)
            .try_collect::<Vec<()>>()
            .await?;

        wait_for_ip_addresses(client, services).await
    })
}

/// Waits until the controllers have written an IPAddress for each Service: these objects count towards the
/// server's memory.
async fn wait_for_ip_addresses(client: kube::Client, services: u32) -> Result<()> {
    let addresses: Api<IPAddress> = Api::all(client);
    let deadline = Instant::now() + IP_ADDRESS_TIMEOUT;
    loop {
        let list = addresses.list_metadata(&ListParams::default()).await?;
        if list.items.len() >= services as usize {
            return Ok(());
        }

        ensure!(Instant::now() < deadline, "the addresses are not mirrored");
        tokio::time::sleep(SETTLE).await;
    }
}
