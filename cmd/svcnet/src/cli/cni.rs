//! `svcnet cni`: the CNI plugin.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;

/// Run as the CNI plugin of a container runtime
///
/// Reads the CNI_* variables from the environment and the network configuration from standard input, and
/// forwards the request to the local agent.
///
/// `svcnet agent --cni-conf-dir /etc/cni/net.d --cni-bin-dir /opt/cni/bin` installs the plugin as svcnet-cni
/// and writes its configuration, but the plugin can have any name.
#[derive(Debug, clap::Args)]
#[command(
    after_help = r#"To install it manually, link the binary to /opt/cni/bin/svcnet and write
/etc/cni/net.d/10-svcnet.conflist:
  {"cniVersion": "1.0.0", "name": "svcnet",
   "plugins": [{"type": "svcnet", "capabilities": {"portMappings": true}}]}"#
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Copy this binary to a directory as the CNI plugin, for hosts where svcnet runs in a container
    Install {
        /// CNI plugin directory of the container runtime, such as /opt/cni/bin
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        None => Ok(plugin()),
        Some(Command::Install { dir }) => {
            svcnet_cni::conflist::copy_plugin(&dir)?;
            println!("installed {}", dir.join(svcnet_cni::conflist::PLUGIN).display());
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Whether a container runtime called this binary: without arguments, and with CNI_COMMAND in the
/// environment.
pub(crate) fn is_plugin_call(args: &[OsString]) -> bool {
    args.len() <= 1 && std::env::var_os("CNI_COMMAND").is_some_and(|command| !command.is_empty())
}

/// Runs the plugin. Errors go to standard output, as the CNI specification requires.
pub(crate) fn plugin() -> ExitCode {
    svcnet_cni::plugin::main()
}
