//! Warnings about single fields: a table with one row for each field.
//!
//! The warnings about addresses and networks are Kubernetes' own. The other rows list the fields that svcnet
//! stores and does not act on; `coverage.txt` points to the code for all others.

use serde_json::Value;
use svcnet_api::ingress_class::{CONTROLLER_ENTRANCE, CONTROLLER_NGINX, CONTROLLER_SVCNET};
use svcnet_api::read::volume::BUILT_IN_PROVISIONER;
use svcnet_api::{Fields as _, Kind};

use super::row::{Row, Rule, Subject, is_empty};
use super::scheduling;
use crate::Subresource;

const NO_ELECTIONS: &str = "svcnet does not coordinate leader elections; this field has no effect";
const NO_METRICS: &str =
    "svcnet does not scale by metrics; this field needs the autoscaler of kube-controller-manager";
const NO_PREFERENCES: &str =
    "svcnet's scheduler ignores this preference: make it a requirement, or run kube-scheduler";
const UNKNOWN_POLICY: &str = "an unknown policy has no effect: use Honor or Ignore";
const NOT_ATTACHED: &str =
    "svcnet attaches only CSI volumes, so by default no kubelet mounts this one: use a CSI driver";
const PLAIN_DIRECTORIES: &str = "the provisioner svcnet.io/local-path ignores this field";
const NO_TLS_OPTIONS: &str = "svcnet does not support TLS options";
pub(super) const REMOVED_IN_1_16: &str = "deprecated in v1.11, non-functional in v1.16+";
pub(super) const REMOVED_IN_1_22: &str = "deprecated in v1.16, non-functional in v1.22+";
pub(super) const REMOVED_IN_1_25: &str = "deprecated in v1.22, non-functional in v1.25+";
pub(super) const REMOVED_IN_1_26: &str = "deprecated in v1.25, non-functional in v1.26+";
pub(super) const REMOVED_IN_1_31: &str = "deprecated in v1.28, non-functional in v1.31+";

