//! `svcnet completion`. The script calls svcnet on every Tab key press, so it can also complete labs and
//! their members.

use std::ffi::OsString;
use std::io::{self, Write as _};

use clap::ValueEnum;
use clap_complete::CompleteEnv;
use clap_complete::env::{Bash, EnvCompleter, Fish, Shells, Zsh};

#[cfg(feature = "full")]
pub(super) use super::lab_completion::{labs, members, nodes, pods};

const PROGRAM: &str = "svcnet";
/// The environment variable with which the scripts request candidates.
const VARIABLE: &str = "_SVCNET_COMPLETE";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Print a shell completion script
///
/// install.sh and the packages install it for bash, zsh and fish.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Load it in the running shell:
  source <(svcnet completion bash)
  source <(svcnet completion zsh)
  svcnet completion fish | source")]
pub(crate) struct Args {
    /// Shell to print the script for
    shell: Shell,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let shell: &dyn EnvCompleter = match args.shell {
        Shell::Bash => &Bash,
        Shell::Zsh => &Zsh,
        Shell::Fish => &Fish,
    };

    let mut out = io::stdout().lock();
    shell.write_registration(VARIABLE, PROGRAM, PROGRAM, PROGRAM, &mut out)?;

    if args.shell == Shell::Zsh {
        // In the file _svcnet, zsh runs the script only when it needs the first candidates.
        writeln!(
            out,
            "if (( ${{funcstack[(I)_{PROGRAM}]}} )); then _clap_dynamic_completer_{PROGRAM}; fi"
        )?;
    }
    Ok(())
}

/// Prints candidates if a shell requests them, and returns whether it did.
pub(crate) fn try_complete(args: &[OsString]) -> clap::error::Result<bool> {
    CompleteEnv::with_factory(super::command)
        .var(VARIABLE)
        .shells(Shells(&[&Bash, &Zsh, &Fish]))
        .try_complete(args, std::env::current_dir().ok().as_deref())
}
