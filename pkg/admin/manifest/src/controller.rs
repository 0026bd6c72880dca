//! The Deployment that assigns LoadBalancer addresses.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, DeploymentStrategy};
use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EmptyDirVolumeSource, PodSpec, PodTemplateSpec, SecurityContext,
    Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_api::wellknown::DEFAULT_DATA_DIR;

use crate::meta::{NAMESPACE, labels, object_meta, selector};
use crate::pods::{config_volume, container, env_var, linux_node_selector, toleration};
use crate::settings::Settings;

pub(crate) const NAME: &str = "svcnet-controller";
/// kube-controller-manager uses the default port, 10257.
const PORT: u16 = 10262;
/// The user of images that need no privileges.
const USER: i64 = 65532;

pub(crate) fn deployment(settings: &Settings) -> Deployment {
    Deployment {
        metadata: object_meta(NAME, Some(NAMESPACE)),
        spec: Some(DeploymentSpec {
            replicas: Some(1),
            selector: selector(NAME),
            // A new pod could not listen while the old one still runs.
            strategy: Some(DeploymentStrategy {
                type_: Some("Recreate".to_string()),
                ..DeploymentStrategy::default()
            }),
            template: PodTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: Some(labels(NAME)),
                    ..ObjectMeta::default()
                }),
                spec: Some(pod(settings)),
            },
            ..DeploymentSpec::default()
        }),
        status: None,
    }
}

fn pod(settings: &Settings) -> PodSpec {
    let (volume, mount) = config_volume();
    let data = Volume {
        name: "data".to_string(),
        empty_dir: Some(EmptyDirVolumeSource::default()),
        ..Volume::default()
    };
    let data_mount = VolumeMount {
        name: "data".to_string(),
        mount_path: DEFAULT_DATA_DIR.to_string(),
        ..VolumeMount::default()
    };

    let port = ContainerPort {
        name: Some("health".to_string()),
        container_port: PORT.into(),
        // Keeps replicas on different nodes.
        host_port: Some(PORT.into()),
        ..ContainerPort::default()
    };

    let controller = Container {
        ports: Some(vec![port]),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            capabilities: Some(Capabilities {
                drop: Some(vec!["ALL".to_string()]),
                ..Capabilities::default()
            }),
            read_only_root_filesystem: Some(true),
            run_as_non_root: Some(true),
            run_as_user: Some(USER),
            ..SecurityContext::default()
        }),
        volume_mounts: Some(vec![mount, data_mount]),
        ..container(
            settings,
            "controller",
            PORT,
            vec![env_var("SVCNET_ONLY", "loadbalancer")],
        )
    };

    let taints = [
        "node-role.kubernetes.io/control-plane",
        "node.kubernetes.io/not-ready",
    ];
    PodSpec {
        containers: vec![controller],
        dns_policy: Some("Default".to_string()),
        enable_service_links: Some(false),
        // Works before the pod network does, and reaches the API server like the agents.
        host_network: Some(true),
        node_selector: Some(linux_node_selector()),
        priority_class_name: Some("system-cluster-critical".to_string()),
        service_account_name: Some(NAME.to_string()),
        tolerations: Some(taints.map(|key| toleration(Some(key))).to_vec()),
        volumes: Some(vec![volume, data]),
        ..PodSpec::default()
    }
}
