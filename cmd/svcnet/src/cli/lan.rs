//! The flags of the optional features for bare-metal networks: names, node addresses, and the API's virtual
//! address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clap::Args;
use svcnet_controller::Options;
use svcnet_lan_names::{LanNames, ZoneName};
use svcnet_runtime::Context;
use tokio::sync::watch;

use super::acme::AcmeFlags;
use crate::flags::Cluster;
use crate::process::Process;
use crate::settings::Problems;

#[derive(Debug, Args)]
#[command(next_help_heading = "Names on the LAN")]
pub(crate) struct LanNameFlags {
    /// Answer mDNS queries for the hosts of Ingresses, Gateways and annotated Services under .local; set it
    /// on all nodes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    pub(super) mdns: bool,
    /// Serve the hosts under this domain at the LoadBalancer Service kube-system/lan-dns, for a router to
    /// forward to
    #[arg(long, value_name = "DOMAIN")]
    pub(super) lan_zone: Option<ZoneName>,
}

/// Flags of the controllers, in a server or alone.
#[derive(Debug, Args)]
#[command(next_help_heading = "Controllers")]
pub(crate) struct ControllerFlags {
    /// Give LoadBalancer Services without a class the nodes' own addresses, instead of one from a pool
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    node_load_balancer: bool,
    /// Do not bind pods to nodes, so that only kube-scheduler does; set it on all servers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    pub(super) disable_scheduler: bool,
    /// Leave HorizontalPodAutoscalers to kube-controller-manager; set it on all servers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    pub(super) disable_autoscaler: bool,
    /// Directory of new local-path volumes, on every node; existing volumes stay where they are [default:
    /// /var/lib/svcnet-volumes]
    #[arg(long, value_name = "DIR")]
    pub(super) default_local_storage_path: Option<svcnet_node::volumes::StoragePath>,
    #[command(flatten)]
    acme: AcmeFlags,
}

impl LanNameFlags {
    /// Starts the role, if a flag enables it. `announced` are the LoadBalancer addresses of this node's
    /// announcer.
    pub(super) fn start(
        &self,
        process: &mut Process,
        ctx: &Context,
        announced: Option<watch::Receiver<BTreeSet<IpAddr>>>,
    ) {
        if !self.mdns && self.lan_zone.is_none() {
            return;
        }

        let mut config = svcnet_lan_names::Config::default();
        config.mdns = self.mdns;
        config.zone = self.lan_zone.clone();
        config.announced = announced;

        let mut role = LanNames::new(config, ctx);
        if self.lan_zone.is_some() {
            role = role.with_handover(process.lan_zone_handover());
        }
        process.spawn("lan-names", role.run());
    }
}

impl ControllerFlags {
    pub(super) fn options(&self, problems: &mut Problems<'_>) -> Options {
        let mut options = Options::default();
        options.node_load_balancer = self.node_load_balancer;
        options.disable_scheduler = self.disable_scheduler;
        self.acme.add_to(&mut options, problems);

        options
    }
}

/// Checks `--api-address`. `listen` are the addresses that the API server binds.
pub(super) fn check_api_address(
    address: IpAddr,
    listen: &[IpAddr],
    cluster: &Cluster,
    problems: &mut Problems<'_>,
) {
    let cluster_range = cluster
        .cluster_cidr
        .iter()
        .chain(cluster.service_cluster_ip_range.iter())
        .find(|range| range.contains(&address));
    // `::` includes IPv4.
    let is_served = listen
        .iter()
        .any(|bound| bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4()));

    let reason = if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        format!("{address} is not a host address: use a free one in the servers' network")
    } else if let Some(range) = cluster_range {
        format!("{address} is in the cluster's range {range}: use a free address in the servers' network")
    } else if !is_served && !listen.is_empty() {
        format!("the API server would not listen on {address}: remove --bind-address, or add :: to it")
    } else {
        return;
    };

    problems.add("api-address", reason);
}
