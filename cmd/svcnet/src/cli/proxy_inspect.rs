//! `svcnet proxy services`, `diff` and `ruleset`, which query the agent of a node about its proxy.

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use kube::api::ListParams;
use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_agent_api::{NoParameters, QueryError, query_local};
use svcnet_api::types::Pod;
use svcnet_proxy::inspect;
use svcnet_proxy::inspect::answers::{self, RulesetQuery, ServicesQuery};
use svcnet_runtime::lenient::Lenient as _;
use svcnet_text::terminal;
use svcnet_why::gather::{block_on, node_of_this_host, run_requests};

use super::exit_code;
use super::local_agent::{InspectFlags, Output};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Inspect {
    Services(ServicesArgs),
    Diff(DiffArgs),
    Ruleset(RulesetArgs),
}

/// Show the proxy's rules in a node's kernel
///
/// Prints nftables tables as `nft list table` does, IPVS services as `ipvsadm -Ln` does, and the addresses
/// and sockets of userspace relays, without needing those programs. The data comes from the kernel, so it
/// includes changes by other programs.
#[derive(Debug, clap::Args)]
pub(super) struct RulesetArgs {
    /// Output format; json prints tables as `nft -j` does
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    /// Alias of --output json
    #[arg(long, hide = true, conflicts_with = "output")]
    json: bool,
    #[command(flatten)]
    target: ProxyTarget,
}

/// Show frontends, endpoints and live connections of Services on a node
#[derive(Debug, clap::Args)]
pub(super) struct ServicesArgs {
    /// Show only this Service: NAME or NAMESPACE/NAME
    name: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    target: ProxyTarget,
}

/// Compare a node's kernel with the desired state of its proxy
///
/// Prints the operations that would correct the kernel, and exits with status 1 if there are any. The agent
/// applies them automatically, so a lasting difference means that the kernel rejects them, or a bug.
#[derive(Debug, clap::Args)]
pub(super) struct DiffArgs {
    #[command(flatten)]
    target: ProxyTarget,
}

/// The flags that select the proxy to query.
#[derive(Debug, clap::Args)]
struct ProxyTarget {
    /// Node to query, from any machine with a kubeconfig [default: this host]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    inspect: InspectFlags,
}

impl Inspect {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        svcnet_netlink::signal::exit_on_broken_pipe();
        match self {
            Self::Ruleset(args) => block_on(ruleset(args)),
            Self::Services(args) => block_on(services(args)),
            Self::Diff(args) => block_on(diff(&args.target)),
        }
    }
}

