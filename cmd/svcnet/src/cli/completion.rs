//! `svcnet completion`: the shell's script calls svcnet at each press of the Tab key, so labs and their members are completed
//! too.

use std::ffi::OsString;
use std::io::{self, Write as _};

use clap::{CommandFactory as _, ValueEnum};
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{Bash, EnvCompleter, Fish, Shells, Zsh};
use svcnet_lab::names::{Member, NodeId, PodName, default_lab};
use svcnet_lab::state::{self, LabDir};

const PROGRAM: &str = "svcnet";
/// Set by the scripts when they ask for candidates.
const VARIABLE: &str = "_SVCNET_COMPLETE";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Print the script with which a shell completes svcnet's commands
///
/// install.sh and the packages install it for bash, zsh and fish.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Load it in the running shell:
  source <(svcnet completion bash)
  source <(svcnet completion zsh)
  svcnet completion fish | source")]
pub(crate) struct Args {
    /// The shell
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

/// Prints candidates if a shell asks for them.
pub(crate) fn answer(args: &[OsString]) -> clap::error::Result<bool> {
    CompleteEnv::with_factory(super::Cli::command)
        .var(VARIABLE)
        .shells(Shells(&[&Bash, &Zsh, &Fish]))
        .try_complete(args, std::env::current_dir().ok().as_deref())
}

pub(super) fn labs() -> ArgValueCandidates {
    ArgValueCandidates::new(|| state::labs().iter().map(candidate).collect())
}

/// Nodes, the client, the layer-2 segment and pods.
pub(super) fn members() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let mut members: Vec<Member> = nodes_of_lab().into_iter().map(Member::Node).collect();
        members.extend([Member::Client, Member::Lan]);
        let record = lab().and_then(|lab| lab.record().ok());
        members.extend(record.iter().flat_map(|record| record.routers()));
        members.extend(pods_of_lab().into_iter().map(Member::Pod));
        members.iter().map(candidate).collect()
    })
}

pub(super) fn nodes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| nodes_of_lab().iter().map(candidate).collect())
}

pub(super) fn pods() -> ArgValueCandidates {
    ArgValueCandidates::new(|| pods_of_lab().iter().map(candidate).collect())
}

fn candidate(name: &impl ToString) -> CompletionCandidate {
    CompletionCandidate::new(name.to_string())
}

fn nodes_of_lab() -> Vec<NodeId> {
    let record = lab().and_then(|lab| lab.record().ok());
    let nodes = record.and_then(|record| NodeId::first(record.nodes).ok());
    nodes.unwrap_or_default()
}

fn pods_of_lab() -> Vec<PodName> {
    lab().map(|lab| lab.pods()).unwrap_or_default()
}

/// The lab of the command line that is being completed.
fn lab() -> Option<LabDir> {
    let words: Vec<String> = std::env::args().collect();
    let name = chosen_lab(&words).map_or_else(default_lab, str::to_string);
    name.parse().ok().map(|name| LabDir::of(&name))
}

fn chosen_lab(words: &[String]) -> Option<&str> {
    let flag = words.iter().position(|word| word == "--lab");
    let separate = flag.and_then(|at| words.get(at + 1)).map(String::as_str);
    separate.or_else(|| words.iter().find_map(|word| word.strip_prefix("--lab=")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lab_is_read_from_the_command_line() {
        for (line, lab) in [
            ("svcnet lab exec --lab tour w", Some("tour")),
            ("svcnet lab --lab=tour exec w", Some("tour")),
            ("svcnet lab exec w", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_string).collect();
            assert_eq!(chosen_lab(&words), lab, "{line}");
        }
    }
}
