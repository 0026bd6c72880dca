//! Merges the apply configuration of a MutatingAdmissionPolicy, which owns no fields (k8s.io/apiserver,
//! pkg/admission/plugin/policy/mutating/patch/smd.go).

use anyhow::bail;
use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::schema::Type;
use svcnet_crd::schema::Schema;

use super::shape::Shape;
use super::{merge, walk};

/// `kind` is `None` for an object without a schema, and `custom` is the schema of a custom kind.
pub fn mutate(
    kind: Option<&Kind>,
    custom: Option<&Schema>,
    live: &Value,
    mut applied: Value,
) -> anyhow::Result<Value> {
    for field in ["apiVersion", "kind"] {
        applied[field] = live[field].clone();
    }

    let schema = kind.and_then(|kind| Shape::root(kind, custom));
    let errors = walk::validate(&applied, schema);
    if !errors.is_empty() {
        let reason = walk::describe(&errors);
        bail!("failed to convert patch object to typed object: {reason}");
    }

    // An atomic value is replaced as a whole, which would silently remove what the configuration omits.
    let mut atomics = Vec::new();
    if let Some(schema) = schema {
        find_atomics(&applied, schema, "", &mut atomics);
    }
    if !atomics.is_empty() {
        bail!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomics.join(", ")
        );
    }

    Ok(merge::merge(live, &applied, schema))
}

/// As in Kubernetes, the values of maps are not searched.
fn find_atomics(value: &Value, schema: Shape, path: &str, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            if schema.is_atomic() {
                found.push(path.to_string());
            }

            for (name, value) in fields {
                if let Some(child_schema) = schema.property(name) {
                    find_atomics(value, child_schema, &format!("{path}.{name}"), found);
                }
            }
        }
        Value::Array(items) => {
            if schema.is_atomic() || schema.type_() == Type::Any {
                found.push(path.to_string());
            }

            let Some(child_schema) = schema.items() else {
                return;
            };
            for (index, item) in items.iter().enumerate() {
                find_atomics(item, child_schema, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}
