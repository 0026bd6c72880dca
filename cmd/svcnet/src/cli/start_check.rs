//! Finds the settings with which a role would not start, for `svcnet config check`. What depends on the
//! host's network, such as ports in use, is left to `svcnet check`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{ArgMatches, FromArgMatches as _};
use svcnet_api::types::NodePortRange;
use svcnet_check::settings::Property;
use svcnet_controller::alloc::ServiceAllocator;
use svcnet_controller::{Config, Controllers, Selection};
use svcnet_runtime::kubeconfig;
use svcnet_store::SharedValues;
use svcnet_why::gather::block_on;

use super::Command;
use super::agent::OPS_PORT;
use super::apiserver::ApiFlags;
use super::datastore::EtcdFlags;
use super::lan::ControllerFlags;
use crate::flags::{Cluster, Directories, NodeName};
use crate::settings::Problems;

/// Adds the problems of a role's settings. `matches` are those of its subcommand.
pub(super) fn check(role: &Command, matches: &ArgMatches, problems: &mut Problems<'_>) -> anyhow::Result<()> {
    match role {
        Command::Server(args) => {
            args.validate(problems);
            check_api_server(matches, problems)?;
            check_controllers(matches, problems)?;
            check_metrics_port(matches, problems);
        }
        Command::Agent(args) => args.check_settings(problems),
        _ => check_single_role(role, matches, problems)?,
    }

    for flag in Property::Directory
        .settings()
        .chain(Property::OutputFile.settings())
    {
        if let Some(path) = flag_value::<PathBuf>(matches, flag)
            && let Some(reason) = creation_error(flag, path)
        {
            problems.add(flag, reason);
        }
    }
    Ok(())
}

fn check_single_role(
    role: &Command,
    matches: &ArgMatches,
    problems: &mut Problems<'_>,
) -> anyhow::Result<()> {
    NodeName::from_arg_matches(matches)?.name(problems);
    if !matches!(role, Command::Announcer(_)) {
        Cluster::from_arg_matches(matches)?.check(problems);
    }
    if problems.sources.is_set("kubeconfig")
        && let Some(path) = flag_value::<PathBuf>(matches, "kubeconfig")
    {
        check_kubeconfig(path, problems);
    }

    match role {
        Command::Apiserver(_) => {
            let dirs = Directories::from_arg_matches(matches)?;
            ApiFlags::from_arg_matches(matches)?.check(&dirs, problems);
            check_api_server(matches, problems)
        }
        Command::Controller(_) => {
            ControllerFlags::from_arg_matches(matches)?.options(problems);
            check_controllers(matches, problems)
        }
        _ => Ok(()),
    }
}

pub(super) fn check_kubeconfig(path: &Path, problems: &mut Problems<'_>) {
    if let Err(error) = kubeconfig::read(path) {
        problems.add(
            "kubeconfig",
            format_args!("{}: {:#}", path.display(), anyhow::Error::from(error)),
        );
    }
}

fn check_api_server(matches: &ArgMatches, problems: &mut Problems<'_>) -> anyhow::Result<()> {
    let services = Cluster::from_arg_matches(matches)?.service_cluster_ip_range;
    if let Some(ports) = flag_value::<NodePortRange>(matches, "service-node-port-range")
        && let Err(error) = ServiceAllocator::new(&services, *ports, &[])
    {
        problems.add("service-cluster-ip-range", error);
    }

    // Creating the client reads the TLS files, but does not connect.
    if let Some(etcd) = EtcdFlags::from_arg_matches(matches)?.check(problems)
        && let Err(error) = block_on(async { Ok(SharedValues::new(&etcd)?) })
    {
        problems.add("datastore-endpoint", format_args!("{error:#}"));
    }
    Ok(())
}

fn check_controllers(matches: &ArgMatches, problems: &mut Problems<'_>) -> anyhow::Result<()> {
    let config = Config {
        cluster_cidr: Cluster::from_arg_matches(matches)?.cluster_cidr,
        allocator: None,
        selection: Selection::All,
        load_balancer_class: None,
    };
    if let Err(error) = Controllers::check(&config) {
        problems.add("cluster-cidr", error.root_cause());
    }
    Ok(())
}

/// Reports a server whose API and metrics would listen on the same port.
fn check_metrics_port(matches: &ArgMatches, problems: &mut Problems<'_>) {
    let default = SocketAddr::from(([127, 0, 0, 1], OPS_PORT));
    let metrics = flag_value(matches, "metrics-bind-address")
        .copied()
        .unwrap_or(default);
    let addresses = flag_value::<Vec<IpAddr>>(matches, "bind-address")
        .cloned()
        .unwrap_or_default();
    let shares_address = addresses.is_empty()
        || metrics.ip().is_unspecified()
        || addresses
            .iter()
            .any(|address| address.is_unspecified() || *address == metrics.ip());

    if shares_address && metrics.port() != 0 && flag_value(matches, "secure-port") == Some(&metrics.port()) {
        let other = problems.sources.display_name("metrics-bind-address");
        problems.add(
            "secure-port",
            format_args!(
                "{} is also the port of {other}: choose another one",
                metrics.port()
            ),
        );
    }
}

/// Explains why a setting's file or directory cannot be created.
fn creation_error(flag: &str, path: &Path) -> Option<String> {
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    let must_be_directory = Property::Directory.applies_to(flag) || existing != path;
    match (must_be_directory, existing.is_dir()) {
        (true, false) => Some(format!("{} is not a directory", existing.display())),
        (false, true) => Some(format!("{} is a directory: name a file", existing.display())),
        _ => None,
    }
}

/// The value of a flag, if the role has it.
fn flag_value<'a, T: Clone + Send + Sync + 'static>(matches: &'a ArgMatches, flag: &str) -> Option<&'a T> {
    matches.try_get_one(&flag.replace('-', "_")).ok().flatten()
}
