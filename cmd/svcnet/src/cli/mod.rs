//! The command line.

mod acme;
mod agent;
mod agent_routes;
mod announcer;
mod api_address;
mod apiserver;
mod backup;
pub(crate) mod build;
mod bundle;
mod check;
mod cleanup;
pub(crate) mod cli_aliases;
pub(crate) mod cni;
pub(crate) mod completion;
mod config;
mod containerd;
mod controller;
mod datastore;
mod dns;
mod etcd;
mod fast_path;
mod help;
mod ingress_flags;
mod input;
mod install;
mod isolation;
mod kubelet;
mod lan;
mod local_agent;
mod managed_etcd;
mod overlay;
mod policy;
mod ports;
mod proxy;
mod proxy_inspect;
mod publisher;
mod server;
mod shared_settings;
pub(crate) mod short_help;
mod single_role;
mod snapshots;
mod start_check;
mod start_empty;
mod status;
mod stop_keeper;
mod store;
mod tls_san;
mod token;
mod version;
mod volume;
mod vpn;
mod wait;
mod why;

// Only the full build has these. `build/full.rs` connects them with the rest.
#[cfg(feature = "full")]
mod connectivity;
#[cfg(feature = "full")]
mod container;
#[cfg(feature = "full")]
mod ingress;
#[cfg(feature = "full")]
mod lab;
#[cfg(feature = "full")]
mod lab_completion;
#[cfg(feature = "full")]
mod manifest;
#[cfg(feature = "full")]
mod pod;
#[cfg(feature = "full")]
mod pod_logs;
#[cfg(feature = "full")]
mod ui;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser, Subcommand};
use nix::sys::stat::{Mode, umask};
use svcnet_why::gather::block_on;

use crate::settings::SettingSources;

#[derive(Debug, Parser)]
#[command(name = "svcnet", version, propagate_version = true, about = help::ABOUT)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Builds the command line parser, with its help.
pub(crate) fn command() -> clap::Command {
    help::format(Cli::command())
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Server(Box<server::Args>),
    Agent(Box<agent::Args>),
    Apiserver(Box<apiserver::Args>),
    Controller(Box<controller::Args>),
    Overlay(Box<overlay::OverlayArgs>),
    Proxy(Box<proxy::ProxyArgs>),
    Dns(Box<dns::DnsArgs>),
    Announcer(Box<announcer::AnnouncerArgs>),
    Cni(cni::Args),
    Kubelet(Box<kubelet::Args>),
    Containerd(Box<containerd::Args>),
    #[command(alias = "check-config")]
    Check(Box<check::Args>),
    Status(status::Args),
    Why(Box<why::Args>),
    /// Manage tokens for joining nodes and for API clients
    #[command(subcommand)]
    Token(token::Command),
    /// Connect laptops and phones to the cluster's Services with WireGuard
    #[command(subcommand)]
    Vpn(vpn::Command),
    Backup(backup::BackupArgs),
    Restore(backup::RestoreArgs),
    /// Snapshot, restore and check a server's store
    #[command(subcommand)]
    Store(store::Command),
    StartEmpty(start_empty::Args),
    Etcd(etcd::Args),
    Volume(volume::Args),
    Policy(policy::Args),
    Ports(ports::Args),
    Cleanup(Box<cleanup::Args>),
    /// Write or validate the configuration file
    #[command(subcommand)]
    Config(config::Command),
    Install(Box<install::InstallArgs>),
    Upgrade(install::UpgradeArgs),
    Stop(install::StopArgs),
    Start(install::StartArgs),
    /// Terminate the kubelet's pods; called by the services when the host shuts down
    #[command(hide = true)]
    PrepareShutdown,
    Uninstall(install::UninstallArgs),
    Bundle(bundle::Args),
    Wait(wait::Args),
    StopKeeper(stop_keeper::Args),
    /// Hold DNS sockets from standard input for the next process
    #[command(hide = true)]
    DnsKeeper,
    /// Print the agent's credentials; called by the kubelet
    #[command(hide = true)]
    KubeletCredentials {
        /// The agent's kubeconfig
        kubeconfig: PathBuf,
    },
    Completion(completion::Args),
    Version(version::Args),
    #[command(flatten)]
    Full(build::Command),
}

