//! Compares objects with their schema: reports errors like a strict kube-apiserver, and removes fields like a
//! lenient one.

use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::definition::{self, Union};
use super::model::{SchemaNode, Type};
use crate::kind::Kind;
use crate::types::{QuantityError, canonical_quantity};

/// 0000-01-01T00:00:00Z, the earliest time that RFC 3339 can express in UTC.
const YEAR_ZERO_SECONDS: i64 = -62_167_219_200;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Check {
    /// Paths of unknown fields, as in `spec.ports[0].foo`.
    pub unknown: Vec<String>,
    /// The first value of a wrong type: `json: cannot unmarshal string into Go struct field …`. An error even
    /// with `fieldValidation=Ignore`.
    pub type_error: Option<String>,
}

impl Check {
    /// `Warning` headers with `fieldValidation=Warn`: `unknown field "spec.foo"`. `duplicates` are messages
    /// of [`decode`](super::decode).
    pub fn warnings(&self, duplicates: &[String]) -> Vec<String> {
        self.unknown
            .iter()
            .map(|path| format!("unknown field \"{path}\""))
            .chain(duplicates.iter().cloned())
            .collect()
    }

    /// The error with `fieldValidation=Strict`: `strict decoding error: unknown field "spec.foo", …`.
    pub fn strict_error(&self, duplicates: &[String]) -> Option<String> {
        let warnings = self.warnings(duplicates);
        if warnings.is_empty() {
            return None;
        }
        Some(format!("strict decoding error: {}", warnings.join(", ")))
    }
}

pub fn check(kind: &Kind, object: &Value) -> Check {
    match SchemaNode::root(kind) {
        Some(root) => check_against(root, object),
        None => Check::default(),
    }
}

/// The error of decoding `metadata` on its own, as Kubernetes does for embedded resources. Its path is
/// relative to the metadata.
pub fn metadata_type_error(kind: &Kind, metadata: &Value) -> Option<String> {
    let schema = SchemaNode::root(kind)?.property("metadata")?;
    check_against(schema, metadata).type_error
}

fn check_against(schema: SchemaNode, value: &Value) -> Check {
    let mut checker = SchemaChecker {
        struct_name: "",
        path: Vec::new(),
        is_in_union: false,
        result: Check::default(),
    };

    checker.check_value(value, schema);
    checker.result
}

/// Emulates decoding into a Go type: removes unknown fields and nulls, replaces nulls in lists and maps by
/// the zero value (a label without a value becomes an empty one), and converts quantities to their canonical
/// form.
pub fn prune(kind: &Kind, object: &mut Value) {
    if let Some(root) = SchemaNode::root(kind) {
        prune_value(object, root);
    }
}

fn prune_value(value: &mut Value, schema: SchemaNode) {
    match (value, schema.type_()) {
        (value, Type::Any) => prune_union(value, schema),
        (Value::Number(number), Type::Number) => *number = definition::as_float64(number),
        (value, Type::Quantity) => {
            if let Ok(canonical) = quantity(value) {
                *value = canonical.into();
            }
        }
        (Value::Object(fields), _) => fields.retain(|name, value| {
            let Some(child) = schema.child(name) else {
                return false;
            };

            if value.is_null() && schema.property(name).is_none() {
                *value = zero(child.type_());
            }
            prune_value(value, child);
            !value.is_null() && !definition::omits(schema, name, value)
        }),
        (Value::Array(items), _) => {
            if let Some(schema) = schema.items() {
                for item in items {
                    if item.is_null() {
                        *item = zero(schema.type_());
                    }
                    prune_value(item, schema);
                }
            }
        }
        _ => {}
    }
}

/// Go decodes a value that is no member of the union like a missing one.
fn prune_union(value: &mut Value, schema: SchemaNode) {
    let Some((union, member)) = Union::of(schema) else {
        return;
    };

    match (union, value) {
        (_, value @ Value::Object(_)) => prune_value(value, member),
        (Union::OrBool, Value::Bool(_)) => {}
        (Union::OrStringArray, Value::Array(names)) if !names.is_empty() => {}
        (Union::OrArray, Value::Array(items)) if !items.is_empty() => {
            for item in items {
                if item.is_null() {
                    *item = zero(Type::Object);
                }
                prune_value(item, member);
            }
        }
        (_, value) => *value = Value::Null,
    }
}

/// A quantity may be a number too.
fn quantity(value: &Value) -> Result<String, QuantityError> {
    match value {
        Value::String(text) => canonical_quantity(text),
        Value::Number(number) => canonical_quantity(&number.to_string()),
        _ => Err(QuantityError::Format),
    }
}

