//! The environment variables of a container, and the downward API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::error::PodError;
use super::services::ServiceTable;
use super::sources::{Content, SourceState, Sources};
use super::view::{Container, FieldRef, KeyRef, PodView, Quantity, ResourceFieldRef, Source, ValueFrom};

/// The allocatable resources of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capacity {
    /// CPU in millicores.
    pub cpu: u64,
    /// Memory in bytes.
    pub memory: u64,
}

impl Capacity {
    fn amount(self, resource: Resource<'_>) -> u64 {
        match resource {
            Resource::Cpu => self.cpu,
            Resource::Memory => self.memory,
            Resource::Other(_) => 0,
        }
    }
}

/// A compute resource. CPU is measured in millicores, and all other resources in whole units such as bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource<'a> {
    Cpu,
    Memory,
    Other(&'a str),
}

impl<'a> Resource<'a> {
    fn from_name(name: &'a str) -> Self {
        match name {
            "cpu" => Self::Cpu,
            "memory" => Self::Memory,
            other => Self::Other(other),
        }
    }

    pub(crate) fn name(self) -> &'a str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Other(name) => name,
        }
    }

    /// Converts a quantity to the unit in which this resource is measured.
    pub(crate) fn amount(self, quantity: Quantity) -> u64 {
        match self {
            Self::Cpu => quantity.millis,
            Self::Memory | Self::Other(_) => quantity.units,
        }
    }

    /// The divisor of a `resourceFieldRef` that specifies none: one core or one byte.
    fn default_divisor(self) -> u64 {
        match self {
            Self::Cpu => 1000,
            Self::Memory | Self::Other(_) => 1,
        }
    }
}

/// The field that a `resourceFieldRef` selects, such as `limits.cpu`.
#[derive(Debug, Clone, Copy)]
enum ResourceField<'a> {
    Limit(Resource<'a>),
    Request(Resource<'a>),
}

impl<'a> ResourceField<'a> {
    fn parse(path: &'a str) -> Result<Self, PodError> {
        match path.split_once('.') {
            Some(("limits", name)) => Ok(Self::Limit(Resource::from_name(name))),
            Some(("requests", name)) => Ok(Self::Request(Resource::from_name(name))),
            _ => Err(PodError::new(format!("unsupported container resource: {path}"))),
        }
    }

    fn resource(self) -> Resource<'a> {
        match self {
            Self::Limit(resource) | Self::Request(resource) => resource,
        }
    }

    /// Reads the field. A missing limit defaults to the node's capacity, and a missing request to zero.
    fn amount(self, container: &Container, capacity: Capacity) -> u64 {
        match self {
            Self::Limit(resource) => match container.resources.limits.get(resource.name()) {
                Some(limit) => resource.amount(*limit),
                None => capacity.amount(resource),
            },
            Self::Request(resource) => match container.resources.requests.get(resource.name()) {
                Some(request) => resource.amount(*request),
                None => 0,
            },
        }
    }
}

/// The data that the downward API and variables need besides the pod's object.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodContext<'a> {
    pub(crate) view: &'a PodView,
    pub(crate) pod_ips: &'a [IpAddr],
    pub(crate) node_ips: &'a [IpAddr],
    pub(crate) capacity: Capacity,
    pub(crate) sources: &'a Sources,
}

/// The variables of a container, in declaration order. The error reports what is missing.
pub(crate) fn variables(
    context: &PodContext<'_>,
    container: &Container,
    services: &ServiceTable,
) -> Result<Vec<(String, String)>, PodError> {
    let view = context.view;
    let links = view.spec.enable_service_links.unwrap_or(true);
    let services = services.variables(&view.key.namespace, links);

    let mut variables = Variables::default();
    for from in &container.env_from {
        if let Some(reference) = &from.config_map_ref
            && let Some(content) =
                context.content(&Source::ConfigMap(reference.name.clone()), reference.optional)?
        {
            variables.set_all(&from.prefix, content);
        }
        if let Some(reference) = &from.secret_ref
            && let Some(content) =
                context.content(&Source::Secret(reference.name.clone()), reference.optional)?
        {
            variables.set_all(&from.prefix, content);
        }
    }

    for variable in &container.env {
        let value = match &variable.value_from {
            None => Some(expand(&variable.value, |name| {
                variables.get(name).or_else(|| services.get(name)).cloned()
            })),
            Some(from) => context.value(container, from)?,
        };
        if let Some(value) = value {
            variables.set(variable.name.clone(), value);
        }
    }

    // A container's own variables take precedence.
    for (name, value) in services {
        if variables.get(&name).is_none() {
            variables.set(name, value);
        }
    }

    Ok(variables.list)
}