impl Command {
    pub(crate) fn run(self, sources: &SettingSources) -> anyhow::Result<ExitCode> {
        if self.exits_on_broken_pipe() {
            svcnet_netlink::signal::exit_on_broken_pipe();
        }
        if self.sets_up_host() {
            umask(Mode::from_bits_truncate(0o022));
        }

        match self {
            Self::Server(args) => server::run(&args, sources),
            Self::Agent(args) => agent::run(&args, sources),
            Self::Apiserver(args) => apiserver::run(&args, sources),
            Self::Controller(args) => controller::run(&args, sources),
            Self::Overlay(args) => overlay::run(&args, sources),
            Self::Proxy(args) => return proxy::run(&args, sources),
            Self::Dns(args) => dns::run(&args, sources),
            Self::Announcer(args) => announcer::run(&args, sources),
            Self::Cni(args) => return cni::run(args),
            Self::Kubelet(args) => kubelet::run(&args, sources),
            Self::Containerd(args) => containerd::run(&args),
            Self::Check(args) => return check::run(&args, sources),
            Self::Status(args) => return status::run(&args),
            Self::Why(args) => return why::run(&args, sources),
            Self::Token(command) => token::run(command),
            Self::Vpn(command) => vpn::run(command),
            Self::Backup(args) => backup::backup(&args, sources),
            Self::Restore(args) => backup::restore(&args),
            Self::Store(command) => store::run(command),
            Self::Etcd(args) => etcd::run(&args),
            Self::Volume(args) => return volume::run(&args),
            Self::StartEmpty(args) => start_empty::run(&args),
            Self::Policy(args) => return policy::run(&args),
            Self::Ports(args) => ports::run(&args, sources),
            Self::Cleanup(args) => return cleanup::run(&args, sources),
            Self::Bundle(args) => bundle::run(&args),
            Self::Config(command) => config::run(&command),
            Self::Install(_) => install::install(),
            Self::Upgrade(args) => return install::upgrade(&args),
            Self::Stop(args) => install::stop(&args),
            Self::Start(args) => install::start(&args),
            Self::PrepareShutdown => install::prepare_shutdown(),
            Self::Uninstall(args) => install::uninstall(&args),
            Self::Wait(args) => return Ok(wait::run(&args)),
            Self::StopKeeper(args) => return Ok(stop_keeper::run(&args)),
            Self::DnsKeeper => svcnet_dns::keep().context("take over the DNS sockets"),
            Self::KubeletCredentials { kubeconfig } => kubelet::print_credentials(&kubeconfig),
            Self::Completion(args) => completion::run(&args),
            Self::Version(args) => version::run(&args),
            Self::Full(command) => return command.run(sources),
        }
        .map(|()| ExitCode::SUCCESS)
    }

    /// Whether the command creates files for services, containers and other users, whose modes must not depend
    /// on the caller's umask. Private files always have an explicit mode.
    fn sets_up_host(&self) -> bool {
        matches!(
            self,
            Self::Install(_)
                | Self::Upgrade(_)
                | Self::Start(_)
                | Self::Config(_)
                | Self::Restore(_)
                | Self::StartEmpty(_)
                | Self::Kubelet(_)
                | Self::Containerd(_)
        )
    }

    /// Whether a closed output terminates the command, as it does other filters.
    fn exits_on_broken_pipe(&self) -> bool {
        match self {
            Self::Check(_)
            | Self::Why(_)
            | Self::Token(_)
            | Self::Vpn(_)
            | Self::Store(_)
            | Self::Policy(_)
            | Self::Ports(_)
            | Self::Config(_)
            | Self::Completion(_)
            | Self::Version(_) => true,
            Self::Volume(args) => args.is_list(),
            Self::Status(args) => !args.watch,
            Self::Full(command) => command.exits_on_broken_pipe(),
            _ => false,
        }
    }
}

/// The exit status of a command that reports problems.
fn exit_code(is_success: bool) -> ExitCode {
    if is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn every_flag_and_argument_has_a_help_text() {
        let mut pending = vec![command()];
        while let Some(command) = pending.pop() {
            assert!(command.get_about().is_some(), "{} has none", command.get_name());
            for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
                assert!(arg.get_help().is_some(), "{} {arg} has none", command.get_name());
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn the_documented_configuration_file_has_every_key() {
        use std::collections::BTreeSet;

        let page = include_str!("../../../../docs/configuration.md");
        let file = page.split("```").nth(1).unwrap();
        let documented: BTreeSet<&str> = file
            .lines()
            .filter_map(|line| line.trim_start_matches("# ").split_once(": "))
            .map(|(key, _)| key)
            .filter(|key| key.starts_with(char::is_lowercase))
            .collect();

        let command = command();
        let mut unknown = documented.clone();
        for role in ["server", "agent"] {
            for arg in command.find_subcommand(role).unwrap().get_arguments() {
                let Some(key) = arg.get_long() else { continue };
                let is_setting = arg.get_action().takes_values() && !arg.is_hide_set() && key != "config";
                assert!(!is_setting || documented.contains(key), "{key} is missing");
                unknown.remove(key);
            }
        }

        assert!(unknown.is_empty(), "unknown keys: {unknown:?}");
    }
}
