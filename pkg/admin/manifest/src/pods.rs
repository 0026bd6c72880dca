//! The common parts of the agent's and the controller's pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapVolumeSource, Container, EnvVar, EnvVarSource, HTTPGetAction, ObjectFieldSelector,
    Probe, ResourceRequirements, Toleration, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;
use serde_json::{Value, json};
use svcnet_runtime::servers;

use crate::meta::{NAMESPACE, object_meta};
use crate::settings::Settings;

/// The ConfigMap with [`KUBECONFIG`].
const CONFIG: &str = "svcnet";
/// Where all svcnet commands look for their kubeconfig.
const CONFIG_DIR: &str = "/etc/svcnet";
const KUBECONFIG: &str = "kubeconfig.yaml";
/// Where a kubelet mounts the token and the CA certificate of a pod's service account.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// A cluster in a kubeconfig.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    #[serde(flatten)]
    servers: Value,
    certificate_authority: String,
}

/// The kubeconfig of all pods. They cannot use the API address in their environment, because it is a
/// ClusterIP, which svcnet itself implements.
pub(crate) fn config_map(settings: &Settings) -> Result<ConfigMap, serde_saphyr::ser::Error> {
    let urls: Vec<String> = settings.servers.iter().map(ToString::to_string).collect();
    let cluster = Cluster {
        servers: servers::fields(&urls),
        certificate_authority: format!("{ACCOUNT_DIR}/ca.crt"),
    };

    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "cluster",
        "clusters": [{"name": "cluster", "cluster": cluster}],
        "contexts": [{
            "name": "cluster",
            "context": {"cluster": "cluster", "user": "account"},
        }],
        "users": [{
            "name": "account",
            "user": {"tokenFile": format!("{ACCOUNT_DIR}/token")},
        }],
    });

    let yaml = serde_saphyr::to_string(&kubeconfig)?;
    Ok(ConfigMap {
        metadata: object_meta(CONFIG, Some(NAMESPACE)),
        data: Some([(KUBECONFIG.to_string(), yaml)].into()),
        ..ConfigMap::default()
    })
}

/// The volume with the kubeconfig, and its mount.
pub(crate) fn config_volume() -> (Volume, VolumeMount) {
    let volume = Volume {
        name: "config".to_string(),
        config_map: Some(ConfigMapVolumeSource {
            name: CONFIG.to_string(),
            ..ConfigMapVolumeSource::default()
        }),
        ..Volume::default()
    };
    let mount = VolumeMount {
        name: "config".to_string(),
        mount_path: CONFIG_DIR.to_string(),
        read_only: Some(true),
        ..VolumeMount::default()
    };
    (volume, mount)
}

/// A container that runs a svcnet role. Its settings are environment variables, so that commands run with
/// `kubectl exec` inherit them.
pub(crate) fn container(settings: &Settings, role: &str, port: u16, extra_env: Vec<EnvVar>) -> Container {
    let mut env = vec![
        env_from_field("SVCNET_NODE_NAME", "spec.nodeName"),
        env_var("SVCNET_KUBECONFIG", format!("{CONFIG_DIR}/{KUBECONFIG}")),
        env_var("SVCNET_METRICS_BIND_ADDRESS", format!("127.0.0.1:{port}")),
    ];
    env.extend(extra_env);

    let requests = BTreeMap::from([
        ("cpu".to_string(), Quantity("20m".to_string())),
        ("memory".to_string(), Quantity("32Mi".to_string())),
    ]);
    Container {
        name: role.to_string(),
        image: Some(settings.image.to_string()),
        // Otherwise kubelets would pull an image again that was loaded from a file.
        image_pull_policy: Some("IfNotPresent".to_string()),
        args: Some(vec![role.to_string()]),
        env: Some(env),
        liveness_probe: Some(probe("/livez", port)),
        readiness_probe: Some(probe("/readyz", port)),
        resources: Some(ResourceRequirements {
            requests: Some(requests),
            ..ResourceRequirements::default()
        }),
        ..Container::default()
    }
}

/// Roles serve health on loopback, which kubelets share with pods on the host's network.
fn probe(path: &str, port: u16) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            host: Some("127.0.0.1".to_string()),
            path: Some(path.to_string()),
            port: IntOrString::Int(port.into()),
            ..HTTPGetAction::default()
        }),
        ..Probe::default()
    }
}

pub(crate) fn env_var(name: &str, value: impl ToString) -> EnvVar {
    EnvVar {
        name: name.to_string(),
        value: Some(value.to_string()),
        ..EnvVar::default()
    }
}

/// A variable with the value of a field of the pod.
pub(crate) fn env_from_field(name: &str, path: &str) -> EnvVar {
    let source = ObjectFieldSelector {
        field_path: path.to_string(),
        ..ObjectFieldSelector::default()
    };
    EnvVar {
        name: name.to_string(),
        value_from: Some(EnvVarSource {
            field_ref: Some(source),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }
}

/// Tolerates a taint; without a key, any taint.
pub(crate) fn toleration(key: Option<&str>) -> Toleration {
    Toleration {
        key: key.map(str::to_string),
        operator: Some("Exists".to_string()),
        ..Toleration::default()
    }
}

pub(crate) fn linux_node_selector() -> BTreeMap<String, String> {
    [("kubernetes.io/os".to_string(), "linux".to_string())].into()
}
