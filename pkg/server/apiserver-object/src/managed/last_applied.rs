//! The annotation of client-side apply, as kube-apiserver treats it in server-side apply (apimachinery,
//! lastappliedmanager.go, lastappliedupdater.go): users switch between the two without conflicts.

use serde_json::Value;
use svcnet_api::meta;

use super::merge::compare;
use super::set::Set;
use super::shape::Shape;
use super::walk::fields_of;

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// TotalAnnotationSizeLimitB: the annotation is dropped if it would exceed this.
const ANNOTATIONS_SIZE_MAX: usize = 256 * 1024;

/// The fields that client-side apply has set and that are unchanged.
pub(super) fn fields(live: &Value, api_version: &str, schema: Option<Shape>) -> Set {
    let Some(last) =
        meta::annotation(live, ANNOTATION).and_then(|text| serde_json::from_str::<Value>(text).ok())
    else {
        return Set::default();
    };
    if last["apiVersion"] != api_version {
        return Set::default();
    }

    let comparison = compare(&last, live, schema);
    fields_of(&last, schema)
        .difference(&comparison.modified)
        .difference(&comparison.added)
        .difference(&comparison.removed)
}

/// Updates the annotation to the configuration that was just applied, if the object has one.
pub(super) fn update(object: &mut Value, applied: &Value) {
    if meta::annotation(object, ANNOTATION).is_none_or(str::is_empty) {
        return;
    }

    let mut applied = applied.clone();
    let annotations = applied.get_mut("metadata").and_then(|m| m.get_mut("annotations"));
    if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
        annotations.remove(ANNOTATION);
    }

    // Go's encoder escapes these characters and appends a line feed.
    let text = applied
        .to_string()
        .replace('&', "\\u0026")
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        + "\n";

    let Some(annotations) = object["metadata"]["annotations"].as_object_mut() else {
        return;
    };
    annotations.insert(ANNOTATION.to_string(), text.into());

    let size: usize = annotations
        .iter()
        .map(|(k, v)| k.len() + v.as_str().map_or(0, str::len))
        .sum();
    if size > ANNOTATIONS_SIZE_MAX {
        annotations.remove(ANNOTATION);
    }
}
