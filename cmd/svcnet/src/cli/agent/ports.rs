//! Starts the agent's port arbiter, with claims for the ports on which the agent's roles listen.

use svcnet_api::types::Protocol::{Tcp, Udp};
use svcnet_api::wellknown::{CLUSTER_DNS_TARGET_PORT, HEARTBEAT_PORT, LAN_ZONE_PORT};
use svcnet_overlay::Mode;
use svcnet_ports::{Arbiter, Claim, Config, Holder, Port, Reach, Role};
use svcnet_runtime::Context;

use super::{Agent, AgentRole};
use crate::cli::ports::start_arbiter;
use crate::process::Process;

const DNS_PORT: u16 = 53;
const KUBELET_PORT: u16 = 10250;

impl Agent<'_> {
    pub(super) fn start_arbiter(&self, process: &Process, ctx: &Context) -> Arbiter {
        let mut config = Config::new(Role::AgentProcess, &[]);
        if self.flags.runs(AgentRole::Proxy) {
            config.roles.push(Role::Services);
            if self.watches_pods() {
                config.roles.push(Role::Pods);
            }
        }
        if self.flags.runs(AgentRole::Cni) {
            config.roles.push(Role::Cni);
        }
        if self.serves_ingress() {
            config.roles.push(Role::Ingress);
        }

        config.listeners = self.listeners();
        start_arbiter(process, ctx, self.cluster, config)
    }

    /// The listeners in docs/firewalls.md, except those of the ingress, which claims them itself.
    fn listeners(&self) -> Vec<Claim> {
        let flags = self.flags;
        let mut claims = Vec::new();

        if flags.lab().is_some() {
            claims.push(Claim::own("kubelet", Port(KUBELET_PORT, Tcp)));
        }

        if flags.runs(AgentRole::Proxy)
            && let Some(listener) = flags.proxy.listener()
        {
            claims.push(listener);
        }

        if flags.runs(AgentRole::Announcer) {
            claims.push(Claim::own("heartbeats", Port(HEARTBEAT_PORT, Udp)));
        }

        if flags.runs(AgentRole::Dns) {
            // A route on port 53 would include the DNS address. Programs, pods and LoadBalancers do not conflict.
            let ports = [DNS_PORT, CLUSTER_DNS_TARGET_PORT]
                .into_iter()
                .flat_map(|port| [Port(port, Tcp), Port(port, Udp)]);
            claims.push(Claim::new(
                Holder::Svcnet("cluster DNS".to_string()),
                Reach::ClusterDns,
                ports,
            ));
        }

        if flags.lan_names.lan_zone.is_some() {
            claims.extend([Tcp, Udp].map(|protocol| Claim::own("LAN zone", Port(LAN_ZONE_PORT, protocol))));
        }

        let network = &flags.network;
        if flags.runs(AgentRole::Overlay) && network.overlay == Mode::Wireguard {
            // WireGuard uses three consecutive ports: for direct paths, relayed paths, and VPN clients.
            let ports = network.wireguard_port..=network.wireguard_port.saturating_add(2);
            claims.extend(ports.map(|port| Claim::own("overlay", Port(port, Udp))));
        } else if flags.runs(AgentRole::Overlay) && network.overlay.encapsulates() {
            claims.push(Claim::own("overlay", Port(network.vxlan_port, Udp)));
        }

        claims
    }
}
