//! `lab up --bgp`: runs the host's BIRD on the member `client`, which then routes to the addresses that the
//! nodes advertise.

use std::fmt::Write as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use svcnet_files::search_path;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::sysctl;

use crate::names::{LabName, Member, NodeId};
use crate::process::{Launch, last_lines};
use crate::state::{LabDir, LabRecord};

/// The router's AS number. It accepts any other one from the nodes.
pub const ASN: u32 = 64501;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Finds BIRD, so that `lab up` can fail before it creates anything.
pub fn program() -> anyhow::Result<PathBuf> {
    search_path::candidates("bird")
        .into_iter()
        .chain(["/usr/sbin/bird".into()])
        .find(|bird| bird.is_file())
        .context("--bgp needs BIRD 2 or later: install it, for example with `apt install bird2`")
}

/// Starts the router, unless it is running. Returns its control socket, for `birdc -s`.
pub fn start(lab: &LabName) -> anyhow::Result<PathBuf> {
    let dir = LabDir::of(lab);
    let config_path = dir.bird("conf");
    let socket = dir.bird("ctl");
    let log = dir.bird("log");
    if UnixStream::connect(&socket).is_ok() {
        return Ok(socket);
    }

    let record = dir.record()?;
    let text = config(&record)?;
    std::fs::write(&config_path, text).context("write the router's configuration")?;

    let netns = NetNs::open(&lab.netns(&Member::Client))?;
    // Hash the ports too, so that the connections of this one client spread over the nodes. A kernel without
    // multipath routing or IPv6 lacks the parameter.
    netns.run(|| {
        for family in ["ipv4", "ipv6"] {
            _ = sysctl::set(&format!("net/{family}/fib_multipath_hash_policy"), "1");
        }
    })?;

    let launch = Launch {
        program: program()?,
        args: vec![
            "-f".into(),
            "-c".into(),
            config_path.into(),
            "-s".into(),
            socket.clone().into(),
        ],
        log: log.clone(),
        netns: &netns,
    };
    let mut child = launch.start()?;

    let deadline = Instant::now() + START_TIMEOUT;
    while UnixStream::connect(&socket).is_err() {
        if child.try_wait()?.is_some() || Instant::now() > deadline {
            bail!(
                "the BGP router did not start. Last log lines:\n{}",
                last_lines(&log, 5)
            );
        }
        std::thread::sleep(Duration::from_millis(5));
    }

    Ok(socket)
}

fn config(record: &LabRecord) -> anyhow::Result<String> {
    let mut text = format!(
        "log stderr all;
protocol device {{}}
protocol kernel {{ merge paths on; ipv4 {{ export all; }}; }}
protocol kernel {{ merge paths on; ipv6 {{ export all; }}; }}
template bgp node {{
  local as {ASN};
  passive on;
  graceful restart on;
  error wait time 1, 4;
  ipv4 {{ import all; export none; }};
  ipv6 {{ import all; export none; }};
}}
"
    );

    // Nodes behind NAT cannot be next hops.
    for node in NodeId::first(record.nodes)?
        .into_iter()
        .filter(|node| record.site_of(*node).is_none())
    {
        for address in record.addresses(node).iter().map(ipnet::IpNet::addr) {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            writeln!(
                text,
                "protocol bgp {node}_{family} from node {{ neighbor {address} external; }}"
            )?;
        }
    }

    Ok(text)
}
