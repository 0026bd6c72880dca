//! The ConfigMap `kube-proxy` with kube-proxy's own configuration file, of which svcnet reads some fields.

use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;

use crate::config::Config;
use crate::ipvs::{BadTimeout, Timeouts};
use crate::node_ports::{BadNodePortAddresses, NodePortAddresses};
use crate::proxy_mode::{IPTABLES, Mode, UnknownMode};
use crate::scheduler::{Scheduler, UnknownScheduler};

/// Name of the ConfigMap, in `kube-system`.
pub const CONFIG_MAP: &str = "kube-proxy";
/// The key with the configuration.
const KEY: &str = "config.conf";

/// Settings in the ConfigMap. They override the flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KubeProxyConfig {
    pub(crate) mode: Option<Mode>,
    pub(crate) scheduler: Option<Scheduler>,
    pub(crate) node_ports: Option<NodePortAddresses>,
    pub(crate) strict_arp: Option<bool>,
    pub(crate) timeouts: Option<Timeouts>,
    /// Whether the configured mode is iptables, which nftables mode replaces.
    pub(crate) iptables: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the key {KEY} with the KubeProxyConfiguration is missing")]
    NoKey,
    #[error("{KEY}: {0}")]
    Yaml(String),
    #[error("{KEY}: mode: {0}")]
    Mode(#[from] UnknownMode),
    #[error("{KEY}: ipvs.scheduler: {0}")]
    Scheduler(#[from] UnknownScheduler),
    #[error("{KEY}: ipvs.{0}: {1}")]
    Timeout(&'static str, #[source] BadTimeout),
    #[error("{KEY}: nodePortAddresses: {0}")]
    NodePorts(#[from] BadNodePortAddresses),
}

/// The fields of a KubeProxyConfiguration that the proxy reads.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct File {
    mode: Option<String>,
    ipvs: Option<Ipvs>,
    node_port_addresses: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Ipvs {
    scheduler: Option<String>,
    #[serde(rename = "strictARP")]
    strict_arp: Option<bool>,
    tcp_timeout: Option<String>,
    tcp_fin_timeout: Option<String>,
    udp_timeout: Option<String>,
}

impl Ipvs {
    /// The configured timeouts; `None` if all of them keep the kernel's values.
    fn timeouts(&self) -> Result<Option<Timeouts>, Error> {
        let timeouts = Timeouts {
            tcp: timeout_seconds("tcpTimeout", self.tcp_timeout.as_deref())?,
            tcp_fin: timeout_seconds("tcpFinTimeout", self.tcp_fin_timeout.as_deref())?,
            udp: timeout_seconds("udpTimeout", self.udp_timeout.as_deref())?,
        };

        if timeouts == Timeouts::default() {
            return Ok(None);
        }
        Ok(Some(timeouts))
    }
}

/// Parses a timeout; zero if it is unset.
fn timeout_seconds(field: &'static str, text: Option<&str>) -> Result<u32, Error> {
    match non_blank(text) {
        Some(text) => Timeouts::seconds(text).map_err(|error| Error::Timeout(field, error)),
        None => Ok(0),
    }
}

fn non_blank(text: Option<&str>) -> Option<&str> {
    text.map(str::trim).filter(|text| !text.is_empty())
}

impl KubeProxyConfig {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let file: Option<File> = serde_saphyr::from_str_with_options(text, svcnet_text::yaml::options())
            .map_err(|error| Error::Yaml(error.render_with_formatter(&serde_saphyr::UserMessageFormatter)))?;
        let file = file.unwrap_or_default();

        let mode = non_blank(file.mode.as_deref());
        let iptables = mode == Some(IPTABLES);
        let mode = mode.map(str::parse).transpose()?;

        let ipvs = file.ipvs.unwrap_or_default();
        let timeouts = ipvs.timeouts()?;
        let scheduler = non_blank(ipvs.scheduler.as_deref());
        let node_ports = file.node_port_addresses.filter(|all| !all.is_empty());

        Ok(Self {
            mode,
            scheduler: scheduler.map(str::parse).transpose()?,
            node_ports: node_ports.map(|all| all.join(",").parse()).transpose()?,
            // kubeadm writes false by default, which must not override the flag.
            strict_arp: ipvs.strict_arp.filter(|strict| *strict),
            timeouts,
            iptables,
        })
    }

    /// The configuration from flags, overridden by these settings.
    pub(crate) fn apply_to(&self, flags: &Config) -> Config {
        Config {
            mode: self.mode.unwrap_or(flags.mode),
            scheduler: self.scheduler.unwrap_or(flags.scheduler),
            node_ports: self
                .node_ports
                .clone()
                .unwrap_or_else(|| flags.node_ports.clone()),
            strict_arp: self.strict_arp.unwrap_or(flags.strict_arp),
            ipvs_timeouts: self.timeouts.unwrap_or(flags.ipvs_timeouts),
            ..flags.clone()
        }
    }

    pub(crate) fn text(config_map: &ConfigMap) -> Result<&str, Error> {
        config_map
            .data
            .as_ref()
            .and_then(|data| data.get(KEY))
            .map(String::as_str)
            .ok_or(Error::NoKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As kubeadm writes it, shortened.
    const KUBEADM: &str = "apiVersion: kubeproxy.config.k8s.io/v1alpha1
bindAddress: 0.0.0.0
clientConnection:
  kubeconfig: /var/lib/kube-proxy/kubeconfig.conf
conntrack:
  maxPerCore: null
iptables: {masqueradeAll: false}
ipvs:
  excludeCIDRs: null
  scheduler: \"SCHEDULER\"
  strictARP: false
  tcpFinTimeout: 0s
  tcpTimeout: 0s
  udpTimeout: 0s
kind: KubeProxyConfiguration
mode: \"MODE\"
nodePortAddresses: null
";

    fn parse(mode: &str, scheduler: &str) -> Result<KubeProxyConfig, Error> {
        let text = KUBEADM.replace("MODE", mode).replace("SCHEDULER", scheduler);
        KubeProxyConfig::parse(&text)
    }

    #[test]
    fn the_config_file_of_kube_proxy_is_read() {
        assert_eq!(parse("", "").unwrap(), KubeProxyConfig::default());

        let config = parse("ipvs", "wlc").unwrap();
        assert_eq!(config.mode, Some(Mode::Ipvs));
        assert_eq!(config.scheduler, Some(Scheduler::Wlc));

        let config = parse("iptables", "").unwrap();
        assert_eq!(config.mode, Some(Mode::Nftables));
        assert!(config.iptables);

        assert_eq!(KubeProxyConfig::parse("").unwrap(), KubeProxyConfig::default());
        assert_eq!(
            KubeProxyConfig::parse("ipvs: {strictARP: true}")
                .unwrap()
                .strict_arp,
            Some(true)
        );

        let config = KubeProxyConfig::parse("ipvs: {tcpTimeout: 15m0s, udpTimeout: 60s}").unwrap();
        let timeouts = Timeouts {
            tcp: 900,
            tcp_fin: 0,
            udp: 60,
        };
        assert_eq!(config.timeouts, Some(timeouts));

        let config = KubeProxyConfig::parse("nodePortAddresses: [10.0.0.0/8, primary]").unwrap();
        assert_eq!(config.node_ports.unwrap().to_string(), "primary,10.0.0.0/8");
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let message = parse("ipsv", "").unwrap_err().to_string();
        assert_eq!(
            message,
            "config.conf: mode: \"ipsv\" is not a proxy mode: use nftables, ipvs or userspace"
        );

        let message = parse("", "fastest").unwrap_err().to_string();
        assert!(
            message.starts_with("config.conf: ipvs.scheduler: \"fastest\""),
            "{message}"
        );

        let message = KubeProxyConfig::parse("mode: [").unwrap_err().to_string();
        assert!(message.starts_with("config.conf: "), "{message}");

        let error = KubeProxyConfig::parse("ipvs: {tcpFinTimeout: 2 min}").unwrap_err();
        assert_eq!(
            error.to_string(),
            "config.conf: ipvs.tcpFinTimeout: \"2 min\" is not a duration like 15m or 1h30m0s"
        );

        assert!(matches!(
            KubeProxyConfig::text(&ConfigMap::default()),
            Err(Error::NoKey)
        ));
    }

    #[test]
    fn quoted_booleans_and_tagged_keys_are_accepted() {
        let config = KubeProxyConfig::parse("!a ipvs: {strictARP: 'true'}").unwrap();
        assert_eq!(config.strict_arp, Some(true));
    }
}
