//! `svcnet config`: the configuration file, for scripts and installers.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::FromArgMatches as _;
use svcnet_text::config_file;

use super::agent::ProcessKind;
use super::{Cli, build, start_check, tls_san};
use crate::flags::{List, NodeName};
use crate::settings::{ConfigError, FileRequirement, Problems, ROLES, SettingSources};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write the flags of a role to the configuration file
    ///
    /// Flags and SVCNET_* variables replace the settings of the same name; all other lines are preserved.
    /// Nothing is written if a setting is invalid.
    #[command(after_help = "\
Example:
  svcnet config set server --service-node-port-range 30000-40000 --disable dns")]
    Set(Args),
    /// Validate the settings of a role without starting it
    ///
    /// Fails if the role would not start with them. `svcnet check` finds conflicts with this host's network.
    Check(Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The role: server, agent, apiserver, controller, overlay, proxy, dns, announcer or ingress
    role: String,
    /// Flags of the role
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<OsString>,
}

pub(crate) fn run(command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Set(args) => set(args),
        Command::Check(args) => {
            let settings = parse(args, FileRequirement::MustExist)?;
            if let Some(warning) = settings.warning {
                eprintln!("svcnet: warning: {warning}");
            }
            Ok(settings.start_check?)
        }
    }
}

/// Fails if a setting is invalid by itself. Otherwise, returns whether the role would start.
pub(super) fn check(role: &str, flags: &[OsString]) -> anyhow::Result<Result<(), ConfigError>> {
    let args = Args {
        role: role.to_string(),
        flags: flags.to_vec(),
    };
    Ok(parse(&args, FileRequirement::MustExist)?.start_check)
}

fn set(args: &Args) -> anyhow::Result<()> {
    let settings = parse(args, FileRequirement::MayBeMissing)?;

    // The file is replaced by a rename, which would destroy a device such as /dev/null.
    if settings.file.exists() && !settings.file.is_file() {
        bail!(
            "{} is not a regular file: name another with --config or SVCNET_CONFIG",
            settings.file.display()
        );
    }

    // Settings that belong together may be written one at a time, and before the files that they name.
    if let Err(ConfigError(problems)) = &settings.start_check {
        for problem in problems {
            eprintln!("svcnet: warning: the {} does not start yet: {problem}", args.role);
        }
    }

    config_file::set(&settings.file, &settings.overrides)
        .with_context(|| format!("write {}", settings.file.display()))
}

struct Settings {
    file: PathBuf,
    /// Flags and variables, which override the file.
    overrides: Vec<(String, String)>,
    /// Lists the settings that this build ignores.
    warning: Option<String>,
    /// Whether the role would start with all settings together.
    start_check: Result<(), ConfigError>,
}

fn parse(args: &Args, requirement: FileRequirement) -> anyhow::Result<Settings> {
    if !ROLES.contains(&args.role.as_str()) {
        bail!("{:?} is not a role: use one of {}", args.role, ROLES.join(", "));
    }
    if args.role == "ingress" {
        build::require_full("the role ingress")?;
    }

    let command = super::command();
    let mut argv = vec![OsString::from("svcnet"), OsString::from(&args.role)];
    argv.extend_from_slice(&args.flags);
    let sources = SettingSources::read(&argv, &command, requirement)?;
    let matches = sources.parse(command.clone(), &argv)?;

    let parsed = Cli::from_arg_matches(&matches)?;
    let (role, matches) = matches.subcommand().context("the role is missing")?;
    let role = command.find_subcommand(role).context("the role is missing")?;

    let mut problems = Problems::new(&sources);
    if let Ok(Some(names)) = matches.try_get_one::<List<String>>("tls_san") {
        tls_san::check(names, &mut problems);
    }
    if sources.is_set("node-name") {
        NodeName::from_arg_matches(matches)?.name(&mut problems);
    }
    let warning = match &parsed.command {
        super::Command::Server(args) => args.agent.check_build(ProcessKind::Server, &mut problems),
        super::Command::Agent(args) => args.agent.check_build(ProcessKind::Agent, &mut problems),
        _ => None,
    };

    problems.check()?;

    let mut start_problems = Problems::new(&sources);
    start_check::check(&parsed.command, matches, &mut start_problems)?;
    Ok(Settings {
        file: sources.path().to_path_buf(),
        overrides: sources.overrides(role, matches),
        warning,
        start_check: start_problems.check(),
    })
}
