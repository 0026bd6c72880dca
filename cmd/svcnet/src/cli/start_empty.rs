//! `svcnet start-empty`: continues without a lost directory.

use std::path::PathBuf;

use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_check::data_dir;

/// Continue without a lost data, volume or snapshot directory
///
/// svcnet waits for a directory that it has used before, because its disk may be late. This command creates
/// the directory again, or accepts the one that is there now. It deletes nothing. With an empty data
/// directory, a server starts a new cluster, and an agent must join again. To restore a backup instead, run
/// `svcnet stop` first.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The missing directory, as `svcnet status` reports it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    /// Data directory of this host
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Directory of the scheduled snapshots of this host
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let dir = args.dir.display();
    if data_dir::require_present(&args.data_dir).is_ok()
        && let Some(volumes) = svcnet_node::volumes::start_empty(&args.data_dir, &args.dir)?
    {
        for volume in volumes {
            println!("created the empty volume {}", volume.display());
        }
    } else if !data_dir::start_empty(&args.dir, &args.data_dir, args.snapshot_dir.as_deref())? {
        println!("{dir} is not missing: nothing was changed");
        return Ok(());
    }

    println!("svcnet continues with what is now in {dir}; nothing was deleted");
    if let Some(disk) = svcnet_files::fstab::unmounted_disk(&args.dir)? {
        println!(
            "remove {} from /etc/fstab: mounting it at {} would hide this directory",
            disk.source,
            disk.mount_point.display()
        );
    }
    Ok(())
}
