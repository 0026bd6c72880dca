//! Objects that a controller creates from a template. Their `spec` stays JSON, so that all its fields are
//! copied.

use k8s_openapi::api::core::v1::Toleration;
use serde_json::{Map, Value, json};
use svcnet_model::read::{pod_spec, pod_template};

#[derive(Debug)]
pub(crate) struct Manifest {
    metadata: Map<String, Value>,
    spec: Value,
}

impl Manifest {
    /// An object with the labels, annotations and `spec` of a template.
    pub(crate) fn new(template: Value, namespace: &str) -> Self {
        Self::from_template(template, namespace, &["labels", "annotations"])
    }

    /// Like [`Self::new`], with the template's finalizers.
    pub(crate) fn with_finalizers(template: Value, namespace: &str) -> Self {
        Self::from_template(template, namespace, &["labels", "annotations", "finalizers"])
    }

    /// Like [`Self::with_finalizers`], with the template's owners.
    pub(crate) fn with_owners(template: Value, namespace: &str) -> Self {
        Self::from_template(
            template,
            namespace,
            &["labels", "annotations", "finalizers", "ownerReferences"],
        )
    }

    fn from_template(mut template: Value, namespace: &str, fields: &[&str]) -> Self {
        let mut metadata = pod_template::take_metadata(&mut template);
        metadata.retain(|name, value| fields.contains(&name.as_str()) && !value.is_null());
        metadata.insert("namespace".to_string(), json!(namespace));

        let spec = pod_template::take_spec(&mut template);
        Self { metadata, spec }
    }

    pub(crate) fn set_name(&mut self, name: &str) {
        *self.metadata_field("name") = json!(name);
    }

    /// Lets the server generate a name from this prefix, a hyphen and a random suffix.
    pub(crate) fn set_name_prefix(&mut self, prefix: &str) {
        *self.metadata_field("generateName") = json!(format!("{prefix}-"));
    }

    pub(crate) fn has_owners(&self) -> bool {
        self.metadata.contains_key("ownerReferences")
    }

    pub(crate) fn set_owner(&mut self, reference: Value) {
        *self.metadata_field("ownerReferences") = Value::Array(vec![reference]);
    }

    pub(crate) fn set_label(&mut self, name: &str, value: &str) {
        self.metadata_field("labels")[name] = json!(value);
    }

    pub(crate) fn set_annotation(&mut self, name: &str, value: &str) {
        self.metadata_field("annotations")[name] = json!(value);
    }

    pub(crate) fn add_finalizer(&mut self, finalizer: &str) {
        match self.metadata_field("finalizers") {
            Value::Array(finalizers) if finalizers.contains(&json!(finalizer)) => {}
            Value::Array(finalizers) => finalizers.push(json!(finalizer)),
            other => *other = json!([finalizer]),
        }
    }

    pub(crate) fn set_spec_field(&mut self, name: &str, value: Value) {
        self.spec[name] = value;
    }

    /// Appends a toleration to a pod, or replaces one that differs only in `tolerationSeconds`.
    pub(crate) fn add_toleration(&mut self, toleration: &Toleration) {
        pod_spec::add_toleration(&mut self.spec, toleration);
    }

    /// Replaces the required node affinity of a pod by one that selects this node.
    pub(crate) fn require_node(&mut self, node: &str) {
        pod_spec::require_node(&mut self.spec, node);
    }

    /// Adds an environment variable from the downward API to each container of a pod that does not define it.
    pub(crate) fn add_field_variable(&mut self, name: &str, field_path: &str) {
        pod_spec::add_field_variable(&mut self.spec, name, field_path);
    }

    /// The volumes of a pod, with their names.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = (Option<&str>, &Value)> {
        pod_spec::named_volumes(&self.spec)
    }

    pub(crate) fn into_value(self) -> Value {
        Value::from_iter([("metadata", Value::Object(self.metadata)), ("spec", self.spec)])
    }

    fn metadata_field(&mut self, name: &str) -> &mut Value {
        self.metadata.entry(name).or_insert(Value::Null)
    }
}