pub(super) static ROWS: &[Row] = &[
    Row::new(
        "BGPPeer",
        "spec.bfdProfile",
        Rule::NoEffect("svcnet has no BFD: use a short holdTime to detect failures quickly"),
    ),
    Row::new(
        "BGPPeer",
        "spec.disableMP",
        Rule::NoEffect("deprecated: only dualStackAddressFamily decides the address families"),
    ),
    Row::new(
        "BGPPeer",
        "spec.ebgpMultiHop",
        Rule::NoEffectIf(
            |_, value| *value == false,
            "false has no effect, as sessions can always cross routers: remove the field",
        ),
    ),
    Row::new("Service", "spec.clusterIPs[]", Rule::Address),
    Row::new("Service", "spec.externalIPs[]", Rule::Address),
    Row::new("Service", "spec.loadBalancerIP", Rule::Address),
    Row::new("Service", "spec.loadBalancerSourceRanges[]", Rule::Network),
    Row::new("Service", "status.loadBalancer.ingress[]", Rule::EntryAddress),
    Row::new("Endpoints", "subsets[].addresses[].ip", Rule::Address),
    Row::new("Endpoints", "subsets[].notReadyAddresses[].ip", Rule::Address),
    Row::new("EndpointSlice", "endpoints[].addresses[]", Rule::Address),
    Row::new(
        "EndpointSlice",
        "endpoints[].deprecatedTopology",
        Rule::NoEffect(
            "this field has no effect in discovery.k8s.io/v1; use \"nodeName\" and \"zone\" instead",
        ),
    ),
    Row::new(
        "NetworkPolicy",
        "spec.ingress[].from[].ipBlock.cidr",
        Rule::Network,
    ),
    Row::new(
        "NetworkPolicy",
        "spec.ingress[].from[].ipBlock.except[]",
        Rule::Network,
    ),
    Row::new("NetworkPolicy", "spec.egress[].to[].ipBlock.cidr", Rule::Network),
    Row::new(
        "NetworkPolicy",
        "spec.egress[].to[].ipBlock.except[]",
        Rule::Network,
    ),
    Row::new(
        "Node",
        "spec.configSource",
        Rule::NoEffect("the feature is removed"),
    ),
    Row::new(
        "Node",
        "spec.externalID",
        Rule::NoEffect("this field is deprecated, and is unused by Kubernetes"),
    ),
    Row::new("Node", "spec.podCIDRs[]", Rule::Network),
    Row::new(
        "Pod",
        "spec.volumes[].photonPersistentDisk",
        Rule::NoEffect(REMOVED_IN_1_16),
    ),
    Row::new(
        "Pod",
        "spec.volumes[].gitRepo",
        Rule::NoEffect("deprecated in v1.11, and disabled by default in v1.33+"),
    ),
    Row::new("Pod", "spec.volumes[].scaleIO", Rule::NoEffect(REMOVED_IN_1_22)),
    Row::new("Pod", "spec.volumes[].flocker", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].storageos", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].quobyte", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].glusterfs", Rule::NoEffect(REMOVED_IN_1_26)),
    Row::new("Pod", "spec.volumes[].cephfs", Rule::NoEffect(REMOVED_IN_1_31)),
    Row::new("Pod", "spec.volumes[].rbd", Rule::NoEffect(REMOVED_IN_1_31)),
    Row::new(
        "Pod",
        "spec.resourceClaims",
        Rule::NoEffect(
            "svcnet has no Dynamic Resource Allocation, so a kubelet does not start the pod: use a device \
             plugin",
        ),
    ),
    Row::new(
        "Pod",
        "spec.volumes[].awsElasticBlockStore",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new("Pod", "spec.volumes[].azureDisk", Rule::NoEffect(NOT_ATTACHED)),
    Row::new("Pod", "spec.volumes[].cinder", Rule::NoEffect(NOT_ATTACHED)),
    Row::new("Pod", "spec.volumes[].fc", Rule::NoEffect(NOT_ATTACHED)),
    Row::new(
        "Pod",
        "spec.volumes[].gcePersistentDisk",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new("Pod", "spec.volumes[].iscsi", Rule::NoEffect(NOT_ATTACHED)),
    Row::new(
        "Pod",
        "spec.volumes[].vsphereVolume",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new(
        "Pod",
        "spec.volumes[].projected.sources[].clusterTrustBundle",
        Rule::NoEffect("svcnet does not serve ClusterTrustBundles: use a ConfigMap"),
    ),
    Row::new(
        "Pod",
        "spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[]",
        Rule::NeedsKubeScheduler(scheduling::ignores_affinity, NO_PREFERENCES),
    ),
    Row::new(
        "Pod",
        "spec.affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[]",
        Rule::NeedsKubeScheduler(scheduling::ignores_affinity, NO_PREFERENCES),
    ),
    Row::new(
        "Pod",
        "spec.affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[]",
        Rule::NeedsKubeScheduler(scheduling::ignores_anti_affinity, NO_PREFERENCES),
    ),
    Row::new(
        "Pod",
        "spec.topologySpreadConstraints[]",
        Rule::NeedsKubeScheduler(scheduling::ignores_spread, NO_PREFERENCES),
    ),
    Row::new(
        "Pod",
        "spec.topologySpreadConstraints[].nodeAffinityPolicy",
        Rule::NoEffectIf(scheduling::is_unknown_policy, UNKNOWN_POLICY),
    ),
    Row::new(
        "Pod",
        "spec.topologySpreadConstraints[].nodeTaintsPolicy",
        Rule::NoEffectIf(scheduling::is_unknown_policy, UNKNOWN_POLICY),
    ),
    Row::new(
        "Pod",
        "spec.volumes[].ephemeral.volumeClaimTemplate.spec.storageClassName",
        Rule::NoEffectIf(
            is_empty_in_workload,
            "in a workload, svcnet treats an empty name as the default class: name a class",
        ),
    ),
    Row::new("Pod", "spec.dnsConfig.nameservers[]", Rule::Address),
    Row::new("Pod", "spec.hostAliases[].ip", Rule::Address),
    Row::new("Pod", "status.podIPs[].ip", Rule::Address),
    Row::new("Pod", "status.hostIPs[].ip", Rule::Address),
    Row::new(
        "PriorityClass",
        "value",
        Rule::NeedsKubeScheduler(
            scheduling::ignores_priority,
            "svcnet's scheduler does not preempt or order pods by priority: run kube-scheduler for that",
        ),
    ),
    Row::new(
        "PersistentVolume",
        "spec.awsElasticBlockStore",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new("PersistentVolume", "spec.azureDisk", Rule::NoEffect(NOT_ATTACHED)),
    Row::new("PersistentVolume", "spec.cinder", Rule::NoEffect(NOT_ATTACHED)),
    Row::new("PersistentVolume", "spec.fc", Rule::NoEffect(NOT_ATTACHED)),
    Row::new(
        "PersistentVolume",
        "spec.gcePersistentDisk",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new("PersistentVolume", "spec.iscsi", Rule::NoEffect(NOT_ATTACHED)),
    Row::new(
        "PersistentVolume",
        "spec.vsphereVolume",
        Rule::NoEffect(NOT_ATTACHED),
    ),
    Row::new(
        "PersistentVolume",
        "spec.flocker",
        Rule::NoEffect(REMOVED_IN_1_25),
    ),
    Row::new(
        "PersistentVolume",
        "spec.quobyte",
        Rule::NoEffect(REMOVED_IN_1_25),
    ),
    Row::new(
        "StorageClass",
        "mountOptions",
        Rule::NoEffectIf(is_for_built_in_provisioner, PLAIN_DIRECTORIES),
    ),
    Row::new(
        "StorageClass",
        "parameters",
        Rule::NoEffectIf(is_for_built_in_provisioner, PLAIN_DIRECTORIES),
    ),
    Row::new(
        "IngressClass",
        "spec.parameters",
        Rule::NoEffectIf(
            is_for_built_in_ingress,
            "the built-in ingress has no class parameters",
        ),
    ),
    Row::new("Lease", "spec.strategy", Rule::NoEffect(NO_ELECTIONS)),
    Row::new("Lease", "spec.preferredHolder", Rule::NoEffect(NO_ELECTIONS)),
    Row::new(
        "HorizontalPodAutoscaler",
        "spec.metrics",
        Rule::NoEffect(NO_METRICS),
    ),
    Row::new(
        "HorizontalPodAutoscaler",
        "spec.behavior",
        Rule::NoEffect(NO_METRICS),
    ),
    Row::new(
        "GatewayClass",
        "spec.parametersRef",
        Rule::NoEffect("svcnet does not support Gateway parameters"),
    ),
    Row::new(
        "ListenerSet",
        "spec.listeners[].tls.options",
        Rule::NoEffect(NO_TLS_OPTIONS),
    ),
    Row::new(
        "Gateway",
        "spec.listeners[].tls.options",
        Rule::NoEffect(NO_TLS_OPTIONS),
    ),
    Row::new("BackendTLSPolicy", "spec.options", Rule::NoEffect(NO_TLS_OPTIONS)),
];

/// The rows for a write of an object or subresource. A write of the object leaves its status alone.
pub(super) fn rows(kind: &Kind, subresource: &Subresource) -> impl Iterator<Item = &'static Row> {
    let is_status_write = *subresource == Subresource::Status;
    let applies = is_status_write || subresource.is_none();
    ROWS.iter()
        .filter(move |row| applies && row.is_in_status() == is_status_write && row.applies_to(kind))
}

/// The paths that the rows about a status read, each up to its first list.
pub(super) fn status_paths() -> impl Iterator<Item = &'static str> {
    ROWS.iter()
        .filter(|row| row.is_in_status())
        .filter_map(|row| row.path.split("[]").next())
}

/// Controllers remove empty strings from templates. Keeping one would replace the pods of stored workloads.
fn is_empty_in_workload(pod: Subject<'_>, value: &Value) -> bool {
    value.as_str() == Some("") && !matches!(pod.kind.kind, "Pod" | "PodTemplate")
}

fn is_for_built_in_provisioner(class: Subject<'_>, value: &Value) -> bool {
    !is_empty(value) && class.object.text("provisioner") == BUILT_IN_PROVISIONER
}

fn is_for_built_in_ingress(class: Subject<'_>, value: &Value) -> bool {
    let controller = class.object["spec"].text("controller");
    !is_empty(value) && [CONTROLLER_ENTRANCE, CONTROLLER_NGINX, CONTROLLER_SVCNET].contains(&controller)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry;

    use super::*;

    fn warnings_of(version: &str, kind: &str, object: &Value) -> Vec<String> {
        let kind = registry::by_kind(version, kind).unwrap();
        rows(kind, &Subresource::None)
            .flat_map(|row| row.warnings(kind, || None, object))
            .collect()
    }

    fn flocker_volume(name: &str) -> Value {
        json!({"name": name, "flocker": {"datasetName": name}})
    }

    #[test]
    fn fields_without_effect_get_one_line_each() {
        let pod = json!({"spec": {"volumes": [flocker_volume("a"), flocker_volume("b")]}});
        assert_eq!(
            warnings_of("v1", "Pod", &pod),
            [format!("spec.volumes[0].flocker: {REMOVED_IN_1_25}")]
        );

        let lease = json!({"spec": {"strategy": "OldestEmulationVersion", "holderIdentity": "a"}});
        assert_eq!(
            warnings_of("coordination.k8s.io/v1", "Lease", &lease),
            [format!("spec.strategy: {NO_ELECTIONS}")]
        );
    }

    #[test]
    fn classes_get_warnings_only_if_svcnet_implements_them() {
        let mut class =
            json!({"provisioner": BUILT_IN_PROVISIONER, "parameters": {"a": "b"}, "mountOptions": []});
        assert_eq!(
            warnings_of("storage.k8s.io/v1", "StorageClass", &class),
            [format!("parameters: {PLAIN_DIRECTORIES}")]
        );
        class["provisioner"] = json!("csi.example.com");
        assert!(warnings_of("storage.k8s.io/v1", "StorageClass", &class).is_empty());

        for (controller, count) in [(CONTROLLER_NGINX, 1), ("example.com/ingress", 0)] {
            let class = json!({"spec": {"controller": controller, "parameters": {"name": "a"}}});
            assert_eq!(
                warnings_of("networking.k8s.io/v1", "IngressClass", &class).len(),
                count
            );
        }
    }

    #[test]
    fn an_empty_class_name_gets_a_warning_only_in_workloads() {
        for (name, count) in [("", 1), ("fast", 0)] {
            let claim = json!({"spec": {"storageClassName": name}});
            let pod = json!({"spec": {"volumes": [{"ephemeral": {"volumeClaimTemplate": claim}}]}});
            let job = json!({"spec": {"template": pod}});

            assert!(warnings_of("v1", "Pod", &pod).is_empty());
            assert_eq!(warnings_of("batch/v1", "Job", &job).len(), count);
        }
    }

    #[test]
    fn defaults_get_no_warning() {
        let node =
            json!({"spec": {"unschedulable": false, "taints": [], "externalID": "", "configSource": null}});
        assert!(warnings_of("v1", "Node", &node).is_empty());
    }
}
