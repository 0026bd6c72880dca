//! The DaemonSet that runs an agent on every node.

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetUpdateStrategy, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::{
    Container, EnvVar, HostPathVolumeSource, PodSpec, PodTemplateSpec, SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use svcnet_agent_api::POD_PORT;
use svcnet_api::wellknown::{DEFAULT_DATA_DIR, DEFAULT_RUN_DIR};

use crate::meta::{INGRESS_SERVICE, NAMESPACE, labels, named, selector};
use crate::pods::{config, container, field, on_linux, tolerates, variable};
use crate::role::Role;
use crate::settings::Settings;

pub(crate) const NAME: &str = "svcnet";
/// Where runtimes mount the network namespaces of pods.
const NETNS_DIRS: [&str; 2] = ["/run/netns", "/var/run/netns"];
/// The termination grace period: the default `--drain-timeout`, plus time to stop.
const TERMINATION_SECONDS: i64 = 330;
/// Both pods of a node are probed at the same port, so the old one can answer for the new one until that has
/// taken over.
const MIN_READY_SECONDS: i32 = 5;

pub(crate) fn daemon_set(settings: &Settings) -> DaemonSet {
    DaemonSet {
        metadata: named(NAME, Some(NAMESPACE)),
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
    let (volume, mount) = config();
    let mut volumes = vec![volume];
    let mut mounts = vec![mount];
    for (name, path) in [("data", DEFAULT_DATA_DIR), ("run", DEFAULT_RUN_DIR)] {
        volumes.push(directory(name, path));
        mounts.push(mounted(name, path));
    }

    let mut init = Vec::new();
    if settings.roles.has(Role::Cni) {
        let [netns, _] = NETNS_DIRS;
        volumes.extend([
            directory("netns", netns),
            directory("cni-conf", settings.cni.conf),
            directory("cni-bin", settings.cni.bin),
        ]);
        // Namespaces appear after the agent has started.
        mounts.extend(NETNS_DIRS.map(|path| VolumeMount {
            mount_propagation: Some("HostToContainer".to_string()),
            ..mounted("netns", path)
        }));
        mounts.push(mounted("cni-conf", settings.cni.conf));
        init.push(plugin(settings));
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
        init_containers: if init.is_empty() { None } else { Some(init) },
        node_selector: Some(on_linux()),
        priority_class_name: Some("system-node-critical".to_string()),
        service_account_name: Some(NAME.to_string()),
        termination_grace_period_seconds: Some(TERMINATION_SECONDS),
        tolerations: Some(vec![tolerates(None)]),
        volumes: Some(volumes),
        ..PodSpec::default()
    }
}

fn environment(settings: &Settings) -> Vec<EnvVar> {
    let is_dual = settings.services.iter().count() > 1;
    let node_ip = if is_dual {
        "status.hostIPs"
    } else {
        "status.hostIP"
    };
    let mut env = vec![
        // The addresses that the Node object lists, which other nodes use.
        field("SVCNET_NODE_IP", node_ip),
        variable("SVCNET_CLUSTER_CIDR", &settings.pods),
        variable("SVCNET_SERVICE_CLUSTER_IP_RANGE", &settings.services),
        variable("SVCNET_CLUSTER_DNS", join(&settings.dns)),
        variable("SVCNET_CLUSTER_DOMAIN", &settings.domain),
        variable("SVCNET_TAKE_OVER", true),
    ];

    let disabled = settings.roles.disabled();
    if !disabled.is_empty() {
        env.push(variable("SVCNET_DISABLE", disabled.join(",")));
    }
    if settings.roles.has(Role::Cni) {
        env.push(variable("SVCNET_CNI_CONF_DIR", settings.cni.conf));
    }
    if settings.roles.has(Role::Ingress) {
        env.push(variable("SVCNET_INGRESS", true));
        env.push(variable(
            "SVCNET_PUBLISH_SERVICE",
            format!("{NAMESPACE}/{}", INGRESS_SERVICE),
        ));
    }

    env
}

fn join(all: &[impl ToString]) -> String {
    let all: Vec<String> = all.iter().map(ToString::to_string).collect();
    all.join(",")
}

/// Installs the CNI plugin on the host before the agent configures the runtime to call it.
fn plugin(settings: &Settings) -> Container {
    let args = ["cni", "install", settings.cni.bin];
    Container {
        name: "install-cni".to_string(),
        image: Some(settings.image.to_string()),
        image_pull_policy: Some("IfNotPresent".to_string()),
        args: Some(args.map(str::to_string).to_vec()),
        volume_mounts: Some(vec![mounted("cni-bin", settings.cni.bin)]),
        ..Container::default()
    }
}

fn directory(name: &str, path: &str) -> Volume {
    Volume {
        name: name.to_string(),
        host_path: Some(HostPathVolumeSource {
            path: path.to_string(),
            type_: Some("DirectoryOrCreate".to_string()),
        }),
        ..Volume::default()
    }
}

fn mounted(name: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: name.to_string(),
        mount_path: path.to_string(),
        ..VolumeMount::default()
    }
}
