//! The svcnet binary: command line and wiring, no logic of its own.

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

use clap::{CommandFactory, FromArgMatches};

use settings::{ConfigError, FileRequirement, GivenSettings};

const FAILED: u8 = 1;
/// Invalid command line or configuration; clap uses the same status.
const MISUSED: u8 = 2;

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if cli::cni::is_plugin_call(&args) {
        return cli::cni::plugin();
    }
    if let Some(directory) = cli::container::supervised(&args) {
        return cli::container::supervise(directory);
    }
    if let [_, command, rest @ ..] = &args[..]
        && command == svcnet_wireguard::userspace::COMMAND
    {
        return svcnet_wireguard::userspace::main(rest);
    }
    // Hundreds of these run in a lab: reading the command line as below would double their memory.
    if args.get(1).is_some_and(|command| command == "stand-in") {
        let words: Vec<String> = args
            .iter()
            .skip(2)
            .map(|arg| arg.to_string_lossy().into_owned())
            .collect();
        return svcnet_lab_kubelet::images::stand_in::main(&words);
    }
    match cli::completion::answer(&args) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => error.exit(),
    }
    let ended = parse(&args).and_then(|(cli, given)| cli.command.run(&given));
    svcnet_runtime::output::flush();
    match ended {
        Ok(code) => code,
        Err(error) => match error.downcast::<clap::Error>() {
            // clap returns help and version as errors too, and knows which stream each belongs to.
            Ok(error) => cli::cli_aliases::explain(error, &args).exit(),
            Err(error) => {
                let text = chain(&error);
                // A closed standard error loses the text, not the exit status.
                _ = writeln!(std::io::stderr(), "svcnet: {text}{}", remedy(&text));
                ExitCode::from(if error.is::<ConfigError>() {
                    MISUSED
                } else {
                    FAILED
                })
            }
        },
    }
}

fn parse(args: &[OsString]) -> anyhow::Result<(cli::Cli, GivenSettings)> {
    let given = GivenSettings::read(args, &cli::Cli::command(), FileRequirement::MustExist)?;
    let matches = given.parse(cli::Cli::command(), args)?;
    Ok((cli::Cli::from_arg_matches(&matches)?, given))
}

/// Suggests sudo to ordinary users when the kernel refused an operation.
fn remedy(error: &str) -> &'static str {
    // Netlink and file errors share no type, only the C library's wording.
    let refused = ["Operation not permitted", "Permission denied"]
        .iter()
        .any(|words| error.contains(words));
    if refused && !nix::unistd::geteuid().is_root() {
        " (this needs root: try again with sudo)"
    } else {
        ""
    }
}

/// An error and its causes, without causes that the text already contains: errors of the standard library often repeat
/// what their wrapper said.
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
