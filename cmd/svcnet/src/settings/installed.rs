//! The settings of this host, for commands that act on its installation.
//!
//! A flag with the name of a setting defaults to that setting, in any subcommand. A file that cannot be read
//! stops only the commands that would have to guess the data directory: the others diagnose a broken host, or
//! run for users who may not read the file.

use std::env;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command};
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG, DEFAULT_RUN_DIR};
use svcnet_apiserver::admin_kubeconfig;
use svcnet_check::settings::{self, Property};
use svcnet_host_kubelet::launch::DEFAULT_SETTINGS_FILE;
use svcnet_status::HostSettings;

use super::file::{ConfigError, File, FileRequirement, installed_path};
use super::other_cluster::{data_dir_of, is_data_dir_of, remove_cluster_state};
use super::sources::{accepts_settings, admin_kubeconfig_setting, env_var_name, setting_name};

#[derive(Debug, Clone, Default)]
pub(crate) struct Installed {
    file: File,
    problems: Vec<String>,
}

impl Installed {
    pub(crate) fn load() -> Self {
        let args: Vec<OsString> = env::args_os().collect();
        Self::new(File::find(&args, FileRequirement::MustExist, installed_path))
    }

    pub(super) fn new(file: Result<File, ConfigError>) -> Self {
        match file {
            Ok(file) => Self {
                file,
                ..Self::default()
            },
            Err(ConfigError(problems)) => Self {
                problems,
                ..Self::default()
            },
        }
    }

    /// Uses the valid lines of an invalid file, so that `svcnet status` finds the data directory and the agent.
    pub(crate) fn salvage(self) -> Self {
        if self.problems.is_empty() {
            return self;
        }
        Self::new(Ok(File::salvage(&Vec::from_iter(env::args_os()))))
    }

    pub(crate) fn for_status(&self) -> HostSettings {
        let mut found = HostSettings::default();
        found.file.clone_from(&self.file.path);
        found.data_dir = self.data_dir();
        found.run_dir = self.run_dir();
        found.values = settings::names()
            .filter(|key| !Property::Secret.applies_to(key))
            .filter_map(|key| Some((key.to_string(), self.value(key)?.into_string().ok()?)))
            .collect();
        found
    }

    /// The reason why built-in defaults stand in for settings.
    pub(crate) fn problem(&self) -> Option<ConfigError> {
        (!self.problems.is_empty()).then(|| ConfigError(self.problems.clone()))
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path("data-dir", DEFAULT_DATA_DIR)
    }

    pub(crate) fn run_dir(&self) -> PathBuf {
        self.path("run-dir", DEFAULT_RUN_DIR)
    }

    pub(crate) fn kubelet_config(&self) -> PathBuf {
        self.path("kubelet-config", DEFAULT_SETTINGS_FILE)
    }

    pub(crate) fn admin_kubeconfig(&self) -> PathBuf {
        admin_kubeconfig::select(&self.data_dir(), &self.path("kubeconfig-out", DEFAULT_KUBECONFIG))
    }

    /// The administrator's kubeconfig, else that of the agent with this data directory.
    pub(crate) fn kubeconfig(&self, data_dir: &Path) -> PathBuf {
        let admin = self.admin_kubeconfig();
        if admin.exists() {
            admin
        } else {
            self.path("kubeconfig", data_dir.join("agent/kubeconfig.yaml"))
        }
    }

    fn path(&self, key: &str, default: impl Into<PathBuf>) -> PathBuf {
        self.value(key).map_or_else(|| default.into(), PathBuf::from)
    }

    pub(crate) fn value(&self, key: &str) -> Option<OsString> {
        env::var_os(env_var_name(key))
            .filter(|value| !value.is_empty())
            .or_else(|| self.file.values.get(key).map(OsString::from))
    }

    /// Sets the defaults of `command`, which is at `depth` in `path`, and of the rest of the path.
    fn apply(&mut self, mut command: Command, path: &[&str], depth: usize) -> Command {
        if depth > 1 || !accepts_settings(&command) {
            command = command.mut_args(|arg| match inherited_setting(path, &arg) {
                Some(key) => self.set_default(arg, key),
                None => arg,
            });
        }

        match path.get(depth) {
            Some(name) => command.mut_subcommand(name, |command| self.apply(command, path, depth + 1)),
            None => command,
        }
    }

