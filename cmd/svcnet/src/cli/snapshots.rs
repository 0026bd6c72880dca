//! The flags of a server's scheduled snapshots.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use svcnet_backup::{Schedule, ScheduledSnapshots};
use svcnet_runtime::Context;

use crate::process::Process;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Snapshots")]
pub(super) struct SnapshotFlags {
    /// When to save a snapshot of the objects: a cron schedule in local time, such as "0 */12 * * *", or off
    #[arg(long, value_name = "CRON", default_value = "off", value_parser = str::parse::<Schedule>)]
    snapshot_schedule: Schedule,
    /// Number of scheduled snapshots to keep
    #[arg(long, value_name = "COUNT", default_value = "5", value_parser = parse_retention)]
    snapshot_retention: NonZeroUsize,
    /// Directory for scheduled snapshots [default: DATA-DIR/snapshots]
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
}

fn parse_retention(text: &str) -> anyhow::Result<NonZeroUsize> {
    text.parse()
        .map_err(|_| anyhow!("must be a whole number above 0"))
}

impl SnapshotFlags {
    fn directory(&self, data_dir: &Path) -> PathBuf {
        self.snapshot_dir
            .clone()
            .unwrap_or_else(|| data_dir.join("snapshots"))
    }

    /// See [`Schedule::expect_directory`].
    pub(super) fn expect_directory(&self, data_dir: &Path) {
        if let Some(directory) = &self.snapshot_dir
            && let Err(error) = self.snapshot_schedule.expect_directory(directory, data_dir)
        {
            tracing::warn!(%error, "cannot record the snapshot directory");
        }
    }

    pub(super) fn start(&self, process: &mut Process, ctx: &Context, source: svcnet_backup::Source) {
        let role = ScheduledSnapshots::new(
            &self.snapshot_schedule,
            self.directory(&ctx.data_dir),
            self.snapshot_retention,
            source,
            ctx,
        );
        if let Some(role) = role {
            process.spawn("snapshots", role.run());
        }
    }
}
