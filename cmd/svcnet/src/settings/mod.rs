//! Where a setting comes from: flag, environment, configuration file or default, in this order.
//!
//! Every flag of a role is also an environment variable (`SVCNET_` and its name in capitals) and a key of the
//! configuration file. [`SettingSources::parse`] arranges that for all flags at once: it names the variables
//! and makes the file's values the flags' defaults, so that clap parses all of them into the same types.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command};
use serde_json::Value;

use crate::k3s;

/// The configuration file that is read if it exists, unless `--config` specifies another.
pub(crate) const DEFAULT_FILE: &str = "/etc/svcnet/config.yaml";

/// Invalid configuration: one line for each problem.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) struct ConfigError(pub(crate) Vec<String>);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] => f.write_str(only),
            all => {
                write!(f, "the configuration has {} problems:", all.len())?;
                all.iter().try_for_each(|line| write!(f, "\n  {line}"))
            }
        }
    }
}

/// Whether a configuration file that the user names must exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileRequirement {
    MustExist,
    /// Used by `config set`, which creates the file.
    MayBeMissing,
}

/// The configuration file.
#[derive(Debug, Clone, Default)]
struct File {
    path: PathBuf,
    values: BTreeMap<String, String>,
}

impl File {
    /// Reads the file that the arguments or the environment name, else [`DEFAULT_FILE`] if it exists.
    fn read(args: &[OsString], command: &Command, requirement: FileRequirement) -> Result<Self, ConfigError> {
        let name = find_config_path(args).or_else(|| std::env::var_os("SVCNET_CONFIG").map(PathBuf::from));
        let may_be_missing = name.is_none() || requirement == FileRequirement::MayBeMissing;
        let path = name.unwrap_or_else(|| PathBuf::from(DEFAULT_FILE));

        match svcnet_text::read(&path) {
            Ok(text) => Self::parse(&path, &text, &all_role_flags(command)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && may_be_missing => Ok(Self {
                path,
                values: BTreeMap::new(),
            }),
            Err(error) => Err(ConfigError(vec![format!(
                "{} (--config): {error}",
                path.display()
            )])),
        }
    }

    fn parse(path: &Path, text: &str, flags: &BTreeSet<String>) -> Result<Self, ConfigError> {
        let file_name = path.display();
        let document: Option<BTreeMap<String, Value>> = serde_saphyr::from_str(text).map_err(|error| {
            let mut lines = vec![format!("{file_name}: {}", yaml_error(&error))];
            if let Some(hint) = svcnet_text::unusual_space_hint(text) {
                lines.push(format!("{file_name}: {hint}"));
            }
            ConfigError(lines)
        })?;

        let mut problems = Vec::new();
        let mut values = BTreeMap::new();
        for (key, value) in document.unwrap_or_default() {
            if !flags.contains(&key) {
                let hint = unknown_key_hint(&key, flags);
                problems.push(format!("{file_name}: unknown key {key}: {hint}"));
            } else if let Some(text) = to_flag_value(&value) {
                values.insert(key, text);
            } else if !value.is_null() {
                problems.push(format!(
                    "{file_name}: {key}: must be one value or a list of plain values"
                ));
            }
        }

        if problems.is_empty() {
            Ok(Self {
                path: path.to_path_buf(),
                values,
            })
        } else {
            Err(ConfigError(problems))
        }
    }
}

fn unknown_key_hint(key: &str, flags: &BTreeSet<String>) -> String {
    if let Some(hint) = k3s::hint(key, "") {
        return hint;
    }

    match closest_match(key, flags) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "`svcnet server --help` and `svcnet agent --help` list the keys".to_string(),
    }
}

/// Reads a configuration file into the texts that its flags would accept. A missing file is empty.
pub(crate) fn read_values(path: &Path, command: &Command) -> Result<BTreeMap<String, String>, ConfigError> {
    let args = ["--config".into(), path.into()];
    Ok(File::read(&args, command, FileRequirement::MayBeMissing)?.values)
}