    fn set_default(&mut self, arg: Arg, key: &str) -> Arg {
        if arg.get_long() == Some("kubeconfig") {
            return arg.default_value(self.admin_kubeconfig().into_os_string());
        }
        let Some(value) = self.value(key) else {
            return arg;
        };

        if let Some(reason) = rejection(&arg, &value) {
            self.problems
                .push(format!("the setting {key} is invalid: {reason}"));
            return arg;
        }
        arg.default_value(loopback_address(&value).unwrap_or(value))
    }
}

/// Makes this host's settings the defaults of the subcommand in `matches`. `data_dir` is an explicit one.
pub(super) fn set_defaults(
    command: Command,
    matches: &ArgMatches,
    data_dir: Option<&Path>,
    load: impl FnOnce() -> Installed,
) -> Result<Command, ConfigError> {
    let path: Vec<&str> = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand())
        .map(|(name, _)| name)
        .collect();
    let keys = inherited_settings(&command, &path);
    if keys.is_empty() {
        return Ok(command);
    }

    let mut installed = load();
    if path == ["status"] {
        installed = installed.salvage();
    }
    let file = &mut installed.file;
    if let Some(dir) = data_dir
        && !is_data_dir_of(file, dir)
    {
        if keys.contains(&"datastore-endpoint") && file.values.contains_key("datastore-endpoint") {
            eprintln!(
                "svcnet: ignoring the datastore in {}, which belongs to {}",
                file.path.display(),
                data_dir_of(file).display()
            );
        }
        remove_cluster_state(file);
        file.values
            .insert("data-dir".to_string(), dir.display().to_string());
    }

    let command = installed.apply(command, &path, 0);
    let Some(problem) = installed.problem() else {
        return Ok(command);
    };

    if keys.contains(&"data-dir") && data_dir.is_none() && path != ["check"] {
        return Err(ConfigError(vec![format!(
            "{problem}\nCorrect the settings, or name the data directory with `--data-dir`"
        )]));
    }
    // Other users usually may not read the file.
    if nix::unistd::geteuid().is_root() {
        eprintln!("svcnet: warning: using defaults instead of this host's settings: {problem}");
    }
    Ok(command)
}

fn inherited_settings(mut command: &Command, path: &[&str]) -> Vec<&'static str> {
    let mut keys = Vec::new();
    for (index, name) in path.iter().enumerate() {
        let Some(subcommand) = command.find_subcommand(name) else {
            break;
        };
        command = subcommand;
        if index > 0 || !accepts_settings(command) {
            keys.extend(
                command
                    .get_arguments()
                    .filter_map(|arg| inherited_setting(path, arg)),
            );
        }
    }
    keys
}

/// The setting to which a flag of the subcommand at `path` defaults.
pub(super) fn inherited_setting(path: &[&str], arg: &Arg) -> Option<&'static str> {
    // These commands are about other clusters.
    if matches!(path, ["lab" | "manifest", ..]) {
        return None;
    }

    match (path, setting_name(arg)?.as_str()) {
        // Here the flag means that svcnet is stopped.
        (["status"] | ["store", "snapshot"], "data-dir") => None,
        (_, "kubeconfig") => admin_kubeconfig_setting(arg),
        (_, flag) => settings::names().find(|key| *key == flag && !Property::Joining.applies_to(key)),
    }
}

/// Explains why a flag does not accept a value.
fn rejection(arg: &Arg, value: &OsStr) -> Option<String> {
    let parser = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let command = Command::new("svcnet").no_binary_name(true).arg(parser);
    let error = command.try_get_matches_from([OsStr::new("--"), value]).err()?;
    Some(
        error
            .source()
            .map_or_else(|| error.kind().to_string(), ToString::to_string),
    )
}

/// Where a command reaches a process that listens on all addresses.
fn loopback_address(value: &OsStr) -> Option<OsString> {
    let address: SocketAddr = value.to_str()?.parse().ok()?;
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()));
    address.ip().is_unspecified().then(|| loopback.to_string().into())
}
