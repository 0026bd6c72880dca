//! The svcnet binary: command line and wiring, no logic of its own.

// The macros must precede their uses.
#[macro_use]
mod output;

mod cli;
mod duration;
mod flags;
mod k3s;
mod process;
mod restart;
mod settings;

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use clap::FromArgMatches as _;
use nix::errno::Errno;
use svcnet_runtime::connect::ConnectError;

use settings::{ConfigError, Installed, SettingSources};

#[global_allocator]
static ALLOCATOR: svcnet_heap::Allocator = svcnet_heap::Allocator::new();

const EXIT_FAILURE: u8 = 1;
/// The exit status for an invalid command line or configuration. clap uses it too.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if cli::cni::is_plugin_call(&args) {
        return cli::cni::plugin();
    }

    if let [_, command, rest @ ..] = &args[..]
        && command == svcnet_wireguard::userspace::COMMAND
    {
        return svcnet_wireguard::userspace::main(rest);
    }
    if let [_, command, rest @ ..] = &args[..]
        && command == svcnet_handover::holder::COMMAND
    {
        return svcnet_handover::holder::main(rest);
    }

    if let Some(code) = cli::build::run_helper(&args) {
        return code;
    }

    match cli::completion::try_complete(&args) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => error.exit(),
    }

    let result = parse(&args).and_then(|(cli, sources)| cli.command.run(&sources));
    svcnet_runtime::output::flush();

    match result {
        Ok(code) => code,
        Err(error) => match error.downcast::<clap::Error>() {
            // clap returns help and version as errors too, and knows which stream each belongs to.
            Ok(error) => cli::cli_aliases::add_tip(error, &args).exit(),
            Err(error) => report_error(&error),
        },
    }
}

/// Prints the error, and returns the exit status for it.
fn report_error(error: &anyhow::Error) -> ExitCode {
    let text = format_error_chain(error);
    let hint = FailureKind::classify(error, &text).hint();
    // Ignore a closed standard error, so that the exit status is preserved.
    _ = writeln!(svcnet_text::terminal::stderr(), "svcnet: {text}{hint}");

    if error.is::<ConfigError>() {
        ExitCode::from(EXIT_USAGE)
    } else {
        ExitCode::from(EXIT_FAILURE)
    }
}

fn parse(args: &[OsString]) -> anyhow::Result<(cli::Cli, SettingSources)> {
    let command = cli::short_help::apply(cli::command(), args);
    let (matches, sources) = settings::load(args, command)?;
    Ok((cli::Cli::from_arg_matches(&matches)?, sources))
}

/// The failures for which any command can print a hint.
#[derive(Clone, Copy)]
enum FailureKind {
    /// The kernel refused an operation.
    NotPermitted,
    PrivateAdminKubeconfig,
    NoAdminKubeconfig,
    Other,
}

impl FailureKind {
    fn classify(error: &anyhow::Error, text: &str) -> Self {
        let is_about_kubeconfig = error.chain().any(|cause| match cause.downcast_ref() {
            Some(ConnectError::Read { path, .. }) => *path == Installed::load().admin_kubeconfig(),
            _ => false,
        });

        // Many errors reach this point without their errno: those of other processes, those in a
        // `ConfigError`, and those of libraries that do not expose their source. All include its description.
        let is_permission_error = [Errno::EPERM, Errno::EACCES]
            .iter()
            .any(|errno| text.contains(errno.desc()));

        if is_permission_error && is_about_kubeconfig {
            Self::PrivateAdminKubeconfig
        } else if is_permission_error {
            Self::NotPermitted
        } else if is_about_kubeconfig {
            Self::NoAdminKubeconfig
        } else {
            Self::Other
        }
    }

    fn hint(self) -> &'static str {
        match self {
            Self::NotPermitted if !nix::unistd::geteuid().is_root() => {
                " (this needs root: try again with sudo)"
            }
            Self::PrivateAdminKubeconfig if !nix::unistd::geteuid().is_root() => {
                " (this needs root: try again with sudo, or give the server --write-kubeconfig-group)"
            }
            Self::NoAdminKubeconfig if is_agent() => " (this host is an agent: run the command on a server)",
            _ => "",
        }
    }
}

fn is_agent() -> bool {
    let installed = Installed::load();
    !installed.admin_kubeconfig().exists() && svcnet_join::joined(&installed.data_dir()).is_some()
}

/// Formats an error and its causes, omitting causes that the text already contains: standard library errors
/// often repeat their wrapper's message.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = svcnet_runtime::short(cause.to_string());
        if text.contains(&cause) {
            continue;
        }

        if !text.is_empty() {
            text += ": ";
        }
        text += &cause;
    }
    text
}
