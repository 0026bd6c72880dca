//! The keywords that a schema may use, and the list and map types.

use std::collections::HashSet;

use serde_json::Value;
use svcnet_model::{FieldError, Fields};

use super::expressions::{self, Costs, Placement, Typing};
use super::structural::is_set;
use crate::report::{Location, Report};
use crate::shape::{
    EMBEDDED, JsonType, Keyword, LIST_KEYS, LIST_TYPE, ListType, MAP_TYPE, META_FIELDS, PRESERVE, Shape,
    Slot, is_atomic_map, subschemas,
};

/// Checks the keywords of all schemas. Rules are compiled only if `costs` is set, and their errors are
/// reported last.
pub(super) fn check(
    schema: &Value,
    root: &Shape,
    location: &Location<'_>,
    costs: Option<&mut Costs>,
    report: &mut Report,
) {
    let mut checker = Checker {
        report,
        rule_report: Report::default(),
        costs,
    };
    let scope = Scope {
        placement: Placement {
            is_root: true,
            uncorrelatable: None,
            cardinality: Some(1),
            typing: Typing::Own,
        },
        is_in_meta: false,
        defaults_forbidden: None,
    };

    checker.check_node(schema, Some(root), location, scope);
    checker.report.extend(checker.rule_report);
}

struct Checker<'a> {
    report: &'a mut Report,
    rule_report: Report,
    costs: Option<&'a mut Costs>,
}

/// The context that a schema inherits from its ancestors.
#[derive(Clone, Copy)]
struct Scope<'a> {
    placement: Placement<'a>,
    is_in_meta: bool,
    /// Set if defaults are forbidden. The text describes the position for the error message.
    defaults_forbidden: Option<&'a str>,
}

impl Checker<'_> {
    /// Checks a schema and its children. `shape` is `None` within a junctor (`allOf`, `anyOf`, `oneOf` or
    /// `not`).
    fn check_node(
        &mut self,
        schema: &Value,
        shape: Option<&Shape>,
        location: &Location<'_>,
        scope: Scope<'_>,
    ) {
        if self.report.is_full() {
            return;
        }

        let before = self.report.len();
        check_supported(schema, location, scope, self.report);

        for (keyword, slot, child) in subschemas(schema) {
            let top_level;
            let mut inner = scope;
            inner.placement.is_root = false;
            inner.placement.cardinality = cardinality_below(schema, scope.placement.cardinality);
            if let Some(shape) = shape {
                inner.placement.typing = scope.placement.typing.below(shape, keyword);
            }

            let child_shape = match (keyword, slot) {
                (Keyword::Properties, Slot::Name(name)) => {
                    // Kubernetes cannot correlate the fields of an unknown map type, which it also refuses.
                    let map_type = schema.get(MAP_TYPE).and_then(Value::as_str);
                    if !matches!(map_type, None | Some("granular" | "atomic")) {
                        inner.placement.uncorrelatable.get_or_insert(location);
                    }

                    let is_meta = META_FIELDS.contains(&name);
                    if is_meta && (scope.placement.is_root || schema.flag(EMBEDDED)) {
                        inner.is_in_meta = true;
                    }
                    if is_meta && scope.placement.is_root {
                        top_level = format!("in top-level {name}");
                        inner.defaults_forbidden = Some(&top_level);
                    }
                    shape.and_then(|shape| shape.property(name))
                }

                (Keyword::AdditionalProperties, _) => {
                    if scope.is_in_meta {
                        inner.defaults_forbidden =
                            Some("inside additionalProperties applying to object metadata");
                    }
                    shape.and_then(Shape::values)
                }

                (Keyword::Items, _) => {
                    if ListType::of(schema) != Some(ListType::Map) {
                        inner.placement.uncorrelatable.get_or_insert(location);
                    }
                    shape.and_then(|shape| shape.items.as_deref())
                }
                _ => None,
            };

            self.check_node(
                child,
                child_shape,
                &Location::Schema(location, keyword, slot),
                inner,
            );
        }

        check_topology(schema, location, self.report);
        if ListType::of(schema) == Some(ListType::Map) {
            check_map_list(schema, location, self.report);
        }

        check_identities(schema, location, self.report);
        expressions::check_fields(schema, shape, location, self.report);

        if self.report.len() == before
            && let Some(shape) = shape
            && let Some(costs) = &mut self.costs
        {
            expressions::check_programs(shape, location, scope.placement, costs, &mut self.rule_report);
        }
    }
}