/// Variables, in the order in which they were first set.
#[derive(Debug, Default)]
struct Variables {
    list: Vec<(String, String)>,
    indices: BTreeMap<String, usize>,
}

impl Variables {
    fn get(&self, name: &str) -> Option<&String> {
        let (_, value) = &self.list[*self.indices.get(name)?];
        Some(value)
    }

    /// Sets a variable for each key of a ConfigMap or Secret.
    fn set_all(&mut self, prefix: &str, content: &Content) {
        for (key, value) in content.iter().filter(|(key, _)| is_variable(key)) {
            self.set(
                format!("{prefix}{key}"),
                String::from_utf8_lossy(value).into_owned(),
            );
        }
    }

    fn set(&mut self, name: String, value: String) {
        if let Some(index) = self.indices.get(&name) {
            self.list[*index] = (name, value);
        } else {
            self.indices.insert(name.clone(), self.list.len());
            self.list.push((name, value));
        }
    }
}

/// Whether a key is a valid variable name. Invalid ones are skipped.
fn is_variable(key: &str) -> bool {
    !key.is_empty() && !key.contains('=') && key.chars().all(|c| c.is_ascii_graphic())
}

/// Replaces `$(NAME)` by the value, if it has one, and `$$` by `$`.
pub(crate) fn expand(text: &str, value: impl Fn(&str) -> Option<String>) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some(index) = rest.find('$') {
        expanded += &rest[..index];
        rest = &rest[index + 1..];

        if let Some(after) = rest.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|rest| rest.split_once(')')) {
            match value(name) {
                Some(value) => expanded += &value,
                None => expanded += &format!("$({name})"),
            }
            rest = after;
        } else {
            expanded.push('$');
        }
    }

    expanded + rest
}

