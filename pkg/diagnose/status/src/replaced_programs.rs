//! Which program provides which function on each node of a cluster with kubelets, where svcnet may have
//! replaced only some programs.

use k8s_openapi::api::core::v1::Node;
use svcnet_api::flannel::Announcement;
use svcnet_api::read::{node, pod};
use svcnet_api::types::Pod;
use svcnet_api::wellknown::{ANNOTATION_ROLES, VERSION_SUFFIX};
use svcnet_text::table;

/// Programs that svcnet replaces and that run as pods: label, value, name.
const PODS: [(&str, &str, &str); 4] = [
    ("k8s-app", "kube-proxy", KUBE_PROXY),
    ("k8s-app", "kube-dns", COREDNS),
    // MetalLB's manifests, and its Helm chart.
    ("component", "speaker", METALLB),
    ("app.kubernetes.io/component", "speaker", METALLB),
];
const KUBE_PROXY: &str = "kube-proxy";
const COREDNS: &str = "CoreDNS";
const METALLB: &str = "MetalLB";

/// Empty for a cluster whose nodes svcnet registers: they run svcnet only.
pub(crate) fn table_of(nodes: &[Node], pods: &[Pod]) -> String {
    let pods: Vec<(&Pod, &str)> = pods
        .iter()
        .filter_map(|pod| Some((pod, program_of(pod)?)))
        .collect();
    // In a lab, svcnet runs the pods too.
    let is_own = |node: &Node| {
        node::system_info(node).is_some_and(|info| info.kubelet_version.contains(VERSION_SUFFIX))
    };
    let rows: Vec<_> = nodes
        .iter()
        .filter(|node| node::has_kubelet(node) && !is_own(node))
        .map(|node| row(node, &pods))
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    let head = ["NODE", "PROXY", "POD NETWORK", "DNS", "LOADBALANCER"].map(str::to_string);
    format!("\n{}", table(&[vec![head], rows].concat()))
}

fn row(node: &Node, pods: &[(&Pod, &str)]) -> [String; 5] {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let annotations = node.metadata.annotations.as_ref();
    let roles = annotations.and_then(|all| all.get(ANNOTATION_ROLES));
    let runs = |role: &str| roles.is_some_and(|roles| roles.split(',').any(|known| known == role));
    let has_pod = |program: &str, anywhere: bool| {
        pods.iter().any(|(pod, known)| {
            let is_here = anywhere || pod::node_name(pod) == Some(name);
            is_here && pod::phase(pod) == "Running" && *known == program
        })
    };
    let programs = |role: &str, other: Option<&str>| {
        let all: Vec<&str> = runs(role).then_some("svcnet").into_iter().chain(other).collect();
        if all.is_empty() {
            "-".to_string()
        } else {
            all.join(", ")
        }
    };
    let flannel = Announcement::of(node).is_some_and(|announced| announced.is_of_flannel(name));
    [
        name.to_string(),
        programs("proxy", has_pod(KUBE_PROXY, false).then_some(KUBE_PROXY)),
        programs("overlay", flannel.then_some("flannel")),
        // A node's own DNS server answers before CoreDNS, which serves all others from anywhere.
        programs("dns", (!runs("dns") && has_pod(COREDNS, true)).then_some(COREDNS)),
        programs("announcer", has_pod(METALLB, false).then_some(METALLB)),
    ]
}

fn program_of(pod: &Pod) -> Option<&'static str> {
    let labels = pod.metadata.labels.as_ref()?;
    let known = PODS
        .into_iter()
        .find(|(label, value, _)| labels.get(*label).is_some_and(|text| text == value));
    known.map(|(_, _, program)| program)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, version: &str, annotations: Value) -> Node {
        let node = json!({
            "metadata": { "name": name, "annotations": annotations },
            "status": { "nodeInfo": { "kubeletVersion": version } },
        });
        // The other fields of nodeInfo are required.
        let mut filled = serde_json::to_value(k8s_openapi::api::core::v1::NodeSystemInfo::default()).unwrap();
        filled["kubeletVersion"] = json!(version);
        let mut node = node;
        node["status"]["nodeInfo"] = filled;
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
        let mut changing = flannel.clone();
        changing["svcnet.io/roles"] = json!("proxy");
        let nodes = [
            node(
                "n1",
                "v1.34.3",
                json!({ "svcnet.io/roles": "overlay,policy,cni,proxy,dns,announcer" }),
            ),
            node("n2", "v1.34.3", changing),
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
        assert_eq!(table_of(&nodes, &pods), expected);
        let own = ["v1.33.0+svcnet", "v1.33.0+svcnet.lab"].map(|version| node("n1", version, json!({})));
        assert_eq!(table_of(&own, &[]), "");
    }
}
