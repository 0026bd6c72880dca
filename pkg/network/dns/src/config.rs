//! Configuration of the DNS server.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnet::IpNet;
use svcnet_model::types::IfName;

use crate::ConfigError;
use crate::handover::Handover;
use crate::name::Name;

#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster zone, `cluster.local`.
    pub cluster_domain: Name,
    /// The cluster DNS addresses, at most one per family. The server adds them to [`Config::bind_interface`].
    pub addresses: Vec<IpAddr>,
    /// Port on [`Config::addresses`].
    pub port: u16,
    /// Additional addresses to listen on, which the host must already have.
    pub extra_listen: Vec<SocketAddr>,
    /// Resolvers for names outside the cluster; `None` uses the ones in [`Config::resolv_conf`].
    pub upstreams: Option<Vec<SocketAddr>>,
    pub resolv_conf: PathBuf,
    /// TTL of the cluster's records, in seconds.
    pub ttl: u32,
    /// The link for the cluster DNS addresses; `None` if something else adds them to the host.
    pub bind_interface: Option<IfName>,
    pub pods: PodRecords,
    /// UDP threads per address; `None` means one per core, at most four.
    pub threads: Option<usize>,
    /// Networks whose hosts may send queries, in addition to this host, its containers and the cluster's
    /// nodes. `None` allows all.
    pub clients: Option<Vec<IpNet>>,
    /// The maximum number of queries that wait for upstreams. Further ones are refused.
    pub concurrent_max: usize,
    /// Passes the sockets to the next process. If `None`, they are closed on shutdown.
    pub handover: Option<Handover>,
}

/// Whether names like `10-244-1-2.NAMESPACE.pod.ZONE` exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodRecords {
    Disabled,
    /// The name exists if the namespace has a pod with that address.
    Verified,
    /// The name exists for any address, as in kubeadm's CoreDNS (`pods insecure`).
    Insecure,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster_domain: Name::from_lower_wire(b"\x07cluster\x05local\x00".to_vec()),
            addresses: vec![IpAddr::from([10, 96, 0, 10])],
            port: 53,
            extra_listen: Vec::new(),
            upstreams: None,
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            ttl: 30,
            bind_interface: "lo".parse().ok(),
            pods: PodRecords::Insecure,
            threads: None,
            clients: None,
            concurrent_max: 1000,
            handover: None,
        }
    }
}

impl Config {
    /// Validates the configuration, and reports all errors together.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let mut errors = Vec::new();
        if self.cluster_domain == Name::root() {
            errors.push("cluster domain: cannot be the root zone".to_string());
        }
        if self.addresses.is_empty() && self.extra_listen.is_empty() {
            errors.push("addresses: no address to listen on".to_string());
        }

        for address in &self.addresses {
            if address.is_unspecified() || address.is_multicast() {
                errors.push(format!("addresses: {address} cannot be a cluster DNS address"));
            }
        }

        if self.upstreams.iter().flatten().count() > UPSTREAMS_MAX {
            errors.push(format!("upstreams: more than {UPSTREAMS_MAX}"));
        }

        if errors.is_empty() {
            Ok(())
        } else {
            Err(ConfigError(errors.join("; ")))
        }
    }

    /// All socket addresses to listen on.
    pub(crate) fn listen(&self) -> Vec<SocketAddr> {
        let cluster = self.addresses.iter().map(|&ip| SocketAddr::new(ip, self.port));
        cluster.chain(self.extra_listen.iter().copied()).collect()
    }
}

pub(crate) const UPSTREAMS_MAX: usize = 15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_errors_are_reported_together() {
        let config = Config {
            cluster_domain: Name::root(),
            addresses: vec!["0.0.0.0".parse().unwrap()],
            ..Config::default()
        };

        let error = config.check().unwrap_err().to_string();
        assert!(error.contains("cluster domain"), "{error}");
        assert!(error.contains("0.0.0.0"), "{error}");

        Config::default().check().unwrap();
    }
}
