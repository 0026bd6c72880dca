//! Checks the real commands against the description and the loader of settings.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Arg;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG, DEFAULT_RUN_DIR};
use svcnet_check::settings::{self, Property};

use super::file::COMMAND_KEYS;
use super::installed::inherited_setting;
use super::sources::setting_name;
use super::*;
use crate::cli::command;

const TABLE: &str = "pkg/admin/check/src/settings/table.rs";

const INSTALLED: &str = "\
data-dir: /nonexistent/data
kubeconfig-out: /nonexistent/admin.yaml
datastore-endpoint: [http://127.0.0.1:1]
metrics-bind-address: 0.0.0.0:20249
server: https://127.0.0.1:2
";

/// Parses a command line on a host with this configuration file, and returns the value of a flag.
fn value(text: &str, line: &str, flag: &str) -> anyhow::Result<Option<String>> {
    let args: Vec<OsString> = format!("svcnet {line}").split(' ').map(OsString::from).collect();
    let file = File::parse(Path::new(DEFAULT_FILE), text).map(|file| File {
        is_named: line.contains("--config"),
        ..file
    });
    let command = command();
    let has_config = accepts_settings(command.find_subcommand(&args[1]).unwrap());
    let sources = SettingSources::new(&args, has_config.then(|| file.clone()).transpose()?);

    let (mut matches, _) = resolve(&args, command, sources, || Installed::new(file))?;
    while let Some((_, inner)) = matches.remove_subcommand() {
        matches = inner;
    }
    let value = matches
        .get_raw(&flag.replace('-', "_"))
        .and_then(|mut values| values.next());
    Ok(value.map(|value| value.to_str().unwrap().to_string()))
}

#[track_caller]
fn assert_values(text: &str, cases: &[(&str, &str, Option<&str>)]) {
    for (line, flag, expected) in cases {
        assert_eq!(
            value(text, line, flag).unwrap().as_deref(),
            *expected,
            "{line}: {flag}"
        );
    }
}

fn settings_flags(root: &Command) -> impl Iterator<Item = (String, &Arg)> {
    root.get_subcommands()
        .filter(|command| accepts_settings(command))
        .flat_map(Command::get_arguments)
        .filter_map(|arg| Some((setting_name(arg)?, arg)))
        .filter(|(name, _)| name != "config" && !COMMAND_KEYS.contains(&name.as_str()))
}

#[test]
fn every_setting_is_described_once() {
    let flags: BTreeSet<String> = settings_flags(&command()).map(|(name, _)| name).collect();
    let rows: BTreeSet<String> = settings::names().map(String::from).collect();

    let unmatched: Vec<_> = flags.symmetric_difference(&rows).collect();
    assert!(unmatched.is_empty(), "add to {TABLE}, or remove: {unmatched:?}");
    assert_eq!(settings::names().count(), rows.len());
}

#[test]
fn every_path_and_secret_is_classified() {
    let kinds = [
        Property::InputFile,
        Property::OutputFile,
        Property::Directory,
        Property::OtherPath,
    ];
    for (name, arg) in settings_flags(&command()) {
        let placeholder = arg.get_value_names().unwrap()[0].as_str();
        let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>()
            || ["FILE", "DIR", "PATH"].contains(&placeholder);
        let count = kinds.iter().filter(|kind| kind.applies_to(&name)).count();
        assert_eq!(count, usize::from(is_path), "{TABLE}: the kind of path of {name}");

        let is_secret = arg.is_hide_env_values_set() || ["TOKEN", "KEY", "PASSWORD"].contains(&placeholder);
        assert_eq!(Property::Secret.applies_to(&name), is_secret, "{TABLE}: {name}");
        // Shared settings are printed as flags.
        assert!(
            !is_secret || !Property::Shared.applies_to(&name),
            "{TABLE}: {name}"
        );
    }
}

#[test]
fn every_flag_with_a_default_location_follows_a_setting() {
    let locations = [
        DEFAULT_DATA_DIR,
        DEFAULT_RUN_DIR,
        DEFAULT_KUBECONFIG,
        "10249",
        "6443",
        "2379",
    ];
    let root = command();
    let mut pending = vec![(Vec::new(), &root)];
    while let Some((path, command)) = pending.pop() {
        for subcommand in command.get_subcommands() {
            pending.push(([&path[..], &[subcommand.get_name()]].concat(), subcommand));
        }

        for arg in command.get_arguments() {
            let defaults = format!("{:?}", arg.get_default_values());
            assert!(
                !locations.iter().any(|location| defaults.contains(location))
                    || inherited_setting(&path, arg).is_some(),
                "{path:?}: give {} the name of its setting",
                arg.get_id()
            );
        }
    }
}

#[test]
fn no_command_bypasses_the_loader() {
    let names = [
        "DEFAULT_DATA_DIR",
        "DEFAULT_RUN_DIR",
        "DEFAULT_KUBECONFIG",
        "DEFAULT_FILE",
        "\"/var/lib/svcnet",
        "\"/run/svcnet",
    ];
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    while let Some(path) = pending.pop() {
        if path.ends_with("src/settings") {
            continue;
        }
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }

        let text = fs::read_to_string(&path).unwrap();
        let mut is_import = false;
        for line in text.lines().take_while(|line| *line != "mod tests {") {
            is_import |= line.starts_with("use ");
            // A message may mention a default.
            let has_default = names
                .iter()
                .any(|name| line.contains(name) && !line.contains(&format!("{{{name}}}")));
            assert!(
                !has_default || is_import || line.contains("default_value"),
                "{}: use a flag or `Installed` instead of: {line}",
                path.display()
            );
            is_import &= !line.ends_with(';');
        }
    }
}

