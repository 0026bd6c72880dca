//! Builds the table of which program provides which function on each node. In a cluster with kubelets, svcnet
//! may have replaced only some programs.

use k8s_openapi::api::core::v1::Node;
use svcnet_model::flannel::Announcement;
use svcnet_model::read::{node, pod};
use svcnet_model::types::Pod;
use svcnet_model::wellknown::VERSION_SUFFIX;
use svcnet_text::table;

use crate::node_roles::has_role;

/// A label that identifies the pods of a program that svcnet replaces.
struct ProgramLabel {
    key: &'static str,
    value: &'static str,
    program: Program,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Program {
    KubeProxy,
    Flannel,
    CoreDns,
    MetalLb,
}

/// A pod of a program that svcnet replaces.
struct ProgramPod<'a> {
    pod: &'a Pod,
    program: Program,
}

const PROGRAM_LABELS: [ProgramLabel; 4] = [
    ProgramLabel {
        key: "k8s-app",
        value: "kube-proxy",
        program: Program::KubeProxy,
    },
    ProgramLabel {
        key: "k8s-app",
        value: "kube-dns",
        program: Program::CoreDns,
    },
    // MetalLB's manifests and its Helm chart use different labels.
    ProgramLabel {
        key: "component",
        value: "speaker",
        program: Program::MetalLb,
    },
    ProgramLabel {
        key: "app.kubernetes.io/component",
        value: "speaker",
        program: Program::MetalLb,
    },
];

impl Program {
    fn name(self) -> &'static str {
        match self {
            Self::KubeProxy => "kube-proxy",
            Self::Flannel => "flannel",
            Self::CoreDns => "CoreDNS",
            Self::MetalLb => "MetalLB",
        }
    }
}

/// Renders the table. It is empty if svcnet registers all nodes itself, because these run only svcnet.
pub(crate) fn provider_table(nodes: &[Node], pods: &[Pod]) -> String {
    let pods: Vec<ProgramPod<'_>> = pods.iter().filter_map(program_pod).collect();
    let rows: Vec<_> = nodes
        .iter()
        .filter(|node| node::has_kubelet(node) && !has_lab_kubelet(node))
        .map(|node| row(node, &pods))
        .collect();

    if rows.is_empty() {
        return String::new();
    }

    let header = ["NODE", "PROXY", "POD NETWORK", "DNS", "LOADBALANCER"].map(str::to_string);
    format!("\n{}", table(&[vec![header], rows].concat()))
}

/// Whether svcnet itself runs the node's pods, as it does in a lab.
fn has_lab_kubelet(node: &Node) -> bool {
    node::system_info(node).is_some_and(|info| info.kubelet_version.contains(VERSION_SUFFIX))
}

fn row(node: &Node, pods: &[ProgramPod<'_>]) -> [String; 5] {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let has_kube_proxy = running_pods(pods, Program::KubeProxy).any(|pod| pod::node_name(pod) == Some(name));
    let has_metallb = running_pods(pods, Program::MetalLb).any(|pod| pod::node_name(pod) == Some(name));
    let has_flannel = Announcement::of(node).is_some_and(|announced| announced.is_managed_by_flannel(name));
    // A node's own DNS server answers before CoreDNS, which serves all others from anywhere.
    let uses_coredns = !has_role(node, "dns") && running_pods(pods, Program::CoreDns).next().is_some();

    [
        name.to_string(),
        providers(node, "proxy", Program::KubeProxy, has_kube_proxy),
        providers(node, "overlay", Program::Flannel, has_flannel),
        providers(node, "dns", Program::CoreDns, uses_coredns),
        providers(node, "announcer", Program::MetalLb, has_metallb),
    ]
}

fn running_pods<'a>(pods: &[ProgramPod<'a>], program: Program) -> impl Iterator<Item = &'a Pod> {
    pods.iter()
        .filter(move |found| found.program == program && pod::phase(found.pod) == "Running")
        .map(|found| found.pod)
}

/// Lists which of svcnet and the `other` program provide a role's function on a node.
fn providers(node: &Node, role: &str, other: Program, has_other: bool) -> String {
    match (has_role(node, role), has_other) {
        (true, true) => format!("svcnet, {}", other.name()),
        (true, false) => "svcnet".to_string(),
        (false, true) => other.name().to_string(),
        (false, false) => "-".to_string(),
    }
}

fn program_pod(pod: &Pod) -> Option<ProgramPod<'_>> {
    let labels = pod.metadata.labels.as_ref()?;
    PROGRAM_LABELS
        .iter()
        .find(|label| labels.get(label.key).is_some_and(|value| value == label.value))
        .map(|label| ProgramPod {
            pod,
            program: label.program,
        })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeSystemInfo;
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, version: &str, annotations: Value) -> Node {
        let info = NodeSystemInfo {
            kubelet_version: version.to_string(),
            ..NodeSystemInfo::default()
        };
        let node = json!({
            "metadata": { "name": name, "annotations": annotations },
            "status": { "nodeInfo": info },
        });
        serde_json::from_value(node).unwrap()
    }

    fn pod(node: &str, label: &str, value: &str, phase: &str) -> Pod {
        let pod = json!({
            "metadata": { "labels": { label: value } },
            "spec": { "nodeName": node, "containers": [] },
            "status": { "phase": phase },
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn each_node_and_role_names_its_program() {
        let flannel = json!({
            "flannel.alpha.coreos.com/backend-data": r#"{"VNI":1,"VtepMAC":"c6:3e:32:b2:0a:7f"}"#,
            "flannel.alpha.coreos.com/backend-type": "vxlan",
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": "172.30.0.12",
        });
        let mut migrating = flannel.clone();
        migrating["svcnet.io/roles"] = json!("proxy");

        let nodes = [
            node(
                "n1",
                "v1.34.3",
                json!({ "svcnet.io/roles": "overlay,policy,cni,proxy,dns,announcer" }),
            ),
            node("n2", "v1.34.3", migrating),
            node("n3", "v1.34.3", flannel),
        ];

        let pods = [
            pod("n1", "k8s-app", "kube-dns", "Running"),
            pod("n1", "k8s-app", "kube-proxy", "Succeeded"),
            pod("n2", "k8s-app", "kube-proxy", "Running"),
            pod("n3", "k8s-app", "kube-proxy", "Running"),
            pod("n3", "component", "speaker", "Running"),
        ];

        let expected = "
NODE   PROXY                POD NETWORK   DNS       LOADBALANCER
n1     svcnet               svcnet        svcnet    svcnet
n2     svcnet, kube-proxy   flannel       CoreDNS   -
n3     kube-proxy           flannel       CoreDNS   MetalLB
";
        assert_eq!(provider_table(&nodes, &pods), expected);

        let own = ["v1.33.0+svcnet", "v1.33.0+svcnet.lab"].map(|version| node("n1", version, json!({})));
        assert_eq!(provider_table(&own, &[]), "");
    }
}
