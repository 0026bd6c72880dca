//! Settings of a runtime for a container: the capabilities in `runtimeConfig`, and what older runtimes pass
//! in `args` and `CNI_ARGS` (<https://www.cni.dev/docs/conventions/>).
//!
//! Field names are case-insensitive: containerd capitalises them, podman does not.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_model::types::{MacAddr, Protocol};

use super::args::Args;
use super::config::or_default;
use super::{CniError, Dns, code};

/// A pod annotation with its labels, `app=web,tier=front`, for runtimes that pass annotations but no labels.
pub const ANNOTATION_LABELS: &str = "svcnet.io/labels";
/// Annotation that kubelets add to their pods: `api` or `file`.
const ANNOTATION_KUBELET: &str = "kubernetes.io/config.source";
/// Capabilities in the installed network configuration.
pub const CAPABILITIES: [&str; 7] = [
    "aliases",
    "bandwidth",
    "dns",
    "io.kubernetes.cri.pod-annotations",
    "ips",
    "mac",
    "portMappings",
];

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RuntimeConfig {
    /// Requested addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", with = "mac_text")]
    pub mac: Option<MacAddr>,
    /// Host ports that are forwarded to the container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub port_mappings: Vec<PortMapping>,
    #[serde(skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// Replaces the cluster's resolver settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<Dns>,
    /// Additional names in this network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The pod's labels, if the runtime passes them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether a kubelet started the pod. The kubelet then creates the Pod object itself if the API has none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub by_kubelet: bool,
}

/// A host port that is mapped to a container port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    pub host_port: NonZeroU16,
    pub container_port: NonZeroU16,
    pub protocol: Protocol,
    /// The host address; `None` for all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<HostIp>,
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_ip {
            Some(HostIp::One(IpAddr::V6(ip))) => write!(f, "[{ip}]:")?,
            Some(HostIp::One(IpAddr::V4(ip))) => write!(f, "{ip}:")?,
            Some(HostIp::All4) | Some(HostIp::All6) | None => {}
        }
        write!(f, "{}/{}", self.host_port, self.protocol)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "IpAddr", into = "IpAddr")]
pub enum HostIp {
    /// All IPv4 addresses, written `0.0.0.0`.
    All4,
    /// All IPv6 addresses, written `::`.
    All6,
    One(IpAddr),
}

impl From<IpAddr> for HostIp {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) if ip.is_unspecified() => Self::All4,
            IpAddr::V6(ip) if ip.is_unspecified() => Self::All6,
            ip => Self::One(ip),
        }
    }
}

impl From<HostIp> for IpAddr {
    fn from(host: HostIp) -> Self {
        match host {
            HostIp::All4 => Ipv4Addr::UNSPECIFIED.into(),
            HostIp::All6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
            HostIp::One(ip) => ip,
        }
    }
}

/// Rate limits of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Bandwidth {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Rate>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Rate>,
}

