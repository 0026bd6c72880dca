//! `svcnet why`: explains why a connection arrives, or why not.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_lab::names::Member;
use svcnet_lab::state::LabDir;
use svcnet_netlink::netns::NetNs;
use svcnet_why::gather::{self, ClientHost, ObservationSources, Query, ask, block_on};
use svcnet_why::{Destination, SourceArg, Verdict};

use super::exit_code;
use super::local_agent::{Fallback, InspectFlags, Output};
use crate::flags::{Cluster, NodeName};
use crate::settings::{GivenSettings, Problems};

/// The exit status for the verdict "unverified" with `--strict`. 2 stands for wrong usage.
const EXIT_UNVERIFIED: u8 = 3;

/// Explain why SOURCE reaches NAME:PORT or a URL, or why not
///
/// Follows the first packet and its reply through the routes and firewall rules of every node and pod on the path, whose agents
/// it asks. Each step is marked as observed, inferred or unchecked. The verdict is that the connection works, that it fails at a
/// step, or that it is unverified. Exits with status 1 if a fault is found or suspected.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet why visitor web:80                the pod visitor to the Service web, both in the namespace default
  svcnet why shop/deploy/till web:http     a pod of a Deployment in the namespace shop, to a port by name
  svcnet why n2 10.96.0.10:53/udp          the node n2 to an address
  svcnet why 192.0.2.7 n1:30080            a client outside the cluster to a node port or host port
  svcnet why outside shop.test/api         a request that an Ingress or HTTPRoute routes
  svcnet why vpn/anna gateway/db:5432      a VPN client to a listener of a Gateway
  svcnet why visitor web:80 --probe        and try a connection, from the pod's own network namespace")]
pub(crate) struct Args {
    /// Where the connection starts: a pod ([NAMESPACE/]NAME), a workload ([NAMESPACE/]deploy/NAME), a node, vpn/NAME, an address,
    /// `outside`, or a lab's `client`
    #[arg(value_name = "SOURCE")]
    source: SourceArg,
    /// Where it goes: a Service, DNS name, node, pod, gateway/NAME or address, and a port by number or name; append /udp or /sctp.
    /// Or a URL, or the host of an Ingress
    #[arg(value_name = "NAME:PORT")]
    target: Destination,
    /// Also try a TCP connection from the source, or for a URL a GET request
    #[arg(long)]
    probe: bool,
    /// For a URL: the node or address that the client connects to [default: the address of the ingress or Gateway]
    #[arg(long, value_name = "NODE|ADDRESS")]
    via: Option<String>,
    /// Exit with status 3 if the verdict is "unverified"
    #[arg(long)]
    strict: bool,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    from: InspectFlags,
    #[command(flatten)]
    node: NodeName,
    #[command(flatten)]
    cluster: Cluster,
}

pub(crate) fn run(args: &Args, given: &GivenSettings) -> anyhow::Result<ExitCode> {
    let mut problems = Problems::new(given);
    let fallback = Fallback {
        node_name: args.node.name(&mut problems),
        cluster: &args.cluster,
        data_dir: Path::new(DEFAULT_DATA_DIR).to_path_buf(),
        given,
    };
    problems.check()?;
    let agent = args.from.agent(&fallback)?;
    let settings = gather::Settings {
        proxy: agent.proxy,
        domain: agent.cluster_domain,
    };

    let mut query = Query::new(args.source.clone(), args.target.clone());
    (query.probe, query.via) = (args.probe, args.via.clone());
    let report = block_on(async {
        let (agents, kubeconfig) = args.from.agents().await?;
        let cluster = ask(&kubeconfig, gather::cluster(agents.client(), settings)).await?;
        let name = Member::Client.to_string();
        let is_free = cluster.pod("default", &name).is_none() && cluster.node(&name).is_none();
        if let Some(client) = (is_free && args.source.to_string() == name)
            .then(|| lab_client(&kubeconfig))
            .flatten()
        {
            query.start_at(client);
        }
        let sources = ObservationSources {
            agents: &agents,
            here: Some(&agent.here),
        };
        sources.report(cluster, &query).await
    })?;

    let mut out = io::stdout().lock();
    match args.output {
        Output::Text => write!(out, "{report}")?,
        Output::Json => writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?,
    }
    if args.strict && report.verdict() == Verdict::Unverified {
        return Ok(ExitCode::from(EXIT_UNVERIFIED));
    }
    Ok(exit_code(!report.has_fault()))
}

/// The client of the lab that has this kubeconfig.
fn lab_client(kubeconfig: &Path) -> Option<ClientHost> {
    let mut labs = svcnet_lab::state::labs().into_iter();
    let lab = labs.find(|lab| LabDir::of(lab).kubeconfig() == kubeconfig)?;
    let addresses = LabDir::of(&lab)
        .record()
        .ok()?
        .stack
        .segment_addresses(&Member::Client);
    Some(ClientHost {
        name: Member::Client.to_string(),
        addresses: addresses.iter().map(ipnet::IpNet::addr).collect(),
        netns: NetNs::open(&lab.netns(&Member::Client)).ok()?,
    })
}
