//! Runs a single role as a command.

use std::path::PathBuf;

use clap::Args;
use svcnet_runtime::Context;

use crate::flags::{KubeconfigFlags, NodeFlags, OpsFlags, ProcessFlags, RestartFlags};
use crate::process::{self, Process};
use crate::settings::Problems;

/// Flags of every role that runs alone.
#[derive(Debug, Args)]
pub(super) struct SingleRole {
    #[command(flatten)]
    pub(super) process: ProcessFlags,
    #[command(flatten)]
    ops: OpsFlags,
    #[command(flatten)]
    pub(super) node: NodeFlags,
    #[command(flatten)]
    api: KubeconfigFlags,
    #[command(flatten)]
    restart: RestartFlags,
}

impl SingleRole {
    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.api.path(&self.process.dirs)
    }

    pub(super) fn run(
        &self,
        role: &str,
        default_ops_port: u16,
        mut problems: Problems<'_>,
        start_role: impl FnOnce(&mut Process, &Context) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.process.dirs.is_missing() {
            return process::wait_for_data_dir(&self.process, Some(self.ops.address(default_ops_port)));
        }

        let name = self.node.name.name(&mut problems);
        problems.check()?;

        let dirs = &self.process.dirs;
        process::run(
            &self.process.logging,
            self.restart.config(dirs),
            async |process| {
                process.serve_ops(self.ops.address(default_ops_port)).await?;
                process::claim_data_dir(&dirs.data_dir)?;

                let kubeconfig = self.kubeconfig();
                let cache = self.restart.cache_of_role(dirs, role);
                let ctx = process.context(&kubeconfig, &name, dirs, Some(cache)).await?;

                start_role(process, &ctx)?;
                ctx.informers.start();
                Ok(())
            },
        )
    }
}