#[test]
fn commands_default_to_the_installed_settings() {
    let data_dir = Some("/nonexistent/data");
    let etcd = Some("http://127.0.0.1:1");
    assert_values(
        INSTALLED,
        &[
            ("store restore F", "data-dir", data_dir),
            ("store restore F", "datastore-endpoint", etcd),
            (
                "store restore F --data-dir /nonexistent/data/",
                "datastore-endpoint",
                etcd,
            ),
            ("store check", "datastore-endpoint", etcd),
            ("store salvage F", "data-dir", data_dir),
            ("store snapshot F", "data-dir", None),
            ("check-config", "data-dir", data_dir),
            ("controller", "kubeconfig", Some("/nonexistent/admin.yaml")),
            ("status", "metrics-bind-address", Some("127.0.0.1:20249")),
            ("proxy diff", "metrics-bind-address", Some("127.0.0.1:20249")),
            ("server", "metrics-bind-address", Some("0.0.0.0:20249")),
            ("etcd rejoin", "server", None),
        ],
    );
}

#[test]
fn another_data_directory_does_not_get_the_state_of_the_installed_cluster() {
    let etcd = Some("http://127.0.0.1:1");
    assert_values(
        INSTALLED,
        &[
            ("store restore F --data-dir /trial", "datastore-endpoint", None),
            ("store snapshot F --data-dir /trial", "datastore-endpoint", None),
            ("backup F --data-dir /trial", "datastore-endpoint", None),
            (
                "backup F --data-dir /trial --config C",
                "datastore-endpoint",
                etcd,
            ),
            (
                "cleanup --data-dir /trial",
                "kubeconfig-out",
                Some(DEFAULT_KUBECONFIG),
            ),
        ],
    );
}

#[test]
fn a_link_to_the_data_directory_is_the_same_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("link");
    std::os::unix::fs::symlink(dir.path(), &link).unwrap();
    let text = INSTALLED.replace("/nonexistent/data", link.to_str().unwrap());

    let line = format!("store restore F --data-dir {}", dir.path().display());
    assert!(value(&text, &line, "datastore-endpoint").unwrap().is_some());
}

#[test]
fn a_new_server_in_another_directory_does_not_reach_the_installed_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("server --data-dir {}", dir.path().display());
    let flag = "datastore-endpoint";

    let error = value(INSTALLED, &line, flag).unwrap_err().to_string();
    assert!(error.contains("through datastore-endpoint and server"), "{error}");
    assert!(
        value(INSTALLED, &format!("{line} --config C"), flag)
            .unwrap()
            .is_some()
    );
    assert!(value("data-dir: /nonexistent", &line, flag).is_ok());

    // A server that has run with this combination keeps its datastore.
    fs::create_dir(dir.path().join("pki")).unwrap();
    assert!(value(INSTALLED, &line, flag).unwrap().is_some());
}

#[test]
fn broken_settings_stop_only_commands_that_would_guess_where_the_data_is() {
    for text in [
        "a: [",
        "data_dir: /srv",
        "datastore-endpoint: ftp://x\nmetrics-bind-address: x",
    ] {
        let error = value(text, "store restore F", "data-dir").unwrap_err();
        assert!(error.to_string().contains("`--data-dir`"), "{error}");

        assert_values(
            text,
            &[
                ("store restore F --data-dir /srv", "data-dir", Some("/srv")),
                ("store snapshot F --kubeconfig K", "kubeconfig", Some("K")),
                ("status", "metrics-bind-address", Some("127.0.0.1:10249")),
                ("check", "data-dir", Some(DEFAULT_DATA_DIR)),
            ],
        );
    }
}
