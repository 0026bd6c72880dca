//! `svcnet volume`: local volumes and their trash.

use std::process::ExitCode;

use svcnet_agent_api::Agents;
use svcnet_node::volumes::StoragePath;
use svcnet_node::volumes::command::{self, Listed, Listing, Restore, State};
use svcnet_runtime::reason;
use svcnet_text::table;

use super::local_agent::{InspectFlags, Output};
use super::{block_on, exit_code};

/// List, restore, adopt and purge local volumes
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the local volumes of all nodes, including those in the trash
    List {
        /// Output format
        #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
        output: Output,
        #[command(flatten)]
        scope: Scope,
    },
    /// Bring back the volume of a deleted claim
    ///
    /// Creates the namespace, the PersistentVolume and the claim as needed. It overwrites no data, and can be
    /// repeated after an interruption.
    #[command(after_help = "\
Examples:
  # Undo `kubectl delete pvc db -n shop`
  svcnet volume restore shop/db

  # A StatefulSet has already created the claim again
  svcnet volume restore shop/data-db-0 --replace")]
    Restore {
        /// NAMESPACE/CLAIM, or the start of an ID from `svcnet volume list`
        #[arg(value_name = "VOLUME")]
        volume: String,
        /// Claim to bind it to [default: the one that it had]
        #[arg(long, value_name = "NAMESPACE/CLAIM")]
        to: Option<String>,
        #[command(flatten)]
        binding: BindingFlags,
        #[command(flatten)]
        scope: Scope,
    },
    /// Bind the volumes of a renamed node or a lost cluster to their claims
    Adopt {
        /// NAMESPACE/CLAIM, or the start of an ID [default: all moved and orphaned volumes]
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
        #[command(flatten)]
        binding: BindingFlags,
        #[command(flatten)]
        scope: Scope,
    },
    /// Delete volumes from the trash permanently
    Purge {
        /// NAMESPACE/CLAIM, or the start of an ID from `svcnet volume list`
        #[arg(value_name = "VOLUME", required_unless_present = "all")]
        volumes: Vec<String>,
        /// Empty the trash
        #[arg(long, conflicts_with_all = ["volumes", "force"])]
        all: bool,
        /// Delete a released or orphaned volume, which is not in the trash
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation in a terminal
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, clap::Args)]
struct Scope {
    /// Only the volumes on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Also search this directory of the nodes [default: this server's --default-local-storage-path]
    #[arg(long, value_name = "DIR")]
    dir: Option<StoragePath>,
    /// The installed setting, which the nodes of a new cluster do not know yet
    #[arg(long, value_name = "DIR", hide = true)]
    default_local_storage_path: Option<StoragePath>,
    #[command(flatten)]
    inspect: InspectFlags,
}

#[derive(Debug, clap::Args)]
struct BindingFlags {
    /// If the claim has another volume, delete its pods and create it again; the other volume is kept
    #[arg(long)]
    replace: bool,
    /// Only show what would be bound
    #[arg(long)]
    dry_run: bool,
}

