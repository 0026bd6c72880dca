//! `svcnet policy`: what NetworkPolicies would deny.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_policy::audit::{self, Finding};
use svcnet_policy::manifests;
use svcnet_policy::view::View;
use svcnet_runtime::connect;
use svcnet_why::gather::{ask, block_on, policy_objects, tracked_connections};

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

/// Show what policies would deny before you apply them
///
/// With a file: the connections between pods, at their declared ports, that only the new policies would deny. Without: what the
/// cluster's policies deny now. Both also list open connections of this host that would be cut. Exits with status 1 if anything
/// would be denied.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet policy audit -f policy.yaml       what policy.yaml would deny
  helm template . | svcnet policy audit -f -
                                           what the policies of a chart would deny
  svcnet policy audit                      what is denied between pods now")]
struct Audit {
    /// Manifest to check, in YAML or JSON; - for standard input
    #[arg(long, short, value_name = "FILE")]
    filename: Option<PathBuf>,
    /// Namespace of policies in the file that do not name one
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    namespace: String,
    #[command(flatten)]
    from: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let Command::Audit(audit) = &args.command;
    audit.from.require_cluster()?;
    let kubeconfig = audit.from.kubeconfig(Path::new(DEFAULT_DATA_DIR));
    let objects = block_on(async {
        let client = connect::client(&kubeconfig).await?;
        ask(&kubeconfig, policy_objects(&client)).await
    })?;
    for policy in &objects.invalid {
        eprintln!("svcnet: ignoring the invalid NetworkPolicy {policy}");
    }
    let mut after = objects.view.clone();
    let mut before = objects.view;
    match &audit.filename {
        Some(path) => apply(path, &audit.namespace, &mut after)?,
        None => before.policies.clear(),
    }
    let pairs = audit::pairs(&before, &after, &objects.ports);
    let open = audit::flows(&after, tracked_connections()?);
    let title = if audit.filename.is_some() {
        "would be denied between pods"
    } else {
        "denied between pods"
    };
    print(title, &pairs);
    print("open connections of this host that would be cut", &open);
    Ok(exit_code(pairs.is_empty() && open.is_empty()))
}

fn print(title: &str, findings: &[Finding]) {
    if findings.is_empty() {
        println!("{title}: none");
        return;
    }
    println!("{title}:");
    for finding in findings {
        println!("  {finding}");
    }
}

/// Adds the policies and namespaces of a manifest.
fn apply(path: &Path, namespace: &str, view: &mut View) -> anyhow::Result<()> {
    let (shown, text) = (input::name(path), input::read(path)?);
    let manifests = manifests::read(&text, namespace).with_context(|| shown.clone())?;
    if !manifests.skipped.is_empty() {
        let kinds = manifests.skipped.iter();
        let kinds: Vec<String> = kinds.map(|(kind, count)| format!("{count} {kind}")).collect();
        eprintln!(
            "svcnet: skipped everything except NetworkPolicies and Namespaces: {}",
            kinds.join(", ")
        );
    }
    if manifests.policies.is_empty() {
        eprintln!("svcnet: {shown} contains no NetworkPolicy");
    }
    manifests.apply_to(view).with_context(|| shown)
}
