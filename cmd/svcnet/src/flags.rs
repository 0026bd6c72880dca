//! Flags that several commands share.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Args;
use ipnet::IpNet;
use svcnet_api::names;
use svcnet_api::types::{CidrList, NodeIps, ObjectKey, legacy, nth_host};
use svcnet_api::wellknown::{
    DEFAULT_CLUSTER_CIDR, DEFAULT_CLUSTER_DOMAIN, DEFAULT_DATA_DIR, DEFAULT_RUN_DIR, DEFAULT_SERVICE_CIDR,
};
use svcnet_check::cluster_ranges::{NodeStart, refused_ranges, select_api_address};
use svcnet_check::range_overlaps::Ranges;
use svcnet_handover::Timeouts;
use svcnet_runtime::cache::Layout;
use svcnet_runtime::join::ClusterFacts;
use svcnet_runtime::telemetry::LogFormat;

use crate::restart::RestartConfig;
use crate::settings::{ConfigError, Problems, SettingSources, prefix_with_value};

/// The cluster DNS has the tenth address of the Service range, by convention.
const DNS_HOST: u32 = 10;

/// A comma-separated value. The alias hides `Vec` from clap's derive macro, which would treat it as a
/// repeatable flag.
pub(crate) type List<T> = Vec<T>;

/// Parses a comma-separated value.
pub(crate) fn parse_list<T: FromStr<Err: Display>>(text: &str) -> anyhow::Result<List<T>> {
    parse_list_with(text, |part| {
        part.parse()
            .map_err(|error: T::Err| anyhow!(prefix_with_value(part, error.to_string())))
    })
}

pub(crate) fn parse_list_with<T>(
    text: &str,
    parse: impl Fn(&str) -> anyhow::Result<T>,
) -> anyhow::Result<List<T>> {
    text.split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .map(parse)
        .collect()
}

pub(crate) fn parse_network(text: &str) -> anyhow::Result<IpNet> {
    legacy::configured_network(text).ok_or_else(|| anyhow!("{text:?} is not a network like 192.0.2.0/24"))
}

/// Parses `NAMESPACE/NAME`.
pub(crate) fn parse_object_key(text: &str) -> anyhow::Result<ObjectKey> {
    if let Some((namespace, name)) = text.split_once('/')
        && names::dns_subdomain(namespace).is_empty()
        && names::dns_subdomain(name).is_empty()
    {
        return Ok(ObjectKey::new(namespace, name));
    }
    bail!("{text:?} is not NAMESPACE/NAME, as in ingress-nginx/wildcard")
}

pub(crate) fn parse_socket_addr(text: &str) -> anyhow::Result<SocketAddr> {
    text.parse()
        .map_err(|_| anyhow!("{text:?} is not ADDRESS:PORT, as in 127.0.0.1:10249"))
}

/// Flags of every long-running command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Process")]
pub(crate) struct ProcessFlags {
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    #[command(flatten)]
    pub(crate) dirs: Directories,
    #[command(flatten)]
    pub(crate) logging: LogFlags,
}

/// How a process that serves clients hands over to the next one.
#[derive(Debug, Args)]
#[command(next_help_heading = "Restarts")]
pub(crate) struct RestartFlags {
    /// How long to keep serving, and to keep the node's addresses and endpoints, between a stop and the next
    /// start; 0 disables this
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_restart_timeout)]
    restart_grace_period: Duration,
    /// How long the previous process may drain requests, WebSockets and streams after a restart
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_restart_timeout)]
    drain_timeout: Duration,
    /// Take over from a running process with this flag and the same --run-dir; for containers, where no
    /// process outlives the main one
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    take_over: bool,
    /// Cache the Secrets of Ingresses, Gateways and BGPPeers unencrypted in --data-dir instead of --run-dir,
    /// so that they are available after a reboot without the API server
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    cache_secrets_on_disk: bool,
}

fn parse_restart_timeout(text: &str) -> anyhow::Result<Duration> {
    let duration = crate::duration::parse(text)?;
    if duration > Duration::from_secs(24 * 3600) {
        bail!("{text:?} is longer than the maximum of 24h");
    }
    Ok(duration)
}

impl RestartFlags {
    /// Where an agent or server caches the cluster's state.
    pub(crate) fn cache(&self, dirs: &Directories) -> Layout {
        Layout::new(&dirs.cache(), &dirs.run_dir).persisting_secrets(self.cache_secrets_on_disk)
    }

