//! The time to attach a container with a host port, against the reference plugins, and the kernel's share of
//! it: creating and deleting the link alone, without a process, a lease, isolation or a port.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Mutex;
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

use crate::stats::{median, row};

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

    let attach_ours = |netns: &OwnedNetNs, number| attach(&ours, netns, number);
    let attach_theirs = |netns: &OwnedNetNs, number| attach(&theirs, netns, number);
    let attach_bare = |netns: &OwnedNetNs, number| attach_link_only(&bare, netns, number);
    let drivers: [&Driver<'_>; 3] = [&attach_ours, &attach_theirs, &attach_bare];

    for concurrency in CONCURRENCY_LEVELS {
        let mut results = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..rounds {
            for (driver, rounds) in drivers.into_iter().zip(&mut results) {
                rounds.push(round(driver, concurrency)?);
            }
        }
        print(concurrency, &results);
    }
    Ok(())
}

/// Attaches and detaches the container with this number.
type Driver<'a> = dyn Fn(&OwnedNetNs, usize) -> Result<CallTimes> + Sync + 'a;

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
                "type": "bridge", "bridge": "cni0", "isGateway": true,
                "ipam": {
                    "type": "host-local", "dataDir": data,
                    "ranges": [[{ "subnet": "10.99.0.0/22" }]], "routes": [{ "dst": "0.0.0.0/0" }],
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

fn round(driver: &Driver<'_>, concurrency: usize) -> Result<Round> {
    // Creating the namespaces is the runtime's job, and not measured.
    let namespaces: Vec<OwnedNetNs> = (0..concurrency * CONTAINERS_PER_WORKER)
        .map(|_| OwnedNetNs::unique("bench-cni"))
        .collect::<Result<_, _>>()?;

    let samples = Mutex::new(Vec::new());
    let start_time = Instant::now();
    thread::scope(|scope| {
        let spawn_workers =
            namespaces
                .chunks(CONTAINERS_PER_WORKER)
                .enumerate()
                .map(|(worker, containers)| {
                    let samples = &samples;
                    scope.spawn(move || -> Result<()> {
                        for (index, netns) in containers.iter().enumerate() {
                            let times = driver(netns, worker * CONTAINERS_PER_WORKER + index)?;
                            samples
                                .lock()
                                .map_err(|_| anyhow!("a worker failed"))?
                                .push(times);
                        }
                        Ok(())
                    })
                });
        let workers: Vec<_> = spawn_workers.collect();
        let results = workers
            .into_iter()
            .map(|w| w.join().map_err(|_| anyhow!("a worker failed"))?);
        results.collect::<Result<Vec<()>>>()
    })?;

    let elapsed = start_time.elapsed().as_secs_f64();
    let samples = samples.into_inner().map_err(|_| anyhow!("a worker failed"))?;
    let add: Vec<f64> = samples.iter().map(|times| times.add_ms).collect();
    let del: Vec<f64> = samples.iter().map(|times| times.del_ms).collect();
    let count = u32::try_from(namespaces.len()).context("too many containers")?;
    Ok(Round {
        add_ms: median(&add),
        del_ms: median(&del),
        per_second: f64::from(count) / elapsed,
    })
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

/// Medians over the rounds, and of each round's ratios.
fn print(concurrency: usize, [ours, theirs, bare]: &[Vec<Round>; 3]) {
    type Metric = fn(&Round) -> f64;
    let metrics: [(&str, &str, Metric); 3] = [
        ("CNI ADD", "ms", |r| r.add_ms),
        ("CNI DEL", "ms", |r| r.del_ms),
        ("CNI ADD and DEL, containers a second", "", |r| r.per_second),
    ];
    for (what, unit, metric) in metrics {
        let median_of = |rounds: &[Round]| median(&rounds.iter().map(metric).collect::<Vec<_>>());
        let ratios = ours.iter().zip(theirs).map(|(o, t)| {
            let ratio = metric(t) / metric(o);
            if unit.is_empty() { ratio.recip() } else { ratio }
        });
        let ratio = format!("{:.1} times faster", median(&ratios.collect::<Vec<_>>()));

        let format_value = |value: f64| format!("{value:.1} {unit}").trim_end().to_string();
        let what = format!("{what}, {concurrency} at once; bridge + host-local + portmap");
        let remark = format!("{ratio}; the link alone {}", format_value(median_of(bare)));
        row(
            &what,
            &format_value(median_of(ours)),
            &format_value(median_of(theirs)),
            &remark,
        );
    }
}