/// Go's zero value.
pub(super) fn zero(type_: Type) -> Value {
    match type_ {
        Type::Object | Type::Map => Value::Object(Map::new()),
        Type::List => Value::Array(Vec::new()),
        Type::String | Type::Bytes => Value::from(""),
        Type::Int32 | Type::Int64 | Type::Number | Type::IntOrString => Value::from(0),
        Type::Boolean => Value::from(false),
        Type::Quantity => Value::from("0"),
        Type::Time | Type::Any => Value::Null,
    }
}

/// Whether Go can decode a time. jiff alone also accepts other forms of ISO 8601, and one such time would
/// fail every list of a Go client.
fn is_rfc_3339(text: &str) -> bool {
    let Some((civil, rest)) = text.split_at_checked(19) else {
        return false;
    };

    let zone = match rest.strip_prefix(['.', ',']) {
        Some(fraction) => fraction.trim_start_matches(|c: char| c.is_ascii_digit()),
        None => rest,
    };

    matches_layout(civil, "0000-00-00T00:00:00")
        && !civil.ends_with("60")
        && ["Z", "+00:00", "-00:00"]
            .iter()
            .any(|layout| matches_layout(zone, layout))
        && text
            .parse::<jiff::Timestamp>()
            .is_ok_and(|time| time.as_second() >= YEAR_ZERO_SECONDS)
}

/// Whether `text` equals `layout`, in which `0` matches any digit.
pub(super) fn matches_layout(text: &str, layout: &str) -> bool {
    text.len() == layout.len()
        && text
            .bytes()
            .zip(layout.bytes())
            .all(|(actual, expected)| actual == expected || (expected == b'0' && actual.is_ascii_digit()))
}

/// An element of the path to a value. Paths are formatted only for errors.
enum Step<'a> {
    Field(&'a str),
    Key(&'a str),
    Index(usize),
}

struct SchemaChecker<'a> {
    /// The innermost Go struct.
    struct_name: &'static str,
    path: Vec<Step<'a>>,
    /// Unions have their own decoders, which report no unknown fields and no inner path.
    is_in_union: bool,
    result: Check,
}

impl<'a> SchemaChecker<'a> {
    fn check_value(&mut self, value: &'a Value, schema: SchemaNode) {
        match (schema.type_(), value) {
            (_, Value::Null)
            | (Type::String | Type::IntOrString, Value::String(_))
            | (Type::Number, Value::Number(_))
            | (Type::Boolean, Value::Bool(_)) => {}

            (Type::Any, value) => self.check_union(value, schema),
            (Type::Object, Value::Object(fields)) if self.is_in_union => {
                for (name, value) in fields {
                    if let Some(child) = schema.property(name) {
                        self.check_value(value, child);
                    }
                }
            }

            (Type::Object, Value::Object(fields)) => {
                let previous = std::mem::replace(&mut self.struct_name, schema.struct_name());
                for (name, value) in fields {
                    match schema.property(name) {
                        Some(child) => self.check_child(Step::Field(name), value, child),
                        None => self.report_unknown_field(name),
                    }
                }
                self.struct_name = previous;
            }

            (Type::Map, Value::Object(entries)) => {
                if let Some(child) = schema.additional_properties() {
                    for (name, value) in entries {
                        self.check_child(Step::Key(name), value, child);
                    }
                }
            }
            (Type::List, Value::Array(items)) => {
                if let Some(child) = schema.items() {
                    for (index, value) in items.iter().enumerate() {
                        self.check_child(Step::Index(index), value, child);
                    }
                }
            }

            (Type::Bytes, Value::String(text)) => self.check_base64(text),
            (Type::Time, Value::String(text)) => self.check_time(text),
            (Type::Quantity, value) => {
                if let Err(error) = quantity(value) {
                    self.report_error(error.to_string());
                }
            }
            (Type::Int32 | Type::IntOrString, Value::Number(n))
                if n.as_i64().is_some_and(|n| i32::try_from(n).is_ok()) => {}
            (Type::Int64, Value::Number(n)) if n.is_i64() => {}
            (_, value) => self.report_mismatch(value, schema),
        }
    }