    /// Where a role that runs alone caches the cluster's state.
    pub(crate) fn cache_of_role(&self, dirs: &Directories, role: &str) -> Layout {
        Layout::of_role(&dirs.cache(), &dirs.run_dir, role).persisting_secrets(self.cache_secrets_on_disk)
    }

    pub(crate) fn config(&self, dirs: &Directories) -> RestartConfig {
        RestartConfig {
            run_dir: dirs.run_dir.clone(),
            timeouts: Timeouts {
                grace: self.restart_grace_period,
                drain: self.drain_timeout,
            },
            takes_over: self.take_over,
        }
    }
}

/// Where a process keeps its files.
#[derive(Debug, Clone, Args)]
pub(crate) struct Directories {
    /// Directory for persistent state
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Directory for sockets and other runtime files
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    pub(crate) run_dir: PathBuf,
}

impl Directories {
    /// The directory where roles cache the last known state of the cluster. It exists after their first
    /// start.
    pub(crate) fn cache(&self) -> PathBuf {
        self.data_dir.join("cache")
    }

    /// Whether the process must wait for its data directory.
    pub(crate) fn is_missing(&self) -> bool {
        svcnet_check::data_dir::require_present(&self.data_dir).is_err()
    }

    /// Whether a server has run here before.
    pub(crate) fn has_run_server(&self) -> bool {
        self.data_dir.join("pki").exists()
    }
}

#[derive(Debug, Args)]
pub(crate) struct LogFlags {
    /// Log level: error, warn, info, debug or trace; or per crate, such as svcnet_proxy=debug
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = parse_log_level)]
    pub(crate) log_level: String,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = parse_log_format)]
    pub(crate) log_format: LogFormat,
}

fn parse_log_level(text: &str) -> anyhow::Result<String> {
    if text.contains('=') || ["error", "warn", "info", "debug", "trace", "off"].contains(&text) {
        return Ok(text.to_string());
    }
    bail!("{text:?} is not a level (error, warn, info, debug, trace, or CRATE=LEVEL)")
}

fn parse_log_format(text: &str) -> anyhow::Result<LogFormat> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        other => bail!("{other:?} is not a log format (text or json)"),
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Node")]
pub(crate) struct NodeName {
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
}

impl NodeName {
    pub(crate) fn name(&self, problems: &mut Problems<'_>) -> String {
        let name = self.node_name.clone().unwrap_or_else(host_name);
        for reason in names::dns_subdomain(&name) {
            problems.add(
                "node-name",
                format_args!("{name:?} is not a valid node name: {reason}"),
            );
        }
        name
    }
}

pub(crate) fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().to_lowercase()
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Node")]
pub(crate) struct NodeFlags {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// IP address at which other nodes reach this node; two, comma-separated, for dual stack [default: the
    /// address in the server's subnet when the node joined, otherwise that of the default route]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) node_ip: Option<NodeIps>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "API")]
pub(crate) struct KubeconfigFlags {
    /// Kubeconfig of the API server (HTTPS or HTTP) [default: DATA-DIR/agent/kubeconfig.yaml, written by a
    /// server or a joined agent]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
}

impl KubeconfigFlags {
    pub(crate) fn path(&self, dirs: &Directories) -> PathBuf {
        self.kubeconfig
            .clone()
            .unwrap_or_else(|| Self::default_path(dirs))
    }

