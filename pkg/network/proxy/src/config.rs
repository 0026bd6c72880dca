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
    /// Networks of pods (`--cluster-cidr`), whose source addresses are preserved.
    pub cluster_cidrs: Vec<IpNet>,
    /// Networks of ClusterIPs (`--service-cluster-ip-range`).
    pub service_cidrs: Vec<IpNet>,
    /// Service addresses that this node answers itself, like those of the DNS role: the proxy ignores them.
    pub node_local: Vec<IpAddr>,
    /// `--proxy-mode`
    pub mode: Mode,
    /// Whether links answer ARP only for their own addresses in ipvs mode (`--strict-arp`).
    pub strict_arp: bool,
    /// Timeouts of idle connections in ipvs mode (`ipvs.tcpTimeout` and others in the ConfigMap).
    pub ipvs_timeouts: Timeouts,
    /// Address of /healthz and /livez (`--healthz-bind-address`).
    pub healthz: Option<SocketAddr>,
    /// Scheduler of Services that do not name one (`--scheduler`).
    pub scheduler: Scheduler,
    /// Networks that `externalIPs` are accepted from (`--external-ip-range`).
    pub external_ranges: Vec<IpNet>,
    /// Addresses that node ports answer on (`--nodeport-addresses`).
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
