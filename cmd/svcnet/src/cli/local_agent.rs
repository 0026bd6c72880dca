//! Finds the settings of the local agent for diagnostic commands, falling back to flags and defaults.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use svcnet_agent_api::Agents;
use svcnet_api::wellknown::component;
use svcnet_netlink::Rtnl;
use svcnet_proxy::inspect::Facts;
use svcnet_runtime::{connect, ops, reported};
use svcnet_why::gather::{self, LocalNode};

use crate::flags::{Cluster, parse_socket_addr};
use crate::settings::{Installed, Problems, SettingSources};

/// Timeout for connecting to the agent.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Output {
    Text,
    Json,
}

/// The flags that locate the API server and the local agent.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct InspectFlags {
    /// Address of the svcnet process to inspect on this host
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:10249",
          value_parser = parse_socket_addr, env = "SVCNET_METRICS_BIND_ADDRESS", hide = true)]
    pub(super) metrics_bind_address: SocketAddr,
    /// Kubeconfig of the API server [default: the first that exists of /etc/svcnet/kubeconfig.yaml, the local
    /// agent's, and ~/.kube/config]
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    pub(super) kubeconfig: Option<PathBuf>,
    #[arg(skip = Installed::load())]
    installed: Installed,
}

impl InspectFlags {
    /// See [`Installed::salvage`].
    pub(super) fn with_salvaged_settings(&self) -> Self {
        Self {
            installed: self.installed.clone().salvage(),
            ..self.clone()
        }
    }

    /// The configured data directory. A running agent reports its own.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.installed.data_dir()
    }

    pub(super) fn agent(&self, fallback: &Fallback<'_>) -> anyhow::Result<LocalAgent> {
        self.require_cluster()?;
        LocalAgent::find(self.metrics_bind_address, fallback)
    }

    /// Fails if svcnet neither runs here nor has joined a cluster, and suggests a lab if there is one.
    pub(super) fn require_cluster(&self) -> anyhow::Result<()> {
        let dir = self.data_dir();
        let is_member = self.kubeconfig(&dir).exists() || dir.join("cache").exists();
        if is_member {
            return Ok(());
        }

        match TcpStream::connect_timeout(&self.metrics_bind_address, TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                anyhow::bail!(super::build::no_cluster_message())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn kubeconfig(&self, data_dir: &Path) -> PathBuf {
        if let Some(path) = &self.kubeconfig {
            return path.clone();
        }

        let default = self.installed.kubeconfig(data_dir);
        if default.exists() {
            return default;
        }
        std::env::home_dir()
            .map(|home| home.join(".kube/config"))
            .filter(|path| path.exists())
            .unwrap_or(default)
    }

    /// Returns the facts that the local proxy reports, if one is running.
    pub(super) fn local_proxy(&self) -> Option<Facts> {
        reported(&ops::status(self.metrics_bind_address).ok()?, component::PROXY)
    }

    /// Returns a client for the cluster's agents, and the kubeconfig that it uses.
    pub(super) async fn agents(&self) -> anyhow::Result<(Agents, PathBuf)> {
        let local = self.local_proxy();
        let data_dir = local
            .as_ref()
            .map_or_else(|| self.data_dir(), |facts| facts.data_dir.clone());
        let kubeconfig = self.kubeconfig(&data_dir);

        let mut agents = Agents::new(connect::client(&kubeconfig).await?);
        if let Some(facts) = local {
            agents = agents.with_local(&facts.node, self.metrics_bind_address);
        }
        Ok((agents, kubeconfig))
    }
}

/// The agent of this host.
#[derive(Debug, Clone)]
pub(super) struct LocalAgent {
    pub(super) node: LocalNode,
    pub(super) proxy: svcnet_proxy::Config,
    pub(super) cluster_domain: String,
}

/// Settings to assume when no agent responds.
pub(super) struct Fallback<'a> {
    pub(super) node_name: String,
    pub(super) cluster: &'a Cluster,
    pub(super) data_dir: PathBuf,
    pub(super) sources: &'a SettingSources,
}

impl LocalAgent {
    /// Queries the agent, or uses the fallback if there is none.
    fn find(address: SocketAddr, fallback: &Fallback<'_>) -> anyhow::Result<Self> {
        let reason = match ops::status(address) {
            Ok(status) => {
                let domain = gather::domain(&status);
                if let Some((node, facts)) = LocalNode::of_agent(status) {
                    return Ok(Self {
                        node,
                        proxy: facts.config,
                        cluster_domain: domain.unwrap_or_else(|| fallback.cluster.cluster_domain.clone()),
                    });
                }
                format!("the process on {address} runs no proxy")
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                format!("no agent on {address}")
            }
            Err(error) => format!("no answer from {address}: {error}"),
        };

        let mut cluster = fallback.cluster.clone();
        if let Some(facts) = svcnet_join::joined(&fallback.data_dir) {
            cluster.apply_server_defaults(fallback.sources, &facts)?;
        }

        let mut problems = Problems::new(fallback.sources);
        cluster.check(&mut problems);
        problems.check()?;

        let proxy = proxy_config(&cluster);
        Ok(Self {
            node: LocalNode {
                node: fallback.node_name.clone(),
                agent: Err(reason),
                mode: proxy.mode,
                dns: Vec::new(),
                data_dir: fallback.data_dir.clone(),
            },
            proxy,
            cluster_domain: cluster.cluster_domain,
        })
    }
}

/// Returns the proxy configuration that an agent would use. Cluster DNS addresses assigned to this host are
/// served locally.
fn proxy_config(cluster: &Cluster) -> svcnet_proxy::Config {
    let host_addresses: Vec<IpAddr> = Rtnl::open()
        .and_then(|mut rtnl| rtnl.addresses(None))
        .unwrap_or_default()
        .into_iter()
        .map(|address| address.net.addr())
        .collect();

    let mut local_dns = cluster.dns();
    local_dns.retain(|ip| host_addresses.contains(ip));
    svcnet_proxy::Config {
        cluster_cidrs: cluster.cluster_cidr.iter().collect(),
        service_cidrs: cluster.service_cluster_ip_range.iter().collect(),
        node_local: local_dns,
        ..svcnet_proxy::Config::default()
    }
}
