//! The configuration of a proxy: flags, which the ConfigMap `kube-proxy` overrides.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::desired::Settings;
use crate::ipvs::{Timeouts, Tuning};
use crate::node_ports::NodePortAddresses;
use crate::proxy_mode::Mode;
use crate::scheduler::Scheduler;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Config {
    /// Pod CIDRs (`--cluster-cidr`). Source addresses in them are preserved.
    pub cluster_cidrs: Vec<IpNet>,
    /// Service CIDRs (`--service-cluster-ip-range`).
    pub service_cidrs: Vec<IpNet>,
    /// Service addresses that this node serves itself, such as the DNS role's. The proxy ignores them.
    pub node_local: Vec<IpAddr>,
    /// `--proxy-mode`
    pub mode: Mode,
    /// Whether links answer ARP only for their own addresses in ipvs mode (`--strict-arp`).
    pub strict_arp: bool,
    /// Timeouts of idle connections in ipvs mode (`ipvs.tcpTimeout` and others in the ConfigMap).
    pub ipvs_timeouts: Timeouts,
    /// Address of /healthz and /livez (`--healthz-bind-address`).
    pub healthz: Option<SocketAddr>,
    /// Scheduler for Services that do not specify one (`--scheduler`).
    pub scheduler: Scheduler,
    /// Networks that `externalIPs` are accepted from (`--external-ip-range`).
    pub external_ranges: Vec<IpNet>,
    /// Addresses that serve node ports (`--nodeport-addresses`).
    pub node_ports: NodePortAddresses,
}

impl Config {
    /// The settings that affect frontends.
    pub fn settings(&self) -> Settings {
        Settings {
            service_cidrs: self.service_cidrs.clone(),
            node_local: self.node_local.clone(),
            scheduler: self.scheduler,
            external_ranges: self.external_ranges.clone(),
        }
    }

    pub(crate) fn tuning(&self) -> Tuning {
        Tuning {
            strict_arp: self.strict_arp,
            timeouts: self.ipvs_timeouts,
        }
    }
}