impl PodContext<'_> {
    /// The content of an object; `None` if it is missing and optional.
    pub(crate) fn content(&self, source: &Source, is_optional: bool) -> Result<Option<&Content>, PodError> {
        match self.sources.get(source) {
            Some(SourceState::Content(content)) => Ok(Some(content)),
            Some(SourceState::Missing) | None if is_optional => Ok(None),
            Some(SourceState::Missing) | None => Err(PodError::new(match source {
                Source::ConfigMap(name) => format!("configmap {name:?} not found"),
                Source::Secret(name) => format!("secret {name:?} not found"),
            })),
            Some(SourceState::Unreadable(message)) => Err(PodError::new(message)),
        }
    }

    fn value(&self, container: &Container, from: &ValueFrom) -> Result<Option<String>, PodError> {
        let namespace = &self.view.key.namespace;
        if let Some(field) = &from.field_ref {
            return self.field(field).map(Some);
        }

        if let Some(resource) = &from.resource_field_ref {
            return self.resource(container, resource).map(Some);
        }

        if from.file_key_ref.is_some() {
            return Err(PodError::new(
                "lab nodes do not support fileKeyRef: use configMapKeyRef",
            ));
        }

        let (source, reference, kind) = match (&from.config_map_key_ref, &from.secret_key_ref) {
            (Some(reference), _) => (Source::ConfigMap(reference.name.clone()), reference, "ConfigMap"),
            (None, Some(reference)) => (Source::Secret(reference.name.clone()), reference, "Secret"),
            (None, None) => return Ok(None),
        };
        let KeyRef { key, name, optional } = reference;
        let Some(content) = self.content(&source, *optional)? else {
            return Ok(None);
        };

        match content.get(key) {
            Some(value) => Ok(Some(String::from_utf8_lossy(value).into_owned())),
            None if *optional => Ok(None),
            None => Err(PodError::new(format!(
                "couldn't find key {key} in {kind} {namespace}/{name}"
            ))),
        }
    }

    /// Resolves a `fieldRef`.
    pub(crate) fn field(&self, field: &FieldRef) -> Result<String, PodError> {
        let view = self.view;
        let path = field.field_path.as_str();

        Ok(match path {
            "metadata.name" => view.key.name.clone(),
            "metadata.namespace" => view.key.namespace.clone(),
            "metadata.uid" => view.uid.clone(),
            "metadata.labels" => lines(&view.labels),
            "metadata.annotations" => lines(&view.annotations),
            "spec.nodeName" => view.spec.node_name.clone(),
            "spec.serviceAccountName" => view.spec.service_account_name.clone(),
            "status.hostIP" => primary_ip(self.node_ips),
            "status.hostIPs" => ip_list(self.node_ips),
            "status.podIP" => primary_ip(self.pod_ips),
            "status.podIPs" => ip_list(self.pod_ips),
            _ => {
                let value = if let Some(key) = subscript(path, "metadata.labels") {
                    view.labels.get(key)
                } else if let Some(key) = subscript(path, "metadata.annotations") {
                    view.annotations.get(key)
                } else {
                    return Err(PodError::new(format!("unsupported fieldPath: {path}")));
                };
                value.cloned().unwrap_or_default()
            }
        })
    }

    /// Resolves a `resourceFieldRef`. A selector without a container name refers to `default_container`.
    pub(crate) fn resource(
        &self,
        default_container: &Container,
        selector: &ResourceFieldRef,
    ) -> Result<String, PodError> {
        let container = match selector.container_name.as_str() {
            "" => default_container,
            name => match self.view.spec.container(name) {
                Some((_, container)) => container,
                None => return Err(PodError::new(format!("container {name} not found"))),
            },
        };

        let field = ResourceField::parse(&selector.resource)?;
        let resource = field.resource();
        let divisor = match resource.amount(selector.divisor) {
            0 => resource.default_divisor(),
            divisor => divisor,
        };

        let amount = field.amount(container, self.capacity);
        Ok(amount.div_ceil(divisor).to_string())
    }
}

fn primary_ip(ips: &[IpAddr]) -> String {
    ips.first().map(IpAddr::to_string).unwrap_or_default()
}

fn ip_list(ips: &[IpAddr]) -> String {
    ips.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
}

/// The key in a path of the form `FIELD['KEY']`.
fn subscript<'a>(path: &'a str, field: &str) -> Option<&'a str> {
    path.strip_prefix(field)?.strip_prefix("['")?.strip_suffix("']")
}

