//! Removes the fields of watched objects that no role reads, as soon as an object is decoded. They may
//! contain passwords, and take up most of the memory.

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use svcnet_model::address_annotations;
use svcnet_model::types::Pod;
use svcnet_model::types::pod::{ContainerStatus, Waiting};

/// The domains of annotations that roles read.
const ANNOTATION_DOMAINS: [&str; 6] = [
    "svcnet.io",
    "cert-manager.io",
    "kubernetes.io",
    "metallb.io",
    "metallb.universe.tf",
    "flannel.alpha.coreos.com",
];
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Trims the metadata of any kind. Other annotations are kept, because controllers write whole Endpoints and
/// EndpointSlices.
pub(crate) fn metadata(meta: &mut ObjectMeta) {
    meta.managed_fields = None;
    if let Some(annotations) = &mut meta.annotations {
        annotations.remove(LAST_APPLIED);
    }
}

/// Also removes the annotations that no role reads. Only for kinds that svcnet never writes as a whole.
pub(crate) fn annotated(object: &mut impl Metadata<Ty = ObjectMeta>) {
    annotations(object.metadata_mut());
}

pub(crate) fn annotations(meta: &mut ObjectMeta) {
    if let Some(annotations) = &mut meta.annotations {
        annotations.retain(|name, _| is_used_annotation(name) || address_annotations::is_known(name));
    }
    meta.annotations.take_if(|annotations| annotations.is_empty());
}

/// Whether an annotation belongs to one of [`ANNOTATION_DOMAINS`], or to a subdomain.
fn is_used_annotation(annotation: &str) -> bool {
    let domain = annotation.split_once('/').map_or("", |(domain, _)| domain);
    ANNOTATION_DOMAINS
        .iter()
        .filter_map(|known| domain.strip_suffix(known))
        .any(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
}

/// A kubelet lists its images in the status.
pub(crate) fn node(node: &mut Node) {
    annotated(node);
    if let Some(status) = &mut node.status {
        status.images = None;
    }
}

/// The part of the affinity that a scheduled pod keeps.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ScheduledAffinity {
    pod_anti_affinity: RequiredTerms,
}

#[derive(Serialize, Deserialize)]
struct RequiredTerms {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    terms: Value,
}

/// Once a pod is scheduled, the scheduler reads only its required anti-affinity.
pub(crate) fn pod(pod: &mut Pod) {
    annotated(pod);

    if let Some(spec) = &mut pod.spec {
        if let Some(volumes) = &mut spec.volumes {
            volumes.retain(|volume| volume.persistent_volume_claim.is_some());
        }
        spec.volumes.take_if(|volumes| volumes.is_empty());
    }

    if let Some(spec) = &mut pod.spec
        && spec.node_name.as_ref().is_some_and(|node| !node.is_empty())
    {
        spec.affinity = spec.affinity.take().and_then(|affinity| {
            let kept = ScheduledAffinity::deserialize(&affinity).ok()?;
            Some(json!(kept))
        });
        spec.node_selector = None;
        spec.scheduler_name = None;
        spec.scheduling_gates = None;
        spec.topology_spread_constraints = None;
    }

    if let Some(status) = &mut pod.status {
        for container_status in status.init_container_statuses.iter_mut().flatten() {
            container(container_status);
        }
        for container_status in status.container_statuses.iter_mut().flatten() {
            container(container_status);
        }
    }
}

