//! `svcnet containerd`: the containerd that svcnet has installed, configured for this host.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use svcnet_host_kubelet::containerd::{Containerd, DEFAULT_REGISTRIES_FILE};
use svcnet_host_kubelet::images::ImageName;
use svcnet_why::gather::block_on;

use crate::flags::Directories;

/// Run the containerd that `svcnet install --with-kubelet` has installed
///
/// Writes its configuration to DATA-DIR/containerd, and executes it. It listens on
/// /run/svcnet-containerd/containerd.sock, and shares no settings or images with another containerd, such as
/// Docker's. Pods keep running across restarts.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    #[command(flatten)]
    dirs: Directories,
    /// Directory in which the agent writes the CNI configuration
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    cni_conf_dir: PathBuf,
    /// Directory in which the agent installs the CNI plugin
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    cni_bin_dir: PathBuf,
    #[command(flatten)]
    images: ImageFlags,
}

/// The settings of svcnet's containerd. They have the names that k3s uses.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Images")]
pub(super) struct ImageFlags {
    /// File with the mirrors, credentials and CAs of registries, for svcnet's containerd
    #[arg(long, value_name = "FILE", default_value = DEFAULT_REGISTRIES_FILE)]
    private_registry: PathBuf,
    /// Sandbox image of svcnet's containerd [default: a built-in one]
    #[arg(long, value_name = "IMAGE")]
    pause_image: Option<ImageName>,
}

impl ImageFlags {
    pub(super) fn containerd(&self, data_dir: &Path) -> Containerd {
        Containerd::new(data_dir, &self.private_registry, self.pause_image.clone())
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    svcnet_check::data_dir::wait_blocking(&args.dirs.data_dir);

    let containerd = args.images.containerd(&args.dirs.data_dir);
    let mut prepared = block_on(containerd.prepare(&args.cni_conf_dir, &args.cni_bin_dir))?;
    svcnet_host_kubelet::proxy::configure_containerd(&mut prepared.command, &mut prepared.warnings);

    for warning in &prepared.warnings {
        eprintln!("svcnet: warning: {warning}");
    }

    Err(prepared.command.exec()).context("start containerd")
}
