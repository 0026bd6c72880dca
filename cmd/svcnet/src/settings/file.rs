//! Finds and reads the configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use svcnet_check::settings;
use svcnet_text::yaml;

use crate::k3s;

/// Flags of `proxy`, `cleanup`, `ports` and `wait` that are no settings of a host, but that releases have
/// accepted as keys.
pub(super) const COMMAND_KEYS: [&str; 4] = ["cleanup", "foreign", "output", "timeout"];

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
pub(super) struct File {
    pub(super) path: PathBuf,
    pub(super) values: BTreeMap<String, String>,
    /// Whether `--config` or `SVCNET_CONFIG` names it.
    pub(super) is_named: bool,
}

impl File {
    /// Reads the file that the arguments or the environment name, else the one at `default_path` if it
    /// exists.
    pub(super) fn find(
        args: &[OsString],
        requirement: FileRequirement,
        default_path: fn() -> Result<PathBuf, ConfigError>,
    ) -> Result<Self, ConfigError> {
        match named_path(args) {
            Some(path) => Ok(Self {
                is_named: true,
                ..Self::read(path, requirement)?
            }),
            None => Self::read(default_path()?, FileRequirement::MayBeMissing),
        }
    }

    /// Reads those lines of this host's file that are valid by themselves.
    pub(super) fn salvage(args: &[OsString]) -> Self {
        let path = named_path(args)
            .or_else(|| installed_path().ok())
            .unwrap_or_else(|| DEFAULT_FILE.into());
        let text = svcnet_text::read_lossy(&path).unwrap_or_default();
        let lines = text.lines().filter_map(|line| Self::parse(&path, line).ok());
        Self {
            values: lines.flat_map(|line| line.values).collect(),
            path,
            is_named: false,
        }
    }

    fn read(path: PathBuf, requirement: FileRequirement) -> Result<Self, ConfigError> {
        let may_be_missing = requirement == FileRequirement::MayBeMissing;
        match svcnet_text::read(&path) {
            Ok(text) => Self::parse(&path, &text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && may_be_missing => Ok(Self {
                path,
                ..Self::default()
            }),
            Err(error) => Err(ConfigError(vec![format!(
                "{} (--config): {error}",
                path.display()
            )])),
        }
    }

    pub(super) fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let file_name = path.display();
        let parsed = serde_saphyr::from_str_with_options(&yaml::normalize(text), yaml::options());
        let document: Option<BTreeMap<String, Value>> = parsed.map_err(|error| {
            let mut lines = vec![format!("{file_name}: {}", yaml_error(&error))];
            if let Some(hint) = svcnet_text::unusual_space_hint(text) {
                lines.push(format!("{file_name}: {hint}"));
            }
            ConfigError(lines)
        })?;

        let flags: BTreeSet<String> = settings::names().chain(COMMAND_KEYS).map(String::from).collect();
        let mut problems = Vec::new();
        let mut values = BTreeMap::new();
        for (key, value) in document.unwrap_or_default() {
            if !flags.contains(&key) {
                let hint = unknown_key_hint(&key, &flags);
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
                is_named: false,
            })
        } else {
            Err(ConfigError(problems))
        }
    }
}

fn named_path(args: &[OsString]) -> Option<PathBuf> {
    find_config_path(args).or_else(|| std::env::var_os("SVCNET_CONFIG").map(PathBuf::from))
}

/// The file that this host's services read, which `svcnet install --config` may have chosen.
pub(super) fn installed_path() -> Result<PathBuf, ConfigError> {
    match svcnet_install::installed_config_file() {
        Ok(Some(path)) => Ok(path),
        Err(error) if nix::unistd::geteuid().is_root() => Err(ConfigError(vec![format!("{error:#}")])),
        Ok(None) | Err(_) => Ok(DEFAULT_FILE.into()),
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
pub(crate) fn read_values(path: &Path) -> Result<BTreeMap<String, String>, ConfigError> {
    Ok(File::read(path.into(), FileRequirement::MayBeMissing)?.values)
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
pub(super) fn find_config_path(args: &[OsString]) -> Option<PathBuf> {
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
