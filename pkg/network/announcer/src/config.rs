//! The announcer's configuration and its defaults.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

/// UDP port of heartbeats, the same as for MetalLB's speakers.
pub const DEFAULT_HEARTBEAT_PORT: u16 = svcnet_model::wellknown::HEARTBEAT_PORT;
/// Interval of heartbeats to each peer.
pub const DEFAULT_INTERVAL: Duration = Duration::from_millis(200);
/// A peer without heartbeats for this time is down. Three heartbeats may be lost, and clients still wait for
/// less than a second.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(700);

/// Links that are excluded unless the configuration lists them: links of container runtimes, virtual machines
/// and other container networks (MetalLB's default list), and svcnet's own.
pub const DEFAULT_EXCLUDED: [&str; 15] = [
    "svcnet*",
    "docker*",
    "cbr*",
    "dummy*",
    "virbr*",
    "lxc*",
    "veth*",
    "cali*",
    "tunl*",
    "flannel*",
    "kube-ipvs*",
    "cni*",
    "podman*",
    "nodelocaldns*",
    "cilium*",
];

#[derive(Debug, Clone)]
pub struct Config {
    /// This node's addresses. Heartbeats use the first one. If empty, the addresses of the Node object are
    /// used.
    pub node_ips: Vec<IpAddr>,
    /// UDP port of the heartbeats, the same on all nodes.
    pub heartbeat_port: u16,
    pub interval: Duration,
    pub timeout: Duration,
    /// Links to announce on. If empty, all suitable links.
    pub interfaces: Vec<LinkPattern>,
    pub excluded_interfaces: Vec<LinkPattern>,
    /// Announce Services of this `loadBalancerClass`, instead of those without one.
    pub load_balancer_class: Option<String>,
    /// Probe whether an address is in use before claiming it.
    pub probe: bool,
    /// An operator's key to authenticate heartbeats, the same on all nodes. If empty, the API server's key is
    /// used. Without either, a heartbeat must come from an address of its claimed sender.
    pub key: Vec<u8>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_ips: Vec::new(),
            heartbeat_port: DEFAULT_HEARTBEAT_PORT,
            interval: DEFAULT_INTERVAL,
            timeout: DEFAULT_TIMEOUT,
            interfaces: Vec::new(),
            excluded_interfaces: DEFAULT_EXCLUDED.map(|p| LinkPattern(p.to_string())).into(),
            load_balancer_class: None,
            probe: true,
            key: Vec::new(),
        }
    }
}

/// The name of a link, or a prefix followed by `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkPattern(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is neither a link name nor a prefix followed by '*'")]
pub struct PatternError(String);

impl LinkPattern {
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => self.0 == name,
        }
    }
}

impl FromStr for LinkPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let name = text.strip_suffix('*').unwrap_or(text);
        // 15 bytes: IFNAMSIZ without its terminator.
        let is_valid = !text.is_empty() && name.len() <= 15 && !name.contains(['*', '/', ' ']);
        if is_valid {
            Ok(Self(text.to_string()))
        } else {
            Err(PatternError(text.to_string()))
        }
    }
}

impl fmt::Display for LinkPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> LinkPattern {
        text.parse::<LinkPattern>().unwrap()
    }

    #[test]
    fn patterns_match_names_and_prefixes() {
        assert!(pattern("eth0").matches("eth0"));
        assert!(!pattern("eth0").matches("eth01"));
        assert!(pattern("veth*").matches("veth12ab"));
        assert!(pattern("*").matches("x"));
        assert!(!pattern("veth*").matches("eth0"));
        for invalid in ["", "a*b", "et h0", "a-name-that-is-too-long"] {
            assert!(invalid.parse::<LinkPattern>().is_err(), "{invalid}");
        }
    }

    fn is_excluded(name: &str) -> bool {
        Config::default()
            .excluded_interfaces
            .iter()
            .any(|pattern| pattern.matches(name))
    }

    #[test]
    fn the_default_exclusions_parse() {
        for text in DEFAULT_EXCLUDED {
            assert_eq!(text.parse::<LinkPattern>().unwrap().to_string(), text);
        }

        assert!(is_excluded("svcnet0"));
        assert!(is_excluded("svcnet.1"));
        assert!(is_excluded("kube-ipvs0"));
        assert!(!is_excluded("eth0"));
        assert!(!is_excluded("br0"));
        assert!(!is_excluded("bond0"));
    }
}