impl ProxyTarget {
    /// Queries the proxy. Returns `None` if the target is this host and no agent is running.
    async fn query<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &impl Serialize,
    ) -> anyhow::Result<Option<T>> {
        self.inspect.require_cluster()?;

        if let Some(node) = &self.node {
            let (agents, _) = self.inspect.agents().await?;
            return Ok(Some(agents.post(node, path, query).await?));
        }

        if let Some(facts) = self.inspect.local_proxy() {
            let response =
                match query_local(&facts.node, self.inspect.metrics_bind_address, path, query).await {
                    Err(QueryError::NotRoot) => {
                        let (agents, _) = self.inspect.agents().await.context(QueryError::NotRoot)?;
                        agents.post(&facts.node, path, query).await
                    }
                    response => response,
                };
            return Ok(Some(response?));
        }

        // The agent of this host may have another port, as in a Pod.
        let Ok((agents, kubeconfig)) = self.inspect.agents().await else {
            return Ok(None);
        };

        let nodes = Api::<Node>::all(agents.client().clone());
        let Ok(nodes) = run_requests(&kubeconfig, nodes.list_leniently(&ListParams::default())).await else {
            return Ok(None);
        };
        let Some(node) = node_of_this_host(&nodes.items) else {
            let first = nodes.items.first().and_then(|node| node.metadata.name.as_deref());
            bail!(
                "this host is not a node of the cluster: specify one, such as --node {}",
                first.unwrap_or("NAME")
            );
        };

        match agents.post(node, path, query).await {
            Err(QueryError::NoAgent { .. } | QueryError::Silent { .. }) => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    fn no_agent_message(&self) -> String {
        let address = self.inspect.metrics_bind_address;
        format!("no agent with a proxy on {address}: cannot compare the kernel with the API")
    }

    /// Prints the kernel's rules, which is all that is available without an agent.
    fn print_kernel_rules(&self) -> anyhow::Result<()> {
        match answers::ruleset(RulesetQuery::default()).with_context(|| self.no_agent_message())? {
            Some(rules) => {
                eprintln!("svcnet: {}. The kernel has these rules:", self.no_agent_message());
                Ok(write!(terminal::stdout(), "{rules}")?)
            }
            None => bail!("{}. It has no rules of svcnet's proxy", self.no_agent_message()),
        }
    }

    async fn client(&self) -> anyhow::Result<(kube::Client, std::path::PathBuf)> {
        let (agents, kubeconfig) = self.inspect.agents().await?;
        Ok((agents.client().clone(), kubeconfig))
    }
}

async fn ruleset(args: &RulesetArgs) -> anyhow::Result<ExitCode> {
    let query = RulesetQuery {
        json: args.json || args.output == Output::Json,
    };
    let rules = match &args.target.node {
        Some(node) => {
            let rules: Option<Option<String>> = args.target.query(answers::RULESET, &query).await?;
            rules
                .flatten()
                .with_context(|| format!("the kernel of {node} has no rules of svcnet's proxy"))?
        }
        None => answers::ruleset(query)?.context(
            "the kernel has no rules of svcnet's proxy: is it running in this network namespace? Use \
             --node for another node",
        )?,
    };

    write!(terminal::stdout(), "{rules}")?;
    Ok(ExitCode::SUCCESS)
}

async fn services(args: &ServicesArgs) -> anyhow::Result<ExitCode> {
    let service = args.name.as_ref().map(|name| {
        if name.contains('/') {
            name.clone()
        } else {
            format!("default/{name}")
        }
    });
    let query = ServicesQuery { service };

    let mut response: answers::Services = match args.target.query(answers::SERVICES, &query).await? {
        Some(response) => response,
        None if args.output == Output::Json => bail!(args.target.no_agent_message()),
        None => return args.target.print_kernel_rules().map(|()| ExitCode::SUCCESS),
    };

    let services = &mut response.services;
    let node = &response.node;
    if let Some(service) = &query.service
        && services.is_empty()
    {
        match missing_frontend_reason(&args.target, service).await {
            Ok(reason) => bail!(reason),
            Err(_) => bail!("the proxy of {node} has no frontend of the Service {service}"),
        }
    }

    // Manually written EndpointSlices may not reference pods. Failing to look up their names is not an error.
    let has_unnamed_endpoints = services
        .iter()
        .flat_map(|service| &service.endpoints)
        .any(|endpoint| endpoint.pod.is_none());
    if has_unnamed_endpoints {
        inspect::name_pods(services, &list_pods(&args.target).await.unwrap_or_default());
    }

    let mut out = terminal::stdout();
    match args.output {
        Output::Json => writeln!(out, "{}", serde_json::to_string_pretty(&services)?)?,
        Output::Text => {
            for (index, service) in services.iter().enumerate() {
                if index > 0 {
                    writeln!(out)?;
                }
                write!(out, "{service}")?;
            }
            if args.name.is_none() {
                let frontends = pluralize(response.frontends, "frontend");
                writeln!(out, "\n{frontends} on {node}, mode {}", response.mode)?;
            }
        }
    }

    for warning in &response.warnings {
        eprintln!("svcnet: {warning}");
    }
    if let Some(operations @ 1..) = response.missing_operations {
        let operations = pluralize(operations, "operation");
        eprintln!("svcnet: the kernel differs by {operations}: svcnet proxy diff --node {node}");
    }

    Ok(ExitCode::SUCCESS)
}

async fn list_pods(target: &ProxyTarget) -> anyhow::Result<Vec<Pod>> {
    let (client, kubeconfig) = target.client().await?;
    let api = Api::<Pod>::all(client);
    let pods = run_requests(&kubeconfig, api.list_leniently(&ListParams::default())).await?;
    Ok(pods.items)
}

/// Why a Service has no frontends to show.
async fn missing_frontend_reason(target: &ProxyTarget, key: &str) -> anyhow::Result<String> {
    let (client, kubeconfig) = target.client().await?;
    let (namespace, name) = key.split_once('/').unwrap_or_default();
    // Under another Kubernetes, the agent may list Services but not get them.
    let params =
        ListParams::default().fields(&format!("metadata.namespace={namespace},metadata.name={name}"));
    let found = run_requests(&kubeconfig, Api::<Service>::all(client).list_leniently(&params)).await?;

    Ok(match found.items.first().map(svcnet_proxy::view::Service::new) {
        None => format!("Service {key} not found; for another namespace write NAMESPACE/NAME"),
        Some(Err(skipped)) => format!("the proxy ignores the Service {key}: {skipped}"),
        Some(Ok(_)) => format!("the Service {key} has no frontend: the node answers its addresses itself"),
    })
}

async fn diff(target: &ProxyTarget) -> anyhow::Result<ExitCode> {
    let Some(diff) = target
        .query::<answers::Diff>(answers::DIFF, &NoParameters {})
        .await?
    else {
        return target.print_kernel_rules().map(|()| ExitCode::FAILURE);
    };

    let mut out = terminal::stdout();
    let total = pluralize(diff.frontends, "frontend");
    if diff.missing_operations > 0 {
        let operations = pluralize(diff.missing_operations, "operation");
        writeln!(out, "{}\n{operations} missing, for {total}", diff.text)?;
    } else {
        for frontend in &diff.not_served {
            writeln!(out, "not served: {frontend}")?;
        }
        match diff.not_served.len() {
            0 => writeln!(out, "the kernel is up to date: {total}")?,
            not_served => writeln!(out, "the kernel is up to date: {total}, except {not_served}")?,
        }
    }
    Ok(exit_code(diff.missing_operations == 0))
}

/// Formats a count, as in `1 operation` or `2 operations`.
fn pluralize(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
