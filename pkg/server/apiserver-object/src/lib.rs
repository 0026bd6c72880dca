//! Objects in JSON: decoding, patches, field ownership, warnings, and the form in which they are stored.
//! Only [`records`] accesses the store; the rest does no I/O.

pub mod binding;
pub mod conversion_review;
pub mod decode;
pub mod eviction;
pub mod managed;
pub mod owner_references;
pub mod patch;
pub mod pod_security;
pub mod projection;
pub mod protobuf;
pub mod records;
mod request;
pub mod required_text;
pub mod scale;
pub mod size;
pub mod warnings;
pub mod weight;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _, Reason};
use svcnet_store::{Entry, Template};

pub use self::request::{Subresource, Verb};

/// Letters of generated names, without vowels and characters that look alike.
const SUFFIX_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;
/// Maximum length of the prefix of a generated name.
const PREFIX_LENGTH_MAX: usize = 63 - SUFFIX_LENGTH;

/// The bytes that are allocated at first for each half of a template, which suffices for most objects.
const TEMPLATE_CAPACITY: usize = 4096;

/// Maximum nesting depth of a stored object: that of a definition whose schema has the maximum of 56 levels,
/// with a rule at the last one. `fieldsV1` may hold anything, and clients cannot read lists that nest deeper
/// than 128 levels (serde_json): one such object would block every informer of its kind.
pub(crate) const DEPTH_MAX: usize = 118;

/// Rejects an object that is nested too deeply.
pub fn check_depth(object: &Value) -> Result<(), ApiError> {
    if nests_deeper(object, DEPTH_MAX) {
        let message = format!("the object nests deeper than {DEPTH_MAX} levels");
        return Err(ApiError::bad_request(message));
    }
    Ok(())
}

/// Whether arrays and objects nest deeper than this. Recurses at most `levels` times, so that no depth
/// exhausts the stack.
pub(crate) fn nests_deeper(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(|item| nests_deeper(item, levels - 1)),
        Value::Object(fields) => levels == 0 || fields.values().any(|field| nests_deeper(field, levels - 1)),
        _ => false,
    }
}

pub fn parse(entry: &Entry) -> Result<Value, ApiError> {
    parse_bytes(&entry.value)
}

pub fn parse_bytes(stored: &[u8]) -> Result<Value, ApiError> {
    serde_json::from_slice(stored).map_err(corrupt_object_error)
}

/// The error for a stored object that cannot be decoded.
pub fn corrupt_object_error(error: serde_json::Error) -> ApiError {
    ApiError::internal(format!("a stored object is damaged: {error}"))
}

/// The object's bytes, with a placeholder for the revision that the store assigns.
pub fn template(object: &Value) -> Template {
    let (before, after) = split_at_revision(object);
    Template::new(before, after)
}