impl Bandwidth {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rate {
    /// The rate in bits per second, above zero.
    pub rate_bits: u64,
    /// The burst in bits, above zero.
    pub burst_bits: u64,
}

/// The parts of a configuration that have a runtime's settings, before [`normalize`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Sections {
    /// The network's name.
    #[serde(deserialize_with = "or_default")]
    name: String,
    runtime_config: Value,
    #[serde(deserialize_with = "or_default")]
    args: ArgsSection,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ArgsSection {
    cni: Value,
}

/// `runtimeConfig` as a runtime passes it, with field names in lower case.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawRuntimeConfig {
    ips: Vec<String>,
    mac: Option<String>,
    portmappings: Vec<RawPort>,
    bandwidth: RawBandwidth,
    dns: RawDns,
    /// Aliases by network.
    aliases: BTreeMap<String, Vec<String>>,
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    annotations: BTreeMap<String, String>,
    /// Labels, which only `args` has.
    labels: Vec<RawLabel>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawPort {
    /// The host port; zero for a container port that is not mapped.
    hostport: u16,
    containerport: u16,
    protocol: String,
    hostip: Option<IpAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawBandwidth {
    ingressrate: u64,
    ingressburst: u64,
    egressrate: u64,
    egressburst: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawDns {
    servers: Vec<String>,
    searches: Vec<String>,
    options: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawLabel {
    key: String,
    value: String,
}

impl RuntimeConfig {
    /// Reads the settings from a configuration and `CNI_ARGS`; `runtimeConfig` takes precedence.
    pub(super) fn parse(config: &Value, args: &Args) -> Result<Self, CniError> {
        let sections = Sections::deserialize(config).unwrap_or_default();
        let mut raw: RawRuntimeConfig = read(&sections.runtime_config, "runtimeConfig")?;
        let legacy: RawRuntimeConfig = read(&sections.args.cni, "args/cni")?;

        let ips = [raw.ips, legacy.ips, args.ips()]
            .into_iter()
            .find(|ips| !ips.is_empty())
            .unwrap_or_default();
        let mac = raw.mac.or(legacy.mac).or_else(|| args.mac.clone());

        let mut labels = annotated_labels(&raw.annotations);
        labels.extend(legacy.labels.into_iter().map(|label| (label.key, label.value)));

        let ports = raw.portmappings.iter().filter(|port| port.hostport != 0);
        let dns = Dns {
            nameservers: raw.dns.servers,
            domain: None,
            search: raw.dns.searches,
            options: raw.dns.options,
        };
        let network = sections.name.to_lowercase();

        Ok(Self {
            ips: ips.iter().map(|ip| address(ip)).collect::<Result<_, _>>()?,
            mac: mac.as_deref().map(unicast_mac).transpose()?,
            port_mappings: ports.map(port_mapping).collect::<Result<_, _>>()?,
            bandwidth: Bandwidth {
                ingress: rate(raw.bandwidth.ingressrate, raw.bandwidth.ingressburst)?,
                egress: rate(raw.bandwidth.egressrate, raw.bandwidth.egressburst)?,
            },
            dns: if dns == Dns::default() { None } else { Some(dns) },
            aliases: raw.aliases.remove(&network).unwrap_or_default(),
            labels,
            by_kubelet: raw.annotations.contains_key(ANNOTATION_KUBELET),
        })
    }
}

/// Reads a part of the configuration in its [`normalize`] form. `path` names it in errors.
pub(super) fn read<T: Default + DeserializeOwned>(section: &Value, path: &str) -> Result<T, CniError> {
    if section.is_null() {
        return Ok(T::default());
    }

    serde_path_to_error::deserialize(normalize(section)).map_err(|e| invalid(path, e))
}

/// Converts names to lower case, and removes fields that are null or empty, which is how runtimes write
/// absent ones.
fn normalize(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, value)| !value.is_null() && *value != "")
            .map(|(name, value)| (name.to_lowercase(), normalize(value)))
            .collect(),
        Value::Array(items) => items.iter().map(normalize).collect(),
        other => other.clone(),
    }
}

fn invalid(field: &str, reason: impl ToString) -> CniError {
    CniError::new(code::CONFIG, format!("invalid {field}")).because(reason)
}

/// Parses an address. The prefix length is ignored: a pod has a single address.
fn address(text: &str) -> Result<IpAddr, CniError> {
    let trimmed = text.trim();
    trimmed
        .parse::<IpNet>()
        .map(|net| net.addr())
        .or_else(|_| trimmed.parse())
        .map_err(|_| invalid("IP address", format_args!("{text:?}")))
}

fn unicast_mac(text: &str) -> Result<MacAddr, CniError> {
    match text.parse::<MacAddr>() {
        Ok(mac) if mac.octets()[0] & 1 == 0 && mac.octets() != [0; 6] => Ok(mac),
        _ => Err(invalid(
            "MAC address",
            format_args!("{text:?} is not a unicast MAC address such as 02:00:00:00:00:01"),
        )),
    }
}

fn port(number: u16) -> Result<NonZeroU16, CniError> {
    NonZeroU16::new(number).ok_or_else(|| CniError::new(code::CONFIG, "Invalid container port number: 0"))
}

fn port_mapping(raw: &RawPort) -> Result<PortMapping, CniError> {
    let protocol = Protocol::parse(Some(&raw.protocol.to_uppercase())).ok_or_else(|| {
        let reason = format_args!("{:?} is not tcp, udp or sctp", raw.protocol);
        invalid("protocol of a port mapping", reason)
    })?;

    Ok(PortMapping {
        host_port: port(raw.hostport)?,
        container_port: port(raw.containerport)?,
        protocol,
        host_ip: raw.hostip.map(HostIp::from),
    })
}

/// Validates a rate limit, with the error messages of the reference plugin.
fn rate(rate_bits: u64, burst_bits: u64) -> Result<Option<Rate>, CniError> {
    match (rate_bits, burst_bits) {
        (0, 0) => Ok(None),
        (0, _) => Err(CniError::new(
            code::CONFIG,
            "if burst is set, rate must also be set",
        )),
        (_, 0) => Err(CniError::new(
            code::CONFIG,
            "if rate is set, burst must also be set",
        )),
        _ => Ok(Some(Rate {
            rate_bits,
            burst_bits,
        })),
    }
}

/// Invalid labels are skipped: a container must not fail to start because of them.
fn annotated_labels(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let Some(labels) = annotations.get(ANNOTATION_LABELS) else {
        return BTreeMap::new();
    };

    labels
        .split(',')
        .filter_map(|pair| pair.trim().split_once('='))
        .map(|(key, value)| (key.trim().to_string(), value.trim().to_string()))
        .collect()
}

mod mac_text {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};
    use svcnet_model::types::MacAddr;

    #[expect(clippy::ref_option, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(mac: &Option<MacAddr>, to: S) -> Result<S::Ok, S::Error> {
        match mac {
            Some(mac) => to.collect_str(mac),
            None => to.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<MacAddr>, D::Error> {
        let text: Option<String> = Option::deserialize(from)?;
        text.map(|t| t.parse().map_err(D::Error::custom)).transpose()
    }
}

#[cfg(test)]
mod tests;
