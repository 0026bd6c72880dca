//! Compiles a schema into shapes, and shares those of equal subtrees.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use serde_json::Value;
use svcnet_model::Fields;

use super::{
    AdditionalProperties, Bound, Constraints, DefaultValue, EMBEDDED, INT_OR_STRING, JsonType, Keyword,
    LIST_KEYS, LIST_TYPE, LazyPattern, ListType, MAP_TYPE, PRESERVE, RULES, Range, Rule, Shape, Slot,
    is_atomic_map, subschemas,
};
use crate::formats::Format;
use crate::host::Host;

/// Compiles a schema whose size has been checked.
pub(crate) fn build(schema: &Value, host: &'static dyn Host) -> Arc<Shape> {
    let mut builder = Builder {
        host,
        shapes: HashMap::new(),
        patterns: HashMap::new(),
    };

    // The root is never shared: it is larger than each of its subtrees.
    builder.build_shape(schema)
}

struct Builder<'a> {
    host: &'static dyn Host,
    /// The shapes built so far.
    shapes: HashMap<Identity<'a>, Arc<Shape>>,
    patterns: HashMap<&'a str, Arc<LazyPattern>>,
}

/// Schemas with the same identity share a shape.
#[derive(Default, PartialEq, Eq, Hash)]
struct Identity<'a> {
    /// The keywords with their values, except for documentation and subschemas.
    keywords: Vec<(&'a str, &'a Value)>,
    children: Vec<ChildIdentity<'a>>,
}

#[derive(PartialEq, Eq, Hash)]
struct ChildIdentity<'a> {
    keyword: Keyword,
    slot: Slot<'a>,
    /// The address of the shape. Equal children have already been merged.
    address: usize,
}

/// A compiled subschema, and its position in its parent.
struct Child<'a> {
    keyword: Keyword,
    slot: Slot<'a>,
    shape: Arc<Shape>,
}

impl<'a> Builder<'a> {
    fn build_shape(&mut self, schema: &'a Value) -> Arc<Shape> {
        let mut identity = Identity::default();
        let mut has_constraints = false;
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            match keyword.as_str() {
                "description" | "title" | "example" | "externalDocs" | "properties" | "items" => continue,
                "additionalProperties" if value.is_object() => continue,
                "allOf" | "anyOf" | "oneOf" | "not" => {
                    has_constraints = true;
                    continue;
                }
                "type" | "nullable" | "required" | "additionalProperties" => {}
                PRESERVE | EMBEDDED | INT_OR_STRING | LIST_TYPE | MAP_TYPE => {}
                _ => has_constraints = true,
            }
            identity.keywords.push((keyword.as_str(), value));
        }

        let mut children = Vec::new();
        for (keyword, slot, child) in subschemas(schema) {
            let child = self.build_shape(child);
            identity.children.push(ChildIdentity {
                keyword,
                slot,
                address: Arc::as_ptr(&child).addr(),
            });
            children.push(Child {
                keyword,
                slot,
                shape: child,
            });
        }

        if let Some(shape) = self.shapes.get(&identity) {
            return shape.clone();
        }

        let mut shape = build_structure(schema, &children, self.host);
        if has_constraints {
            shape.constraints = Some(Box::new(self.constraints(schema, &children)));
        }
        shape.summarize();

        let shape = Arc::new(shape);
        self.shapes.insert(identity, shape.clone());
        shape
    }

    fn constraints(&mut self, schema: &'a Value, children: &[Child<'_>]) -> Constraints {
        let default = match &schema["default"] {
            Value::Null => None,
            value => Some(DefaultValue {
                value: value.clone(),
                json_bytes: value.to_string().len(),
            }),
        };
        let pattern = match schema.text("pattern") {
            "" => None,
            text => Some(self.pattern(text)),
        };

        Constraints {
            default,
            format_name: schema.text("format").into(),
            format: Format::from_name(schema.text("format")),
            pattern,
            allowed: schema.list("enum").into(),
            minimum: Bound::parse(schema, "minimum", "exclusiveMinimum"),
            maximum: Bound::parse(schema, "maximum", "exclusiveMaximum"),
            multiple_of: schema["multipleOf"].as_f64(),
            length: Range::parse(schema, "minLength", "maxLength"),
            items: Range::parse(schema, "minItems", "maxItems"),
            properties: Range::parse(schema, "minProperties", "maxProperties"),
            list_keys: strings(schema, LIST_KEYS),
            all_of: shapes_of(children, Keyword::AllOf).collect(),
            any_of: shapes_of(children, Keyword::AnyOf).collect(),
            one_of: shapes_of(children, Keyword::OneOf).collect(),
            not: shapes_of(children, Keyword::Not).next(),
            rules: schema.list(RULES).iter().map(Rule::parse).collect(),
            compiled: OnceLock::new(),
        }
    }

    fn pattern(&mut self, text: &'a str) -> Arc<LazyPattern> {
        let pattern = self.patterns.entry(text).or_insert_with(|| {
            Arc::new(LazyPattern {
                text: text.into(),
                compiled: OnceLock::new(),
            })
        });
        pattern.clone()
    }
}

fn build_structure(schema: &Value, children: &[Child<'_>], host: &'static dyn Host) -> Shape {
    let mut properties: Vec<(Box<str>, Arc<Shape>)> = Vec::new();
    for child in children {
        if child.keyword == Keyword::Properties
            && let Slot::Name(name) = child.slot
        {
            properties.push((name.into(), child.shape.clone()));
        }
    }
    properties.sort_by(|(a, _), (b, _)| a.cmp(b));

    let allowed = schema["additionalProperties"].as_bool();

    Shape {
        host,
        type_: JsonType::of(schema),
        list_type: ListType::of(schema),
        is_type_invalid: JsonType::of(schema) == JsonType::Unspecified && !schema.text("type").is_empty(),
        is_nullable: schema.flag("nullable"),
        is_int_or_string: schema.flag(INT_OR_STRING),
        is_embedded: schema.flag(EMBEDDED),
        is_atomic_map: is_atomic_map(schema),
        preserves_unknown: schema.flag(PRESERVE),
        properties: properties.into(),
        additional: match shapes_of(children, Keyword::AdditionalProperties).next() {
            Some(shape) => AdditionalProperties::Schema(shape),
            None => allowed.map_or(AdditionalProperties::Unspecified, AdditionalProperties::Allowed),
        },
        items: shapes_of(children, Keyword::Items).next(),
        required: strings(schema, "required"),
        has_defaults: false,
        has_embedded: false,
        has_unique_lists: false,
        has_rules: false,
        defaulted: Box::default(),
        constraints: None,
    }
}

fn shapes_of(children: &[Child<'_>], keyword: Keyword) -> impl Iterator<Item = Arc<Shape>> {
    children
        .iter()
        .filter(move |child| child.keyword == keyword)
        .map(|child| child.shape.clone())
}

fn strings(schema: &Value, keyword: &str) -> Box<[String]> {
    schema
        .list(keyword)
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_string)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn string_schema(description: &str, max: u32) -> Value {
        json!({"type": "string", "description": description, "maxLength": max})
    }

    #[test]
    fn equal_subtrees_are_stored_once() {
        let properties = json!({
            "a": string_schema("A", 1),
            "b": string_schema("B", 1),
            "c": string_schema("A", 2),
        });

        let root = build(
            &json!({"type": "object", "properties": properties}),
            crate::STANDALONE,
        );

        let [a, b, c] = ["a", "b", "c"].map(|name| root.property(name).unwrap());
        assert!(std::ptr::eq(a, b));
        assert!(!std::ptr::eq(a, c));
    }
}
