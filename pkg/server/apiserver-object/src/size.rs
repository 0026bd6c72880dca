//! The limits of an object's size and [weight](super::weight).

use serde_json::Value;
use svcnet_api::schema::{SchemaNode, Type};
use svcnet_api::{ApiError, Kind, Reason};

use super::weight;

/// Default for the memory that one object may need when decoded, in bytes (`--max-object-memory`). The
/// CustomResourceDefinitions of Argo Workflows, which are among the largest objects in use, need 12 MiB.
pub const OBJECT_MEMORY_MAX: usize = 20 << 20;

/// etcd's default `--max-request-bytes`, which limits the objects of Kubernetes.
const OBJECT_BYTES_MAX: usize = 3 << 19;
/// JSON escapes a byte as at most six.
const ESCAPE_FACTOR_MAX: usize = 6;
/// The weight of a status with some dozen conditions and containers.
const SMALL_STATUS_WEIGHT_MAX: usize = 256 << 10;
/// The weight of some dozen labels, such as those of the node's topology.
const SMALL_BINDING_WEIGHT_MAX: usize = 16 << 10;
/// The tag of a protobuf field, and its length or a small value.
const FIELD_BYTES: usize = 2;

/// Pods and workloads get this fraction of the limit of weight. The controllers in the server's process copy
/// their specs too, for several objects at a time.
const WORKLOAD_DIVISOR: usize = 4;

/// The limit of weight for a kind.
pub fn weight_max(kind: &Kind, configured: usize) -> usize {
    let has_pod_spec = match kind.group {
        "apps" | "batch" => true,
        "" => matches!(kind.plural, "pods" | "podtemplates" | "replicationcontrollers"),
        _ => false,
    };
    if has_pod_spec {
        configured / WORKLOAD_DIVISOR
    } else {
        configured
    }
}

/// Rejects an object that exceeds a limit, unless the stored object is at least as large.
pub fn check(kind: &Kind, old: Option<&Value>, new: &Value, weight_max: usize) -> Result<(), ApiError> {
    let weight = weight::of(new);
    if weight > OBJECT_BYTES_MAX / ESCAPE_FACTOR_MAX {
        check_size(kind, old, new)?;
    }

    if weight > weight_max {
        check_weight(old, new, weight_max, 0)?;
    }
    Ok(())
}

/// Whether a write changes only a small status. That is allowed at any size, so that a controller can still
/// report on an object at or beyond a limit.
pub fn is_small_status_change(old: &Value, new: &Value) -> bool {
    let has_same_metadata = ["annotations", "finalizers", "labels", "ownerReferences"]
        .into_iter()
        .all(|field| old["metadata"][field] == new["metadata"][field]);
    has_same_metadata && weight::of(&new["status"]) <= SMALL_STATUS_WEIGHT_MAX
}

/// Whether a binding adds only a few labels and annotations to a pod. That is allowed at any size, so that a
/// pod that was accepted just below a limit still gets a node.
pub fn is_small_binding(old: &Value, new: &Value) -> bool {
    ["annotations", "labels"].into_iter().all(|field| {
        let before = weight::of(&old["metadata"][field]);
        weight::of(&new["metadata"][field]) <= before + SMALL_BINDING_WEIGHT_MAX
    })
}

fn check_size(kind: &Kind, old: Option<&Value>, new: &Value) -> Result<(), ApiError> {
    let size = stored_size(kind, new);
    if size <= OBJECT_BYTES_MAX || old.is_some_and(|old| size <= stored_size(kind, old)) {
        return Ok(());
    }

    Err(ApiError::new(
        Reason::RequestEntityTooLarge,
        format!(
            "Request entity too large: the object has {size} bytes, and the limit is {OBJECT_BYTES_MAX} (a \
             larger one that is already stored can only shrink); split it, or keep its data in a volume"
        ),
    ))
}

