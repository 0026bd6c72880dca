//! The kernel's state for each proxy mode, compared with the desired state.

use super::OnNode;
use crate::backend::{Backend, Difference, HostSettings};
use crate::config::Config;
use crate::error::Error;
use crate::ipvs::{self, Ipvs};
use crate::model::Frontend;
use crate::nftables::Nftables;
use crate::proxy_mode::Mode;
use crate::userspace::inspect as relays;
use crate::view::NodeFacts;

/// Access to the objects that a node's proxy has programmed in this network namespace.
pub enum Kernel {
    Nftables(Box<Nftables>),
    Ipvs(Box<Ipvs>),
    Userspace {
        pods: Vec<ipnet::IpNet>,
        node_ports: Option<Vec<ipnet::IpNet>>,
    },
}

impl Kernel {
    pub fn open(on: OnNode<'_>, mode: Mode) -> Result<Self, Error> {
        Self::of_node(on.config, on.node.map(NodeFacts::new).unwrap_or_default(), mode)
    }

    pub(super) fn of_node(config: &Config, node: NodeFacts, mode: Mode) -> Result<Self, Error> {
        let host = HostSettings {
            node_ports: config.node_ports.networks(&node.addresses),
            addresses: node.addresses,
            pod_cidrs: node.pod_cidrs,
            tuning: config.tuning(),
        };

        Ok(match mode {
            Mode::Nftables => {
                let mut tables = Nftables::open(&config.cluster_cidrs, &config.service_cidrs)?;
                tables.configure(&host);
                Self::Nftables(Box::new(tables))
            }
            Mode::Ipvs => {
                let mut ipvs = Ipvs::beside(&ipvs::Config {
                    pod_networks: config.cluster_cidrs.clone(),
                    service_networks: config.service_cidrs.clone(),
                    sysctls: None,
                })?;
                ipvs.configure(&host);
                Self::Ipvs(Box::new(ipvs))
            }
            Mode::Userspace => Self::Userspace {
                pods: config.cluster_cidrs.clone(),
                node_ports: host.node_ports,
            },
        })
    }

    /// The operations that would replace all frontends in the kernel with these.
    pub fn diff(
        &mut self,
        frontends: impl IntoIterator<Item = Frontend>,
    ) -> Result<Box<dyn Difference>, Error> {
        Ok(match self {
            Self::Nftables(tables) => Box::new(tables.diff(frontends)?),
            Self::Ipvs(ipvs) => Box::new(ipvs.diff(frontends)?),
            Self::Userspace { pods, node_ports } => {
                let observed = relays::observe()?;
                Box::new(relays::diff(frontends, &observed, pods, node_ports.as_deref()))
            }
        })
    }
}
