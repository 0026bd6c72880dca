//! A pod as the API describes it, reduced to what a kubelet carries out.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;
use svcnet_api::types::ObjectKey;
use svcnet_runtime::WholeObject;

/// What Kubernetes gives containers to end, in seconds.
const GRACE_DEFAULT: u64 = 30;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PodView {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    /// How many seconds its containers have to end, once the pod is being deleted.
    pub(crate) deletion: Option<u64>,
    pub(crate) spec: PodSpec,
    pub(crate) observed: ObservedStatus,
}

/// What the status says that this node has not written, or wrote before it lost its own records.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObservedStatus {
    pub(crate) phase: String,
    pub(crate) conditions: Vec<ObservedCondition>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ObservedCondition {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) status: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) active_deadline_seconds: Option<i64>,
    pub(crate) containers: Vec<Container>,
    pub(crate) dns_config: DnsConfig,
    pub(crate) dns_policy: String,
    pub(crate) enable_service_links: Option<bool>,
    pub(crate) ephemeral_containers: Vec<Container>,
    pub(crate) host_aliases: Vec<HostAlias>,
    pub(crate) host_network: bool,
    #[serde(rename = "hostPID")]
    pub(crate) host_pid: bool,
    pub(crate) hostname: String,
    pub(crate) init_containers: Vec<Container>,
    pub(crate) node_name: String,
    pub(crate) readiness_gates: Vec<ReadinessGate>,
    pub(crate) restart_policy: RestartPolicy,
    pub(crate) security_context: SecurityContext,
    pub(crate) service_account_name: String,
    #[serde(rename = "setHostnameAsFQDN")]
    pub(crate) set_hostname_as_fqdn: bool,
    pub(crate) share_process_namespace: bool,
    pub(crate) subdomain: String,
    pub(crate) termination_grace_period_seconds: Option<i64>,
    pub(crate) volumes: Vec<Volume>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum RestartPolicy {
    #[default]
    Always,
    OnFailure,
    Never,
}

