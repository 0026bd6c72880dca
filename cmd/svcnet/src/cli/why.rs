//! `svcnet why`: explains why a connection arrives, or why not.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_why::gather::{self, ObservationSources, ask, block_on};
use svcnet_why::{SourceArg, TargetArg};

use super::local_agent::{Fallback, InspectFlags, Output};
use super::{exit_code, ingress};
use crate::flags::{Cluster, NodeName};
use crate::settings::{GivenSettings, Problems};

/// Explain why SOURCE reaches NAME:PORT, or why not
///
/// Shows each step of the connection: name, frontend, policy, endpoints, route, and the address that the pod sees. Each step
/// is checked against the API first, then against the kernels and pods on the path, whose agents it asks. It gives the same
/// answer on any machine with a kubeconfig. Steps that could not be checked are marked `--`. Exits with status 1 if the connection does not arrive.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet why visitor web:80                the pod visitor to the Service web, both in the namespace default
  svcnet why shop/till web.shop:http       by DNS name, and by the name of the port
  svcnet why n2 10.96.0.10:53/udp          the node n2 to an address
  svcnet why outside n1:30080              a client outside the cluster to a node port
  svcnet why outside https://shop.test/api a request that an Ingress routes
  svcnet why visitor web:80 --probe        and try a connection, from the pod's own network namespace")]
pub(crate) struct Args {
    /// Where the connection starts: a pod (NAME or NAMESPACE/NAME), a node, an address, or `outside`
    #[arg(value_name = "SOURCE")]
    source: SourceArg,
    /// Where it goes: a Service, DNS name, node, pod or address, and a port by number or name; append /udp or /sctp. Or a URL
    #[arg(value_name = "NAME:PORT", value_parser = target)]
    target: Target,
    /// Also try a TCP connection, from the source
    #[arg(long)]
    probe: bool,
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

#[derive(Debug, Clone)]
enum Target {
    Connection(TargetArg),
    /// Of an Ingress.
    Url(String),
}

fn target(text: &str) -> Result<Target, String> {
    if gather::is_url(text) {
        return Ok(Target::Url(text.to_string()));
    }
    let connection = text.parse::<TargetArg>();
    connection
        .map(Target::Connection)
        .map_err(|error| error.to_string())
}

pub(crate) fn run(args: &Args, given: &GivenSettings) -> anyhow::Result<ExitCode> {
    let target = match &args.target {
        Target::Connection(target) => target,
        Target::Url(url) => return ingress::explain(&args.from, &args.source, url, args.output),
    };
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
    let explanation = block_on(async {
        let (agents, kubeconfig) = args.from.agents().await?;
        let cluster = ask(&kubeconfig, gather::cluster(agents.client(), settings)).await?;
        let inquiry = ObservationSources {
            agents: &agents,
            here: Some(&agent.here),
        };
        Ok(inquiry.explain(cluster, &args.source, target, args.probe).await)
    })?;
    let mut out = io::stdout().lock();
    match args.output {
        Output::Text => write!(out, "{explanation}")?,
        Output::Json => writeln!(out, "{}", serde_json::to_string_pretty(&explanation)?)?,
    }
    Ok(exit_code(explanation.outcome.is_well()))
}
