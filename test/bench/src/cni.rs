//! The time to attach a container with a host port, against the reference plugins, and the kernel's share of
//! it: creating and deleting the link alone, without a process, a lease, isolation or a port.

use std::net::Ipv4Addr;
use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;
use svcnet_api::types::PodCidr;
use svcnet_api::wellknown::BRIDGE_NAME;
use svcnet_cni::link::{self, PodLink};
use svcnet_cni::protocol::Attachment;
use svcnet_e2e::Lab;
use svcnet_e2e::chain::{Attached, Chain, REFERENCE};
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::{NetNs, OwnedNetNs};

use crate::stats::{median, ratios, row};

/// Numbers of concurrent runtime calls.
const CONCURRENCY_LEVELS: [usize; 3] = [1, 8, 32];
/// Containers that each worker attaches and detaches per round, one by one.
const CONTAINERS_PER_WORKER: usize = 4;

/// Alternates ADD and DEL between svcnet's plugin and the chain bridge, host-local, portmap. Each call is a
/// process, as with a real runtime.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    ensure!(
        Path::new(REFERENCE).join("bridge").exists(),
        "the reference plugins are not in {REFERENCE}: apt-get install containernetworking-plugins"
    );

    let lab = Lab::up(&["--nodes", "1"]);
    let ours = Chain::of(&lab, "n1", "1.0.0");

    let reference_node = OwnedNetNs::unique("bench-cni")?;
    Rtnl::open_in(&reference_node)?.set_loopback_up()?;
    let data = tempfile::tempdir()?;
    let theirs = reference(NetNs::open_path(reference_node.path())?, data.path());

    let bare = OwnedNetNs::unique("bench-cni")?;
    Rtnl::open_in(&bare)?.add_bridge(BRIDGE_NAME, None, None)?;

    for concurrency in CONCURRENCY_LEVELS {
        let mut results = Results::default();
        for _ in 0..rounds {
            results.ours.push(round(Driver::Plugins(&ours), concurrency)?);
            results.theirs.push(round(Driver::Plugins(&theirs), concurrency)?);
            results
                .link_only
                .push(round(Driver::LinkOnly(&bare), concurrency)?);
        }
        results.print(concurrency);
    }
    Ok(())
}

/// How containers are attached.
#[derive(Clone, Copy)]
enum Driver<'a> {
    Plugins(&'a Chain),
    /// Creates only the link, in this node's namespace.
    LinkOnly(&'a OwnedNetNs),
}

impl Driver<'_> {
    /// Attaches and detaches the container with this number.
    fn attach(self, netns: &OwnedNetNs, number: usize) -> Result<CallTimes> {
        match self {
            Self::Plugins(chain) => attach(chain, netns, number),
            Self::LinkOnly(node) => attach_link_only(node, netns, number),
        }
    }
}

struct CallTimes {
    add_ms: f64,
    del_ms: f64,
}

fn reference(node: NetNs, data: &Path) -> Chain {
    Chain {
        node,
        name: "bench".to_string(),
        version: "1.0.0".to_string(),
        plugins: vec![
            json!({
                "type": "bridge",
                "bridge": "cni0",
                "isGateway": true,
                "ipam": {
                    "type": "host-local",
                    "dataDir": data,
                    "ranges": [[{"subnet": "10.99.0.0/22"}]],
                    "routes": [{"dst": "0.0.0.0/0"}],
                },
            }),
            json!({ "type": "portmap", "capabilities": { "portMappings": true } }),
        ],
    }
}

/// One round: median call times in milliseconds, and containers per second.
struct Round {
    add_ms: f64,
    del_ms: f64,
    per_second: f64,
}

fn round(driver: Driver<'_>, concurrency: usize) -> Result<Round> {
    // Creating the namespaces is the runtime's job, and not measured.
    let namespaces: Vec<OwnedNetNs> = (0..concurrency * CONTAINERS_PER_WORKER)
        .map(|_| OwnedNetNs::unique("bench-cni"))
        .collect::<Result<_, _>>()?;

    let start_time = Instant::now();
    let samples: Vec<CallTimes> = thread::scope(|scope| {
        let mut workers = Vec::new();
        for (worker, containers) in namespaces.chunks(CONTAINERS_PER_WORKER).enumerate() {
            workers.push(scope.spawn(move || run_worker(driver, worker, containers)));
        }

        let mut samples = Vec::new();
        for worker in workers {
            samples.extend(worker.join().map_err(|_| anyhow!("a worker failed"))??);
        }
        anyhow::Ok(samples)
    })?;
    let elapsed = start_time.elapsed().as_secs_f64();

    let add: Vec<f64> = samples.iter().map(|times| times.add_ms).collect();
    let del: Vec<f64> = samples.iter().map(|times| times.del_ms).collect();
    let count = u32::try_from(namespaces.len()).context("too many containers")?;
    Ok(Round {
        add_ms: median(&add),
        del_ms: median(&del),
        per_second: f64::from(count) / elapsed,
    })
}

