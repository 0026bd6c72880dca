//! `svcnet etcd`: the members of a managed etcd.

use std::path::PathBuf;

use anyhow::Context as _;
use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_etcd::Member;
use svcnet_text::table;

use super::block_on;
use super::local_agent::Output;
use super::managed_etcd::{DataDirectory, etcd_path};

/// The table cell for a value that a member has not reported.
const UNKNOWN: &str = "-";

/// List, remove and recover the members of the servers' etcd
///
/// These commands run on a server that was started with --cluster-init or --server, and need no API.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # Forget a lost server
  svcnet etcd remove s3

  # Recover after the loss of two of three servers
  systemctl stop svcnet-server
  svcnet etcd reset
  systemctl start svcnet-server")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
    /// Configuration file; must exist only if given explicitly
    #[arg(long, global = true, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// Data directory of the server
    #[arg(long, global = true, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// The etcd program [default: the one that svcnet has installed, otherwise that in PATH]
    #[arg(long, global = true, value_name = "FILE")]
    etcd_path: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the members and their problems; works without a quorum
    Members {
        /// Output format
        #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove a member, unless that would lose the quorum
    ///
    /// The removed server exits if it is running. Delete its Node with `kubectl delete node`.
    Remove {
        /// Name of the member, as `svcnet etcd members` lists it
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Make this stopped server's data, or a snapshot, a new cluster of one
    ///
    /// Use it when the quorum is lost permanently. The other servers are excluded when they return, and can
    /// then rejoin. The previous data is kept in DATA-DIR/etcd/before-TIME.
    Reset {
        /// Snapshot to restore [default: this member's data, or that of a restored backup]
        #[arg(long, value_name = "FILE")]
        snapshot: Option<PathBuf>,
        /// Reset even if the cluster has a quorum
        #[arg(long)]
        force: bool,
    },
    /// Let this stopped, excluded server join again at its next start
    ///
    /// The previous etcd data is kept in DATA-DIR/etcd/before-TIME.
    Rejoin {
        /// Server to join [default: the one that has excluded this server, otherwise its former peers]
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// Abandon this server's cluster for that of --server, after a split or a change of all addresses
        #[arg(long, requires = "server")]
        force: bool,
    },
    /// Let this stopped server create a cluster at its next start, although another one exists
    ///
    /// --cluster-init refuses if the members of another cluster dial this host, or if a server answers at
    /// --api-address. The new cluster has none of the other's objects, and does not get its API address.
    AllowNewCluster,
    /// Run this server's etcd, as the service svcnet-etcd does
    ///
    /// Waits until the server is a member or joins, and then executes etcd.
    Run,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let data_dir = &args.data_dir;
    match args.command {
        Command::Run => svcnet_check::data_dir::wait_blocking(data_dir),
        _ => svcnet_check::data_dir::require_present(data_dir)?,
    }

    let program = etcd_path(args.etcd_path.as_deref());
    let data = DataDirectory {
        path: data_dir.clone(),
        token: None,
    };

    match &args.command {
        Command::Members { output } => print_members(args, *output)?,
        Command::Remove { name } => {
            block_on(svcnet_etcd::remove(data_dir, name))?;
            println!(
                "removed {name} from etcd; unless it rejoins, delete its Node: kubectl delete node {name}"
            );
        }
        Command::Reset { snapshot, force } => {
            let reset = svcnet_etcd::reset(data_dir, &data, program.as_deref(), snapshot.as_deref(), *force);
            let founded = block_on(reset)?;
            println!(
                "this server is now a cluster of one, with {} objects; its previous data is in {}",
                founded.objects,
                founded.aside.display()
            );
            println!(
                "start it, and delete the Nodes of the lost servers: kubectl delete node NAME\n\
                 keep the old servers off unless they can reach this one: together they accept writes that \
                 are later lost\n\
                 to add one again, run `svcnet etcd rejoin` there"
            );
        }
        Command::AllowNewCluster => {
            svcnet_etcd::allow_new_cluster(data_dir)?;
            println!("this server creates a new cluster at its next start with --cluster-init");
        }
        Command::Rejoin { server, force } => {
            match server.as_deref() {
                Some(server) if !*force => {
                    block_on(svcnet_etcd::detect_exclusion_at(data_dir, &data, server))?
                }
                _ => block_on(svcnet_etcd::detect_exclusion(data_dir, &data))?,
            }
            let aside = match server.as_deref() {
                Some(server) if *force => block_on(svcnet_etcd::force_rejoin(data_dir, &data, server))?,
                server => svcnet_etcd::rejoin(data_dir, server)?,
            };
            println!("this server joins the cluster at its next start");
            if let Some(aside) = aside {
                println!(
                    "its previous data is in {}; the cluster does not get that data",
                    aside.display()
                );
            }
        }
        Command::Run => {
            let Err(error) = svcnet_etcd::run(data_dir, program.as_deref());
            return Err(error);
        }
    }

    Ok(())
}

fn print_members(args: &Args, output: Output) -> anyhow::Result<()> {
    let report = block_on(svcnet_etcd::inspect(&args.data_dir))?.with_context(|| {
        format!(
            "{} has no member of a managed etcd: run this on a server that was started with --cluster-init \
             or --server, or pass its --data-dir",
            args.data_dir.display()
        )
    })?;

    if output == Output::Json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }

    if !report.members.is_empty() {
        let mut rows = vec![["NAME", "ADDRESS", "ROLE", "STATE", "VERSION", "SIZE"].map(str::to_string)];
        rows.extend(report.members.iter().map(member_row));
        print!("{}", table(&rows));
    }

    for problem in report.problems() {
        println!("\n{}", problem.message());
        if let Some(remedy) = report.remedy(&problem) {
            println!("  remedy: {remedy}");
        }
    }
    Ok(())
}

fn member_row(member: &Member) -> [String; 6] {
    let mut version = UNKNOWN.to_string();
    let mut size = UNKNOWN.to_string();
    if !member.version.is_empty() {
        version.clone_from(&member.version);
        size = format!("{:.1}MB", member.size_bytes as f64 / 1e6);
    }

    [
        member.name.clone(),
        member
            .address
            .map_or_else(|| UNKNOWN.to_string(), |address| address.to_string()),
        member.role.to_string(),
        member.state.to_string(),
        version,
        size,
    ]
}
