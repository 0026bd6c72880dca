//! The DaemonSet that runs an agent on every node.

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetUpdateStrategy, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::{
    Container, EnvVar, HostPathVolumeSource, PodSpec, PodTemplateSpec, SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use svcnet_agent_api::POD_PORT;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_RUN_DIR};

use crate::meta::{INGRESS_SERVICE, NAMESPACE, labels, object_meta, selector};
use crate::pods::{config_volume, container, env_from_field, env_var, linux_node_selector, toleration};
use crate::role::Role;
use crate::settings::Settings;

pub(crate) const NAME: &str = "svcnet";
/// Where runtimes mount the network namespaces of pods.
const NETNS_DIRS: [&str; 2] = ["/run/netns", "/var/run/netns"];
/// The termination grace period: the default `--drain-timeout`, plus time to stop.
const TERMINATION_SECONDS: i64 = 330;
/// Both pods of a node are probed at the same port, so the old one can respond for the new one until that has
/// taken over.
const MIN_READY_SECONDS: i32 = 5;

pub(crate) fn daemon_set(settings: &Settings) -> DaemonSet {
    DaemonSet {
        metadata: object_meta(NAME, Some(NAMESPACE)),
        spec: Some(DaemonSetSpec {
            selector: selector(NAME),
            template: PodTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: Some(labels(NAME)),
                    ..ObjectMeta::default()
                }),
                spec: Some(pod(settings)),
            },
            // The new pod takes over the sockets of the old one, which therefore has to be running.
            update_strategy: Some(DaemonSetUpdateStrategy {
                type_: Some("RollingUpdate".to_string()),
                rolling_update: Some(RollingUpdateDaemonSet {
                    max_surge: Some(IntOrString::Int(1)),
                    max_unavailable: Some(IntOrString::Int(0)),
                }),
            }),
            min_ready_seconds: Some(MIN_READY_SECONDS),
            ..DaemonSetSpec::default()
        }),
        status: None,
    }
}

fn pod(settings: &Settings) -> PodSpec {
    let (volume, mount) = config_volume();
    let mut volumes = vec![volume];
    let mut mounts = vec![mount];
    for (name, path) in [("data", DEFAULT_DATA_DIR), ("run", DEFAULT_RUN_DIR)] {
        volumes.push(host_path_volume(name, path));
        mounts.push(volume_mount(name, path));
    }

    let mut init_containers = Vec::new();
    if settings.roles.has(Role::Cni) {
        let [netns, _] = NETNS_DIRS;
        volumes.extend([
            host_path_volume("netns", netns),
            host_path_volume("cni-conf", settings.cni.conf),
            host_path_volume("cni-bin", settings.cni.bin),
        ]);
        // Namespaces appear after the agent has started.
        mounts.extend(NETNS_DIRS.map(|path| VolumeMount {
            mount_propagation: Some("HostToContainer".to_string()),
            ..volume_mount("netns", path)
        }));
        mounts.push(volume_mount("cni-conf", settings.cni.conf));
        init_containers.push(install_cni_container(settings));
    }

    let agent = Container {
        // The agent also writes kernel parameters.
        security_context: Some(SecurityContext {
            privileged: Some(true),
            ..SecurityContext::default()
        }),
        volume_mounts: Some(mounts),
        ..container(settings, "agent", POD_PORT, environment(settings))
    };

    PodSpec {
        containers: vec![agent],
        // Use the host's resolver, because the agent itself serves the cluster DNS.
        dns_policy: Some("Default".to_string()),
        // A Service named svcnet would set SVCNET_PORT.
        enable_service_links: Some(false),
        host_network: Some(true),
        // Some runtimes name a network namespace by a process, as in /proc/PID/ns/net.
        host_pid: Some(true),
        init_containers: if init_containers.is_empty() {
            None
        } else {
            Some(init_containers)
        },
        node_selector: Some(linux_node_selector()),
        priority_class_name: Some("system-node-critical".to_string()),
        service_account_name: Some(NAME.to_string()),
        termination_grace_period_seconds: Some(TERMINATION_SECONDS),
        tolerations: Some(vec![toleration(None)]),
        volumes: Some(volumes),
        ..PodSpec::default()
    }
}

fn environment(settings: &Settings) -> Vec<EnvVar> {
    let is_dual_stack = settings.services.iter().count() > 1;
    let node_ip = if is_dual_stack {
        "status.hostIPs"
    } else {
        "status.hostIP"
    };
    let mut env = vec![
        // The addresses that the Node object lists, which other nodes use.
        env_from_field("SVCNET_NODE_IP", node_ip),
        env_var("SVCNET_CLUSTER_CIDR", &settings.pods),
        env_var("SVCNET_SERVICE_CLUSTER_IP_RANGE", &settings.services),
        env_var("SVCNET_CLUSTER_DNS", join(&settings.dns)),
        env_var("SVCNET_CLUSTER_DOMAIN", &settings.domain),
        env_var("SVCNET_TAKE_OVER", true),
    ];

    let disabled = settings.roles.disabled();
    if !disabled.is_empty() {
        env.push(env_var("SVCNET_DISABLE", disabled.join(",")));
    }
    if settings.roles.has(Role::Cni) {
        env.push(env_var("SVCNET_CNI_CONF_DIR", settings.cni.conf));
    }
    if settings.roles.has(Role::Ingress) {
        env.push(env_var("SVCNET_INGRESS", true));
        env.push(env_var(
            "SVCNET_PUBLISH_SERVICE",
            format!("{NAMESPACE}/{INGRESS_SERVICE}"),
        ));
    }

    env
}

fn join(items: &[impl ToString]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    items.join(",")
}

/// Installs the CNI plugin on the host before the agent configures the runtime to call it.
fn install_cni_container(settings: &Settings) -> Container {
    let args = ["cni", "install", settings.cni.bin];
    Container {
        name: "install-cni".to_string(),
        image: Some(settings.image.to_string()),
        image_pull_policy: Some("IfNotPresent".to_string()),
        args: Some(args.map(str::to_string).to_vec()),
        volume_mounts: Some(vec![volume_mount("cni-bin", settings.cni.bin)]),
        ..Container::default()
    }
}

fn host_path_volume(name: &str, path: &str) -> Volume {
    Volume {
        name: name.to_string(),
        host_path: Some(HostPathVolumeSource {
            path: path.to_string(),
            type_: Some("DirectoryOrCreate".to_string()),
        }),
        ..Volume::default()
    }
}

fn volume_mount(name: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: name.to_string(),
        mount_path: path.to_string(),
        ..VolumeMount::default()
    }
}
