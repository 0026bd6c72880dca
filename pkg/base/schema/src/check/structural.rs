//! The rules that make a schema structural: every field has a type outside of `allOf`, `anyOf`, `oneOf` and
//! `not`.

use std::collections::HashSet;

use serde_json::Value;
use svcnet_cel::Pattern;
use svcnet_model::Fields;

use crate::limits::{FAILED_REGEX_BYTES, RegexBudget};
use crate::report::{Location, Report};
use crate::shape::{
    EMBEDDED, INT_OR_STRING, JsonType, Keyword, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVE, RULES, Slot,
    subschemas,
};

/// The keywords that may not appear within a junctor, with the value that they must have there.
const FORBIDDEN_IN_JUNCTORS: [(&str, &str); 12] = [
    ("type", "empty"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    (LIST_KEYS, "empty"),
    (LIST_TYPE, "undefined"),
    (MAP_TYPE, "undefined"),
    (RULES, "empty"),
];

/// Whether a keyword differs from its zero value in Go, where some are pointers.
pub(super) fn is_set(schema: &Value, keyword: &str) -> bool {
    let is_pointer = matches!(
        keyword,
        "default"
            | "not"
            | "items"
            | "additionalProperties"
            | "additionalItems"
            | "$ref"
            | LIST_TYPE
            | MAP_TYPE
    );

    match &schema[keyword] {
        Value::Null => false,
        _ if is_pointer => true,
        Value::Bool(flag) => *flag,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(entries) => !entries.is_empty(),
    }
}

/// Why the structure of a schema cannot be examined at all.
pub(super) fn unsupported_keyword(schema: &Value) -> Option<String> {
    let unsupported = [
        "id",
        "$schema",
        "$ref",
        "patternProperties",
        "dependencies",
        "additionalItems",
        "definitions",
    ];

    if let Some(keyword) = unsupported.into_iter().find(|keyword| is_set(schema, keyword)) {
        let name = if keyword == "$schema" { "schema" } else { keyword };
        return Some(format!("OpenAPIV3Schema '{name}' is not supported"));
    }
    if schema[PRESERVE] == false {
        return Some(format!("internal error: '{PRESERVE}' must be true or undefined"));
    }
    if !schema.list("items").is_empty() {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array".to_string());
    }

    subschemas(schema).find_map(|(_, _, child)| unsupported_keyword(child))
}

pub(super) fn check(schema: &Value, location: &Location<'_>, regexes: &RegexBudget) -> Report {
    let mut checker = Checker {
        report: Report::default(),
        valid_patterns: HashSet::new(),
        regexes,
    };

    checker.check_node(schema, Level::Root, location);

    // Kubernetes checks this only for the junctors of the root.
    for (keyword, slot, nested) in subschemas(schema) {
        if keyword.is_junctor() {
            checker.check_completeness(
                nested,
                schema,
                &Location::Schema(location, keyword, slot),
                location,
            );
        }
    }

    checker.report.sort();
    checker.report
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Whether to check the `anyOf` of a nested schema. The int-or-string pattern is exempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AnyOf {
    Check,
    Skip,
}

struct Checker<'a> {
    report: Report,
    valid_patterns: HashSet<&'a str>,
    regexes: &'a RegexBudget,
}

impl<'a> Checker<'a> {
    fn check_node(&mut self, schema: &'a Value, level: Level, location: &Location<'_>) {
        self.check_type(schema, level, location);
        self.check_pattern(schema, location);
        if level == Level::Root || schema.flag(EMBEDDED) {
            self.check_resource(schema, level, location);
        }

        for keyword in [PRESERVE, EMBEDDED] {
            if schema.flag(INT_OR_STRING) && schema.flag(keyword) {
                let detail = format!("must be false if {INT_OR_STRING} is true");
                self.report
                    .invalid(location.child(keyword), &schema[keyword], detail);
            }
        }

        for (keyword, slot, child) in subschemas(schema) {
            let location = Location::Schema(location, keyword, slot);
            match (keyword, slot) {
                (Keyword::Items, _) => self.check_node(child, Level::Item, &location),
                (Keyword::Properties | Keyword::AdditionalProperties, _) => {
                    self.check_node(child, Level::Field, &location)
                }
                (Keyword::AnyOf, _) if is_int_or_string(schema) => {}
                (Keyword::AllOf, Slot::Index(0)) if is_int_or_string(child) => {
                    self.check_nested(child, AnyOf::Skip, &location)
                }
                _ => self.check_nested(child, AnyOf::Check, &location),
            }
        }
    }

    fn check_type(&mut self, schema: &Value, level: Level, location: &Location<'_>) {
        let name = schema.text("type");
        let type_ = JsonType::of(schema);
        if type_ == JsonType::Array && !schema["items"].is_object() {
            self.report.required(location.child("items"), "must be specified");
        }

        if schema.flag(EMBEDDED) && type_ != JsonType::Object {
            let detail = format!("must be object if {EMBEDDED} is true");
            self.report
                .required_or_invalid(location.child("type"), name, &detail);
        } else if name.is_empty() && !schema.flag(INT_OR_STRING) && !schema.flag(PRESERVE) {
            let detail = match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            };
            self.report.required(location.child("type"), detail);
        }

        if level == Level::Root && !name.is_empty() && type_ != JsonType::Object {
            self.report.invalid(
                location.child("type"),
                &schema["type"],
                "must be object at the root",
            );
        }
    }

    /// Checks the schema of the root or of an embedded resource.
    fn check_resource(&mut self, schema: &Value, level: Level, location: &Location<'_>) {
        let additional = "additionalProperties";
        if level == Level::Root && is_set(schema, additional) {
            self.report
                .forbidden(location.child(additional), "must not be used at the root");
        }
        if schema.flag(EMBEDDED) && is_set(schema, additional) {
            self.report.forbidden(
                location.child(additional),
                &format!("must not be used if {EMBEDDED} is set"),
            );
        }

        if schema.flag(EMBEDDED) && !schema.flag(PRESERVE) && !is_set(schema, "properties") {
            let detail = format!("must not be empty if {EMBEDDED} is true without {PRESERVE}");
            self.report.required(location.child("properties"), &detail);
        }

        for (name, expected) in [
            ("apiVersion", "string"),
            ("kind", "string"),
            ("metadata", "object"),
        ] {
            let Some(property) = schema["properties"].get(name) else {
                continue;
            };

            let path = location.child("properties").key(name);
            if property.text("type") != expected {
                let detail = format!("must be {expected}");
                self.report
                    .invalid(path.child("type"), &property.text("type").into(), detail);
            }

            if name == "metadata" && level == Level::Root && !specifies_only_names(property) {
                let detail = "must not specify anything other than name and generateName, but metadata is \
                              implicitly specified";
                self.report.forbidden(path, detail);
            }
        }
    }

    /// Checks a schema within a junctor (`allOf`, `anyOf`, `oneOf` or `not`).
    fn check_nested(&mut self, schema: &'a Value, any_of: AnyOf, location: &Location<'_>) {
        self.check_pattern(schema, location);
        for (keyword, expected) in FORBIDDEN_IN_JUNCTORS {
            if is_set(schema, keyword) {
                self.report.forbidden(
                    location.child(keyword),
                    &format!("must be {expected} to be structural"),
                );
            }
        }

        if is_set(schema, "additionalProperties") && schema["additionalProperties"] != false {
            self.report.forbidden(
                location.child("additionalProperties"),
                "must be undefined to be structural",
            );
        }
        if schema["properties"].get("metadata").is_some() {
            let path = location.child("properties").key("metadata");
            self.report
                .forbidden(path, "must not be specified in a nested context");
        }

        for (keyword, slot, child) in subschemas(schema) {
            match keyword {
                Keyword::AdditionalProperties => {}
                Keyword::AnyOf if any_of == AnyOf::Skip => {}
                _ => self.check_nested(child, AnyOf::Check, &Location::Schema(location, keyword, slot)),
            }
        }
    }

    fn check_pattern(&mut self, schema: &'a Value, location: &Location<'_>) {
        let text = schema.text("pattern");
        let is_known = text.is_empty() || self.valid_patterns.contains(text);
        if is_known || self.report.is_full() || self.regexes.check().is_err() {
            return;
        }

        match Pattern::new(text) {
            Ok(pattern) => {
                self.regexes.charge(pattern.compiled_bytes());
                self.valid_patterns.insert(text);
            }
            Err(error) => {
                self.regexes.charge(FAILED_REGEX_BYTES);
                let detail = format!("must be a valid regular expression, but isn't: {error}");
                self.report
                    .invalid(location.child("pattern"), &schema["pattern"], detail);
            }
        }
    }

    /// Each field and item that a junctor mentions must also be specified outside of it.
    fn check_completeness(
        &mut self,
        nested: &Value,
        outer: &Value,
        nested_location: &Location<'_>,
        outer_location: &Location<'_>,
    ) {
        if !outer.is_object() {
            let detail = format!("because it is defined in {nested_location}");
            self.report.required(outer_location.path(), &detail);
            return;
        }

        for (keyword, slot, child) in subschemas(nested) {
            let child_location = Location::Schema(nested_location, keyword, slot);
            let outer_child_location = Location::Schema(outer_location, keyword, slot);
            match (keyword, slot) {
                (Keyword::Properties, Slot::Name(name)) => {
                    self.check_completeness(
                        child,
                        &outer["properties"][name],
                        &child_location,
                        &outer_child_location,
                    );
                }
                (Keyword::Items, _) => {
                    self.check_completeness(child, &outer["items"], &child_location, &outer_child_location)
                }
                (Keyword::AdditionalProperties, _) => {}
                _ => self.check_completeness(child, outer, &child_location, outer_location),
            }
        }
    }
}

/// The keywords that are set, without those that a structural schema drops.
fn keywords(schema: &Value) -> impl Iterator<Item = &str> {
    keys(schema).filter(|name| is_set(schema, name) && !["example", "externalDocs"].contains(name))
}

fn keys(object: &Value) -> impl Iterator<Item = &str> {
    object
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| name.as_str())
}

/// `anyOf: [{type: integer}, {type: string}]` is the only place for types in a junctor.
fn is_int_or_string(schema: &Value) -> bool {
    match schema.list("anyOf") {
        [first, second] => has_only_type(first, "integer") && has_only_type(second, "string"),
        _ => false,
    }
}

fn has_only_type(schema: &Value, type_: &str) -> bool {
    schema["type"] == type_ && keywords(schema).count() == 1
}

fn specifies_only_names(metadata: &Value) -> bool {
    keywords(metadata).all(|keyword| ["type", "default", "properties"].contains(&keyword))
        && keys(&metadata["properties"]).all(|name| name == "name" || name == "generateName")
}
