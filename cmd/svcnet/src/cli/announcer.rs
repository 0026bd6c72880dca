//! The flags of the announcer, and `svcnet announcer`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, ensure};
use clap::Args;
use svcnet_announcer::{Announcer, Config, LinkPattern};
use svcnet_api::types::{GoDuration, NodeIps};
use svcnet_handover::Part;
use svcnet_runtime::Context;
use svcnet_runtime::servers::MovedNodes;
use tokio::sync::watch;

use super::single_role::SingleRole;
use crate::flags::{List, parse_list};
use crate::process::Process;
use crate::settings::{Problems, SettingSources};

const OPS_PORT: u16 = 7472;
/// The minimum key length. Shorter keys can be guessed.
const KEY_BYTES_MIN: usize = 16;
/// The valid failure timeouts. All nodes send heartbeats every 200 ms, and one may be lost.
const FAILURE_TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(next_help_heading = "Announcer")]
pub(crate) struct AnnouncerFlags {
    /// Announce only on these interfaces, comma-separated; eth* matches by prefix [default: all capable
    /// interfaces]
    #[arg(long, value_name = "INTERFACES", default_value = "", hide_default_value = true,
          value_parser = parse_list::<LinkPattern>)]
    announce_on: List<LinkPattern>,
    /// Announce Services of this loadBalancerClass instead of those without one
    #[arg(long, value_name = "CLASS")]
    load_balancer_class: Option<String>,
    /// File with the key that authenticates heartbeats; must be identical on all nodes [default: a key from
    /// the svcnet server; none under another Kubernetes]
    #[arg(long, value_name = "FILE", value_parser = read_key)]
    announcer_key_file: Option<Key>,
    /// Heartbeat timeout after which a node's LoadBalancer addresses fail over, from 500ms to 1m
    #[arg(long, value_name = "DURATION", default_value = "700ms", value_parser = parse_failure_timeout)]
    announcer_failure_timeout: Duration,
}

#[derive(Clone)]
struct Key(Vec<u8>);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

fn parse_failure_timeout(text: &str) -> anyhow::Result<Duration> {
    GoDuration::with_days(text.trim())
        .ok()
        .and_then(GoDuration::positive)
        .filter(|timeout| FAILURE_TIMEOUT.contains(timeout))
        .context("must be a duration from 500ms to 1m, such as 700ms or 3s")
}

fn read_key(path: &str) -> anyhow::Result<Key> {
    let text = fs::read(PathBuf::from(path))?;
    let key = text.trim_ascii().to_vec();
    ensure!(
        key.len() >= KEY_BYTES_MIN,
        "the key is shorter than {KEY_BYTES_MIN} bytes; `openssl rand -hex 32` prints a new one"
    );

    Ok(Key(key))
}

/// Without `node_ips`, the announcer takes the addresses from the Node object and follows their changes.
/// Returns the nodes that have moved, and the addresses that this one announces.
pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    flags: &AnnouncerFlags,
    node_ips: Option<NodeIps>,
) -> anyhow::Result<(watch::Receiver<MovedNodes>, watch::Receiver<BTreeSet<IpAddr>>)> {
    let config = Config {
        node_ips: node_ips.into_iter().flat_map(NodeIps::iter).collect(),
        timeout: flags.announcer_failure_timeout,
        interfaces: flags.announce_on.clone(),
        load_balancer_class: flags.load_balancer_class.clone(),
        key: flags
            .announcer_key_file
            .clone()
            .map(|key| key.0)
            .unwrap_or_default(),
        ..Config::default()
    };

    let announcer = Announcer::new(config, ctx)?.with_handover(process.handover(Part::Announcer));
    let moved_nodes = announcer.moved_nodes();
    let announced = announcer.announced();
    let inspector = announcer.inspector();

    process
        .routes
        .add(svcnet_announcer::inspect::STATE, move |query| {
            inspector.state(query)
        });
    process.spawn("announcer", announcer.run());
    Ok((moved_nodes, announced))
}

/// Run only the announcer, which announces LoadBalancer addresses with ARP, NDP and BGP
///
/// Exactly one node answers for each address that comes from an IPAddressPool and matches an L2Advertisement.
/// Nodes exchange heartbeats on UDP port 7946. If a node fails, another takes over its addresses within a
/// second and announces the change. Addresses that match a BGPAdvertisement are advertised to the BGPPeers.
#[derive(Debug, Args)]
pub(crate) struct AnnouncerArgs {
    #[command(flatten)]
    single_role: SingleRole,
    #[command(flatten)]
    announcer: AnnouncerFlags,
}

pub(crate) fn run(args: &AnnouncerArgs, sources: &SettingSources) -> anyhow::Result<()> {
    let node_ips = args.single_role.node.node_ip;
    args.single_role
        .run("announcer", OPS_PORT, Problems::new(sources), |process, ctx| {
            start(process, ctx, &args.announcer, node_ips).map(drop)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_timeout_has_limits() {
        assert_eq!(
            parse_failure_timeout("700ms").unwrap(),
            svcnet_announcer::DEFAULT_TIMEOUT
        );
        assert_eq!(
            parse_failure_timeout("1.5s").unwrap(),
            Duration::from_millis(1500)
        );

        for invalid in ["", "3", "0", "-1s", "499ms", "61s"] {
            assert!(parse_failure_timeout(invalid).is_err(), "{invalid}");
        }
    }
}
