//! `svcnet backup` and `svcnet restore`: a host's cluster in one file.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::bail;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG};
use svcnet_backup::{Host, Plan, RestoreOptions, Role, Scope};
use svcnet_cleanup::running_processes::running_processes;
use svcnet_text::terminal;

use super::block_on;
use crate::flags::host_name;
use crate::settings::{Installed, SettingSources};

/// Save this host's cluster to one file: objects, keys, settings and optionally volumes
///
/// On a server, running or stopped, saves the objects, the CA, the keys and tokens, /etc/svcnet, the files
/// that the settings name, and the manifests folder. On an agent, saves its credentials and settings. The
/// file is not encrypted: a user who can read it controls the cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  svcnet backup /mnt/usb/cluster-$(date +%F).backup --volumes")]
pub(crate) struct BackupArgs {
    /// File to create; must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Also save the local-path volumes of this host; stop databases first
    #[arg(long)]
    volumes: bool,
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// Directory for persistent state
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// The administrator's kubeconfig, which the server wrote
    #[arg(long, value_name = "FILE", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig_out: PathBuf,
    /// Only whether it is set matters: the objects then come from the running server
    #[arg(long, value_name = "URLS", hide = true)]
    datastore_endpoint: Option<String>,
}

/// Restore the file of `svcnet backup` to a host without a cluster
///
/// Verifies the whole file, and then puts the settings, keys, objects and volumes where they were. The host
/// may have another name or address. Volumes that have data are kept. After an error the host is unchanged;
/// after an interruption, repeat the command.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To install svcnet and restore a backup in one step:
  ./install.sh server --with-kubelet --restore FILE")]
pub(crate) struct RestoreArgs {
    /// The backup
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Only verify the file, and print what would be restored
    #[arg(long)]
    dry_run: bool,
    /// Do not restore the volumes
    #[arg(long)]
    skip_volumes: bool,
    /// Restore only the volumes that this host has lost
    #[arg(long, conflicts_with_all = ["skip_volumes", "keep_data"])]
    only_volumes: bool,
    /// Keep this node's data directory; the default if it has survived and the configuration file has not
    #[arg(long)]
    keep_data: bool,
    /// Restore even if the disk of the data directory or of the volumes is not mounted
    #[arg(long)]
    allow_missing_disks: bool,
    /// Restore below this directory instead of /, to get at single files
    #[arg(long, value_name = "DIR", default_value = "/", hide_default_value = true)]
    root: PathBuf,
    /// Refuse a backup of the other role: server or agent
    #[arg(long, value_name = "ROLE")]
    role: Option<Role>,
}

pub(super) fn backup(args: &BackupArgs, sources: &SettingSources) -> anyhow::Result<()> {
    svcnet_check::data_dir::require_present(&args.data_dir)?;

    let uses_etcd = args.datastore_endpoint.is_some();
    let kubeconfig = svcnet_apiserver::admin_kubeconfig::select(&args.data_dir, &args.kubeconfig_out);
    let host = Host::new(&args.data_dir, sources.path(), &kubeconfig, uses_etcd)?;
    let created = block_on(svcnet_backup::create(&args.file, &host, args.volumes))?;

    for warning in created.warnings() {
        writeln!(terminal::stderr(), "svcnet: warning: {warning}")?;
    }
    write!(terminal::stdout(), "{created}")?;
    Ok(())
}

pub(super) fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let is_this_host = args.root == Path::new("/");
    let installed = Installed::load().salvage();
    if is_this_host && let Some(process) = running_processes(&[installed.run_dir()]).first() {
        bail!(
            "nothing was restored, because {process} is running: run `svcnet stop` first, which also stops \
             the pods, or stop only that process ({})",
            process.remedy()
        );
    }

    let mut options = RestoreOptions::default();
    options.root.clone_from(&args.root);
    options.role = args.role;
    options.skips_volumes = args.skip_volumes;
    options.allows_missing_disks = args.allow_missing_disks;
    options.is_dry_run = args.dry_run;
    options.host_data_dir = is_this_host.then(|| installed.data_dir());
    if args.only_volumes {
        options.scope = Scope::Volumes;
    } else if args.keep_data {
        options.scope = Scope::SettingsAndVolumes;
    }
    let plan = Plan::new(&args.file, &options)?;

    let mut out = terminal::stdout();
    write!(out, "{plan}")?;
    let mut notes = plan.notes();
    if !args.dry_run {
        notes.extend(plan.apply(&host_name())?);
    }

    for note in notes {
        writeln!(out, "note: {note}")?;
    }
    if !args.dry_run {
        writeln!(out, "restored {}", args.file.display())?;
    }
    Ok(())
}