fn run_worker(driver: Driver<'_>, worker: usize, containers: &[OwnedNetNs]) -> Result<Vec<CallTimes>> {
    let mut samples = Vec::new();
    for (index, netns) in containers.iter().enumerate() {
        samples.push(driver.attach(netns, worker * CONTAINERS_PER_WORKER + index)?);
    }
    Ok(samples)
}

fn attach_link_only(node: &OwnedNetNs, netns: &OwnedNetNs, number: usize) -> Result<CallTimes> {
    let cidr: PodCidr = "10.98.0.0/16".parse()?;
    let attachment = Attachment::new(netns.name(), "eth0").map_err(|e| anyhow!("{e}"))?;
    let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 98, 1, 0)) + u32::try_from(number)?);
    let pod_link = PodLink::new(&attachment, &[address.into()], None, &[cidr], 1500);
    let pod = NetNs::open_path(netns.path())?;

    node.run(|| -> Result<CallTimes> {
        let mut rt = Rtnl::open()?;
        let start_time = Instant::now();
        link::add(&mut rt, &pod, &pod_link)?;
        let add = start_time.elapsed();

        let start_time = Instant::now();
        link::delete(&mut rt, &attachment)?;
        Ok(CallTimes {
            add_ms: add.as_secs_f64() * 1e3,
            del_ms: start_time.elapsed().as_secs_f64() * 1e3,
        })
    })?
}

fn attach(chain: &Chain, netns: &OwnedNetNs, number: usize) -> Result<CallTimes> {
    let mut container = Attached::pod(netns.name(), netns.path());
    let mapping = json!({ "hostPort": 20_000 + number, "containerPort": 80, "protocol": "tcp" });
    container.runtime = json!({ "portMappings": [mapping] });

    let start_time = Instant::now();
    let result = chain.add(&container).map_err(|error| anyhow!("ADD: {error}"))?;
    let add = start_time.elapsed();

    let start_time = Instant::now();
    chain
        .del(&container, &result)
        .map_err(|error| anyhow!("DEL: {error}"))?;
    Ok(CallTimes {
        add_ms: add.as_secs_f64() * 1e3,
        del_ms: start_time.elapsed().as_secs_f64() * 1e3,
    })
}

/// The rounds at one level of concurrency.
#[derive(Default)]
struct Results {
    ours: Vec<Round>,
    theirs: Vec<Round>,
    link_only: Vec<Round>,
}

impl Results {
    /// Prints the medians over the rounds, and of each round's ratios.
    fn print(&self, concurrency: usize) {
        for metric in [Metric::AddTime, Metric::DelTime, Metric::Rate] {
            let ours = metric.values(&self.ours);
            let theirs = metric.values(&self.theirs);
            let link_only = metric.format_median(&metric.values(&self.link_only));
            let speedups = match metric {
                Metric::AddTime | Metric::DelTime => ratios(&theirs, &ours),
                Metric::Rate => ratios(&ours, &theirs),
            };

            row(
                &format!(
                    "{}, {concurrency} at once; bridge + host-local + portmap",
                    metric.name()
                ),
                &metric.format_median(&ours),
                &metric.format_median(&theirs),
                &format!(
                    "{:.1} times faster; the link alone {link_only}",
                    median(&speedups)
                ),
            );
        }
    }
}

/// A row of the output.
#[derive(Clone, Copy)]
enum Metric {
    AddTime,
    DelTime,
    Rate,
}

impl Metric {
    fn name(self) -> &'static str {
        match self {
            Self::AddTime => "CNI ADD",
            Self::DelTime => "CNI DEL",
            Self::Rate => "CNI ADD and DEL, containers a second",
        }
    }

    fn values(self, rounds: &[Round]) -> Vec<f64> {
        rounds
            .iter()
            .map(|round| match self {
                Self::AddTime => round.add_ms,
                Self::DelTime => round.del_ms,
                Self::Rate => round.per_second,
            })
            .collect()
    }

    fn format_median(self, values: &[f64]) -> String {
        match self {
            Self::AddTime | Self::DelTime => format!("{:.1} ms", median(values)),
            Self::Rate => format!("{:.1}", median(values)),
        }
    }
}