/// How often the children of a schema can occur in one object.
fn cardinality_below(schema: &Value, cardinality: Option<u64>) -> Option<u64> {
    let count = match JsonType::of(schema) {
        JsonType::Array => schema["maxItems"].as_i64()?,
        JsonType::Object if schema.has("additionalProperties") => schema["maxProperties"].as_i64()?,
        _ => 1,
    };
    Some(cardinality?.saturating_mul(u64::try_from(count).unwrap_or_default()))
}

fn check_supported(schema: &Value, location: &Location<'_>, scope: Scope<'_>, report: &mut Report) {
    let type_ = schema.text("type");
    if !type_.is_empty() && !JsonType::names().contains(&type_) {
        report.push(FieldError::not_supported(
            location.child("type"),
            type_,
            &JsonType::names(),
        ));
    }

    if let Some(position) = scope.defaults_forbidden
        && schema.has("default")
    {
        report.forbidden(location.child("default"), &format!("must not be set {position}"));
    }

    for keyword in [
        "id",
        "additionalItems",
        "patternProperties",
        "definitions",
        "dependencies",
        "$ref",
    ] {
        if is_set(schema, keyword) {
            report.forbidden(location.child(keyword), &format!("{keyword} is not supported"));
        }
    }

    if type_ == "null" {
        let detail = "type cannot be set to null, use nullable as an alternative";
        report.forbidden(location.child("type"), detail);
    }
    if !schema.list("items").is_empty() {
        report.forbidden(
            location.child("items"),
            "items must be a schema object and not an array",
        );
    }

    if scope.is_in_meta && schema.flag(EMBEDDED) {
        report.forbidden(
            location.child(EMBEDDED),
            "must not be used inside of resource meta",
        );
    }
    if schema.flag("uniqueItems") {
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        report.forbidden(location.child("uniqueItems"), detail);
    }

    let restricts_additional = schema.has("additionalProperties") && schema["additionalProperties"] != true;
    if is_set(schema, "properties") && restricts_additional {
        let detail = "additionalProperties and properties are mutual exclusive";
        report.forbidden(location.child("additionalProperties"), detail);
    }
}

fn check_topology(schema: &Value, location: &Location<'_>, report: &mut Report) {
    if schema[PRESERVE] == false {
        report.invalid(
            location.child(PRESERVE),
            &schema[PRESERVE],
            "must be true or undefined",
        );
    }

    check_topology_keyword(
        schema,
        MAP_TYPE,
        JsonType::Object,
        &["atomic", "granular"],
        location,
        report,
    );
    check_topology_keyword(
        schema,
        LIST_TYPE,
        JsonType::Array,
        &["atomic", "set", "map"],
        location,
        report,
    );

    let items = &schema["items"];
    let not_atomic = match JsonType::of(items) {
        JsonType::Array if items.has(LIST_TYPE) && ListType::of(items) != Some(ListType::Atomic) => {
            Some(LIST_TYPE)
        }
        JsonType::Object if !is_atomic_map(items) => Some(MAP_TYPE),
        _ => None,
    };
    if let Some(keyword) = not_atomic
        && JsonType::of(schema) == JsonType::Array
        && ListType::of(schema) == Some(ListType::Set)
    {
        // Kubernetes prints the list type in both cases.
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        report.invalid(location.child("items").child(keyword), &items[LIST_TYPE], detail);
    }

    if is_set(schema, LIST_KEYS) && ListType::of(schema) != Some(ListType::Map) {
        let detail = format!("must be map if {LIST_KEYS} is non-empty");
        report.required_or_invalid(location.child(LIST_TYPE), schema.text(LIST_TYPE), &detail);
    }
}