/// The object's JSON before and after the digits of its revision.
fn split_at_revision(object: &Value) -> (Vec<u8>, Vec<u8>) {
    let empty = Map::new();
    let fields = object.as_object().unwrap_or(&empty);
    let metadata = object["metadata"].as_object().unwrap_or(&empty);

    let mut before = Vec::with_capacity(TEMPLATE_CAPACITY);
    before.push(b'{');
    for name in ["apiVersion", "kind"] {
        if let Some(value) = fields.get(name) {
            write_entry(&mut before, name, value);
            before.push(b',');
        }
    }

    before.extend_from_slice(br#""metadata":{"#);
    for (name, value) in metadata {
        if name != "resourceVersion" {
            write_entry(&mut before, name, value);
            before.push(b',');
        }
    }
    before.extend_from_slice(br#""resourceVersion":""#);

    let mut after = Vec::with_capacity(TEMPLATE_CAPACITY);
    after.extend_from_slice(br#""}"#);
    for (name, value) in fields {
        if !matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
            after.push(b',');
            write_entry(&mut after, name, value);
        }
    }
    after.push(b'}');

    (before, after)
}

fn write_entry(json: &mut Vec<u8>, name: &str, value: &Value) {
    // Writing these types to a `Vec` cannot fail.
    _ = serde_json::to_writer(&mut *json, name);
    json.push(b':');
    _ = serde_json::to_writer(json, value);
}

/// `metadata`, which is created if it is missing.
pub fn metadata(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = json!({});
    }

    let slot = &mut object["metadata"];
    if !slot.is_object() {
        *slot = json!({});
    }
    match slot {
        Value::Object(fields) => fields,
        _ => unreachable!("invariant: the value was just set to an object"),
    }
}

/// The string at a JSON pointer; empty if there is none.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// A string in `metadata`; empty if there is none.
pub fn meta_text<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

/// The current time in the format of metadata.
pub fn now() -> String {
    time(Timestamp::now())
}

/// A time in the format of metadata.
pub fn time(timestamp: Timestamp) -> String {
    timestamp.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A name for `generateName`: the prefix with a random suffix.
pub fn generated_name(base: &str) -> String {
    let cut = base
        .char_indices()
        .nth(PREFIX_LENGTH_MAX)
        .map_or(base.len(), |(index, _)| index);
    let letters = (0..SUFFIX_LENGTH).map(|_| {
        let index = usize::from(rand::random::<u8>()) % SUFFIX_LETTERS.len();
        char::from(SUFFIX_LETTERS[index])
    });
    base[..cut].chars().chain(letters).collect()
}

/// Whether a finalizer in `metadata` (or in `spec`, for kinds that have them there) blocks the object's
/// deletion.
pub fn has_finalizers(object: &Value, spec_too: bool) -> bool {
    let has_finalizers = !object["metadata"].list("finalizers").is_empty();
    has_finalizers || (spec_too && !object["spec"].list("finalizers").is_empty())
}

/// Whether the object is being deleted.
pub fn is_terminating(object: &Value) -> bool {
    !meta_text(object, "deletionTimestamp").is_empty()
}

/// Adds or replaces a condition of a Pod, with the current time.
pub fn set_condition(pod: &mut Value, condition: &Value) {
    let mut condition = condition.clone();
    condition["lastProbeTime"] = Value::Null;
    condition["lastTransitionTime"] = now().into();

    match pod["status"]["conditions"].as_array_mut() {
        Some(conditions) => {
            conditions.retain(|existing| existing["type"] != condition["type"]);
            conditions.push(condition);
        }
        None => pod["status"]["conditions"] = json!([condition]),
    }
}

/// Whether objects differ in fields that `metadata.generation` counts: all but metadata and status.
pub fn spec_differs(a: &Value, b: &Value) -> bool {
    let empty = Map::new();
    let a = a.as_object().unwrap_or(&empty);
    let b = b.as_object().unwrap_or(&empty);

    a.keys()
        .chain(b.keys().filter(|name| !a.contains_key(*name)))
        .filter(|name| !matches!(name.as_str(), "metadata" | "status"))
        .any(|name| a.get(name) != b.get(name))
}

/// Validates `dryRun` of a query or of `DeleteOptions`.
pub fn dry_run_error(values: &[&str]) -> Option<FieldError> {
    if values.iter().all(|value| *value == "All") {
        return None;
    }
    Some(FieldError::not_supported(
        FieldPath::new("dryRun"),
        json!(values),
        &["All"],
    ))
}

/// 422 for invalid options: `PatchOptions.meta.k8s.io "" is invalid: …`.
pub fn invalid_options(kind: &str, errors: &[FieldError]) -> ApiError {
    let text = FieldError::list(errors);
    let causes: Vec<Value> = errors.iter().map(FieldError::to_cause).collect();
    let mut error = ApiError::new(
        Reason::Invalid,
        format!("{kind}.meta.k8s.io \"\" is invalid: {text}"),
    );
    error.details = Some(json!({"group": "meta.k8s.io", "kind": kind, "causes": causes}));
    error
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The store's bytes are the object with the new revision, whatever the object holds.
        #[test]
        fn templates_hold_the_object(
            labels in prop::collection::btree_map(".*", ".*", 0..4),
            name in ".*",
            data in ".*",
        ) {
            let object = json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "data": {"\"k": data},
                "x\"y": 1,
                "metadata": {"name": name, "labels": labels, "resourceVersion": "7", "uid": "u"},
            });

            let (before, after) = split_at_revision(&object);
            let stored = [before.as_slice(), b"42".as_slice(), after.as_slice()].concat();
            prop_assert_eq!(template(&object), Template::new(before, after));

            let mut expected = object;
            expected["metadata"]["resourceVersion"] = "42".into();
            prop_assert_eq!(parse_bytes(&stored).unwrap(), expected);
        }
    }

    #[test]
    fn levels_are_counted() {
        assert!(!nests_deeper(&json!("text"), 0));
        assert!(nests_deeper(&json!([]), 0));
        assert!(!nests_deeper(&json!([]), 1));

        let three = json!({"a": 1, "b": [{"c": 2}, 3]});
        assert!(nests_deeper(&three, 2));
        assert!(!nests_deeper(&three, 3));
    }

    #[test]
    fn generated_names_are_short_and_differ() {
        let long = "x".repeat(100);
        assert_eq!(generated_name(&long).len(), 63);

        let name = generated_name("web-");
        assert!(name.starts_with("web-"), "{name}");
        assert_eq!(name.len(), 9, "{name}");
        assert_ne!(generated_name("web-"), generated_name("web-"));
    }

    #[test]
    fn generation_counts_all_but_metadata_and_status() {
        let a = json!({"metadata": {"name": "a"}, "spec": {"x": 1}, "status": {}});
        let mut b = a.clone();
        b["metadata"]["labels"] = json!({"l": "1"});
        b["status"] = json!({"y": 1});

        assert!(!spec_differs(&a, &b));

        b["spec"]["x"] = json!(2);
        assert!(spec_differs(&a, &b));
    }
}
