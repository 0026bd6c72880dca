//! The flags of the DNS server, and `svcnet dns`.

use std::net::{IpAddr, SocketAddr};

use anyhow::anyhow;
use clap::Args;
use ipnet::IpNet;
use svcnet_cleanup::HostRecord;
use svcnet_dns::{Config, Dns};
use svcnet_handover::Part;
use svcnet_runtime::Context;

use super::single_role::SingleRole;
use crate::flags::{Cluster, List, parse_list_with, parse_network};
use crate::process::Process;
use crate::settings::{Problems, SettingSources};

const OPS_PORT: u16 = 9153;
const PORT: u16 = 53;

#[derive(Debug, Args)]
#[command(next_help_heading = "DNS")]
pub(crate) struct DnsFlags {
    /// Upstream servers for external names, comma-separated, as ADDRESS or ADDRESS:PORT [default: from
    /// /etc/resolv.conf]
    #[arg(long, value_name = "ADDRESSES", value_parser = |text: &str| parse_list_with(text, parse_upstream))]
    upstream_dns: Option<List<SocketAddr>>,
    /// External networks that may query the cluster DNS, comma-separated; 0.0.0.0/0,::/0 allows all [default:
    /// only pods, nodes and local containers]
    #[arg(long, value_name = "CIDRS", default_value = "", hide_default_value = true,
          value_parser = |text: &str| parse_list_with(text, parse_address_or_network))]
    dns_allow: List<IpNet>,
}

fn parse_upstream(text: &str) -> anyhow::Result<SocketAddr> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(address, PORT));
    }
    text.parse()
        .map_err(|_| anyhow!("{text:?} is not an ADDRESS or ADDRESS:PORT, as in 9.9.9.9"))
}

fn parse_address_or_network(text: &str) -> anyhow::Result<IpNet> {
    text.parse::<IpAddr>()
        .map(IpNet::from)
        .or_else(|_| parse_network(text))
}

pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    cluster: &Cluster,
    flags: &DnsFlags,
) -> anyhow::Result<()> {
    let addresses = cluster.dns();
    let record = HostRecord {
        cluster_dns: addresses.iter().copied().collect(),
        ..HostRecord::default()
    };
    record.save(&ctx.data_dir);

    let clients = cluster.cluster_cidr.iter().chain(flags.dns_allow.clone());
    let config = Config {
        cluster_domain: cluster.cluster_domain.parse()?,
        addresses,
        upstreams: flags.upstream_dns.clone(),
        clients: Some(clients.collect()),
        handover: Some(process.handover(Part::Dns).into()),
        ..Config::default()
    };

    process.spawn("dns", Dns::new(config, ctx)?.run());
    Ok(())
}

/// Run only the DNS server, which resolves Services and pods and forwards all other queries
///
/// Assigns the cluster DNS address to lo and listens there, so that queries from pods need no NAT. Serves
/// /metrics and /readyz at 127.0.0.1:9153.
#[derive(Debug, Args)]
pub(crate) struct DnsArgs {
    #[command(flatten)]
    single_role: SingleRole,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    dns: DnsFlags,
}

pub(crate) fn run(args: &DnsArgs, sources: &SettingSources) -> anyhow::Result<()> {
    let mut problems = Problems::new(sources);
    args.cluster.check(&mut problems);
    args.single_role.run("dns", OPS_PORT, problems, |process, ctx| {
        start(process, ctx, &args.cluster, &args.dns)
    })
}
