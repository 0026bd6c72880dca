//! The flags of the overlay, which the CNI daemon shares, and `svcnet overlay`.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{anyhow, bail};
use clap::Args;
use svcnet_api::types::{NodeIps, Vni};
use svcnet_api::wellknown::{VXLAN_PORT, VXLAN_VNI, WIREGUARD_PORT};
use svcnet_api::wireguard::ClusterNetwork;
use svcnet_netlink::underlay::{Choice, LinkSelector, Pattern};
use svcnet_overlay::wireguard::Settings;
use svcnet_overlay::{Config, Mode, Overlay, VERIFY_EVERY};
use svcnet_runtime::{Context, kubeconfig, servers};

use super::single_role::SingleRole;
use crate::flags::{Cluster, List, parse_list};
use crate::process::Process;
use crate::settings::{Problems, SettingSources};

const OPS_PORT: u16 = 10251;

#[derive(Debug, Args)]
#[command(next_help_heading = "Pod network")]
pub(crate) struct NetworkFlags {
    /// Transport between nodes, the same on all of them: vxlan, direct (routed; needs a shared link), auto
    /// (direct where possible, otherwise vxlan) or wireguard (encrypted; works behind NAT)
    #[arg(long, value_name = "MODE", default_value_t)]
    pub(super) overlay: Mode,
    /// Interface for traffic between nodes, by name or address; of a comma-separated list, the first that
    /// exists [default: the one with --node-ip, otherwise the one in the server's subnet when the node
    /// joined, otherwise the default route's]
    #[arg(long, value_name = "INTERFACES", default_value = "", hide_default_value = true,
          value_parser = parse_list::<LinkSelector>)]
    iface: List<LinkSelector>,
    /// Select the interface by a regular expression on its name or address, such as ^en
    #[arg(long, value_name = "REGEX")]
    iface_regex: Option<Pattern>,
    /// Select the interface that routes to this address
    #[arg(long, value_name = "ADDRESS")]
    iface_can_reach: Option<IpAddr>,
    /// VXLAN UDP port
    #[arg(long, value_name = "PORT", default_value_t = VXLAN_PORT)]
    pub(super) vxlan_port: u16,
    /// VXLAN network identifier (VNI)
    #[arg(long, value_name = "NUMBER", default_value_t = VXLAN_VNI, value_parser = parse_vni)]
    pub(super) vxlan_vni: u32,
    /// WireGuard UDP port; relays use PORT+1, and `svcnet vpn` PORT+2
    #[arg(long, value_name = "PORT", default_value_t = WIREGUARD_PORT,
          value_parser = clap::value_parser!(u16).range(1..=65533))]
    pub(super) wireguard_port: u16,
    /// Public WireGuard endpoint of a node behind NAT with port forwarding: ADDRESS or ADDRESS:PORT [default:
    /// learned from its packets]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_endpoint)]
    wireguard_endpoint: Option<PublicEndpoint>,
    /// Relay encrypted packets between nodes without a direct path; all nodes must reach this node's
    /// --wireguard-port [default: true on servers]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    wireguard_relay: Option<bool>,
    /// Pod MTU [default: the interface's MTU minus the encapsulation overhead]
    #[arg(long, value_name = "BYTES")]
    pub(super) mtu: Option<u32>,
}

fn parse_vni(text: &str) -> anyhow::Result<u32> {
    let number = text.parse().map_err(|error| anyhow!("{text:?}: {error}"))?;
    Ok(Vni::new(number)?.get())
}

#[derive(Debug, Clone, Copy)]
struct PublicEndpoint {
    address: IpAddr,
    /// `None` means the local WireGuard port.
    port: Option<u16>,
}

fn parse_endpoint(text: &str) -> anyhow::Result<PublicEndpoint> {
    if let Ok(endpoint) = text.parse::<SocketAddr>()
        && endpoint.port() > 0
    {
        return Ok(PublicEndpoint {
            address: endpoint.ip(),
            port: Some(endpoint.port()),
        });
    }
    if let Ok(address) = text.parse() {
        return Ok(PublicEndpoint { address, port: None });
    }
    bail!("{text:?} is not an ADDRESS or ADDRESS:PORT, as in 203.0.113.7:51820")
}

impl NetworkFlags {
    /// Returns the WireGuard settings. `kubeconfig` lists the servers, possibly under translated addresses.
    pub(super) fn wireguard(&self, cluster: &Cluster, kubeconfig: &Path, is_server: bool) -> Settings {
        let port = self.wireguard_port;
        let kubeconfig = kubeconfig::read(kubeconfig);
        Settings {
            port,
            endpoint: self
                .wireguard_endpoint
                .map(|public| SocketAddr::new(public.address, public.port.unwrap_or(port))),
            is_relay: self.wireguard_relay.unwrap_or(is_server),
            api_hosts: kubeconfig.as_ref().map(servers::hosts).unwrap_or_default(),
            network: ClusterNetwork {
                pods: cluster.cluster_cidr.iter().collect(),
                services: cluster.service_cluster_ip_range.iter().collect(),
                dns: cluster.dns(),
                domain: cluster.cluster_domain.clone(),
            },
        }
    }

    /// Returns how to select the underlay interface. `node_ip` is the value of `--node-ip`.
    pub(crate) fn underlay(&self, node_ip: Option<NodeIps>) -> Choice {
        Choice {
            address: node_ip.map(NodeIps::primary),
            interfaces: self.iface.clone(),
            pattern: self.iface_regex.clone(),
            reach: self.iface_can_reach,
        }
    }
}

pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    cluster: &Cluster,
    network: &NetworkFlags,
    underlay: &Choice,
    wireguard: Settings,
) -> anyhow::Result<()> {
    let config = Config {
        mode: network.overlay,
        underlay: underlay.clone(),
        vni: Vni::new(network.vxlan_vni)?,
        port: network.vxlan_port,
        cluster_cidr: cluster.cluster_cidr.clone(),
        service_cidr: cluster.service_cluster_ip_range.clone(),
        mtu: network.mtu,
        verify_every: VERIFY_EVERY,
    };

    let mut overlay = Overlay::new(config, ctx)?.with_wireguard(wireguard);
    if cluster.is_cidr_verified {
        overlay = overlay.with_known_range();
    }

    process.spawn("overlay", overlay.run());
    Ok(())
}

/// Run only the overlay, which connects pods on different nodes with VXLAN, WireGuard or direct routes
///
/// Maintains a route, a neighbour entry and a forwarding entry for each Node; nothing is learned from
/// traffic. With --overlay direct, or auto for nodes on the same link, it routes through the other node
/// instead. It owns the interface svcnet.1, its routes and the nftables table ip svcnet-overlay, and repairs
/// them if another program changes them.
#[derive(Debug, Args)]
pub(crate) struct OverlayArgs {
    #[command(flatten)]
    single_role: SingleRole,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    network: NetworkFlags,
}

pub(crate) fn run(args: &OverlayArgs, sources: &SettingSources) -> anyhow::Result<()> {
    let mut problems = Problems::new(sources);
    args.cluster.check(&mut problems);
    args.single_role
        .run("overlay", OPS_PORT, problems, |process, ctx| {
            let underlay = args.network.underlay(args.single_role.node.node_ip);
            let wireguard = args
                .network
                .wireguard(&args.cluster, &args.single_role.kubeconfig(), false);
            start(process, ctx, &args.cluster, &args.network, &underlay, wireguard)
        })
}