    /// The kubeconfig of an agent that has joined, and of a server's own agent.
    pub(crate) fn default_path(dirs: &Directories) -> PathBuf {
        dirs.data_dir.join("agent/kubeconfig.yaml")
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Process")]
pub(crate) struct OpsFlags {
    /// Listen address for /healthz, /readyz and /metrics [default: 127.0.0.1:10249; as single roles, dns uses
    /// port 9153, announcer 7472, ingress 10254, overlay 10251, controller 10257]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_socket_addr)]
    metrics_bind_address: Option<SocketAddr>,
}

impl OpsFlags {
    pub(crate) fn address(&self, default_port: u16) -> SocketAddr {
        self.metrics_bind_address
            .unwrap_or_else(|| ([127, 0, 0, 1], default_port).into())
    }
}

/// Settings that are the same on all nodes of a cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Cluster")]
pub(crate) struct Cluster {
    /// Pod address range, divided into a /24 per node; two, comma-separated, for dual stack
    #[arg(long, value_name = "CIDR", default_value = DEFAULT_CLUSTER_CIDR)]
    pub(crate) cluster_cidr: CidrList,
    /// Service (ClusterIP) address range; two for dual stack
    #[arg(long, value_name = "CIDR", default_value = DEFAULT_SERVICE_CIDR)]
    pub(crate) service_cluster_ip_range: CidrList,
    /// Cluster DNS address, or one per IP family [default: the tenth address of the Service range, such as
    /// 10.96.0.10]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_list::<IpAddr>)]
    cluster_dns: Option<List<IpAddr>>,
    /// DNS domain of the cluster
    #[arg(long, value_name = "DOMAIN", default_value = DEFAULT_CLUSTER_DOMAIN,
          value_parser = parse_cluster_domain)]
    pub(crate) cluster_domain: String,
    /// Whether `cluster_cidr` is what the cluster's own server uses. Under another Kubernetes it may be
    /// wrong.
    #[arg(skip)]
    pub(crate) is_cidr_verified: bool,
}

pub(crate) fn parse_cluster_domain(text: &str) -> anyhow::Result<String> {
    let domain = text.trim_end_matches('.').to_lowercase();
    match names::dns_subdomain(&domain).first() {
        Some(reason) => bail!("{domain:?}: {reason}"),
        None => Ok(domain),
    }
}

/// The default addresses of the cluster DNS.
pub(crate) fn default_dns(services: &CidrList) -> Vec<IpAddr> {
    services
        .iter()
        .filter_map(|net| nth_host(net, DNS_HOST))
        .collect()
}

impl Cluster {
    pub(crate) fn dns(&self) -> Vec<IpAddr> {
        self.cluster_dns
            .clone()
            .unwrap_or_else(|| default_dns(&self.service_cluster_ip_range))
    }

    pub(crate) fn check(&self, problems: &mut Problems<'_>) {
        let services = &self.service_cluster_ip_range;
        if let Some((service_cidr, pod_cidr)) = services.overlap(&self.cluster_cidr) {
            let other = problems.sources.display_name("cluster-cidr");
            problems.add(
                "service-cluster-ip-range",
                format_args!(
                    "{service_cidr} and {pod_cidr} of {other} overlap: Services and pods need separate ranges"
                ),
            );
        }

        for address in self.dns().iter().filter(|address| !services.contains(**address)) {
            let range = problems.sources.display_name("service-cluster-ip-range");
            problems.add(
                "cluster-dns",
                format_args!("{address} is not in {services}, the address range of Services ({range})"),
            );
        }
    }

    /// The ranges and the domain, as a value of `NO_PROXY`.
    pub(crate) fn no_proxy(&self) -> String {
        let services = &self.service_cluster_ip_range;
        format!("{},{services},{}", self.cluster_cidr, self.cluster_domain)
    }

    pub(crate) fn ranges(&self) -> Ranges {
        Ranges {
            pods: self.cluster_cidr.clone(),
            services: self.service_cluster_ip_range.clone(),
            dns: self.dns(),
        }
    }

    /// Rejects ranges that would make this host unreachable.
    pub(crate) fn check_on_host(
        &self,
        sources: &SettingSources,
        start: NodeStart<'_>,
    ) -> Result<(), ConfigError> {
        let mut problems = Problems::new(sources);
        for (flag, reason) in refused_ranges(&self.ranges(), start) {
            problems.add(flag, reason);
        }
        problems.check()
    }

    /// Selects the address that a server advertises.
    pub(crate) fn api_address(
        &self,
        sources: &SettingSources,
        ips: NodeIps,
        has_run: bool,
    ) -> Result<IpAddr, ConfigError> {
        let mut problems = Problems::new(sources);
        let address = select_api_address(&self.ranges(), ips, has_run).unwrap_or_else(|reason| {
            problems.add("service-cluster-ip-range", reason.to_string());
            ips.primary()
        });

        problems.check().map(|()| address)
    }

    /// Fills in unspecified settings with those that the server reported when this node joined.
    pub(crate) fn apply_server_defaults(
        &mut self,
        sources: &SettingSources,
        facts: &ClusterFacts,
    ) -> anyhow::Result<()> {
        if !sources.is_set("cluster-cidr") {
            self.cluster_cidr = facts.cluster_cidr.parse()?;
        }
        if !sources.is_set("service-cluster-ip-range") {
            self.service_cluster_ip_range = facts.service_cidr.parse()?;
        }
        if !sources.is_set("cluster-dns") {
            self.cluster_dns = Some(parse_list(&facts.cluster_dns)?);
        }
        if !sources.is_set("cluster-domain") {
            self.cluster_domain = parse_cluster_domain(&facts.cluster_domain)?;
        }

        Ok(())
    }
}
