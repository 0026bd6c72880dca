//! Converts objects to the form in which Go encodes them. Clients read fields that Go never omits without
//! checking for them, as in `ingress.status.load_balancer.ingress`, and generated clients reject a status
//! that lacks a required field.

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::check::zero;
use super::model::{SchemaNode, Type};
use crate::kind::Kind;

/// By Go struct, the fields that are neither pointers nor omitted when empty. Not listed are `spec` and
/// `status`, the required fields of a status, and those that have defaults or that validation requires.
const NEVER_OMITTED: [(&str, &[&str]); 15] = [
    ("APIServiceSpec", &["groupPriorityMinimum", "versionPriority"]),
    ("ContainerStatus", &["lastState", "state"]),
    ("ControllerRevision", &["revision"]),
    ("CustomResourceDefinitionStatus", &["acceptedNames"]),
    ("CustomResourceDefinitionVersion", &["served", "storage"]),
    ("Endpoint", &["conditions"]),
    (
        "Event",
        &[
            "involvedObject",
            "reportingComponent",
            "reportingInstance",
            "source",
        ],
    ),
    ("IngressStatus", &["loadBalancer"]),
    ("NetworkPolicySpec", &["podSelector"]),
    ("NodeDaemonEndpoints", &["kubeletEndpoint"]),
    ("NodeStatus", &["daemonEndpoints", "nodeInfo"]),
    (
        "PodDisruptionBudgetStatus",
        &[
            "currentHealthy",
            "desiredHealthy",
            "disruptionsAllowed",
            "expectedPods",
        ],
    ),
    ("PriorityClass", &["value"]),
    ("StatefulSetSpec", &["serviceName"]),
    ("TokenRequest", &["audience"]),
];

/// Structs that are left unchanged. Controllers hash the JSON of templates, so a new field would replace all
/// pods. Schemas are large, and have nothing to complete.
const UNTOUCHED: [&str; 5] = [
    "JSONSchemaProps",
    "JobTemplateSpec",
    "ObjectMeta",
    "PodSpec",
    "PodTemplateSpec",
];

/// Adds the fields that Go never omits, and converts times to UTC with Go's precision. Returns whether the
/// object has changed.
pub fn complete(kind: &Kind, object: &mut Value) -> bool {
    let Some(root) = SchemaNode::root(kind) else {
        return false;
    };
    let Value::Object(fields) = object else {
        return false;
    };

    let mut walk = Completion {
        adds_fields: !kind.is_custom(),
        has_changed: false,
    };

    walk.add(fields, root, ["spec", "status"]);
    walk.object(fields, root, false);
    walk.has_changed
}

struct Completion {
    /// Custom resources do not pass through Go types.
    adds_fields: bool,
    has_changed: bool,
}

impl Completion {
    fn value(&mut self, value: &mut Value, schema: SchemaNode, is_status: bool) {
        match (value, schema.type_()) {
            (Value::Object(fields), Type::Object) if !UNTOUCHED.contains(&schema.struct_name()) => {
                self.object(fields, schema, is_status);
            }
            (Value::Array(items), Type::List) => {
                let Some(schema) = schema.items() else { return };
                for item in items {
                    self.value(item, schema, is_status);
                }
            }
            (Value::String(text), Type::Time) => self.time(text, schema),
            _ => {}
        }
    }

    fn object(&mut self, fields: &mut Map<String, Value>, schema: SchemaNode, is_status: bool) {
        if let Some((_, names)) = NEVER_OMITTED
            .iter()
            .find(|(name, _)| *name == schema.struct_name())
        {
            self.add(fields, schema, names.iter().copied());
        }
        if is_status {
            self.add(fields, schema, schema.required());
        }

        for (name, value) in fields {
            if let Some(child) = schema.property(name) {
                self.value(value, child, is_status || name == "status");
            }
        }
    }

    fn add<'a>(
        &mut self,
        fields: &mut Map<String, Value>,
        schema: SchemaNode,
        names: impl IntoIterator<Item = &'a str>,
    ) {
        if !self.adds_fields {
            return;
        }

        for name in names {
            let zero = schema
                .property(name)
                .map_or(Value::Null, |field| zero(field.type_()));
            if !zero.is_null() && fields.get(name).is_none_or(Value::is_null) {
                fields.insert(name.to_string(), zero);
                self.has_changed = true;
            }
        }
    }

    /// Go cannot decode a `MicroTime` that does not have exactly six decimals.
    fn time(&mut self, text: &mut String, schema: SchemaNode) {
        let Ok(time) = text.parse::<Timestamp>() else {
            return;
        };
        let format = match schema.struct_name() {
            "MicroTime" => "%Y-%m-%dT%H:%M:%S.%6fZ",
            _ => "%Y-%m-%dT%H:%M:%SZ",
        };

        let canonical = time.strftime(format).to_string();
        self.has_changed |= *text != canonical;
        *text = canonical;
    }
}