    fn check_union(&mut self, value: &'a Value, schema: SchemaNode) {
        let Some((union, member)) = Union::of(schema) else {
            return;
        };

        let previous = std::mem::replace(&mut self.is_in_union, true);
        match (union, value) {
            (_, Value::Object(_)) => self.check_value(value, member),
            (Union::OrArray, Value::Array(items)) => {
                for item in items {
                    self.check_value(item, member);
                }
            }
            (Union::OrStringArray, Value::Array(_)) => {
                // `required` is a list of strings too.
                if let Some(names) = member.property("required") {
                    self.check_value(value, names);
                }
            }
            (Union::OrBool, value) if !value.is_boolean() => {
                self.report_error("boolean or JSON schema expected".to_string());
            }
            _ => {}
        }
        self.is_in_union = previous;
    }

    fn check_child(&mut self, step: Step<'a>, value: &'a Value, schema: SchemaNode) {
        self.path.push(step);
        self.check_value(value, schema);
        self.path.pop();
    }

    fn report_unknown_field(&mut self, name: &str) {
        let mut path = String::new();
        for step in &self.path {
            match step {
                Step::Field(name) | Step::Key(name) => {
                    path.push('.');
                    path.push_str(name);
                }
                Step::Index(index) => _ = write!(path, "[{index}]"),
            }
        }
        _ = write!(path, ".{name}");

        self.result.unknown.push(path.trim_start_matches('.').to_string());
    }

    /// The path in Go's type errors, which contains neither keys nor indexes.
    fn field_path(&self) -> String {
        let mut names = Vec::new();
        for step in &self.path {
            if let Step::Field(name) = step {
                names.push(*name);
            }
        }
        names.join(".")
    }

    fn report_mismatch(&mut self, value: &Value, schema: SchemaNode) {
        let actual = match value {
            Value::Null => "null".to_string(),
            Value::Bool(_) => "bool".to_string(),
            Value::Number(n) if matches!(schema.type_(), Type::Int32 | Type::Int64 | Type::IntOrString) => {
                format!("number {n}")
            }
            Value::Number(_) => "number".to_string(),
            Value::String(_) => "string".to_string(),
            Value::Array(_) => "array".to_string(),
            Value::Object(_) => "object".to_string(),
        };

        let field = self.field_path();
        let into = match schema.type_() {
            // These types have custom decoders, whose messages omit the field.
            Type::IntOrString | Type::Time => "Go value".to_string(),
            _ if field.is_empty() => "Go value".to_string(),
            // The structs of kinds that Kubernetes defines by a CRD have no name.
            _ => format!("Go struct field {}.{field}", self.struct_name),
        };

        self.report_error(format!(
            "json: cannot unmarshal {actual} into {into} of type {}",
            schema.go_type()
        ));
    }

    fn check_base64(&mut self, text: &str) {
        let offset = match STANDARD.decode(text) {
            Ok(_) => return,
            Err(
                base64::DecodeError::InvalidByte(offset, _)
                | base64::DecodeError::InvalidLastSymbol { offset, .. },
            ) => offset,
            Err(_) => text.len(),
        };
        self.report_error(format!("illegal base64 data at input byte {offset}"));
    }

    fn check_time(&mut self, text: &str) {
        if !is_rfc_3339(text) {
            let layout = "2006-01-02T15:04:05Z07:00";
            self.report_error(format!(
                "parsing time \"{text}\" as \"{layout}\": cannot parse \"{text}\" as \"2006\""
            ));
        }
    }

