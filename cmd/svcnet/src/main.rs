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
use std::path::Path;
use std::process::ExitCode;

use clap::FromArgMatches as _;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG};
use svcnet_runtime::connect::ConnectError;

use settings::{ConfigError, FileRequirement, GivenSettings};

#[global_allocator]
static ALLOCATOR: svcnet_heap::Allocator = svcnet_heap::Allocator::new();

const FAILED: u8 = 1;
/// The exit status for an invalid command line or configuration. clap uses it too.
const USAGE_ERROR: u8 = 2;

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

    match cli::completion::answer(&args) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => error.exit(),
    }
    let outcome = parse(&args).and_then(|(cli, given)| cli.command.run(&given));
    svcnet_runtime::output::flush();
    match outcome {
        Ok(code) => code,
        Err(error) => match error.downcast::<clap::Error>() {
            // clap returns help and version as errors too, and knows which stream each belongs to.
            Ok(error) => cli::cli_aliases::explain(error, &args).exit(),
            Err(error) => {
                let text = chain(&error);
                let remedy = Failure::of(&error, &text).remedy();
                // Ignore a closed standard error, so that the exit status is preserved.
                _ = writeln!(svcnet_text::terminal::stderr(), "svcnet: {text}{remedy}");
                ExitCode::from(if error.is::<ConfigError>() {
                    USAGE_ERROR
                } else {
                    FAILED
                })
            }
        },
    }
}

fn parse(args: &[OsString]) -> anyhow::Result<(cli::Cli, GivenSettings)> {
    let command = cli::command();
    let given = GivenSettings::read(args, &command, FileRequirement::MustExist)?;
    let matches = given.parse(command, args)?;
    Ok((cli::Cli::from_arg_matches(&matches)?, given))
}

/// The failures for which any command can suggest a remedy.
#[derive(Clone, Copy)]
enum Failure {
    /// The kernel refused an operation.
    NotPermitted,
    NoAdminKubeconfig,
    Other,
}

impl Failure {
    fn of(error: &anyhow::Error, text: &str) -> Self {
        let lacks_kubeconfig = error.chain().any(|cause| {
            matches!(cause.downcast_ref(), Some(ConnectError::Read { path, .. }) if path == Path::new(DEFAULT_KUBECONFIG))
        });

        // The C library's `strerror` for EPERM and EACCES. The code is lost when an error comes from another
        // process, or passes a library that does not expose its source.
        if text.contains("Operation not permitted") || text.contains("Permission denied") {
            Self::NotPermitted
        } else if lacks_kubeconfig {
            Self::NoAdminKubeconfig
        } else {
            Self::Other
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::NotPermitted if !nix::unistd::geteuid().is_root() => {
                " (this needs root: try again with sudo)"
            }
            Self::NoAdminKubeconfig if is_agent() => " (this host is an agent: run the command on a server)",
            _ => "",
        }
    }
}

fn is_agent() -> bool {
    !Path::new(DEFAULT_KUBECONFIG).exists() && svcnet_join::joined(Path::new(DEFAULT_DATA_DIR)).is_some()
}

/// Formats an error and its causes, omitting causes that the text already contains: standard library errors
/// often repeat their wrapper's message.
fn chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error
        .chain()
        .map(|cause| svcnet_runtime::short(cause.to_string()))
    {
        if !text.contains(&cause) {
            if !text.is_empty() {
                text += ": ";
            }
            text += &cause;
        }
    }
    text
}
