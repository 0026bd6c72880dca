//! Parses the settings of a command with `--config`, and remembers the source of each.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::ffi::OsString;
use std::fmt;
use std::path::Path;

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command};
use svcnet_api::wellknown::DEFAULT_KUBECONFIG;
use svcnet_check::settings::Property;

use super::file::{ConfigError, DEFAULT_FILE, File, FileRequirement, installed_path};
use crate::k3s;

/// The settings for which a subcommand has a flag.
pub(crate) fn setting_names(command: &Command, name: &str) -> Vec<String> {
    let Some(subcommand) = command.find_subcommand(name) else {
        return Vec::new();
    };
    subcommand.get_arguments().filter_map(setting_name).collect()
}

/// Whether the command reads the environment and the configuration file.
pub(crate) fn accepts_settings(command: &Command) -> bool {
    command
        .get_arguments()
        .any(|arg| arg.get_long() == Some("config"))
}

/// Returns the flag's name, unless it takes no value: switches such as `--dry-run` are not settings.
pub(super) fn setting_name(arg: &Arg) -> Option<String> {
    if !arg.get_action().takes_values() {
        return None;
    }
    arg.get_long().map(str::to_string)
}

/// The setting that locates the default of a flag for an administrator's kubeconfig. The setting `kubeconfig`
/// is that of a node.
pub(super) fn admin_kubeconfig_setting(arg: &Arg) -> Option<&'static str> {
    (arg.get_default_values() == [DEFAULT_KUBECONFIG]).then_some("kubeconfig-out")
}

pub(super) fn env_var_name(flag: &str) -> String {
    format!("SVCNET_{}", flag.to_uppercase().replace('-', "_"))
}

/// The source of each setting that the user has set explicitly.
#[derive(Debug, Clone, Default)]
pub(crate) struct SettingSources {
    /// Flags on the command line.
    flags: BTreeSet<String>,
    /// This is `None` for commands without `--config`.
    pub(super) file: Option<File>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source<'a> {
    Flag,
    Environment,
    File(&'a Path),
}

impl SettingSources {
    /// Reads the configuration file only for commands with `--config`: a broken one does not stop `svcnet
    /// lab`.
    pub(crate) fn read(
        args: &[OsString],
        command: &Command,
        requirement: FileRequirement,
    ) -> Result<Self, ConfigError> {
        let role = args.get(1).and_then(|role| command.find_subcommand(role));
        let file = if role.is_some_and(accepts_settings) {
            Some(File::find(args, requirement, installed_path)?)
        } else {
            None
        };
        Ok(Self::new(args, file))
    }

    pub(super) fn new(args: &[OsString], file: Option<File>) -> Self {
        let flags = args
            .iter()
            .take_while(|arg| *arg != "--")
            .filter_map(|word| word.to_str()?.strip_prefix("--"))
            .map(|flag| flag.split('=').next().unwrap_or(flag).to_string())
            .collect();
        Self { flags, file }
    }

    /// Parses the command line. Reports all invalid settings of a role together, each under the name that the
    /// user used.
    pub(crate) fn parse(&self, mut command: Command, args: &[OsString]) -> anyhow::Result<ArgMatches> {
        let Some(file) = &self.file else {
            return Ok(command.try_get_matches_from(args)?);
        };

        command = with_settings(command, file);
        let args = &join_booleans(&command, args);

        let mut invalid: BTreeMap<String, String> = BTreeMap::new();
        loop {
            match command.clone().try_get_matches_from(args) {
                Ok(matches) if invalid.is_empty() => return Ok(matches),
                Ok(_) => break,
                Err(error) => match invalid_value(&error) {
                    Some((flag, reason)) if !invalid.contains_key(&flag) => {
                        // Accept any value for this flag from here on, to find the next invalid one.
                        command = map_settings(command, |arg, name| {
                            if name == flag {
                                arg.value_parser(ValueParser::os_string())
                            } else {
                                arg
                            }
                        });
                        let line = format!("{}: {reason}", self.display_name(&flag));
                        invalid.insert(flag, line);
                    }
                    _ if invalid.is_empty() => return Err(with_k3s_hint(error).into()),
                    _ => break,
                },
            }
        }

        Err(ConfigError(invalid.into_values().collect()).into())
    }

    fn source(&self, flag: &str) -> Option<Source<'_>> {
        if self.flags.contains(flag) {
            return Some(Source::Flag);
        }

        // For commands without `--config`, the settings of the host are only defaults.
        self.file.as_ref()?;
        if std::env::var_os(env_var_name(flag)).is_some() {
            return Some(Source::Environment);
        }
        self.file_containing(flag).map(Source::File)
    }

    /// The configuration file, whether it exists or not.
    pub(crate) fn path(&self) -> &Path {
        self.file
            .as_ref()
            .map_or(Path::new(DEFAULT_FILE), |file| &*file.path)
    }

    /// The settings of a role that flags and the environment set, as the configuration file would spell them.
    pub(crate) fn overrides(&self, role: &Command, matches: &ArgMatches) -> Vec<(String, String)> {
        let mut overrides = Vec::new();
        for arg in role.get_arguments() {
            let Some(flag) = setting_name(arg) else {
                continue;
            };

            let is_override = matches!(self.source(&flag), Some(Source::Flag | Source::Environment));
            if is_override
                && flag != "config"
                && let Some(values) = matches.get_raw(arg.get_id().as_str())
            {
                let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
                overrides.push((flag, values.join(",")));
            }
        }
        overrides
    }

