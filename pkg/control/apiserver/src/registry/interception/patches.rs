//! Applies one patch of a MutatingAdmissionPolicy, and decodes and defaults the result (k8s.io/apiserver,
//! pkg/admission/plugin/policy/mutating/patch).

use serde_json::Value;
use svcnet_admission::{Objects, Patch};
use svcnet_api::{ApiError, Kind, schema};
use svcnet_crd::schema::Schema;

use super::context::Context;
use super::webhooks::internal;
use crate::object::decode::{self, FieldValidation};
use crate::object::patch::operations;
use crate::object::{self, managed};
use crate::registry::catalog::CustomKind;
use crate::registry::rules::subresource_kind;

/// Maximum size of a mutated object. Each mutation could otherwise multiply it.
const OBJECT_BYTES_MAX: usize = 8 << 20;

pub(super) enum Failure {
    /// The policy's `failurePolicy` decides whether the request fails.
    Policy(String),
    /// The request fails in any case.
    Request(ApiError),
}

/// The object that a patch applies to.
struct Target<'a> {
    object: &'a Value,
    /// `None` for the options of a connection, which have no schema.
    kind: Option<&'static Kind>,
    /// The schema of a custom kind.
    schema: Option<&'a Schema>,
    /// The kind of the request, which differs from `kind` for a Scale.
    requested_kind: &'static Kind,
}

/// Returns the patched `objects.new`.
pub(super) fn apply(context: &Context<'_>, objects: Objects<'_>, patch: Patch) -> Result<Value, Failure> {
    let object = objects.new.unwrap_or(&Value::Null);
    let kind = [
        Some(objects.version),
        subresource_kind(&context.write.subresource),
    ]
    .into_iter()
    .flatten()
    .find(|kind| object["kind"] == kind.kind);

    let custom = match kind {
        Some(kind) => context.registry.catalog.custom(kind)?,
        None => None,
    };
    let target = Target {
        object,
        kind,
        schema: custom.as_ref().map(CustomKind::schema).transpose()?,
        requested_kind: context.write.kind,
    };

    let mut patched = match patch {
        Patch::ApplyConfiguration(applied) => target.merge(applied)?,
        Patch::Json(json_patch) => target.patch(&json_patch)?,
        other => return Err(ApiError::internal(format!("unknown patch {other:?}")).into()),
    };

    if patched == *object {
        return Ok(patched);
    }

    if patched.to_string().len() > OBJECT_BYTES_MAX {
        let why = format!("the mutated object is larger than {OBJECT_BYTES_MAX} bytes");
        return Err(Failure::Policy(why));
    }

    match (custom, kind) {
        (Some(custom), _) => custom.default(&mut patched)?,
        // The defaults of another version follow its conversion.
        (None, Some(kind)) if std::ptr::eq(kind, context.write.kind) => {
            default_built_in(kind, objects.old, object, &mut patched);
        }
        _ => {}
    }

    Ok(patched)
}

/// Decodes a patched object. As in Kubernetes, a custom resource keeps unknown fields until it is stored:
/// another version may have them.
pub(super) fn decode_unpruned<E>(
    requested_kind: &Kind,
    object: &mut Value,
    decode: impl FnOnce(&mut Value) -> Result<(), E>,
) -> Result<(), E> {
    if requested_kind.defined.is_none() {
        return decode(object);
    }

    let mut unpruned = object.clone();
    unpruned["metadata"] = Value::Null;
    decode(object)?;
    restore_pruned(object, unpruned);
    Ok(())
}

/// Adds the fields that only `unpruned` has, unless they are null.
fn restore_pruned(value: &mut Value, unpruned: Value) {
    match (value, unpruned) {
        (Value::Object(fields), Value::Object(unpruned)) => {
            for (name, unpruned) in unpruned {
                if let Some(field) = fields.get_mut(&name) {
                    restore_pruned(field, unpruned);
                } else if !unpruned.is_null() {
                    fields.insert(name, unpruned);
                }
            }
        }
        (Value::Array(items), Value::Array(unpruned)) => {
            for (item, unpruned) in items.iter_mut().zip(unpruned) {
                restore_pruned(item, unpruned);
            }
        }
        _ => {}
    }
}

