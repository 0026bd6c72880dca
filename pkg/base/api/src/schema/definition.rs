//! Emulates the behaviour of a CustomResourceDefinition's Go types that their published schema does not
//! describe (k8s.io/apiextensions-apiserver, pkg/apis/apiextensions/v1).
//!
//! A definition must have the same stored form whether a client sends JSON or protobuf. Otherwise an update
//! that changes nothing would increment its generation.

use serde_json::{Number, Value};

use super::model::{SchemaNode, Type};

/// Integers up to this magnitude are exact in a `float64`.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

/// For each Go struct, the pointers and the fields without `omitempty`. All other fields of these structs are
/// omitted if they are `false`, 0 or empty.
const NEVER_OMITTED: [(&str, &[&str]); 6] = [
    ("CustomResourceColumnDefinition", &["jsonPath", "name", "type"]),
    ("CustomResourceDefinitionNames", &["kind", "plural"]),
    ("CustomResourceDefinitionSpec", &["group", "scope", "versions"]),
    (
        "CustomResourceDefinitionVersion",
        &["deprecationWarning", "name", "served", "storage"],
    ),
    (
        "JSONSchemaProps",
        &[
            "$ref",
            "maxItems",
            "maxLength",
            "maxProperties",
            "minItems",
            "minLength",
            "minProperties",
            "x-kubernetes-list-type",
            "x-kubernetes-map-type",
            "x-kubernetes-preserve-unknown-fields",
        ],
    ),
    ("ValidationRule", &["optionalOldSelf", "reason", "rule"]),
];

/// A Go union type that holds either a schema or another kind of value.
#[derive(Clone, Copy)]
#[expect(clippy::enum_variant_names, reason = "the names of the Go types")]
pub(super) enum Union {
    /// `items`
    OrArray,
    /// `additionalProperties` and `additionalItems`
    OrBool,
    /// The values of `dependencies`
    OrStringArray,
}

impl Union {
    /// The union that a node describes, and the node of `JSONSchemaProps`.
    pub(super) fn of(schema: SchemaNode) -> Option<(Self, SchemaNode)> {
        let member = schema.union_member()?;
        let union = match schema.struct_name() {
            "JSONSchemaPropsOrArray" => Self::OrArray,
            "JSONSchemaPropsOrBool" => Self::OrBool,
            _ => Self::OrStringArray,
        };
        Some((union, member))
    }
}

/// Whether Go omits a field of a struct, given its value.
pub(super) fn omits(schema: SchemaNode, field: &str, value: &Value) -> bool {
    let Some((_, never_omitted)) = NEVER_OMITTED
        .iter()
        .find(|(name, _)| *name == schema.struct_name())
    else {
        return false;
    };

    let is_empty = match (schema.property(field).map(SchemaNode::type_), value) {
        (Some(Type::Boolean), Value::Bool(is_set)) => !is_set,
        (Some(Type::String), Value::String(text)) => text.is_empty(),
        (Some(Type::Int32 | Type::Int64), number) => *number == 0,
        (Some(Type::List), Value::Array(items)) => items.is_empty(),
        (Some(Type::Map), Value::Object(entries)) => entries.is_empty(),
        _ => false,
    };
    is_empty && !never_omitted.contains(&field)
}

/// A number after a round trip through a `float64`, which Go prints without a fraction if it has none.
pub(super) fn as_float64(number: &Number) -> Number {
    match number.as_f64() {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the number is an integer within the range"
        )]
        Some(float) if float.fract() == 0.0 && float.abs() <= EXACT_INTEGER_MAX => (float as i64).into(),
        float => float.and_then(Number::from_f64).unwrap_or_else(|| number.clone()),
    }
}
