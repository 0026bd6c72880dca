//! The fields of a container: command, environment, ports, probes and hooks.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::types::pod::Amounts;

use super::RestartPolicy;

/// The role of a container in the pod's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerKind {
    /// Init containers run sequentially, before the others.
    Init,
    /// An init container that keeps running alongside the others.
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
    pub(crate) image_pull_policy: PullPolicy,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) liveness_probe: Option<Probe>,
    pub(crate) name: String,
    pub(crate) ports: Vec<Port>,
    pub(crate) readiness_probe: Option<Probe>,
    pub(crate) resources: Resources,
    pub(crate) restart_policy: String,
    pub(crate) restart_policy_rules: Vec<RestartRule>,
    pub(crate) security_context: SecurityContext,
    pub(crate) startup_probe: Option<Probe>,
    pub(crate) stdin: bool,
    pub(crate) stdin_once: bool,
    /// Only set for ephemeral containers.
    pub(crate) target_container_name: String,
    pub(crate) termination_message_path: String,
    pub(crate) termination_message_policy: TerminationMessagePolicy,
    pub(crate) tty: bool,
    pub(crate) volume_mounts: Vec<VolumeMount>,
    pub(crate) working_dir: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum PullPolicy {
    Always,
    Never,
    #[default]
    #[serde(other)]
    IfNotPresent,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum TerminationMessagePolicy {
    FallbackToLogsOnError,
    #[default]
    #[serde(other)]
    File,
}

/// Restarts a container that exits with certain codes. Lab nodes do not declare the feature that the action
/// `RestartAllContainers` needs, so the scheduler assigns them only pods with the action `Restart`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RestartRule {
    exit_codes: ExitCodes,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ExitCodes {
    operator: ExitCodesOperator,
    values: Vec<i32>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
enum ExitCodesOperator {
    In,
    #[default]
    #[serde(other)]
    NotIn,
}

impl RestartRule {
    pub(crate) fn matches(&self, code: i32) -> bool {
        let is_listed = self.exit_codes.values.contains(&code);
        match self.exit_codes.operator {
            ExitCodesOperator::In => is_listed,
            ExitCodesOperator::NotIn => !is_listed,
        }
    }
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
    pub(crate) file_key_ref: Option<Value>,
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
    pub(crate) divisor: Quantity,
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

/// The action of a hook or a probe.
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

impl fmt::Display for ProbeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        })
    }
}

/// The defaults of the API server.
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

impl Port {
    /// Whether the protocol is TCP, which is the default.
    pub(crate) fn is_tcp(&self) -> bool {
        !matches!(self.protocol.as_str(), "UDP" | "SCTP")
    }
}

/// Quantities by the name of the resource.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub(crate) limits: BTreeMap<String, Quantity>,
    pub(crate) requests: BTreeMap<String, Quantity>,
}

/// A parsed resource quantity, rounded up. An invalid quantity is zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct Quantity {
    /// The value in thousandths, such as millicores.
    pub(crate) millis: u64,
    /// The value in whole units, such as bytes.
    pub(crate) units: u64,
}

impl From<Value> for Quantity {
    fn from(value: Value) -> Self {
        let text = match value {
            Value::String(text) => text,
            other => other.to_string(),
        };

        // `Amounts` parses CPU in thousandths and memory in whole units.
        let amounts = Amounts::of([("cpu", text.as_str()), ("memory", text.as_str())]);
        Self {
            millis: amounts.cpu_milli,
            units: amounts.memory,
        }
    }
}

/// The security context of a pod or a container. The container's takes precedence.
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

impl Container {
    /// The container's own policy, which overrides the pod's.
    pub(crate) fn restart_policy(&self) -> Option<RestartPolicy> {
        match self.restart_policy.as_str() {
            "Always" => Some(RestartPolicy::Always),
            "OnFailure" => Some(RestartPolicy::OnFailure),
            "Never" => Some(RestartPolicy::Never),
            _ => None,
        }
    }

    pub(crate) fn probe(&self, kind: ProbeKind) -> Option<&Probe> {
        match kind {
            ProbeKind::Startup => self.startup_probe.as_ref(),
            ProbeKind::Liveness => self.liveness_probe.as_ref(),
            ProbeKind::Readiness => self.readiness_probe.as_ref(),
        }
    }

    /// Resolves a port that may be given by name.
    pub(crate) fn port(&self, port: &IntOrString) -> Option<u16> {
        match port {
            IntOrString::Int(number) => u16::try_from(*number).ok(),
            IntOrString::String(name) => self
                .ports
                .iter()
                .find(|port| port.name == *name)
                .map(|port| port.container_port)
                .or_else(|| name.parse().ok()),
        }
    }
}