impl Args {
    pub(super) fn is_list(&self) -> bool {
        matches!(self.command, Command::List { .. })
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let command = &args.command;
    let (Command::List { scope, .. }
    | Command::Restore { scope, .. }
    | Command::Adopt { scope, .. }
    | Command::Purge { scope, .. }) = command;
    scope.inspect.require_cluster()?;
    let local_node = scope.inspect.local_proxy().map(|facts| facts.node);

    block_on(async {
        let (agents, _) = scope.inspect.agents().await?;
        let listing = command::list(
            &agents,
            scope.node.as_deref(),
            local_node
                .as_deref()
                .zip(Some(scope.inspect.metrics_bind_address)),
            scope.dir.as_ref().or(scope.default_local_storage_path.as_ref()),
        )
        .await?;
        for problem in &listing.problems {
            eprintln!("svcnet: {problem}");
        }
        Ok(exit_code(execute(command, &agents, &listing).await?))
    })
}

/// Returns whether it has succeeded for all volumes.
async fn execute(command: &Command, agents: &Agents, listing: &Listing) -> anyhow::Result<bool> {
    let mut is_success = true;
    match command {
        Command::List {
            output: Output::Json, ..
        } => println!("{}", serde_json::to_string_pretty(listing)?),
        Command::List { .. } => print_table(listing),
        Command::Restore {
            volume, to, binding, ..
        } => {
            let listed = listing.find(volume)?;
            let claim = to.as_ref().unwrap_or(&listed.claim);
            is_success = report(listed, bind(agents, listing, listed, claim, binding).await);
        }
        Command::Adopt { volumes, binding, .. } if volumes.is_empty() => {
            let adoptable = listing.adoptable()?;
            if adoptable.is_empty() {
                println!("no volume is moved or orphaned; --dir searches another directory");
            }
            for listed in adoptable {
                let result = match listing.require_sole(listed) {
                    Ok(()) => bind(agents, listing, listed, &listed.claim, binding).await,
                    Err(error) => Err(error),
                };
                is_success &= report(listed, result);
            }
        }
        Command::Adopt { volumes, binding, .. } => {
            let selected = volumes.iter().map(|name| listing.find_to_adopt(name));
            for listed in selected.collect::<anyhow::Result<Vec<_>>>()? {
                is_success &= report(
                    listed,
                    bind(agents, listing, listed, &listed.claim, binding).await,
                );
            }
        }
        Command::Purge {
            volumes,
            all,
            force,
            yes,
            ..
        } => {
            let mut selected = volumes
                .iter()
                .map(|name| listing.find_to_purge(name))
                .collect::<anyhow::Result<Vec<_>>>()?;
            if *all {
                selected.extend(
                    listing
                        .volumes
                        .iter()
                        .filter(|listed| matches!(listed.state, State::Trash | State::Purging)),
                );
            }
            anyhow::ensure!(*yes || confirm_purge(&selected), "nothing was purged");
            for listed in selected {
                is_success &= report(listed, purge(agents, listing, listed, *force).await);
            }
        }
    }
    Ok(is_success)
}

fn confirm_purge(selected: &[&Listed]) -> bool {
    let lines: Vec<String> = selected
        .iter()
        .map(|listed| format!("delete {} of {} on {}", listed.id, listed.claim, listed.node))
        .collect();
    lines.is_empty() || svcnet_cleanup::confirm_deletion(&lines.join("\n"), "Backups omit the trash.")
}

async fn bind(
    agents: &Agents,
    listing: &Listing,
    listed: &Listed,
    claim: &str,
    flags: &BindingFlags,
) -> anyhow::Result<String> {
    let restore = Restore::plan(agents, listing, listed, claim, flags.replace).await?;
    if flags.dry_run {
        return Ok(format!("would be bound to the claim {claim}"));
    }

    restore.apply(&|change| println!("{change}")).await?;
    Ok(format!("bound to the claim {claim}"))
}

async fn purge(
    agents: &Agents,
    listing: &Listing,
    listed: &Listed,
    is_forced: bool,
) -> anyhow::Result<String> {
    let is_complete = command::purge(agents, listing, listed, is_forced).await?;
    Ok(if is_complete {
        "purged"
    } else {
        "its agent continues to purge it"
    }
    .to_string())
}

/// Prints the result for one volume, and returns whether it is a success.
fn report(listed: &Listed, result: anyhow::Result<String>) -> bool {
    match &result {
        Ok(outcome) => println!("{} on {}: {outcome}", listed.id, listed.node),
        Err(error) => eprintln!("svcnet: {} on {}: {}", listed.id, listed.node, reason(&**error)),
    }
    result.is_ok()
}

fn print_table(listing: &Listing) {
    let mut rows = vec![["ID", "NODE", "CLAIM", "STATE", "EXPIRES"].map(str::to_string)];
    for listed in &listing.volumes {
        let expiry = match listed.expires_in_seconds.map(|seconds| seconds / 60) {
            None => "-".to_string(),
            Some(minutes @ ..120) => format!("{minutes}m"),
            Some(minutes @ ..2880) => format!("{}h", minutes / 60),
            Some(minutes) => format!("{}d", minutes / 1440),
        };
        rows.push([
            listed.id.clone(),
            listed.node.clone(),
            listed.claim.clone(),
            listed.state.as_str().to_string(),
            expiry,
        ]);
    }
    print!("{}", table(&rows));
}
