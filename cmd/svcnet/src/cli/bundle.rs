//! `svcnet bundle`: the node runtime in one file, for hosts without internet.

use std::io::{self, Write as _};
use std::path::PathBuf;

use svcnet_programs::{Architecture, release_urls, write_bundle};

use super::block_on;

/// Download the kubelet, containerd, runc, kubectl and etcd into one file, for hosts without internet
///
/// Verifies each download against its published checksum. Install from the file with `svcnet install
/// --bundle`, or put it beside install.sh as svcnet-runtime-ARCH.tar.gz.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet bundle svcnet-runtime-arm64.tar.gz --arch arm64

  # Fill a mirror in the current directory
  svcnet bundle --print-urls | wget --force-directories --input-file -")]
pub(crate) struct Args {
    /// File to write
    #[arg(value_name = "FILE", required_unless_present = "print_urls")]
    file: Option<PathBuf>,
    /// Architecture of the hosts: amd64 or arm64 [default: this host's]
    #[arg(long, value_name = "ARCH")]
    arch: Option<Architecture>,
    /// Download https://HOST/PATH from URL/HOST/PATH instead
    #[arg(long, value_name = "URL", env = "SVCNET_RUNTIME_MIRROR")]
    runtime_mirror: Option<String>,
    /// Only print the URLs of the release files and their checksums
    #[arg(long, conflicts_with = "file")]
    print_urls: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let architecture = args.arch.map_or_else(Architecture::host, Ok)?;
    let mirror = args.runtime_mirror.as_deref().filter(|url| !url.is_empty());

    match &args.file {
        Some(file) => {
            block_on(write_bundle(file, architecture, mirror))?;
            writeln!(io::stdout(), "wrote {}", file.display())?;
        }
        None => {
            let urls = release_urls(architecture, mirror)?;
            writeln!(io::stdout(), "{}", urls.join("\n"))?;
        }
    }
    Ok(())
}