/// The settings for which a subcommand has a flag.
pub(crate) fn setting_names(command: &Command, name: &str) -> Vec<String> {
    let Some(subcommand) = command.find_subcommand(name) else {
        return Vec::new();
    };
    subcommand.get_arguments().filter_map(setting_name).collect()
}

/// Formats a YAML error for users; the library's default messages are meant for programmers.
fn yaml_error(error: &serde_saphyr::Error) -> String {
    match error.without_snippet() {
        serde_saphyr::Error::DuplicateMappingKey {
            key: Some(key),
            location,
        } => format!(
            "line {}: {key} is set twice: remove one, or give several values as a list",
            location.line()
        ),
        _ => error.render_with_formatter(&serde_saphyr::UserMessageFormatter),
    }
}

/// Converts a YAML value to the text that its flag would accept.
fn to_flag_value(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Array(items) => {
            let texts: Vec<String> = items
                .iter()
                .map(|item| {
                    if item.is_array() {
                        None
                    } else {
                        to_flag_value(item)
                    }
                })
                .collect::<Option<_>>()?;
            Some(texts.join(","))
        }
        Value::Null | Value::Object(_) => None,
    }
}

/// Finds the value of `--config`, which is needed before the arguments can be parsed.
fn find_config_path(args: &[OsString]) -> Option<PathBuf> {
    let mut args = args.iter().take_while(|arg| *arg != "--");
    while let Some(arg) = args.next() {
        if arg == "--config" {
            return args.next().map(PathBuf::from);
        }
        if let Some(path) = arg.to_str().and_then(|arg| arg.strip_prefix("--config=")) {
            return Some(path.into());
        }
    }
    None
}

/// Whether the command reads the environment and the configuration file.
pub(crate) fn accepts_settings(command: &Command) -> bool {
    command
        .get_arguments()
        .any(|arg| arg.get_long() == Some("config"))
}

/// Returns the flag's name, unless it takes no value: switches such as `--dry-run` are not settings.
fn setting_name(arg: &Arg) -> Option<String> {
    if !arg.get_action().takes_values() {
        return None;
    }
    arg.get_long().map(str::to_string)
}

fn all_role_flags(command: &Command) -> BTreeSet<String> {
    command
        .get_subcommands()
        .filter(|role| accepts_settings(role))
        .flat_map(Command::get_arguments)
        .filter_map(setting_name)
        .filter(|flag| flag != "config")
        .collect()
}

fn env_var_name(flag: &str) -> String {
    format!("SVCNET_{}", flag.to_uppercase().replace('-', "_"))
}

/// The source of each setting that the user has set explicitly.
#[derive(Debug, Clone, Default)]
pub(crate) struct SettingSources {
    /// Flags on the command line.
    flags: BTreeSet<String>,
    /// This is `None` for commands that read neither the environment nor the file.
    file: Option<File>,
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
            Some(File::read(args, command, requirement)?)
        } else {
            None
        };
        Ok(Self::new(args, file))
    }

    fn new(args: &[OsString], file: Option<File>) -> Self {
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

        // Commands without a file ignore the environment too.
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
fn with_settings(command: Command, file: &File) -> Command {
    let command = command.mut_subcommands(|role| {
        let is_role = accepts_settings(&role);
        role.args_override_self(is_role)
    });
    map_settings(command, |arg, flag| {
        let arg = arg.env(env_var_name(flag)).hide_env(true);
        let Some(value) = file.values.get(flag) else {
            return arg;
        };

        // `--help` prints defaults, so it must not print those of the flags that hold secrets.
        let is_hidden = arg.is_hide_default_value_set() || arg.is_hide_env_values_set();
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

/// Returns the most similar flag, if it is close enough to suggest.
pub(crate) fn closest_match<'a>(word: &str, flags: &'a BTreeSet<String>) -> Option<&'a String> {
    let (distance, flag) = flags
        .iter()
        .map(|flag| (strsim::levenshtein(word, flag), flag))
        .min()?;
    let distance_max = 1 + word.len() / 4;
    if distance <= distance_max {
        Some(flag)
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
