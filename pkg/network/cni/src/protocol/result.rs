//! The result of ADD.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use svcnet_runtime::resolv_conf::ResolvConf;

use super::Version;
use super::config::or_default;

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct AddResult {
    /// The bridge, the node's end and the container's end of the link.
    #[serde(default)]
    pub interfaces: Vec<Interface>,
    #[serde(default)]
    pub ips: Vec<IpConfig>,
    #[serde(default)]
    pub routes: Vec<Route>,
    /// The settings for the container's `resolv.conf`.
    #[serde(default)]
    pub dns: Dns,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    pub name: String,
    #[serde(default)]
    pub mac: String,
    /// Reported since version 1.1.0.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// The interface's network namespace; `None` for the host's.
    #[serde(default)]
    pub sandbox: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct IpConfig {
    #[serde(default)]
    pub interface: Option<usize>,
    pub address: IpNet,
    #[serde(default)]
    pub gateway: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Route {
    pub dst: IpNet,
    #[serde(default)]
    pub gw: Option<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Dns {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Dns {
    /// The resolver settings of a pod: search its namespace first, then Services, then the cluster.
    pub fn of_pod(servers: &[IpAddr], namespace: &str, cluster_domain: &str) -> Self {
        if servers.is_empty() {
            return Self::default();
        }

        Self {
            nameservers: servers.iter().map(IpAddr::to_string).collect(),
            domain: None,
            search: vec![
                format!("{namespace}.svc.{cluster_domain}"),
                format!("svc.{cluster_domain}"),
                cluster_domain.to_string(),
            ],
            options: vec!["ndots:5".to_string()],
        }
    }

    /// Appends the host's search domains, as the kubelet does for `ClusterFirst`.
    #[must_use]
    pub fn with_search_of(mut self, host: &ResolvConf) -> Self {
        for domain in &host.search {
            if !self.search.contains(domain) {
                self.search.push(domain.clone());
            }
        }
        self
    }

    pub fn resolv_conf(&self) -> String {
        let mut text = String::new();
        if !self.search.is_empty() {
            text += &format!("search {}\n", self.search.join(" "));
        }
        for server in &self.nameservers {
            text += &format!("nameserver {server}\n");
        }
        if !self.options.is_empty() {
            text += &format!("options {}\n", self.options.join(" "));
        }

        text
    }
}

impl AddResult {
    /// The JSON of a version, appended to the result of the previous plugin in the chain.
    pub fn render(&self, version: Version, previous: Option<&Value>) -> Value {
        let PreviousResult {
            mut interfaces,
            mut ips,
            mut routes,
            mut dns,
        } = previous
            .and_then(|result| PreviousResult::deserialize(result).ok())
            .unwrap_or_default();

        let before = interfaces.len();
        interfaces.extend(self.interfaces.iter().map(|i| i.render(version)));
        ips.extend(self.ips.iter().map(|ip| ip.render(version, before)));
        routes.extend(self.routes.iter().map(Route::render));
        if self.dns != Dns::default() {
            dns = json!(self.dns);
        }

        json!({
            "cniVersion": version.as_str(),
            "interfaces": interfaces,
            "ips": ips,
            "routes": routes,
            "dns": dns,
        })
    }
}

/// The result of the previous plugin. Its entries are passed on with the fields that svcnet does not know.
#[derive(Deserialize)]
#[serde(default)]
struct PreviousResult {
    #[serde(deserialize_with = "or_default")]
    interfaces: Vec<Value>,
    #[serde(deserialize_with = "or_default")]
    ips: Vec<Value>,
    #[serde(deserialize_with = "or_default")]
    routes: Vec<Value>,
    dns: Value,
}

impl Default for PreviousResult {
    fn default() -> Self {
        Self {
            interfaces: Vec::new(),
            ips: Vec::new(),
            routes: Vec::new(),
            dns: json!(Dns::default()),
        }
    }
}

/// An [`Interface`] with the fields of one version.
#[derive(Serialize)]
struct VersionedInterface<'a> {
    name: &'a str,
    mac: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    sandbox: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mtu: Option<u32>,
}

impl Interface {
    fn render(&self, version: Version) -> Value {
        let interface = VersionedInterface {
            name: &self.name,
            mac: &self.mac,
            sandbox: self.sandbox.as_deref(),
            mtu: if version >= Version::V1_1_0 {
                self.mtu
            } else {
                None
            },
        };
        json!(interface)
    }
}

/// An [`IpConfig`] with the fields of one version.
#[derive(Serialize)]
struct VersionedIpConfig {
    address: IpNet,
    #[serde(skip_serializing_if = "Option::is_none")]
    interface: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    #[serde(rename = "version", skip_serializing_if = "Option::is_none")]
    family: Option<&'static str>,
}

impl IpConfig {
    fn render(&self, version: Version, interfaces_before: usize) -> Value {
        let family = if self.address.addr().is_ipv4() { "4" } else { "6" };
        let config = VersionedIpConfig {
            address: self.address,
            interface: self.interface.map(|index| interfaces_before + index),
            gateway: self.gateway,
            family: if version < Version::V1_0_0 {
                Some(family)
            } else {
                None
            },
        };
        json!(config)
    }
}

impl Route {
    fn render(&self) -> Value {
        let dst = self.dst.to_string();
        match self.gw {
            Some(gw) => json!({ "dst": dst, "gw": gw }),
            None => json!({ "dst": dst }),
        }
    }
}