/// Refuses an object that is more than `slack` bytes heavier than both the limit and the stored object.
/// Returns its weight.
pub fn check_weight(
    old: Option<&Value>,
    new: &Value,
    weight_max: usize,
    slack: usize,
) -> Result<usize, ApiError> {
    let weight = weight::of(new);
    let counted = weight.saturating_sub(slack);
    if counted <= weight_max || old.is_some_and(|old| counted <= weight::of(old)) {
        return Ok(weight);
    }
    Err(weight_limit_error(weight_max))
}

pub fn weight_limit_error(weight_max: usize) -> ApiError {
    ApiError::new(
        Reason::RequestEntityTooLarge,
        format!(
            "Request entity too large: the object has so many fields and items that it needs more than {} \
             MiB when decoded; split it, or raise the server's --max-object-memory (pods and workloads get a \
             quarter of it)",
            weight_max as f64 / f64::from(1 << 20)
        ),
    )
}

/// The size of the object in Kubernetes' store, or a little less. Built-in kinds are stored as protobuf
/// there, which has no field names and no escapes.
fn stored_size(kind: &Kind, object: &Value) -> usize {
    if kind.is_custom() {
        return json_size(object);
    }
    protobuf_size(object, SchemaNode::root(kind))
}

fn json_size(value: &Value) -> usize {
    value.to_string().len()
}

fn protobuf_size(value: &Value, schema: Option<SchemaNode>) -> usize {
    let Some(schema) = schema else {
        return json_size(value);
    };

    let content = match (schema.type_(), value) {
        (Type::Object, Value::Object(fields)) => fields
            .iter()
            .map(|(name, value)| protobuf_size(value, schema.child(name)))
            .sum(),
        (Type::Map, Value::Object(entries)) => entries
            .iter()
            .map(|(key, value)| FIELD_BYTES + key.len() + protobuf_size(value, schema.child(key)))
            .sum(),
        (Type::List, Value::Array(items)) => {
            items.iter().map(|item| protobuf_size(item, schema.items())).sum()
        }
        (Type::Bytes, Value::String(base64)) => base64.len() / 4 * 3,
        (_, Value::String(text)) => text.len(),
        (_, Value::Object(_) | Value::Array(_)) => json_size(value),
        _ => 0,
    };

    FIELD_BYTES + content
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry::by_kind;

    use super::*;

    const MIB: usize = 1 << 20;

    fn fits(kind: &str, old: Option<&Value>, new: &Value) -> bool {
        check(by_kind("v1", kind).unwrap(), old, new, OBJECT_MEMORY_MAX).is_ok()
    }

    fn pod(command: Value) -> Value {
        json!({"spec": {"containers": [{"name": "a", "command": command}]}})
    }

    #[test]
    fn what_fits_as_protobuf_is_accepted() {
        let metadata = json!({"annotations": {"a": "x".repeat(250_000)}});
        let secret = json!({"metadata": metadata, "data": {"a": "AAAA".repeat(MIB / 3)}});
        let config_map = json!({"metadata": metadata, "data": {"a": "\"\n".repeat(MIB / 2)}});
        for (kind, object) in [("Secret", secret), ("ConfigMap", config_map)] {
            assert!(json_size(&object) > OBJECT_BYTES_MAX);
            assert!(fits(kind, None, &object), "{kind}");
        }

        assert!(fits(
            "Pod",
            None,
            &pod(json!(["x".repeat(OBJECT_BYTES_MAX - 100)]))
        ));
        assert!(!fits("Pod", None, &pod(json!(["x".repeat(OBJECT_BYTES_MAX)]))));
    }

    fn heavy_pod(thousands: usize) -> Value {
        pod(json!(vec!["x"; thousands * 1000]))
    }

    fn large_pod(mib: usize) -> Value {
        pod(json!(["x".repeat(mib * MIB)]))
    }

    #[test]
    fn an_object_beyond_a_limit_may_shrink_but_not_grow() {
        for [smaller, stored, larger] in [[2, 3, 4].map(large_pod), [110, 120, 130].map(heavy_pod)] {
            assert!(!fits("Pod", None, &smaller));
            assert!(fits("Pod", Some(&stored), &smaller));
            assert!(fits("Pod", Some(&stored), &stored));
            assert!(!fits("Pod", Some(&stored), &larger));
        }
    }
}
