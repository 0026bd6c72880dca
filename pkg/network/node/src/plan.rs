//! The writes that bring the Node into the desired state.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{Node, NodeStatus};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::wellknown::{ANNOTATION_HOST_PORTS, ANNOTATION_KUBELET_CERTIFICATE};

use crate::desired::{DesiredNode, is_managed_by_kubelet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    Register,
    /// Add or correct labels.
    Label(BTreeMap<String, String>),
    /// Annotate the ports in use; `None` removes the annotation.
    HostPorts(Option<String>),
    /// Annotate the hash of the kubelet's certificate.
    KubeletCertificate(String),
    /// Write the status; the listed parts are out of date.
    Status(Vec<StatusPart>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusPart {
    Addresses,
    Machine,
    Ready,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) ops: Vec<Operation>,
}

impl Operation {
    /// Whether other nodes need this operation to reach this node's pods.
    pub(crate) fn is_essential(&self) -> bool {
        match self {
            Self::Register => true,
            Self::Status(parts) => parts.contains(&StatusPart::Addresses),
            Self::Label(_) | Self::HostPorts(_) | Self::KubeletCertificate(_) => false,
        }
    }
}

impl StatusPart {
    fn as_str(self) -> &'static str {
        match self {
            Self::Addresses => "addresses",
            Self::Machine => "machine",
            Self::Ready => "ready",
        }
    }
}

impl Plan {
    /// Whether the plan only updates the ports in use, which change frequently.
    pub(crate) fn is_routine(&self) -> bool {
        self.ops.iter().all(|op| matches!(op, Operation::HostPorts(_)))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Register => f.write_str("register"),
            Self::Label(labels) => {
                let pairs: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
                write!(f, "label {}", pairs.join(","))
            }
            Self::HostPorts(ports) => write!(f, "annotate host ports {}", ports.as_deref().unwrap_or("none")),
            Self::KubeletCertificate(hash) => write!(f, "annotate the kubelet's certificate {hash}"),
            Self::Status(parts) => {
                let names: Vec<&str> = parts.iter().map(|part| part.as_str()).collect();
                write!(f, "write status {}", names.join(","))
            }
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ops: Vec<String> = self.ops.iter().map(ToString::to_string).collect();
        f.write_str(&ops.join("; "))
    }
}

pub(crate) fn plan(desired: &DesiredNode, observed: Option<&Node>) -> Plan {
    let Some(node) = observed else {
        return Plan {
            ops: vec![Operation::Register],
        };
    };

    let mut ops = Vec::new();
    if let Some(op) = host_ports(desired, node) {
        ops.push(op);
    }
    if is_managed_by_kubelet(node) {
        if let Some(op) = kubelet_certificate(desired, node) {
            ops.push(op);
        }
        return Plan { ops };
    }

    let labels = node.metadata.labels.as_ref();
    let mut missing = desired.labels.clone();
    missing.retain(|label, value| labels.and_then(|labels| labels.get(label)) != Some(value));
    if !missing.is_empty() {
        ops.push(Operation::Label(missing));
    }

    let empty = NodeStatus::default();
    let status = node.status.as_ref().unwrap_or(&empty);
    let mut outdated = Vec::new();
    if !has_addresses(desired, status) {
        outdated.push(StatusPart::Addresses);
    }
    if !has_machine(desired, status) {
        outdated.push(StatusPart::Machine);
    }
    if !has_readiness(desired, status) {
        outdated.push(StatusPart::Ready);
    }
    if !outdated.is_empty() {
        ops.push(Operation::Status(outdated));
    }

    Plan { ops }
}

fn host_ports(desired: &DesiredNode, node: &Node) -> Option<Operation> {
    let ports = desired.host_ports.as_deref()?;
    if ports == annotation(node, ANNOTATION_HOST_PORTS).unwrap_or_default() {
        None
    } else if ports.is_empty() {
        Some(Operation::HostPorts(None))
    } else {
        Some(Operation::HostPorts(Some(ports.to_string())))
    }
}

