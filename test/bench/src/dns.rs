//! DNS answers per second, against NSD on the same cores.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_dns::zone::View;
use svcnet_dns::{Config, Server};
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;
use tokio_util::sync::CancellationToken;

use crate::cpu;
use crate::stats::{Spread, ratios, row};

const OURS: &str = "127.0.0.1";
const NSD: &str = "127.0.0.2";
const PORT: u16 = 53;

#[derive(Debug, Clone, Copy)]
enum Queries {
    /// Names of Services.
    Found,
    /// Names that do not exist, as search domains produce them.
    Missing,
}

/// The results of one server, one for each round.
#[derive(Default)]
pub(crate) struct Samples {
    /// Answers per second.
    pub(crate) rates: Vec<f64>,
    /// Microseconds of CPU time for an answer.
    pub(crate) costs: Vec<f64>,
}

/// Alternates between svcnet and NSD under dnsperf, all in a network namespace of its own.
pub(crate) fn measure(rounds: usize, services: usize, seconds: u64) -> Result<()> {
    let netns = OwnedNetNs::unique("svcnet-bench-dns")?;
    netns.run(|| {
        Rtnl::open()?.set_loopback_up()?;
        let directory = tempfile::tempdir()?;
        let nsd = Nsd::start(directory.path(), services)?;

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let shutdown = CancellationToken::new();
        let server = start_ours(&runtime, services, &shutdown)?;

        for (queries, what) in [
            (Queries::Found, "a Service's address"),
            (Queries::Missing, "NXDOMAIN"),
        ] {
            let file = directory.path().join("queries");
            fs::write(&file, query_file(queries, services))?;

            let mut ours = Samples::default();
            let mut theirs = Samples::default();
            for _ in 0..rounds {
                ours.measure(OURS, &file, seconds, || cpu::of_threads("dns"))?;
                theirs.measure(NSD, &file, seconds, || cpu::of_process_tree(nsd.pid()))?;
            }

            print_pair(
                &format!("DNS answers per second, {what}: svcnet, NSD"),
                &ours.rates,
                &theirs.rates,
                0,
            );
            print_pair(
                "CPU time for such an answer in us, kernel included: svcnet, NSD",
                &ours.costs,
                &theirs.costs,
                2,
            );
        }

        shutdown.cancel();
        runtime.block_on(server)?;
        Ok(())
    })?
}

impl Samples {
    fn measure(
        &mut self,
        server: &str,
        queries: &Path,
        seconds: u64,
        cpu_seconds: impl Fn() -> Result<f64>,
    ) -> Result<()> {
        let before = cpu_seconds()?;
        let run = dnsperf(server, queries, Duration::from_secs(seconds))?;
        let used = cpu_seconds()? - before;

        self.rates.push(run.rate);
        self.costs.push(used / run.answers * 1e6);
        Ok(())
    }
}

fn start_ours(
    runtime: &tokio::runtime::Runtime,
    services: usize,
    shutdown: &CancellationToken,
) -> Result<tokio::task::JoinHandle<()>> {
    let server = Server::new(Config {
        addresses: vec![OURS.parse()?],
        port: PORT,
        bind_interface: None,
        upstreams: Some(Vec::new()),
        ..Config::default()
    });

    let mut view = View::default();
    for number in 0..services {
        let spec = ServiceSpec {
            cluster_ip: Some(address(number).to_string()),
            ..ServiceSpec::default()
        };
        let metadata = ObjectMeta {
            name: Some(format!("service-{number}")),
            namespace: Some("default".into()),
            ..ObjectMeta::default()
        };
        view.apply_service(&Service {
            metadata,
            spec: Some(spec),
            ..Service::default()
        });
    }

    let publisher = server.publisher();
    let empty = publisher.current();
    publisher.publish(empty.with(view.plan(&empty), 1).into_synced());
    let task = runtime.spawn(server.serve(shutdown.clone()));
    wait_for(OURS)?;
    Ok(task)
}

/// NSD serving the same names, with one process per core.
struct Nsd(Child);

