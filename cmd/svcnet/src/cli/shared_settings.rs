//! The settings of a server that an additional server takes over.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use clap::builder::ValueParser;
use clap::parser::ValueSource;
use svcnet_check::settings::Property;

use crate::settings::SettingSources;

#[derive(Debug, Default)]
pub(super) struct SharedSettings {
    /// The settings that the user has set, each as `--NAME=VALUE`.
    pub(super) flags: Vec<String>,
    /// The files that they name, which the user must copy: they may hold secrets.
    pub(super) files: Vec<String>,
    /// `--etcd-path`, which is not shared, but names the program that this server offers.
    pub(super) etcd_path: Option<String>,
}

impl SharedSettings {
    /// `args` is the command line of `svcnet server`.
    pub(super) fn read(sources: &SettingSources, args: &[OsString]) -> anyhow::Result<Self> {
        // Only the texts are needed. The real parsers would open files again.
        let command = super::command().mut_subcommand("server", |server| server.mut_args(accept_any_text));
        let server = command
            .find_subcommand("server")
            .context("the command is missing")?;
        let matches = sources.parse(command.clone(), args)?;
        let (_, matches) = matches.subcommand().context("the command is missing")?;

        let mut shared = Self::default();
        for arg in server
            .get_arguments()
            .filter(|arg| arg.get_action().takes_values())
        {
            let id = arg.get_id().as_str();
            let Some(name) = arg.get_long() else {
                continue;
            };
            let Some(value) = matches.get_raw(id).and_then(|mut values| values.next_back()) else {
                continue;
            };
            let value = value.to_string_lossy().into_owned();

            // `sources` does not know the aliases of flags.
            let is_set = sources.is_set(name) || matches.value_source(id) == Some(ValueSource::CommandLine);
            let is_shared = Property::Shared.applies_to(name);
            if is_set && is_shared {
                shared.flags.push(format!("--{name}={value}"));
            }

            if is_shared && Property::InputFile.applies_to(name) && Path::new(&value).exists() {
                shared.files.push(value);
            } else if name == "etcd-path" {
                shared.etcd_path = Some(value);
            }
        }

        Ok(shared)
    }
}

fn accept_any_text(arg: clap::Arg) -> clap::Arg {
    if arg.get_action().takes_values() {
        arg.value_parser(ValueParser::os_string())
    } else {
        arg
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::FileRequirement;

    #[test]
    fn only_shared_settings_that_are_set_become_flags() {
        let line = "svcnet server --config /dev/null --node-name s1 --token secret --mdns --ipvs-scheduler \
                    rr --tls-san a.test,b.test --announcer-key-file /dev/null --private-registry \
                    /nonexistent";
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let sources =
            SettingSources::read(&args, &crate::cli::command(), FileRequirement::MustExist).unwrap();

        let mut shared = SharedSettings::read(&sources, &args).unwrap();
        shared.flags.sort_unstable();
        let expected = [
            "--announcer-key-file=/dev/null",
            "--mdns=true",
            "--private-registry=/nonexistent",
            "--scheduler=rr",
            "--tls-san=a.test,b.test",
        ];
        assert_eq!(shared.flags, expected);
        assert_eq!(shared.files, ["/dev/null"]);
    }
}
