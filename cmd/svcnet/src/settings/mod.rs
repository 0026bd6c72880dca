//! Where a setting comes from: flag, environment, configuration file or default, in this order.
//!
//! Every flag of a role is also an environment variable (`SVCNET_` and its name in capitals) and a key of the
//! configuration file. [`SettingSources::parse`] arranges that for all flags at once: it names the variables
//! and makes the file's values the flags' defaults, so that clap parses all of them into the same types.
//!
//! | module | what |
//! |---|---|
//! | `file` | finds and reads the configuration file |
//! | `sources` | the settings of roles, and of other commands with `--config` |
//! | `installed` | the settings of this host, for the remaining commands |
//! | `other_cluster` | keeps them away from a cluster in another data directory |
//! | `no_proxy` | exempts their addresses from the HTTP proxy |
//!
//! `svcnet_check::settings` describes each setting.

mod file;
mod installed;
mod no_proxy;
mod other_cluster;
mod sources;

use std::ffi::OsString;

use clap::{ArgMatches, Command};

use self::file::File;
pub(crate) use self::file::{ConfigError, DEFAULT_FILE, FileRequirement, closest_match, read_values};
pub(crate) use self::installed::Installed;
pub(crate) use self::sources::{
    Problems, SettingSources, accepts_settings, prefix_with_value, setting_names,
};

pub(crate) const ROLES: [&str; 9] = [
    "server",
    "agent",
    "apiserver",
    "controller",
    "overlay",
    "proxy",
    "dns",
    "announcer",
    "ingress",
];

/// Parses the command line of any command, with the settings that apply to it.
pub(crate) fn load(args: &[OsString], command: Command) -> anyhow::Result<(ArgMatches, SettingSources)> {
    let is_service = is_service(args, &command);
    let sources = if is_service {
        // A service reads the file that its unit names, whatever an interrupted installation has recorded.
        let file = File::find(args, FileRequirement::MustExist, || Ok(DEFAULT_FILE.into()))?;
        SettingSources::new(args, Some(file))
    } else {
        SettingSources::read(args, &command, FileRequirement::MustExist)?
    };
    let (matches, sources) = resolve(args, command, sources, Installed::load)?;

    if is_service {
        no_proxy::register_for_service(&matches, &sources);
    } else {
        no_proxy::register_for_command();
    }
    Ok((matches, sources))
}

fn resolve(
    args: &[OsString],
    command: Command,
    mut sources: SettingSources,
    installed: impl FnOnce() -> Installed,
) -> anyhow::Result<(ArgMatches, SettingSources)> {
    // The first pass finds the subcommand and its data directory, which decide what else applies.
    let matches = sources.parse(command.clone(), args)?;
    let data_dir = other_cluster::explicit_data_dir(&matches);
    let other_dir = data_dir
        .as_deref()
        .filter(|dir| other_cluster::is_beside_installation(&sources, dir));

    // A service is parsed only once, because some of its parsers read files.
    if is_service(args, &command)
        && let Some((name, service)) = matches.subcommand()
        && service.subcommand().is_none()
    {
        if let ("server" | "apiserver", Some(dir)) = (name, other_dir) {
            other_cluster::check_new_server(&sources, dir)?;
        }
        return Ok((matches, sources));
    }

    if let (Some(file), Some(_)) = (&mut sources.file, other_dir) {
        other_cluster::remove_cluster_state(file);
    }
    let command = installed::set_defaults(command, &matches, data_dir.as_deref(), installed)?;
    Ok((sources.parse(command, args)?, sources))
}

fn is_service(args: &[OsString], command: &Command) -> bool {
    let subcommand = args.get(1).and_then(|name| command.find_subcommand(name));
    match subcommand.map(Command::get_name) {
        Some("kubelet" | "containerd") => true,
        Some("etcd") => args.get(2).is_some_and(|word| word == "run"),
        name => name.is_some_and(|name| ROLES.contains(&name)),
    }
}

#[cfg(test)]
mod command_tests;
#[cfg(test)]
mod tests;
