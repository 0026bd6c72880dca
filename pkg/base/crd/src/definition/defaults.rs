//! The defaults of a definition, and the form in which Go encodes it.

use serde_json::{Value, json};
use svcnet_api::Fields;

use super::subschemas;

/// Keywords of a schema for which `false`, zero or an empty value differs from absence.
const NEVER_OMITTED: [&str; 11] = [
    "$ref",
    "additionalItems",
    "additionalProperties",
    "default",
    "example",
    "externalDocs",
    "items",
    "not",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
    "x-kubernetes-preserve-unknown-fields",
];

/// Fills in defaults and `status.storedVersions`. On a regular update, `new` must already have the status of
/// `old`.
pub fn default(new: &mut Value, old: Option<&Value>) {
    let Some(spec) = new.get_mut("spec").filter(|spec| spec.is_object()) else {
        return;
    };
    default_spec(spec);

    if old.is_none() || !new["status"].is_object() {
        new["status"] = json!({});
    }

    let is_status_update = old.is_some_and(|old| is_status_update(new, old));
    let storage = new["spec"]
        .list("versions")
        .iter()
        .find(|version| version.flag("storage"))
        .map(|version| Value::from(version.text("name")));

    // A status update may remove any version, as storage migrations do.
    let status = &mut new["status"];
    let mut stored = status.list("storedVersions").to_vec();
    if (stored.is_empty() || !is_status_update)
        && let Some(storage) = storage
        && !stored.contains(&storage)
    {
        stored.push(storage);
    }

    status["storedVersions"] = stored.into();

    if !status["acceptedNames"].is_object() {
        status["acceptedNames"] = json!({"plural": "", "kind": ""});
    }
}

pub(super) fn is_status_update(new: &Value, old: &Value) -> bool {
    new["status"] != old["status"] && new["spec"] == old["spec"]
}

fn default_spec(spec: &mut Value) {
    if let Some(names) = spec.get_mut("names")
        && names.is_object()
    {
        let kind = names.text("kind").to_string();
        if names.text("singular").is_empty() {
            names["singular"] = kind.to_lowercase().into();
        }
        if names.text("listKind").is_empty() && !kind.is_empty() {
            names["listKind"] = format!("{kind}List").into();
        }
        omit_empty(names, &[]);
    }

    if !spec.has("conversion") {
        spec["conversion"] = json!({"strategy": "None"});
    }
    if let Some(config) = spec.pointer_mut("/conversion/webhook/clientConfig") {
        omit_empty(config, &["url", "service"]);
        if let Some(service) = config.get_mut("service")
            && service.is_object()
            && !service.has("port")
        {
            service["port"] = 443.into();
        }
    }

    omit_empty(spec, &["conversion"]);
    for version in items(spec, "versions").filter(|version| version.is_object()) {
        default_version(version);
    }
}

fn default_version(version: &mut Value) {
    omit_empty(version, &["deprecationWarning", "schema", "subresources"]);
    for flag in ["served", "storage"] {
        version[flag] = version.flag(flag).into();
    }

    for column in items(version, "additionalPrinterColumns") {
        omit_empty(column, &[]);
        if let Some(column) = column.as_object_mut() {
            column.retain(|field, value| field != "priority" || *value != 0);
        }
    }

    if let Some(schema) = version.pointer_mut("/schema/openAPIV3Schema") {
        subschemas::for_each_mut(schema, |schema| {
            omit_empty(schema, &NEVER_OMITTED);
            for rule in items(schema, "x-kubernetes-validations") {
                omit_empty(rule, &["rule", "reason", "optionalOldSelf"]);
            }
        });
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object
        .get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Removes the fields that Go's `omitempty` omits, so that equal definitions have equal JSON. The fields in
/// `pointers` are omitted only if they are null.
fn omit_empty(object: &mut Value, pointers: &[&str]) {
    let Some(fields) = object.as_object_mut() else {
        return;
    };

    fields.retain(|field, value| match value {
        Value::Null => false,
        _ if pointers.contains(&field.as_str()) => true,
        Value::Bool(flag) => *flag,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    });
}
