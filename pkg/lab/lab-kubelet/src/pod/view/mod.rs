//! A Pod object, reduced to the fields that a kubelet implements.

mod container;
mod volume;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::WholeObject;

pub(crate) use self::container::*;
pub(crate) use self::volume::*;

/// The default termination grace period of Kubernetes, in seconds.
const GRACE_DEFAULT: u64 = 30;
const LABELS_JOB: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];
const ANNOTATION_HELM_HOOK: &str = "helm.sh/hook";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PodView {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    /// The grace period in seconds, once the pod is being deleted.
    pub(crate) deletion: Option<u64>,
    pub(crate) spec: PodSpec,
    pub(crate) observed: ObservedStatus,
}

/// Status fields that another client wrote, or that this node wrote before it lost its stored state.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObservedStatus {
    pub(crate) phase: ObservedPhase,
    pub(crate) conditions: Vec<ObservedCondition>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum ObservedPhase {
    Pending,
    Running,
    Succeeded,
    Failed,
    #[default]
    #[serde(other)]
    Unknown,
}

impl ObservedStatus {
    /// The status of the condition of this type.
    pub(crate) fn condition(&self, type_: &str) -> Option<&str> {
        self.conditions
            .iter()
            .find(|condition| condition.type_ == type_)
            .map(|condition| condition.status.as_str())
    }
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
    pub(crate) dns_policy: DnsPolicy,
    pub(crate) enable_service_links: Option<bool>,
    pub(crate) ephemeral_containers: Vec<Container>,
    pub(crate) host_aliases: Vec<HostAlias>,
    pub(crate) host_network: bool,
    #[serde(rename = "hostPID")]
    pub(crate) host_pid: bool,
    pub(crate) hostname: String,
    pub(crate) hostname_override: Option<String>,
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum DnsPolicy {
    None,
    Default,
    ClusterFirstWithHostNet,
    #[default]
    #[serde(other)]
    ClusterFirst,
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
            spec: serde_json::from_value(field_without_nulls(object, "spec"))?,
            observed: serde_json::from_value(field_without_nulls(object, "status")).unwrap_or_default(),
        })
    }

    /// Whether the API has the final status of the pod.
    pub(crate) fn has_finished(&self) -> bool {
        matches!(
            self.observed.phase,
            ObservedPhase::Succeeded | ObservedPhase::Failed
        )
    }

    /// Whether something waits for a container to exit: it is an init container, or belongs to a Job or a
    /// Helm hook. Other pods that are never restarted are often servers, as with `kubectl run`.
    pub(crate) fn is_task(&self, container: &str) -> bool {
        let is_awaited = LABELS_JOB.iter().any(|label| self.labels.contains_key(*label))
            || self.annotations.contains_key(ANNOTATION_HELM_HOOK);

        match self.spec.container(container) {
            Some((ContainerKind::Init, _)) => true,
            Some((ContainerKind::Main, _)) => is_awaited && self.spec.restart_policy != RestartPolicy::Always,
            _ => false,
        }
    }

    pub(crate) fn hostname(&self) -> &str {
        let hostname_override = self.spec.hostname_override.as_ref();
        match hostname_override.unwrap_or(&self.spec.hostname).as_str() {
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

    /// The termination grace period, in seconds.
    pub(crate) fn grace(&self) -> u64 {
        let configured = self.spec.termination_grace_period_seconds;
        match (self.deletion, configured) {
            (Some(grace), _) => grace,
            (None, Some(seconds)) => u64::try_from(seconds).unwrap_or_default(),
            (None, None) => GRACE_DEFAULT,
        }
    }
}

impl PodSpec {
    /// All containers, in the order in which they start.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = (ContainerKind, &Container)> {
        let init = self.init_containers.iter().map(|container| {
            let kind = if container.restart_policy() == Some(RestartPolicy::Always) {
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
        for volume in &self.volumes {
            add_files(&mut sources, volume.config_map.as_ref(), volume.secret.as_ref());
            for source in volume.projected.iter().flat_map(|projected| &projected.sources) {
                add_files(&mut sources, source.config_map.as_ref(), source.secret.as_ref());
            }
        }

        for (_, container) in self.all() {
            for from in &container.env_from {
                if let Some(reference) = &from.config_map_ref {
                    sources.insert(Source::ConfigMap(reference.name.clone()));
                }
                if let Some(reference) = &from.secret_ref {
                    sources.insert(Source::Secret(reference.name.clone()));
                }
            }

            for from in container.env.iter().filter_map(|env| env.value_from.as_ref()) {
                if let Some(reference) = &from.config_map_key_ref {
                    sources.insert(Source::ConfigMap(reference.name.clone()));
                }
                if let Some(reference) = &from.secret_key_ref {
                    sources.insert(Source::Secret(reference.name.clone()));
                }
            }
        }

        sources
    }
}

fn add_files(sources: &mut BTreeSet<Source>, config_map: Option<&ObjectFiles>, secret: Option<&ObjectFiles>) {
    if let Some(files) = config_map {
        sources.insert(Source::ConfigMap(files.name.clone()));
    }
    if let Some(files) = secret {
        sources.insert(Source::Secret(files.name.clone()));
    }
}

fn field_without_nulls(object: &WholeObject, name: &str) -> Value {
    without_nulls(object.fields.get(name).cloned().unwrap_or_default())
}

/// Removes `null` fields recursively: clients may send `null` instead of omitting a field.
fn without_nulls(value: Value) -> Value {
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
        let object = json!({
            "metadata": {"name": "web", "namespace": "default", "uid": "u-1"},
            "spec": spec,
        });
        PodView::of(&serde_json::from_value(object).unwrap()).unwrap()
    }

    #[test]
    fn a_pod_is_read_from_its_object() {
        let view = view(json!({
            "containers": [{
                "name": "c",
                "image": "nginx",
                "command": null,
                "ports": [{"containerPort": 80, "name": "http"}],
                "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 5},
                "envFrom": [{"secretRef": {"name": "keys"}}],
            }],
            "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}],
            "volumes": [
                {"name": "v", "projected": {"sources": [{"configMap": {"name": "conf"}}]}},
                {"name": "s", "secret": {"secretName": "tls"}},
            ],
        }));

        let kinds: Vec<ContainerKind> = view.spec.all().map(|(kind, _)| kind).collect();
        assert_eq!(
            kinds,
            [ContainerKind::Init, ContainerKind::Sidecar, ContainerKind::Main]
        );

        let container = &view.spec.containers[0];
        let probe = container.readiness_probe.as_ref().unwrap();
        assert_eq!(probe.period_seconds, 5);
        assert_eq!(probe.failure_threshold, 3);
        let port = &probe.handler.http_get.as_ref().unwrap().port;
        assert_eq!(container.port(port), Some(80));

        let sources = [
            Source::ConfigMap("conf".to_string()),
            Source::Secret("keys".to_string()),
            Source::Secret("tls".to_string()),
        ];
        assert_eq!(view.spec.sources(), sources.into());
        assert_eq!(view.hostname(), "web");
        assert_eq!(view.grace(), 30);
    }
}