/// Checks that a keyword has a `known` value, and appears only in a schema of `required_type`.
fn check_topology_keyword(
    schema: &Value,
    keyword: &str,
    required_type: JsonType,
    known: &[&str],
    location: &Location<'_>,
    report: &mut Report,
) {
    let Some(value) = schema[keyword].as_str() else {
        return;
    };

    if JsonType::of(schema) != required_type {
        let detail = format!("must be {} if {keyword} is specified", required_type.name());
        report.required_or_invalid(location.child("type"), schema.text("type"), &detail);
    }
    if !known.contains(&value) {
        report.push(FieldError::not_supported(location.child(keyword), value, known));
    }
}

fn check_map_list(schema: &Value, location: &Location<'_>, report: &mut Report) {
    let condition = format!("{LIST_TYPE} is map");
    if !is_set(schema, LIST_KEYS) {
        report.required(
            location.child(LIST_KEYS),
            &format!("must not be empty if {condition}"),
        );
    }

    let items = &schema["items"];
    if items.is_null() {
        report.required(
            location.child("items"),
            &format!("must have a schema if {condition}"),
        );
        return;
    }

    if !items.is_object() {
        report.invalid(
            location.child("items"),
            items,
            format!("must only have a single schema if {condition}"),
        );
        return;
    }
    if JsonType::of(items) != JsonType::Object {
        let detail = format!("must be object if parent array's {condition}");
        report.invalid(
            location.child("items").child("type"),
            &items.text("type").into(),
            detail,
        );
        return;
    }

    let keys = &schema[LIST_KEYS];
    let mut seen = HashSet::new();
    for key in schema.list(LIST_KEYS).iter().filter_map(Value::as_str) {
        match items["properties"].get(key).map(JsonType::of) {
            Some(JsonType::Array | JsonType::Object) => {
                let path = location.child("items").child("properties").key(key).child("type");
                report.invalid(
                    path,
                    &items["type"],
                    format!("must be a scalar type if parent array's {condition}"),
                );
            }
            Some(_) => {}
            None => report.invalid(
                location.child(LIST_KEYS),
                keys,
                "entries must all be names of item properties",
            ),
        }

        if !seen.insert(key) {
            report.invalid(
                location.child(LIST_KEYS),
                keys,
                "must not contain duplicate entries",
            );
        }
    }
}

/// Requires that the items of a set, and the keys of a map list, can never be missing or null.
fn check_identities(schema: &Value, location: &Location<'_>, report: &mut Report) {
    let list_type = ListType::of(schema);
    let items = &schema["items"];
    if matches!(list_type, Some(ListType::Set | ListType::Map)) && items.flag("nullable") {
        let detail = format!(
            "cannot be nullable when {LIST_TYPE} is {}",
            schema.text(LIST_TYPE)
        );
        report.forbidden(location.child("items").child("nullable"), &detail);
    }
    if list_type != Some(ListType::Map) {
        return;
    }

    let required: HashSet<&str> = items.list("required").iter().filter_map(Value::as_str).collect();
    for key in schema.list(LIST_KEYS).iter().filter_map(Value::as_str) {
        let Some(property) = items["properties"].get(key) else {
            continue;
        };

        let path = location.child("items").child("properties").key(key);
        let reason = format!("this property is in {LIST_KEYS}, so it");
        if !required.contains(key) && !property.has("default") {
            report.required(
                path.child("default"),
                &format!("{reason} must have a default or be a required property"),
            );
        }
        if property.flag("nullable") {
            report.forbidden(path.child("nullable"), &format!("{reason} cannot be nullable"));
        }
    }
}