/// `KEY="VALUE"` on lines of their own, as the downward API writes labels.
fn lines(map: &BTreeMap<String, String>) -> String {
    let lines: Vec<String> = map
        .iter()
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::view::tests::view;
    use super::*;

    fn resolve(spec: Value, sources: &Sources) -> Result<Vec<(String, String)>, PodError> {
        let mut view = view(spec);
        view.labels = [("app".to_string(), "web".to_string())].into();
        let context = PodContext {
            view: &view,
            pod_ips: &["10.244.1.2".parse().unwrap()],
            node_ips: &["172.30.0.11".parse().unwrap()],
            capacity: Capacity {
                cpu: 4000,
                memory: 1 << 30,
            },
            sources,
        };

        variables(&context, &view.spec.containers[0], &ServiceTable::default())
    }

    fn variable(name: &str, value: &str) -> (String, String) {
        (name.to_string(), value.to_string())
    }

    fn container(env: Value, from: Value) -> Value {
        json!({
            "nodeName": "n1",
            "containers": [{
                "name": "c",
                "env": env,
                "envFrom": from,
                "resources": {"limits": {"memory": "64Mi"}, "requests": {"cpu": "250m"}},
            }],
        })
    }

    #[test]
    fn variables_refer_to_earlier_ones() {
        let env = json!([
            {"name": "A", "value": "1"},
            {"name": "B", "value": "$(A)2 $(C) $$(A) $"},
            {"name": "C", "value": "3"},
            {"name": "A", "value": "4"},
        ]);

        assert_eq!(
            resolve_env(env, &Sources::default()).unwrap(),
            [
                variable("A", "4"),
                variable("B", "12 $(C) $(A) $"),
                variable("C", "3")
            ]
        );
    }

    fn field_env(name: &str, path: &str) -> Value {
        json!({
            "name": name,
            "valueFrom": {"fieldRef": {"fieldPath": path}},
        })
    }

    fn resource_env(name: &str, resource: &str, divisor: &str) -> Value {
        json!({
            "name": name,
            "valueFrom": {"resourceFieldRef": {"resource": resource, "divisor": divisor}},
        })
    }

    #[test]
    fn a_pod_learns_about_itself() {
        let env = json!([
            field_env("NAME", "metadata.name"),
            field_env("APP", "metadata.labels['app']"),
            field_env("IP", "status.podIP"),
            field_env("HOST", "status.hostIP"),
            field_env("NODE", "spec.nodeName"),
            resource_env("MEMORY", "limits.memory", "1Mi"),
            resource_env("CPU", "limits.cpu", "0"),
            resource_env("ASKED", "requests.cpu", "1m"),
            resource_env("ROUND", "requests.cpu", "0"),
        ]);

        assert_eq!(
            resolve_env(env, &Sources::default()).unwrap(),
            [
                variable("NAME", "web"),
                variable("APP", "web"),
                variable("IP", "10.244.1.2"),
                variable("HOST", "172.30.0.11"),
                variable("NODE", "n1"),
                variable("MEMORY", "64"),
                variable("CPU", "4"),
                variable("ASKED", "250"),
                variable("ROUND", "1")
            ]
        );
    }

    fn resolve_env(env: Value, sources: &Sources) -> Result<Vec<(String, String)>, PodError> {
        resolve(container(env, json!([])), sources)
    }

    fn secret_env(name: &str, key: &str, optional: bool) -> Value {
        let reference = json!({"name": name, "key": key, "optional": optional});
        json!([{"name": "V", "valueFrom": {"secretKeyRef": reference}}])
    }

    #[test]
    fn missing_objects_and_keys_are_named() {
        let content: Content = [
            ("user".to_string(), b"ada".to_vec()),
            ("a b".to_string(), Vec::new()),
        ]
        .into();
        let sources: Sources = [(Source::Secret("login".to_string()), SourceState::Content(content))].into();
        let all = json!([
            {"prefix": "DB_", "secretRef": {"name": "login"}},
            {"configMapRef": {"name": "none", "optional": true}},
        ]);

        let variables = resolve(container(json!([]), all), &sources).unwrap();
        assert_eq!(variables, [variable("DB_user", "ada")]);

        let variables = resolve_env(secret_env("login", "user", false), &sources).unwrap();
        assert_eq!(variables, [variable("V", "ada")]);

        let variables = resolve_env(secret_env("login", "key", true), &sources).unwrap();
        assert!(variables.is_empty(), "{variables:?}");

        let error = resolve_env(secret_env("login", "key", false), &sources).unwrap_err();
        assert_eq!(error.to_string(), "couldn't find key key in Secret default/login");

        let error = resolve_env(secret_env("other", "key", false), &sources).unwrap_err();
        assert_eq!(error.to_string(), "secret \"other\" not found");

        let reference = json!({"volumeName": "v", "path": "a", "key": "V"});
        let file = json!([{"name": "V", "valueFrom": {"fileKeyRef": reference}}]);
        let error = resolve_env(file, &sources).unwrap_err();
        assert!(error.to_string().contains("do not support fileKeyRef"), "{error}");
    }
}