    /// The configuration file if it has this key, even if a flag or the environment overrides it.
    pub(crate) fn file_containing(&self, flag: &str) -> Option<&Path> {
        let file = self.file.as_ref()?;
        if file.values.contains_key(flag) {
            Some(&file.path)
        } else {
            None
        }
    }

    pub(crate) fn is_flag(&self, flag: &str) -> bool {
        self.source(flag) == Some(Source::Flag)
    }

    pub(crate) fn is_from_file(&self, flag: &str) -> bool {
        matches!(self.source(flag), Some(Source::File(_)))
    }

    /// Whether the user has set this setting explicitly.
    pub(crate) fn is_set(&self, flag: &str) -> bool {
        self.source(flag).is_some()
    }

    /// The setting's name for an error message: its source and its flag.
    pub(crate) fn display_name(&self, flag: &str) -> String {
        match self.source(flag) {
            None | Some(Source::Flag) => format!("--{flag}"),
            Some(Source::Environment) => format!("{} (--{flag})", env_var_name(flag)),
            Some(Source::File(path)) => format!("{}: {flag} (--{flag})", path.display()),
        }
    }
}

/// Rewrites `--flag false` as `--flag=false`. Boolean flags require the equals sign, because an optional
/// value would otherwise consume a subcommand that follows.
fn join_booleans(command: &Command, args: &[OsString]) -> Vec<OsString> {
    let role = args.get(1).and_then(|role| command.find_subcommand(role));
    let booleans: Vec<String> = role
        .into_iter()
        .flat_map(Command::get_arguments)
        .filter(|arg| arg.is_require_equals_set())
        .filter_map(Arg::get_long)
        .map(|flag| format!("--{flag}"))
        .collect();

    let mut joined: Vec<OsString> = Vec::new();
    for arg in args {
        let is_boolean_value = arg == "true" || arg == "false";
        match joined.last_mut() {
            Some(last) if is_boolean_value && booleans.iter().any(|flag| *last == **flag) => {
                last.push("=");
                last.push(arg);
            }
            _ => joined.push(arg.clone()),
        }
    }
    joined
}

/// Applies a change to every setting of every role.
fn map_settings(command: Command, change: impl Fn(Arg, &str) -> Arg) -> Command {
    command.mut_subcommands(|role| {
        if !accepts_settings(&role) {
            return role;
        }
        role.mut_args(|arg| match setting_name(&arg) {
            Some(flag) => change(arg, &flag),
            None => arg,
        })
    })
}

/// Makes clap also read the settings of all roles from the environment and the file.
pub(super) fn with_settings(command: Command, file: &File) -> Command {
    let command = command.mut_subcommands(|role| {
        let is_role = accepts_settings(&role);
        role.args_override_self(is_role)
    });
    map_settings(command, |arg, flag| {
        let arg = arg.env(env_var_name(flag)).hide_env(true);
        let value = file
            .values
            .get(flag)
            .or_else(|| file.values.get(admin_kubeconfig_setting(&arg)?));
        let Some(value) = value else {
            return arg;
        };

        // `--help` prints defaults, so it must not print those of the flags that hold secrets.
        let is_hidden = arg.is_hide_default_value_set() || Property::Secret.applies_to(flag);
        arg.default_value(value.clone())
            .hide_default_value(is_hidden)
            .required(false)
    })
}

/// Replaces clap's spelling suggestion for an unknown flag with a hint, if it is a k3s flag.
fn with_k3s_hint(mut error: clap::Error) -> clap::Error {
    let hint = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) => {
            flag.strip_prefix("--").and_then(|flag| k3s::hint(flag, "--"))
        }
        _ => None,
    };

    if let Some(hint) = hint {
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![hint.into()]),
        );
    }
    error
}

/// Returns the flag whose value clap rejected, and the reason.
fn invalid_value(error: &clap::Error) -> Option<(String, String)> {
    if error.kind() != ErrorKind::ValueValidation {
        return None;
    }

    // As in `--cluster-cidr <CIDR>` and `--strict-arp[=<BOOL>]`.
    let usage = error_context(error, ContextKind::InvalidArg)?;
    let flag = usage.strip_prefix("--")?.split([' ', '[', '=']).next()?;

    let value = error_context(error, ContextKind::InvalidValue)?;
    let reason = prefix_with_value(value, error.source()?.to_string());
    Some((flag.to_string(), reason))
}

fn error_context(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text),
        _ => None,
    }
}

/// Prefixes a parse error with the rejected value, unless it quotes one already. Errors of the standard
/// library do not.
pub(crate) fn prefix_with_value(value: &str, reason: String) -> String {
    if reason.contains('"') {
        reason
    } else {
        format!("{value:?}: {reason}")
    }
}

/// Collects the semantic errors in the settings of a role.
#[derive(Debug)]
pub(crate) struct Problems<'a> {
    pub(crate) sources: &'a SettingSources,
    messages: Vec<String>,
}

impl<'a> Problems<'a> {
    pub(crate) fn new(sources: &'a SettingSources) -> Self {
        Self {
            sources,
            messages: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, flag: &str, reason: impl fmt::Display) {
        let line = format!("{}: {reason}", self.sources.display_name(flag));
        if !self.messages.contains(&line) {
            self.messages.push(line);
        }
    }

    /// Fails if any problem was added.
    pub(crate) fn check(self) -> Result<(), ConfigError> {
        if self.messages.is_empty() {
            Ok(())
        } else {
            Err(ConfigError(self.messages))
        }
    }
}