impl Nsd {
    fn start(directory: &Path, services: usize) -> Result<Self> {
        let mut zone = "$ORIGIN cluster.local.\n$TTL 30\n\
            @ SOA ns.dns hostmaster 1 7200 1800 86400 30\n@ NS ns.dns\nns.dns A 10.96.0.10\n"
            .to_string();
        for number in 0..services {
            writeln!(zone, "service-{number}.default.svc A {}", address(number))?;
        }
        fs::write(directory.join("zone"), zone)?;

        let cores = std::thread::available_parallelism()?;
        let path = directory.display();
        let config = format!(
            "server:\n ip-address: {NSD}@{PORT}\n server-count: {cores}\n reuseport: yes\n username: \"\"\n\
             \x20zonesdir: \"{path}\"\n database: \"\"\n pidfile: \"{path}/pid\"\n logfile: \"{path}/log\"\n\
             \x20xfrdfile: \"{path}/xfrd\"\n zonelistfile: \"{path}/zones\"\n xfrdir: \"{path}\"\n\
             \x20minimal-responses: yes\n rrl-ratelimit: 0\n\
             remote-control:\n control-enable: no\nzone:\n name: cluster.local\n zonefile: zone\n"
        );
        fs::write(directory.join("config"), config)?;

        let child = Command::new("nsd")
            .args(["-d", "-c"])
            .arg(directory.join("config"))
            .stderr(Stdio::null())
            .spawn()
            .context("nsd does not start (Debian: nsd)")?;
        let nsd = Self(child);
        wait_for(NSD).with_context(|| fs::read_to_string(directory.join("log")).unwrap_or_default())?;
        Ok(nsd)
    }

    fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Nsd {
    fn drop(&mut self) {
        // The parent stops its children only on SIGTERM, hence no SIGKILL.
        let pid = nix::unistd::Pid::from_raw(self.pid() as i32);
        _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        _ = self.0.wait();
    }
}

fn address(number: usize) -> IpAddr {
    let [_, b, c, d] = (number as u32 + 0x0060_0100).to_be_bytes();
    IpAddr::from([10, b, c, d])
}

fn query_file(queries: Queries, services: usize) -> String {
    let count = services.min(10_000);
    let names = (0..count).map(|number| number * (services / count));
    let lines = names.map(|number| match queries {
        Queries::Found => format!("service-{number}.default.svc.cluster.local A\n"),
        Queries::Missing => format!("www.example-{number}.com.default.svc.cluster.local A\n"),
    });
    lines.collect()
}

fn wait_for(server: &str) -> Result<()> {
    let socket = UdpSocket::bind((OURS, 0))?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x07cluster\x05local\0\0\x06\0\x01";
    for _ in 0..600 {
        socket.send_to(query, (server, PORT))?;
        if socket.recv(&mut [0; 512]).is_ok() {
            return Ok(());
        }
    }
    bail!("{server} does not answer")
}

pub(crate) struct Run {
    pub(crate) rate: f64,
    pub(crate) answers: f64,
}

pub(crate) fn dnsperf(server: &str, queries: &Path, duration: Duration) -> Result<Run> {
    let seconds = duration.as_secs_f64().to_string();
    let output = Command::new("dnsperf")
        .args([
            "-s", server, "-l", &seconds, "-c", "8", "-T", "1", "-q", "128", "-t", "1", "-d",
        ])
        .arg(queries)
        .output()
        .context("dnsperf does not start (Debian: dnsperf)")?;

    let text = String::from_utf8_lossy(&output.stdout);
    Run::parse(&text).with_context(|| format!("dnsperf says: {text}"))
}

impl Run {
    fn parse(report: &str) -> Option<Self> {
        Some(Self {
            rate: number_after(report, "Queries per second:")?,
            answers: number_after(report, "Queries completed:")?,
        })
    }
}

fn number_after(report: &str, label: &str) -> Option<f64> {
    let line = report.lines().find_map(|line| line.trim().strip_prefix(label))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

pub(crate) fn print_pair(what: &str, ours: &[f64], theirs: &[f64], digits: usize) {
    row(
        what,
        &Spread::new(ours, digits).to_string(),
        &Spread::new(theirs, digits).to_string(),
        &Spread::new(&ratios(ours, theirs), 2).to_string(),
    );
}
