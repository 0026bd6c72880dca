//! `svcnet why`: explains why a connection works or fails.

use std::io::Write;
use std::process::ExitCode;

use svcnet_text::terminal;
use svcnet_why::gather::{self, ObservationSources, Query, block_on, run_requests};
use svcnet_why::{Destination, SourceArg, Verdict};

use super::local_agent::{Fallback, InspectFlags, Output};
use super::{build, exit_code};
use crate::flags::{Cluster, NodeName};
use crate::settings::{Problems, SettingSources};

/// The exit status for the verdict "unverified" with `--strict`. Status 2 is for usage errors.
const EXIT_UNVERIFIED: u8 = 3;

/// Explain why a connection from SOURCE to NAME:PORT or a URL works or fails
///
/// Queries the agents along the path, and follows the first packet and its reply through the routes and
/// firewall rules of each node and pod. Each step is marked observed, inferred or unchecked. The verdict is
/// "works", "fails" or "unverified". Exits with status 1 if a fault is found or suspected.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # From the pod visitor to the Service web, both in the namespace default
  svcnet why visitor web:80

  # The same, and also open a real connection from the pod
  svcnet why visitor web:80 --probe

  # From a Deployment in the namespace shop to a named port
  svcnet why shop/deploy/till web:http

  # From the node n2 to an address
  svcnet why n2 10.96.0.10:53/udp

  # From an external client to a node port or host port
  svcnet why 192.0.2.7 n1:30080

  # A request that an Ingress or HTTPRoute routes
  svcnet why outside shop.test/api

  # From a VPN client to a Gateway listener
  svcnet why vpn/anna gateway/db:5432")]
pub(crate) struct Args {
    /// Client: a pod ([NAMESPACE/]NAME), a workload ([NAMESPACE/]deploy/NAME), a node, vpn/NAME, an address,
    /// `outside`, or a lab's `client`
    #[arg(value_name = "SOURCE")]
    source: SourceArg,
    /// Destination: a Service, DNS name, node, pod, gateway/NAME or address, with a port number or name and
    /// an optional /udp or /sctp; or a URL or Ingress host
    #[arg(value_name = "NAME:PORT")]
    target: Destination,
    /// Also open a real TCP connection from the source, or send a GET request to a URL
    #[arg(long)]
    probe: bool,
    /// For a URL: the node or address that the client connects to [default: the address of the ingress or
    /// Gateway]
    #[arg(long, value_name = "NODE|ADDRESS")]
    via: Option<String>,
    /// Exit with status 3 if the verdict is "unverified"
    #[arg(long)]
    strict: bool,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    inspect: InspectFlags,
    #[command(flatten)]
    node: NodeName,
    #[command(flatten)]
    cluster: Cluster,
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<ExitCode> {
    let mut problems = Problems::new(sources);
    let fallback = Fallback {
        node_name: args.node.name(&mut problems),
        cluster: &args.cluster,
        data_dir: args.inspect.data_dir(),
        sources,
    };
    problems.check()?;

    let agent = args.inspect.agent(&fallback)?;
    let settings = gather::Settings {
        proxy: agent.proxy,
        domain: agent.cluster_domain,
    };

    let mut query = Query::new(args.source.clone(), args.target.clone());
    query.probe = args.probe;
    query.via = args.via.clone();

    let report = block_on(async {
        let (agents, kubeconfig) = args.inspect.agents().await?;
        let cluster = run_requests(&kubeconfig, gather::cluster(agents.client(), settings)).await?;

        let name = args.source.to_string();
        if cluster.pod("default", &name).is_none()
            && cluster.node(&name).is_none()
            && let Some(client) = build::lab_client(&name, &kubeconfig)
        {
            query.start_at(client);
        }

        let observations = ObservationSources {
            agents: &agents,
            here: Some(&agent.node),
        };
        observations.report(cluster, &query).await
    })?;

    let mut out = terminal::stdout();
    match args.output {
        Output::Text => write!(out, "{report}")?,
        Output::Json => writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?,
    }

    if args.strict && report.verdict() == Verdict::Unverified {
        return Ok(ExitCode::from(EXIT_UNVERIFIED));
    }
    Ok(exit_code(!report.has_fault()))
}
