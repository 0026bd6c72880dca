//! The desired Node of this machine.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Taint};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_model::wellknown::{self, CONDITION_POD_NETWORK, VERSION_SUFFIX};

/// The kubelet version that `kubectl get nodes` shows.
const KUBELET_VERSION: &str = concat!("v", svcnet_model::kubernetes_version!(), ".0+svcnet");
/// The version reported where the agent runs pods. Schedulers and controllers treat it as a kubelet's
/// ([`wellknown::is_kubelet`]).
const KUBELET_VERSION_LAB: &str = concat!("v", svcnet_model::kubernetes_version!(), ".0+svcnet.lab");

/// The machine as `Node.status.nodeInfo` describes it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Machine {
    /// For example `6.1.0-18-amd64`.
    pub kernel_version: String,
    /// For example `Debian GNU/Linux 12 (bookworm)`.
    pub os_image: String,
    /// The architecture under its Go name: `amd64`, `arm64`.
    pub architecture: String,
    /// The content of `/etc/machine-id`.
    pub machine_id: String,
    pub boot_id: String,
    pub cpus: usize,
    pub memory_kib: u64,
    /// Whether the agent runs the node's pods, as in a lab.
    pub runs_pods: bool,
}

/// The fields of a Node that this role owns; others belong to users and controllers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredNode {
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The annotation that lists ports in use; `None` before they are known.
    pub(crate) host_ports: Option<String>,
    /// The hash of the serving certificate of the host's kubelet, once it is known.
    pub(crate) kubelet_certificate: Option<String>,
    /// The pod CIDRs to request when the Node is registered.
    pub(crate) pod_networks: Vec<IpNet>,
    /// The taints with which the Node is registered. A node may not change them later.
    pub(crate) taints: Vec<Taint>,
    /// Type and address, in order.
    pub(crate) addresses: Vec<(AddressType, String)>,
    pub(crate) machine: Machine,
    /// Why this node's pods have no network, according to the agent's probes or because another node has the
    /// same address. The node is then not ready.
    pub(crate) fault: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressType {
    InternalIp,
    Hostname,
}

impl AddressType {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::InternalIp => "InternalIP",
            Self::Hostname => "Hostname",
        }
    }
}

impl DesiredNode {
    pub(crate) fn internal_ips(&self) -> Vec<IpAddr> {
        self.addresses
            .iter()
            .filter(|(type_, _)| *type_ == AddressType::InternalIp)
            .filter_map(|(_, address)| address.parse().ok())
            .collect()
    }
}

pub(crate) fn desired(name: &str, addresses: &[IpAddr], machine: &Machine) -> DesiredNode {
    let internal = addresses
        .iter()
        .map(|address| (AddressType::InternalIp, address.to_string()));
    let labels = [
        ("kubernetes.io/hostname", name),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", &machine.architecture),
    ];

    DesiredNode {
        name: name.to_string(),
        labels: labels
            .map(|(label, value)| (label.to_string(), value.to_string()))
            .into(),
        host_ports: None,
        kubelet_certificate: None,
        pod_networks: Vec::new(),
        taints: Vec::new(),
        addresses: internal
            .chain([(AddressType::Hostname, name.to_string())])
            .collect(),
        machine: machine.clone(),
        fault: None,
    }
}

/// The message of the Node's condition `PodNetworkReady` while that is false.
pub(crate) fn fault(node: &Node) -> Option<String> {
    let network = node::condition(node, CONDITION_POD_NETWORK)?;
    if !ConditionStatus::False.matches(&network.status) {
        return None;
    }
    Some(network.message.clone().unwrap_or_default())
}

/// Whether a kubelet manages the Node, and not this agent.
pub(crate) fn is_managed_by_kubelet(node: &Node) -> bool {
    let version = node::system_info(node).map(|info| info.kubelet_version.as_str());
    version.is_some_and(|version| wellknown::is_kubelet(version) && !version.contains(VERSION_SUFFIX))
}

impl Machine {
    /// The machine that this process runs on. Unreadable fields stay empty: they are only informative.
    pub fn this() -> Self {
        Self {
            kernel_version: read_trimmed("/proc/sys/kernel/osrelease"),
            os_image: pretty_name(&read_trimmed("/etc/os-release")).unwrap_or_else(|| "Linux".to_string()),
            architecture: go_architecture(std::env::consts::ARCH).to_string(),
            machine_id: read_trimmed("/etc/machine-id"),
            boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_kib: memory_kib(&read_trimmed("/proc/meminfo")).unwrap_or_default(),
            runs_pods: false,
        }
    }

    pub(crate) fn kubelet_version(&self) -> &'static str {
        if self.runs_pods {
            KUBELET_VERSION_LAB
        } else {
            KUBELET_VERSION
        }
    }
}

fn read_trimmed(path: &str) -> String {
    std::fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_string()
}

fn memory_kib(meminfo: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    value.trim().strip_suffix(" kB")?.parse().ok()
}

fn pretty_name(os_release: &str) -> Option<String> {
    let value = os_release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    Some(value.trim_matches(['"', '\'']).to_string())
}

fn go_architecture(architecture: &str) -> &str {
    match architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_described() {
        let machine = Machine::this();
        assert!(!machine.kernel_version.is_empty());
        assert!(!machine.architecture.is_empty());
        assert!(machine.cpus > 0);
        assert!(machine.memory_kib > 0);

        assert_eq!(
            pretty_name("ID=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n").as_deref(),
            Some("Debian GNU/Linux 12")
        );
        assert_eq!(pretty_name(""), None);
        assert_eq!(
            memory_kib("MemTotal:       24689876 kB\nMemFree: 1 kB"),
            Some(24_689_876)
        );
    }

    #[test]
    fn addresses_come_in_the_given_order_and_the_name_last() {
        let ips = ["172.30.0.11".parse().unwrap(), "fd00::11".parse().unwrap()];
        let node = desired("n1", &ips, &Machine::default());

        assert_eq!(
            node.addresses,
            [
                (AddressType::InternalIp, "172.30.0.11".to_string()),
                (AddressType::InternalIp, "fd00::11".to_string()),
                (AddressType::Hostname, "n1".to_string()),
            ]
        );
    }
}