/// Restores the defaults after a patch, because the next policy or webhook may rely on them.
pub(super) fn default_built_in(kind: &Kind, old: Option<&Value>, unpatched: &Value, patched: &mut Value) {
    // A new Job has no uid yet, from which the defaults of a creation would derive its selector.
    let old = match (kind.group, kind.kind) {
        ("batch", "Job") => old.or(Some(unpatched)),
        _ => old,
    };
    let mirrored: Vec<_> = mirrored_fields(kind)
        .iter()
        .map(|name| (*name, patched["spec"].get(name).cloned()))
        .collect();

    (kind.default)(patched, old);
    schema::complete(kind, patched);

    if let Some(Value::Object(spec)) = patched.get_mut("spec") {
        for (name, value) in mirrored {
            match value {
                Some(value) => spec.insert(name.to_string(), value),
                None => spec.remove(name),
            };
        }
    }
}

/// The fields of the spec that are copied into each other. That must follow the last patch, which may change
/// only one of them.
fn mirrored_fields(kind: &Kind) -> &'static [&'static str] {
    match (kind.group, kind.kind) {
        ("", "Node") => &["podCIDR", "podCIDRs"],
        ("", "PersistentVolumeClaim") => &["dataSource", "dataSourceRef"],
        ("", "Service") => &["clusterIP", "clusterIPs"],
        _ => &[],
    }
}

impl Target<'_> {
    fn decode(
        &self,
        kind: &'static Kind,
        object: &mut Value,
        validation: FieldValidation,
    ) -> anyhow::Result<()> {
        let check =
            |object: &mut Value| decode::check_schema(kind, self.schema, object, &[], validation).map(drop);
        // Another version is decoded after its conversion: its schema would remove valid nulls.
        if self.schema.is_some() && kind.version != self.requested_kind.version {
            return check(&mut object.clone());
        }
        decode_unpruned(self.requested_kind, object, check)
    }

    fn merge(&self, applied: Value) -> Result<Value, Failure> {
        object::check_depth(&applied).map_err(|error| Failure::Policy(error.message))?;

        let mut merged = managed::mutate(self.kind, self.schema, self.object, applied)
            .map_err(|why| Failure::Policy(format!("error applying patch: {why}")))?;
        if let Some(kind) = self.kind {
            self.decode(kind, &mut merged, FieldValidation::Ignore)
                .map_err(|why| Failure::Policy(why.to_string()))?;
        }

        Ok(merged)
    }

    fn patch(&self, json_patch: &[Value]) -> Result<Value, Failure> {
        // In Kubernetes, a test for CEL's null always fails, even for a missing member.
        let null_test = json_patch
            .iter()
            .position(|operation| operation["op"] == "test" && operation.get("value") == Some(&Value::Null));
        let reached = null_test.map_or(json_patch, |index| &json_patch[..=index]);

        let mut patched = self.object.clone();
        match operations::apply(reached, &mut patched) {
            Ok(()) if null_test.is_none() => {}
            // A patch whose test fails is not applied.
            Ok(()) | Err(operations::Failure::Test) => return Ok(self.object.clone()),
            Err(failure) => return Err(Failure::Policy(format!("JSON Patch: {failure}"))),
        }

        if !patched.is_object() {
            return Err(Failure::Policy(
                "JSON Patch: the result is not an object".to_string(),
            ));
        }

        for field in ["apiVersion", "kind"] {
            if patched[field].is_null() {
                patched[field] = self.object[field].clone();
            } else if patched[field] != self.object[field] {
                return Err(Failure::Policy(format!(
                    "JSON Patch: may not change the object's {field}"
                )));
            }
        }

        if let Some(kind) = self.kind {
            // Kubernetes decodes only built-in kinds strictly.
            let validation = if self.requested_kind.is_custom() {
                FieldValidation::Ignore
            } else {
                FieldValidation::Strict
            };
            self.decode(kind, &mut patched, validation)
                .map_err(|why| internal(&why.to_string()))?;
        }

        Ok(patched)
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Request(error)
    }
}
