//! The proxy's backends side by side, on a kernel that has both: loading many Services, one change, and the
//! cost of a connection through a ClusterIP. `test/vm/run bench` runs it in a virtual machine.

use anyhow::Result;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::Engine;
use svcnet_proxy::ipvs::{self, Ipvs};

use crate::change::{Timings, load_and_change};
use crate::path::{Path, Rates, ip};
use crate::stats::{median, percentile, row};
use crate::synthetic;

const CHANGES: u32 = 100;

type Open = fn() -> Result<Engine>;

/// The results of one backend.
struct Results {
    timings: Timings,
    path: Path,
    connections: Rates,
    streams: Rates,
}

impl Results {
    /// Measures the load and the changes, and prepares the path for traffic.
    fn new(open: Open, services: u32) -> Result<Self> {
        // The very first use makes the kernel load its modules.
        load(open, 1)?;

        Ok(Self {
            timings: load(open, services)?,
            path: Path::new(services, open)?,
            connections: Rates::default(),
            streams: Rates::default(),
        })
    }
}

fn ipvs() -> Result<Engine> {
    let config = ipvs::Config {
        pod_networks: vec!["10.244.0.0/16".parse()?],
        service_networks: vec!["10.96.0.0/12".parse()?],
        ..ipvs::Config::default()
    };
    synthetic::engine(Box::new(Ipvs::open(&config)?))
}

fn load(open: Open, services: u32) -> Result<Timings> {
    let netns = OwnedNetNs::unique("bench")?;
    // IPVS accepts destinations only if some local address exists.
    ip(&netns, "link set lo up")?;
    netns.run(|| load_and_change(&mut open()?, services, CHANGES))?
}

fn format_ratio(ours: f64, theirs: f64) -> String {
    format!("{:.2}", ours / theirs)
}

fn format_latency(changes: &[f64]) -> String {
    let median = median(changes) * 1e3;
    let p99 = percentile(changes, 0.99) * 1e3;
    format!("{median:.2} ms (p99 {p99:.2})")
}

/// Prints rows with nftables first and IPVS second.
pub(crate) fn measure(services: u32, rounds: usize, connections: u32) -> Result<()> {
    let mut nft = Results::new(synthetic::nftables, services)?;
    let mut ipvs = Results::new(ipvs, services)?;
    for _ in 0..rounds {
        for backend in [&mut nft, &mut ipvs] {
            backend.path.connect_both(&mut backend.connections, connections)?;
            backend.path.stream_both(&mut backend.streams, 0.5)?;
        }
    }

    row(
        &format!("load of {services} services x 3: nftables, ipvs"),
        &format!("{:.2} s", nft.timings.load),
        &format!("{:.2} s", ipvs.timings.load),
        &format_ratio(nft.timings.load, ipvs.timings.load),
    );
    row(
        &format!("one endpoint changed, {services} services x 3: nftables, ipvs"),
        &format_latency(&nft.timings.changes),
        &format_latency(&ipvs.timings.changes),
        &format_ratio(median(&nft.timings.changes), median(&ipvs.timings.changes)),
    );

    for (what, nft, ipvs) in [
        ("connections", &nft.connections, &ipvs.connections),
        ("throughput", &nft.streams, &ipvs.streams),
    ] {
        row(
            &format!("{what} through a ClusterIP against straight, {services} services: nftables, ipvs"),
            &format!("{:.2}", nft.ratio()),
            &format!("{:.2}", ipvs.ratio()),
            &format_ratio(nft.ratio(), ipvs.ratio()),
        );
    }
    Ok(())
}