/// Workload controllers read whether a container waits and how it terminated, but no reason or message.
fn container(container: &mut ContainerStatus) {
    container.image = None;
    container.last_state = None;
    if let Some(state) = &mut container.state {
        if let Some(waiting) = &mut state.waiting {
            *waiting = Waiting::default();
        }
        if let Some(terminated) = &mut state.terminated {
            terminated.reason = None;
            terminated.message = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use svcnet_model::read;
    use svcnet_model::types::Pod;

    use super::*;

    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

    #[test]
    fn pods_keep_the_fields_that_roles_read_and_no_secrets() {
        let expected = json!({
            "metadata": {
                "name": "web",
                "namespace": "default",
                "uid": "u",
                "labels": {"app": "web"},
                "annotations": {"svcnet.io/aliases": "db", "kubernetes.io/config.hash": "h"},
            },
            "spec": {
                "nodeName": "n1",
                "hostname": "web",
                "subdomain": "site",
                "hostNetwork": false,
                "tolerations": [{
                    "key": "node.kubernetes.io/unreachable",
                    "operator": "Exists",
                    "tolerationSeconds": 20,
                }],
                "containers": [{
                    "name": "web",
                    "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}],
                }],
                "initContainers": [{
                    "name": "side",
                    "restartPolicy": "Always",
                    "ports": [{"containerPort": 81}],
                }],
            },
            "status": {
                "phase": "Running",
                "hostIP": "192.0.2.1",
                "podIP": "10.244.1.2",
                "podIPs": [{"ip": "10.244.1.2"}],
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{
                    "name": "web",
                    "restartCount": 1,
                    "state": {"terminated": {"exitCode": 1}},
                }],
            },
        });

        let mut full = expected.clone();
        let container = &mut full["status"]["containerStatuses"][0];
        container["image"] = json!("web:1");
        container["lastState"] = json!({"terminated": {"exitCode": 2, "message": "secret"}});
        container["state"]["terminated"]["message"] = json!("secret");
        container["state"]["terminated"]["reason"] = json!("Error");

        full["metadata"]["annotations"]["example.com/config"] = json!("secret");
        full["metadata"]["annotations"]["notsvcnet.io/config"] = json!("secret");

        full["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": "/secret"}}]);
        for containers in ["containers", "initContainers"] {
            full["spec"][containers][0]["env"] = json!([{"name": "PASSWORD", "value": "secret"}]);
            full["spec"][containers][0]["args"] = json!(["--password=secret"]);
            full["spec"][containers][0]["command"] = json!(["secret"]);
        }

        full["spec"]["schedulerName"] = json!("default-scheduler");
        full["spec"]["nodeSelector"] = json!({"disk": "ssd"});
        full["spec"]["affinity"] = json!({"nodeAffinity": {REQUIRED: {}}});
        full["status"]["message"] = json!("secret");

        let mut trimmed: Pod = serde_json::from_value(full).unwrap();
        pod(&mut trimmed);
        assert_eq!(serde_json::to_value(&trimmed).unwrap(), expected);
    }

    #[test]
    fn pods_keep_the_claims_of_ephemeral_volumes_and_whether_containers_wait() {
        let template = json!({"metadata": {"annotations": {"a": "secret"}}, "spec": {}});
        let waiting = json!({"waiting": {"reason": "ContainerCreating", "message": "secret"}});
        let object = json!({
            "metadata": {"name": "web", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"volumes": [
                {"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}},
                {"name": "v", "persistentVolumeClaim": {"claimName": "data"}},
            ]},
            "status": {"containerStatuses": [{"name": "web", "state": waiting}]},
        });
        let mut trimmed: Pod = serde_json::from_value(object).unwrap();
        pod(&mut trimmed);

        let journaled = serde_json::to_string(&trimmed).unwrap();
        assert!(!journaled.contains("secret"), "{journaled}");

        let restored: Pod = serde_json::from_str(&journaled).unwrap();
        assert!(read::pod::claims(&restored).eq(["data"]));
        assert!(read::pod::ephemeral_claims(&restored).eq(["web-scratch"]));
        assert!(read::pod::is_terminated(&restored));
    }

    #[test]
    fn pods_keep_which_others_they_avoid() {
        let anti_affinity = json!({"podAntiAffinity": {REQUIRED: [{"topologyKey": "zone"}]}});
        let mut affinity = anti_affinity.clone();
        affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] = json!([]);
        affinity["podAffinity"] = json!({REQUIRED: []});
        let object = json!({"spec": {"nodeName": "n1", "affinity": affinity}});

        let mut trimmed: Pod = serde_json::from_value(object).unwrap();
        pod(&mut trimmed);
        assert_eq!(trimmed.spec.unwrap().affinity, Some(anti_affinity));
    }

    #[test]
    fn pods_without_a_node_keep_what_the_scheduler_reads() {
        let unscheduled = json!({
            "metadata": {"name": "web"},
            "spec": {
                "containers": [{"name": "web"}],
                "nodeSelector": {"disk": "ssd"},
                "schedulerName": "default-scheduler",
                "schedulingGates": [{"name": "later"}],
            },
        });

        let mut trimmed: Pod = serde_json::from_value(unscheduled.clone()).unwrap();
        pod(&mut trimmed);
        assert_eq!(serde_json::to_value(&trimmed).unwrap(), unscheduled);
    }

    #[test]
    fn services_keep_annotations_of_known_domains() {
        let names = [
            "io.cilium/lb-ipam-sharing-key",
            "kube-vip.io/loadbalancerIPs",
            "lbipam.cilium.io/ips",
            "metallb.io/address-pool",
            "service.kubernetes.io/topology-mode",
            "example.com/a",
            "plain",
        ];
        let annotations: Value = names.iter().map(|name| (name.to_string(), json!("x"))).collect();
        let object = json!({"metadata": {"name": "a", "annotations": annotations}});
        let mut service: Service = serde_json::from_value(object).unwrap();

        annotated(&mut service);
        let kept: Vec<String> = service.metadata.annotations.unwrap().into_keys().collect();
        assert_eq!(kept, names[..5]);
    }
}