    fn report_error(&mut self, message: String) {
        if self.result.type_error.is_none() {
            self.result.type_error = Some(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::registry::by_kind;

    fn check_core(kind: &str, object: &Value) -> Check {
        check(by_kind("v1", kind).unwrap(), object)
    }

    #[test]
    fn unknown_fields_are_reported_by_path() {
        let found = check_core(
            "Service",
            &json!({"spec": {"foo": 1, "ports": [{"port": 80}, {"port": 81, "prot": "TCP"}]}, "x": {}}),
        );

        assert_eq!(found.unknown, ["spec.foo", "spec.ports[1].prot", "x"]);
        assert_eq!(
            found
                .strict_error(&["duplicate field \"spec.type\"".to_string()])
                .unwrap(),
            "strict decoding error: unknown field \"spec.foo\", unknown field \"spec.ports[1].prot\", \
             unknown field \"x\", duplicate field \"spec.type\""
        );
        assert_eq!(found.type_error, None);
    }

    #[test]
    fn type_errors_read_like_in_go() {
        for (kind, object, expected) in [
            (
                "Service",
                json!({"spec": {"ports": [{"port": "80"}]}}),
                "json: cannot unmarshal string into Go struct field ServicePort.spec.ports.port \
                 of type int32",
            ),
            (
                "Service",
                json!({"spec": {"ports": {}}}),
                "json: cannot unmarshal object into Go struct field ServiceSpec.spec.ports of type \
                 []v1.ServicePort",
            ),
            (
                "Service",
                json!({"metadata": {"labels": {"a": 5}}}),
                "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of \
                 type string",
            ),
            (
                "Service",
                json!({"spec": {"ports": [{"port": 80, "targetPort": true}]}}),
                "json: cannot unmarshal bool into Go value of type int32",
            ),
            (
                "Service",
                json!({"spec": {"ports": [{"port": 3_000_000_000_u64}]}}),
                "json: cannot unmarshal number 3000000000 into Go struct field ServicePort.spec.ports.port \
                 of type int32",
            ),
            (
                "Service",
                json!({"spec": "x"}),
                "json: cannot unmarshal string into Go struct field Service.spec of type v1.ServiceSpec",
            ),
            (
                "Secret",
                json!({"data": {"a": "!"}}),
                "illegal base64 data at input byte 0",
            ),
        ] {
            assert_eq!(check_core(kind, &object).type_error.unwrap(), expected);
        }
    }

    #[test]
    fn type_errors_in_unnamed_structs_have_a_path() {
        let kind = crate::registry::by_kind("gateway.networking.k8s.io/v1", "Gateway").unwrap();
        let gateway = json!({"spec": {"listeners": [{"port": "80"}]}});

        assert_eq!(
            check(kind, &gateway).type_error.unwrap(),
            "json: cannot unmarshal string into Go struct field .spec.listeners.port of type int32"
        );
    }

    #[test]
    fn type_errors_of_metadata_have_relative_paths() {
        let kind = by_kind("v1", "ConfigMap").unwrap();
        for (metadata, expected) in [
            (json!(5), "Go value of type v1.ObjectMeta"),
            (
                json!({"labels": {"a": 5}}),
                "Go struct field ObjectMeta.labels of type string",
            ),
        ] {
            let error = metadata_type_error(kind, &metadata).unwrap();
            assert_eq!(error, format!("json: cannot unmarshal number into {expected}"));
        }
    }

    #[test]
    fn valid_objects_and_nulls_pass() {
        let object = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "a", "creationTimestamp": null},
            "spec": {
                "containers": [{
                    "name": "a",
                    "ports": [{"containerPort": 80}],
                    "resources": {"limits": {"cpu": 1, "memory": "1Gi"}},
                    "readinessProbe": {"httpGet": {"port": "http"}},
                }],
            },
            "status": {"startTime": "2026-11-21T02:00:00Z"},
        });

        assert_eq!(check_core("Pod", &object), Check::default());
    }

    #[test]
    fn pruning_keeps_known_fields() {
        let mut object = json!({
            "metadata": {
                "creationTimestamp": null,
                "name": "a",
                "labels": {"any": "b"},
                "managedFields": [{"fieldsV1": {"f:spec": {}}}],
            },
            "spec": {"foo": 1, "ports": [{"port": 80, "x": 1, "name": null}]},
        });
        prune(by_kind("v1", "Service").unwrap(), &mut object);

        assert_eq!(
            object,
            json!({
                "metadata": {
                    "name": "a",
                    "labels": {"any": "b"},
                    "managedFields": [{"fieldsV1": {"f:spec": {}}}],
                },
                "spec": {"ports": [{"port": 80}]},
            })
        );
    }

    /// Without the entry, a selector would select everything.
    #[test]
    fn null_entries_of_maps_become_empty() {
        let mut policy = json!({
            "metadata": {"labels": {"a": null}, "annotations": null},
            "spec": {
                "podSelector": {"matchLabels": {"role": null}},
                "ingress": [{"from": [{"podSelector": null}]}],
            },
        });
        prune(
            by_kind("networking.k8s.io/v1", "NetworkPolicy").unwrap(),
            &mut policy,
        );

        assert_eq!(
            policy,
            json!({
                "metadata": {"labels": {"a": ""}},
                "spec": {"podSelector": {"matchLabels": {"role": ""}}, "ingress": [{"from": [{}]}]},
            })
        );

        let mut node = json!({"status": {"capacity": {"cpu": null}}});
        prune(by_kind("v1", "Node").unwrap(), &mut node);
        assert_eq!(node, json!({"status": {"capacity": {"cpu": "0"}}}));

        let mut secret = json!({"data": {"a": null}, "stringData": {"b": null}});
        prune(by_kind("v1", "Secret").unwrap(), &mut secret);
        assert_eq!(secret, json!({"data": {"a": ""}, "stringData": {"b": ""}}));
    }
}