fn kubelet_certificate(desired: &DesiredNode, node: &Node) -> Option<Operation> {
    let hash = desired.kubelet_certificate.as_deref()?;
    if annotation(node, ANNOTATION_KUBELET_CERTIFICATE) == Some(hash) {
        return None;
    }
    Some(Operation::KubeletCertificate(hash.to_string()))
}

pub(crate) fn annotation<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn has_addresses(desired: &DesiredNode, status: &NodeStatus) -> bool {
    let observed = status
        .addresses
        .iter()
        .flatten()
        .map(|address| (address.type_.as_str(), &address.address));
    desired
        .addresses
        .iter()
        .map(|(type_, address)| (type_.as_str(), address))
        .eq(observed)
}

fn has_machine(desired: &DesiredNode, status: &NodeStatus) -> bool {
    let machine = &desired.machine;
    status.capacity.is_some()
        && status.node_info.as_ref().is_some_and(|info| {
            info.kernel_version == machine.kernel_version
                && info.os_image == machine.os_image
                && info.boot_id == machine.boot_id
                && info.kubelet_version == machine.kubelet_version()
        })
}

/// If a controller has set the condition to Unknown, it also restores the condition when the Lease is
/// renewed. If this role wrote it too, both could keep overwriting each other while renewals fail.
fn has_readiness(desired: &DesiredNode, status: &NodeStatus) -> bool {
    let ready = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Ready");
    ready.is_some_and(|condition| match ConditionStatus::from_name(&condition.status) {
        Some(ConditionStatus::True) => desired.fault.is_none(),
        Some(ConditionStatus::False) => desired.fault.is_some() && condition.message == desired.fault,
        Some(ConditionStatus::Unknown) => condition
            .reason
            .as_ref()
            .is_some_and(|reason| reason.starts_with("NodeStatus")),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::apply::{object, status};
    use crate::desired::{Machine, desired};

    fn desired_node() -> DesiredNode {
        let machine = Machine {
            kernel_version: "6.1".to_string(),
            ..Machine::default()
        };
        desired("n1", &["172.30.0.11".parse().unwrap()], &machine)
    }

    fn with_host_ports(ports: &str) -> DesiredNode {
        DesiredNode {
            host_ports: Some(ports.to_string()),
            ..desired_node()
        }
    }

    #[test]
    fn nothing_is_written_to_a_node_that_is_right() {
        let node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        assert_eq!(plan(&desired_node(), Some(&node)), Plan::default());
        assert_eq!(plan(&desired_node(), None).to_string(), "register");
    }

    #[test]
    fn foreign_fields_stay_and_ours_are_repaired() {
        let mut node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        node.metadata
            .labels
            .as_mut()
            .unwrap()
            .insert("zone".to_string(), "a".to_string());
        assert_eq!(plan(&desired_node(), Some(&node)), Plan::default());

        node.metadata.labels.as_mut().unwrap().remove("kubernetes.io/os");
        let moved = desired("n1", &["172.30.0.99".parse().unwrap()], &desired_node().machine);
        assert_eq!(
            plan(&moved, Some(&node)).to_string(),
            "label kubernetes.io/os=linux; write status addresses"
        );

        node.status = None;
        let all = plan(&desired_node(), Some(&node)).to_string();
        assert_eq!(
            all,
            "label kubernetes.io/os=linux; write status addresses,machine,ready"
        );
    }

    #[test]
    fn ports_in_use_are_annotated() {
        let mut node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        assert_eq!(plan(&with_host_ports(""), Some(&node)), Plan::default());
        assert_eq!(
            plan(&with_host_ports("30080"), Some(&node)).to_string(),
            "annotate host ports 30080"
        );

        node.metadata.annotations = Some([(ANNOTATION_HOST_PORTS.to_string(), "30080".to_string())].into());
        assert_eq!(plan(&with_host_ports("30080"), Some(&node)), Plan::default());
        assert_eq!(
            plan(&with_host_ports(""), Some(&node)).to_string(),
            "annotate host ports none"
        );

        // Unknown ports are not the same as none.
        assert_eq!(plan(&desired_node(), Some(&node)), Plan::default());
    }

    #[test]
    fn a_node_of_a_kubelet_only_gets_annotations() {
        let mut node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        let status = node.status.as_mut().unwrap();
        status.node_info.as_mut().unwrap().kubelet_version = "v1.34.3".to_string();
        status.addresses = None;
        status.conditions = None;
        node.metadata.labels = None;
        assert_eq!(plan(&desired_node(), Some(&node)), Plan::default());

        let ports = DesiredNode {
            host_ports: Some("10250".to_string()),
            ..desired_node()
        };
        assert_eq!(plan(&ports, Some(&node)).to_string(), "annotate host ports 10250");

        let certificate = DesiredNode {
            kubelet_certificate: Some("ab".to_string()),
            ..desired_node()
        };
        assert_eq!(
            plan(&certificate, Some(&node)).to_string(),
            "annotate the kubelet's certificate ab"
        );

        node.metadata.annotations =
            Some([(ANNOTATION_KUBELET_CERTIFICATE.to_string(), "ab".to_string())].into());
        assert_eq!(plan(&certificate, Some(&node)), Plan::default());
    }

    #[test]
    fn a_node_that_runs_pods_names_their_port() {
        let mut desired = desired_node();
        let mut node = object(&desired, Timestamp::UNIX_EPOCH);
        desired.machine.runs_pods = true;
        assert_eq!(plan(&desired, Some(&node)).to_string(), "write status machine");

        node.status = Some(status(&desired, Timestamp::UNIX_EPOCH));
        assert_eq!(plan(&desired, Some(&node)), Plan::default());
        assert!(svcnet_model::read::node::has_kubelet(&node));
        let endpoints = node.status.clone().unwrap().daemon_endpoints.unwrap();
        assert_eq!(endpoints.kubelet_endpoint.unwrap().port, 10250);
    }

    #[test]
    fn readiness_that_the_controller_took_is_left_to_it() {
        let mut node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        let condition = &mut node.status.as_mut().unwrap().conditions.as_mut().unwrap()[0];
        condition.status = "Unknown".to_string();
        condition.reason = Some("NodeStatusUnknown".to_string());
        assert_eq!(plan(&desired_node(), Some(&node)), Plan::default());

        node.status.as_mut().unwrap().conditions = None;
        assert_eq!(
            plan(&desired_node(), Some(&node)).to_string(),
            "write status ready"
        );
    }

    #[test]
    fn a_node_whose_packets_do_not_pass_is_not_ready() {
        let mut node = object(&desired_node(), Timestamp::UNIX_EPOCH);
        let faulty = DesiredNode {
            fault: Some("a firewall drops them".to_string()),
            ..desired_node()
        };
        assert_eq!(plan(&faulty, Some(&node)).to_string(), "write status ready");

        node.status = Some(status(&faulty, Timestamp::UNIX_EPOCH));
        assert_eq!(plan(&faulty, Some(&node)), Plan::default());
        assert_eq!(
            plan(&desired_node(), Some(&node)).to_string(),
            "write status ready"
        );
    }

    #[test]
    fn the_status_is_complete() {
        let status = serde_json::to_value(status(&desired_node(), Timestamp::UNIX_EPOCH)).unwrap();

        assert_eq!(status["addresses"][0]["type"], "InternalIP");
        assert_eq!(status["addresses"][0]["address"], "172.30.0.11");
        assert_eq!(status["addresses"][1]["type"], "Hostname");
        assert_eq!(status["conditions"][0]["reason"], "KubeletReady");
        assert_eq!(status["nodeInfo"]["kubeletVersion"], "v1.36.0+svcnet");
        assert_eq!(status["nodeInfo"]["kernelVersion"], "6.1");
    }
}
