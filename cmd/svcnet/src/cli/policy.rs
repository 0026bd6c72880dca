//! `svcnet policy`: what NetworkPolicies would deny.

use std::fmt::Display;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use svcnet_api::read::node;
use svcnet_policy::audit::State;
use svcnet_policy::manifests::{self, Manifests};
use svcnet_policy::tiers::Tiers;
use svcnet_policy::{domains, planned_pods};
use svcnet_runtime::connect;
use svcnet_status::RouteAudit;
use svcnet_why::gather::{
    block_on, lacks_cluster_policy_definition, policy_objects, run_requests, tiers, tracked_connections,
};

use super::local_agent::InspectFlags;
use super::{exit_code, input};

/// Check the effect of NetworkPolicies
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Audit(Audit),
}

/// Show what NetworkPolicies would deny before you apply them
///
/// With a file, lists the connections between pods (on their declared ports) and the ingress routes that the
/// new policies would deny. Without one, lists what the cluster's policies deny now. Also lists open
/// connections of this host that would be cut. Exits with status 1 if anything would be denied.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # What policy.yaml would deny
  svcnet policy audit -f policy.yaml

  # What the policies of a Helm chart would deny
  helm template . | svcnet policy audit -f -

  # What is denied now
  svcnet policy audit")]
struct Audit {
    /// Manifest to check, in YAML or JSON; - for standard input
    #[arg(long, short, value_name = "FILE")]
    filename: Option<PathBuf>,
    /// Namespace for policies in the file that specify none
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    namespace: String,
    #[command(flatten)]
    inspect: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let Command::Audit(audit) = &args.command;
    let text = audit.filename.as_deref().map(input::read_manifest).transpose()?;
    audit.inspect.require_cluster()?;
    let kubeconfig = audit.inspect.kubeconfig(&audit.inspect.data_dir());

    let (mut objects, tiers, routes, lacks_definition) = block_on(async {
        let client = connect::client(&kubeconfig).await?;
        let objects = run_requests(&kubeconfig, policy_objects(&client)).await?;
        let tiers = run_requests(&kubeconfig, tiers(&client)).await;
        let routes = run_requests(&kubeconfig, RouteAudit::read(&client)).await;
        let lacks_definition = text.is_some() && lacks_cluster_policy_definition(&client).await;
        Ok((objects, tiers, routes, lacks_definition))
    })?;

    for policy in &objects.invalid {
        eprintln!("svcnet: ignoring the invalid NetworkPolicy {policy}");
    }

    let tiers = tiers.unwrap_or_else(|error| {
        eprintln!("svcnet: ignoring the cluster's ClusterNetworkPolicies: {error:#}");
        Tiers::default()
    });

    let (before, after) = match audit.filename.as_deref().zip(text) {
        Some((path, text)) => {
            let input_name = input::name(path);
            let manifests = parse_manifests(&input_name, &text, &audit.namespace)?;
            let cluster_policies =
                manifests::read_cluster_policies(&text).with_context(|| input_name.clone())?;
            if manifests.policies.is_empty() && cluster_policies.is_empty() {
                eprintln!("svcnet: {input_name} contains no NetworkPolicy");
            }
            if lacks_definition && !cluster_policies.is_empty() {
                eprintln!(
                    "svcnet: the CustomResourceDefinition of ClusterNetworkPolicy (v1alpha2) is not installed; \
                     install it before you apply {input_name}"
                );
            }

            let networks: Vec<_> = routes
                .iter()
                .flat_map(|routes| &routes.cluster().nodes)
                .flat_map(node::pod_cidrs)
                .collect();
            let mut planned = planned_pods::Target {
                view: &mut objects.view,
                ports: &mut objects.ports,
                networks: &networks,
            };

            for (namespace, pods) in planned.add_new_namespaces(&manifests, &text, &audit.namespace)? {
                eprintln!(
                    "svcnet: the namespace {namespace} does not exist yet; assuming one pod for each of its \
                     workloads in {input_name} ({pods})"
                );
            }

            let before = State::new(objects.view, tiers);
            let mut after = before.clone();
            manifests.apply_to(&mut after.view).with_context(|| input_name)?;
            after.tiers.policies.extend(cluster_policies);
            (before, after)
        }
        None => {
            let after = State::new(objects.view.clone(), tiers);
            objects.view.policies.clear();
            (State::new(objects.view, Tiers::default()), after)
        }
    };

    let verdict = if audit.filename.is_some() {
        "would be denied"
    } else {
        "denied"
    };
    let pairs = after.denied_pairs(&before, &objects.ports);
    print_findings(&format!("{verdict} between pods"), &pairs);
    if let unchecked @ [first, ..] = after.unchecked_pods(&before, &objects.ports).as_slice() {
        eprintln!(
            "svcnet: connections to isolated pods that declare no containerPort are not checked ({}, such as \
             {first})",
            unchecked.len()
        );
    }

    let internet = after.denied_internet(&before);
    if !internet.is_empty() {
        print_findings(&format!("{verdict} to the internet"), &internet);
    }

    let connections = tracked_connections()?;
    let lookups = domains::allowed_lookups().context("read the addresses that domain rules allow")?;
    let current = if audit.filename.is_some() { &before } else { &after };
    let cut_connections = after.denied_flows(current, connections, &lookups);
    print_findings(
        "open connections of this host that would be cut",
        &cut_connections,
    );

    let title = format!("{verdict} to the ingress");
    let denied_routes = routes
        .as_ref()
        .map(|routes| routes.denied_in(&before, &after))
        .unwrap_or_default();
    match routes.as_ref().map(RouteAudit::unread) {
        Err(error) => println!("{title}: not checked: {error:#}"),
        Ok(Some(reason)) if denied_routes.is_empty() => println!("{title}: not checked: {reason}"),
        Ok(_) => print_findings(&title, &denied_routes),
    }

    Ok(exit_code(
        pairs.is_empty() && internet.is_empty() && cut_connections.is_empty() && denied_routes.is_empty(),
    ))
}

fn print_findings(title: &str, findings: &[impl Display]) {
    if findings.is_empty() {
        println!("{title}: none");
        return;
    }

    println!("{title}:");
    for finding in findings {
        println!("  {finding}");
    }
}

fn parse_manifests(input_name: &str, text: &str, namespace: &str) -> anyhow::Result<Manifests> {
    let manifests = manifests::read(text, namespace).with_context(|| input_name.to_string())?;

    if !manifests.skipped.is_empty() {
        let kinds: Vec<String> = manifests
            .skipped
            .iter()
            .map(|(kind, count)| format!("{count} {kind}"))
            .collect();
        eprintln!(
            "svcnet: skipped everything except NetworkPolicies and Namespaces: {}",
            kinds.join(", ")
        );
    }

    Ok(manifests)
}