/// When a container runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerKind {
    /// One after another, before the others.
    Init,
    /// An init container that goes on beside the others.
    Sidecar,
    Main,
    /// Added by `kubectl debug`.
    Ephemeral,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) args: Vec<String>,
    pub(crate) command: Vec<String>,
    pub(crate) env: Vec<EnvVar>,
    pub(crate) env_from: Vec<EnvFrom>,
    pub(crate) image: String,
    pub(crate) image_pull_policy: String,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) liveness_probe: Option<Probe>,
    pub(crate) name: String,
    pub(crate) ports: Vec<Port>,
    pub(crate) readiness_probe: Option<Probe>,
    pub(crate) resources: Resources,
    pub(crate) restart_policy: String,
    pub(crate) security_context: SecurityContext,
    pub(crate) startup_probe: Option<Probe>,
    pub(crate) stdin: bool,
    pub(crate) stdin_once: bool,
    /// Only of ephemeral containers.
    pub(crate) target_container_name: String,
    pub(crate) termination_message_path: String,
    pub(crate) termination_message_policy: String,
    pub(crate) tty: bool,
    pub(crate) volume_mounts: Vec<VolumeMount>,
    pub(crate) working_dir: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EnvVar {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) value_from: Option<ValueFrom>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ValueFrom {
    pub(crate) config_map_key_ref: Option<KeyRef>,
    pub(crate) field_ref: Option<FieldRef>,
    pub(crate) resource_field_ref: Option<ResourceFieldRef>,
    pub(crate) secret_key_ref: Option<KeyRef>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct KeyRef {
    pub(crate) key: String,
    pub(crate) name: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FieldRef {
    pub(crate) field_path: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ResourceFieldRef {
    pub(crate) container_name: String,
    pub(crate) divisor: Value,
    pub(crate) resource: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EnvFrom {
    pub(crate) config_map_ref: Option<ObjectRef>,
    pub(crate) prefix: String,
    pub(crate) secret_ref: Option<ObjectRef>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ObjectRef {
    pub(crate) name: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Lifecycle {
    pub(crate) post_start: Option<Handler>,
    pub(crate) pre_stop: Option<Handler>,
    pub(crate) stop_signal: String,
}

/// What a hook or a probe does.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Handler {
    pub(crate) exec: Option<Exec>,
    pub(crate) grpc: Option<Grpc>,
    pub(crate) http_get: Option<HttpGet>,
    pub(crate) sleep: Option<Sleep>,
    pub(crate) tcp_socket: Option<TcpSocket>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Exec {
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Grpc {
    pub(crate) port: u16,
    pub(crate) service: String,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HttpGet {
    #[serde(default)]
    pub(crate) host: String,
    #[serde(default)]
    pub(crate) http_headers: Vec<HttpHeader>,
    #[serde(default)]
    pub(crate) path: String,
    pub(crate) port: IntOrString,
    #[serde(default)]
    pub(crate) scheme: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct HttpHeader {
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Sleep {
    pub(crate) seconds: u64,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(crate) struct TcpSocket {
    #[serde(default)]
    pub(crate) host: String,
    pub(crate) port: IntOrString,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Probe {
    #[serde(flatten)]
    pub(crate) handler: Handler,
    pub(crate) failure_threshold: u32,
    pub(crate) initial_delay_seconds: u32,
    pub(crate) period_seconds: u32,
    pub(crate) success_threshold: u32,
    pub(crate) termination_grace_period_seconds: Option<u64>,
    pub(crate) timeout_seconds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

/// As the API server sets them.
impl Default for Probe {
    fn default() -> Self {
        Self {
            handler: Handler::default(),
            failure_threshold: 3,
            initial_delay_seconds: 0,
            period_seconds: 10,
            success_threshold: 1,
            termination_grace_period_seconds: None,
            timeout_seconds: 1,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Port {
    pub(crate) container_port: u16,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: String,
    pub(crate) host_port: u16,
    pub(crate) name: String,
    pub(crate) protocol: String,
}

/// Quantities by the name of the resource.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub(crate) limits: BTreeMap<String, Value>,
    pub(crate) requests: BTreeMap<String, Value>,
}

/// Of a pod or of a container, which takes precedence.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecurityContext {
    pub(crate) fs_group: Option<u32>,
    pub(crate) read_only_root_filesystem: bool,
    pub(crate) run_as_group: Option<u32>,
    pub(crate) run_as_non_root: Option<bool>,
    pub(crate) run_as_user: Option<u32>,
    pub(crate) supplemental_groups: Vec<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeMount {
    pub(crate) mount_path: String,
    pub(crate) name: String,
    pub(crate) read_only: bool,
    pub(crate) sub_path: String,
    pub(crate) sub_path_expr: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Volume {
    pub(crate) config_map: Option<ObjectFiles>,
    #[serde(rename = "downwardAPI")]
    pub(crate) downward_api: Option<DownwardApi>,
    pub(crate) empty_dir: Option<Value>,
    pub(crate) host_path: Option<HostPath>,
    pub(crate) name: String,
    pub(crate) persistent_volume_claim: Option<ClaimVolume>,
    pub(crate) projected: Option<Projected>,
    pub(crate) secret: Option<ObjectFiles>,
}

/// Files from a ConfigMap or a Secret.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectFiles {
    pub(crate) default_mode: Option<u32>,
    /// Empty for all keys.
    pub(crate) items: Vec<KeyToPath>,
    #[serde(alias = "secretName")]
    pub(crate) name: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct KeyToPath {
    pub(crate) key: String,
    pub(crate) mode: Option<u32>,
    pub(crate) path: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DownwardApi {
    pub(crate) default_mode: Option<u32>,
    pub(crate) items: Vec<DownwardFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DownwardFile {
    pub(crate) field_ref: Option<FieldRef>,
    pub(crate) mode: Option<u32>,
    pub(crate) path: String,
    pub(crate) resource_field_ref: Option<ResourceFieldRef>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct HostPath {
    pub(crate) path: String,
    #[serde(rename = "type")]
    pub(crate) type_: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimVolume {
    pub(crate) claim_name: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Projected {
    pub(crate) default_mode: Option<u32>,
    pub(crate) sources: Vec<Projection>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Projection {
    pub(crate) config_map: Option<ObjectFiles>,
    #[serde(rename = "downwardAPI")]
    pub(crate) downward_api: Option<DownwardApi>,
    pub(crate) secret: Option<ObjectFiles>,
    pub(crate) service_account_token: Option<TokenFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TokenFile {
    pub(crate) audience: String,
    pub(crate) expiration_seconds: i64,
    pub(crate) path: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct DnsConfig {
    pub(crate) nameservers: Vec<String>,
    pub(crate) options: Vec<DnsOption>,
    pub(crate) searches: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct DnsOption {
    pub(crate) name: String,
    pub(crate) value: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct HostAlias {
    pub(crate) hostnames: Vec<String>,
    pub(crate) ip: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ReadinessGate {
    pub(crate) condition_type: String,
}

/// An object whose content a pod uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Source {
    ConfigMap(String),
    Secret(String),
}

impl PodView {
    pub(crate) fn of(object: &WholeObject) -> Result<Self, serde_json::Error> {
        let part = |name: &str| without_nulls(object.fields.get(name).cloned().unwrap_or_default());
        let meta = &object.metadata;
        let deletion = meta.deletion_timestamp.as_ref().map(|_| {
            let seconds = meta.deletion_grace_period_seconds.unwrap_or_default();
            u64::try_from(seconds).unwrap_or_default()
        });
        Ok(Self {
            key: ObjectKey::of(meta),
            uid: meta.uid.clone().unwrap_or_default(),
            labels: meta.labels.clone().unwrap_or_default(),
            annotations: meta.annotations.clone().unwrap_or_default(),
            deletion,
            spec: serde_json::from_value(part("spec"))?,
            observed: serde_json::from_value(part("status")).unwrap_or_default(),
        })
    }

    /// Whether the API has the final status of the pod.
    pub(crate) fn has_finished(&self) -> bool {
        ["Succeeded", "Failed"].contains(&self.observed.phase.as_str())
    }

    pub(crate) fn hostname(&self) -> &str {
        match self.spec.hostname.as_str() {
            // A host name has at most 63 characters.
            "" => self
                .key
                .name
                .get(..63)
                .unwrap_or(&self.key.name)
                .trim_end_matches(['-', '.']),
            hostname => hostname,
        }
    }

    /// How many seconds containers have to end.
    pub(crate) fn grace(&self) -> u64 {
        let own = self.spec.termination_grace_period_seconds;
        self.deletion
            .unwrap_or_else(|| own.map_or(GRACE_DEFAULT, |own| u64::try_from(own).unwrap_or_default()))
    }
}

impl PodSpec {
    /// All containers, in the order in which they start.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = (ContainerKind, &Container)> {
        let init = self.init_containers.iter().map(|container| {
            let kind = if container.restart_policy == "Always" {
                ContainerKind::Sidecar
            } else {
                ContainerKind::Init
            };
            (kind, container)
        });
        let main = self
            .containers
            .iter()
            .map(|container| (ContainerKind::Main, container));
        let ephemeral = self
            .ephemeral_containers
            .iter()
            .map(|container| (ContainerKind::Ephemeral, container));
        init.chain(main).chain(ephemeral)
    }

    pub(crate) fn container(&self, name: &str) -> Option<(ContainerKind, &Container)> {
        self.all().find(|(_, container)| container.name == name)
    }

    /// The objects whose content the pod uses in files and in variables.
    pub(crate) fn sources(&self) -> BTreeSet<Source> {
        let mut sources = BTreeSet::new();
        let config_map = |name: &String| Source::ConfigMap(name.clone());
        let secret = |name: &String| Source::Secret(name.clone());
        for volume in &self.volumes {
            sources.extend(volume.config_map.iter().map(|files| config_map(&files.name)));
            sources.extend(volume.secret.iter().map(|files| secret(&files.name)));
            for source in volume.projected.iter().flat_map(|projected| &projected.sources) {
                sources.extend(source.config_map.iter().map(|files| config_map(&files.name)));
                sources.extend(source.secret.iter().map(|files| secret(&files.name)));
            }
        }
        for (_, container) in self.all() {
            for from in &container.env_from {
                sources.extend(from.config_map_ref.iter().map(|of| config_map(&of.name)));
                sources.extend(from.secret_ref.iter().map(|of| secret(&of.name)));
            }
            for from in container.env.iter().filter_map(|env| env.value_from.as_ref()) {
                sources.extend(from.config_map_key_ref.iter().map(|of| config_map(&of.name)));
                sources.extend(from.secret_key_ref.iter().map(|of| secret(&of.name)));
            }
        }
        sources
    }
}

impl Container {
    pub(crate) fn probe(&self, kind: ProbeKind) -> Option<&Probe> {
        match kind {
            ProbeKind::Startup => self.startup_probe.as_ref(),
            ProbeKind::Liveness => self.liveness_probe.as_ref(),
            ProbeKind::Readiness => self.readiness_probe.as_ref(),
        }
    }

    /// The number of a port that may be given by its name.
    pub(crate) fn port(&self, port: &IntOrString) -> Option<u16> {
        match port {
            IntOrString::Int(number) => u16::try_from(*number).ok(),
            IntOrString::String(name) => {
                let named = self.ports.iter().find(|port| port.name == *name);
                named
                    .map(|port| port.container_port)
                    .or_else(|| name.parse().ok())
            }
        }
    }
}

/// Clients may send `null` for a field that they leave out.
pub(super) fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (name, without_nulls(value)))
            .collect(),
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        Value::Null => Value::Object(serde_json::Map::new()),
        other => other,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    /// The view of a pod `default/web` with this spec.
    pub(crate) fn view(spec: Value) -> PodView {
        let object = json!({"metadata": {"name": "web", "namespace": "default", "uid": "u-1"}, "spec": spec});
        PodView::of(&serde_json::from_value(object).unwrap()).unwrap()
    }

    #[test]
    fn a_pod_is_read_from_its_object() {
        let view = view(json!({
            "containers": [{
                "name": "c", "image": "nginx", "command": null, "ports": [{"containerPort": 80, "name": "http"}],
                "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 5},
                "envFrom": [{"secretRef": {"name": "keys"}}],
            }],
            "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}],
            "volumes": [{"name": "v", "projected": {"sources": [{"configMap": {"name": "conf"}}]}}, {"name": "s", "secret": {"secretName": "tls"}}],
        }));
        let kinds: Vec<ContainerKind> = view.spec.all().map(|(kind, _)| kind).collect();
        assert_eq!(
            kinds,
            [ContainerKind::Init, ContainerKind::Sidecar, ContainerKind::Main]
        );
        let container = &view.spec.containers[0];
        let probe = container.readiness_probe.as_ref().unwrap();
        assert_eq!((probe.period_seconds, probe.failure_threshold), (5, 3));
        let port = &probe.handler.http_get.as_ref().unwrap().port;
        assert_eq!(container.port(port), Some(80));
        let sources = [
            Source::ConfigMap("conf".to_string()),
            Source::Secret("keys".to_string()),
            Source::Secret("tls".to_string()),
        ];
        assert_eq!(view.spec.sources(), sources.into());
        assert_eq!((view.hostname(), view.grace()), ("web", 30));
    }
}
