//! Keeps the installed cluster safe from a command whose `--data-dir` names another one, such as a trial.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use clap::ArgMatches;
use clap::parser::ValueSource;
use svcnet_api::wellknown::DEFAULT_DATA_DIR;
use svcnet_check::settings::Property;

use super::file::{ConfigError, File};
use super::sources::{SettingSources, env_var_name};

/// The data directory that a flag or the environment names.
pub(super) fn explicit_data_dir(matches: &ArgMatches) -> Option<PathBuf> {
    if let Ok(Some(dir)) = matches.try_get_one::<PathBuf>("data_dir")
        && matches.value_source("data_dir") == Some(ValueSource::CommandLine)
    {
        return Some(dir.clone());
    }

    match matches.subcommand() {
        Some((_, matches)) => explicit_data_dir(matches),
        None => env::var_os(env_var_name("data-dir"))
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from),
    }
}

pub(super) fn data_dir_of(file: &File) -> &Path {
    Path::new(
        file.values
            .get("data-dir")
            .map_or(DEFAULT_DATA_DIR, String::as_str),
    )
}

/// Whether `dir` is the file's data directory, also through a link or a bind mount.
pub(super) fn is_data_dir_of(file: &File, dir: &Path) -> bool {
    match (fs::metadata(data_dir_of(file)), fs::metadata(dir)) {
        (Ok(own), Ok(other)) => (own.dev(), own.ino()) == (other.dev(), other.ino()),
        _ => data_dir_of(file) == dir,
    }
}

/// Whether a command with `--config` has found the file of another cluster than the one in `dir`.
///
/// A user who names the file means the combination. So does one who always passes the data directory as a
/// flag: the file then has none, and the default one is unused.
pub(super) fn is_beside_installation(sources: &SettingSources, dir: &Path) -> bool {
    sources.file.as_ref().is_some_and(|file| {
        !file.is_named
            && !is_data_dir_of(file, dir)
            && (file.values.contains_key("data-dir") || may_hold_server(data_dir_of(file)))
    })
}

fn may_hold_server(data_dir: &Path) -> bool {
    data_dir.join("pki").try_exists().unwrap_or(true)
}

pub(super) fn remove_cluster_state(file: &mut File) {
    file.values
        .retain(|key, _| !Property::ClusterState.applies_to(key));
}

/// Refuses the first start of a server that would act on the installed cluster. Ignoring the settings
/// instead would create an empty cluster for a user who means them.
pub(super) fn check_new_server(sources: &SettingSources, dir: &Path) -> Result<(), ConfigError> {
    let keys: Vec<&str> = Property::ReachesCluster
        .settings()
        .filter(|key| sources.is_from_file(key))
        .collect();
    if keys.is_empty() || may_hold_server(dir) {
        return Ok(());
    }

    Err(ConfigError(vec![format!(
        "{file} belongs to another data directory, and a new server in {dir} would act on that cluster \
         through {keys}. For a separate cluster, add `--config /dev/null`; to use these settings, add \
         `--config {file}`",
        file = sources.path().display(),
        dir = dir.display(),
        keys = keys.join(" and ")
    )]))
}
