//! Binds a Pod to a node at a scheduler's request. The errors are those of kube-apiserver
//! (pkg/registry/core/pod/storage).

use serde_json::{Map, Value, json};
use svcnet_api::{ApiError, Fields as _, Kind, Reason};

use super::{meta_text, metadata, text};

/// A `v1` Binding.
#[derive(Debug)]
pub struct Binding {
    node: String,
    /// The Pod's UID. Empty matches any Pod with the name.
    uid: String,
    /// The annotations and labels are added to the Pod.
    annotations: Map<String, Value>,
    labels: Map<String, Value>,
}

impl Binding {
    pub fn parse(body: &Value, name: &str) -> Result<Self, ApiError> {
        let version = text(body, "/apiVersion");
        let kind = text(body, "/kind");
        if !body.is_object() || !["", "v1"].contains(&version) || !["", "Binding"].contains(&kind) {
            let found = format!("{kind} of {version}");
            return Err(ApiError::bad_request(format!(
                "the object provided is unrecognized (must be of type Binding): {found}"
            )));
        }

        let body_name = meta_text(body, "name");
        if !body_name.is_empty() && body_name != name {
            return Err(ApiError::bad_request(format!(
                "the name of the object ({body_name}) does not match the name on the URL ({name})"
            )));
        }

        let target = text(body, "/target/kind");
        if !["", "Node"].contains(&target) {
            let problem = format!(
                "target.kind: Unsupported value: {target:?}: supported values: \"Node\", \"<empty>\""
            );
            return Err(invalid(name, &problem));
        }

        let node = text(body, "/target/name");
        if node.is_empty() {
            return Err(invalid(name, "target.name: Required value"));
        }

        Ok(Self {
            node: node.to_string(),
            uid: meta_text(body, "uid").to_string(),
            annotations: metadata_map(body, "annotations"),
            labels: metadata_map(body, "labels"),
        })
    }

    /// Returns the Pod, bound to its node.
    pub fn apply(&self, kind: &Kind, pod: &Value) -> Result<Value, ApiError> {
        if let Some(reason) = self.conflict(pod) {
            let name = meta_text(pod, "name");
            let mut error = ApiError::conflict(kind, name, &reason);
            error.message = format!(
                "Operation cannot be fulfilled on {}/binding \"{name}\": {reason}",
                kind.resource()
            );
            return Err(error);
        }

        let mut pod = pod.clone();
        pod["spec"]["nodeName"] = self.node.as_str().into();
        if let Some(Value::Object(status)) = pod.get_mut("status") {
            status.remove("nominatedNodeName");
        }

        for (field, entries) in [("annotations", &self.annotations), ("labels", &self.labels)] {
            if entries.is_empty() {
                continue;
            }
            let existing = metadata(&mut pod).entry(field).or_insert_with(|| json!({}));
            if let Some(existing) = existing.as_object_mut() {
                existing.extend(entries.clone());
            }
        }

        super::set_condition(&mut pod, &json!({"type": "PodScheduled", "status": "True"}));
        Ok(pod)
    }

    /// The reason why the Pod cannot be bound, if any.
    fn conflict(&self, pod: &Value) -> Option<String> {
        let name = meta_text(pod, "name");
        let uid = meta_text(pod, "uid");
        let node = text(pod, "/spec/nodeName");

        if !self.uid.is_empty() && self.uid != uid {
            Some(format!(
                "Precondition failed: UID in precondition: {}, UID in object meta: {uid}",
                self.uid
            ))
        } else if super::is_terminating(pod) {
            Some(format!(
                "pod {name} is being deleted, cannot be assigned to a host"
            ))
        } else if !node.is_empty() {
            Some(format!("pod {name} is already assigned to node {node:?}"))
        } else if !pod["spec"].list("schedulingGates").is_empty() {
            Some(format!("pod {name} has non-empty .spec.schedulingGates"))
        } else {
            None
        }
    }
}

fn metadata_map(body: &Value, field: &str) -> Map<String, Value> {
    body["metadata"][field].as_object().cloned().unwrap_or_default()
}

fn invalid(name: &str, problem: &str) -> ApiError {
    ApiError::new(
        Reason::Invalid,
        format!("Binding \"{name}\" is invalid: {problem}"),
    )
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::by_kind;

    use super::*;

    fn bind(binding: Value, pod: &Value) -> Result<Value, ApiError> {
        let binding = Binding::parse(&binding, "web")?;
        let kind = by_kind("v1", "Pod").unwrap();
        binding.apply(kind, pod)
    }

    #[test]
    fn a_pod_gets_its_node_once() {
        let pod = json!({
            "metadata": {"name": "web", "uid": "u", "annotations": {"a": "1"}},
            "spec": {},
            "status": {
                "nominatedNodeName": "n1",
                "conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}],
            },
        });
        let binding = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "target": {"kind": "Node", "name": "n2"},
            "metadata": {"name": "web", "uid": "u", "annotations": {"b": "2"}},
        });

        let bound = bind(binding.clone(), &pod).unwrap();

        assert_eq!(bound["spec"]["nodeName"], "n2");
        assert_eq!(bound["status"].get("nominatedNodeName"), None);
        assert_eq!(bound["metadata"]["annotations"], json!({"a": "1", "b": "2"}));

        let conditions = bound["status"]["conditions"].as_array().unwrap();
        assert_eq!(conditions.len(), 1);
        assert_eq!(conditions[0]["status"], "True");

        assert_eq!(
            bind(binding, &bound).unwrap_err().message,
            "Operation cannot be fulfilled on pods/binding \"web\": pod web is already assigned to node \
             \"n2\""
        );
    }

    fn binding_to(target: Value) -> Value {
        json!({"target": target, "metadata": {"uid": "u"}})
    }

    #[test]
    fn bindings_that_make_no_sense_are_refused() {
        let pod = json!({
            "metadata": {"name": "web", "uid": "u"},
            "spec": {"schedulingGates": [{"name": "later"}]},
        });
        for (binding, expected) in [
            (
                binding_to(json!({"kind": "Node"})),
                "Binding \"web\" is invalid: target.name: Required value",
            ),
            (
                binding_to(json!({"kind": "Pod", "name": "n1"})),
                "Binding \"web\" is invalid: target.kind: Unsupported value: \"Pod\": supported values: \
                 \"Node\", \"<empty>\"",
            ),
            (
                binding_to(json!({"name": "n1"})),
                "Operation cannot be fulfilled on pods/binding \"web\": pod web has non-empty \
                 .spec.schedulingGates",
            ),
            (
                json!({"target": {"name": "n1"}, "metadata": {"uid": "v"}}),
                "Operation cannot be fulfilled on pods/binding \"web\": Precondition failed: UID in \
                 precondition: v, UID in object meta: u",
            ),
        ] {
            assert_eq!(bind(binding, &pod).unwrap_err().message, expected);
        }
    }
}
