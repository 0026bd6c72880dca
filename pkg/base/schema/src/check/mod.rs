//! Validates the schema of a CustomResourceDefinition.

mod defaults;
mod expressions;
mod keywords;
mod structural;

use serde_json::{Map, Value};
use svcnet_model::{FieldError, FieldPath, Fields};

use crate::host::Host;
use crate::limits::{self, RegexBudget};
use crate::report::{Location, Report};
use crate::rules;
use crate::shape::{self, EMBEDDED, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE};

/// The keywords that a root with the `status` subresource may not have.
const FORBIDDEN_WITH_STATUS: [&str; 22] = [
    "id",
    "$schema",
    "$ref",
    "nullable",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "allOf",
    "oneOf",
    "anyOf",
    "not",
    "additionalProperties",
    "patternProperties",
    "dependencies",
    "additionalItems",
    "definitions",
    EMBEDDED,
    INT_OR_STRING,
    LIST_KEYS,
    LIST_TYPE,
    MAP_TYPE,
];

/// Validates one schema. `path` ends with `openAPIV3Schema`, and `old` is the stored schema
/// of the same version: an unchanged schema is exempt from the cost limit per rule. The versions of a
/// definition share `regexes`.
pub fn check(
    open_api_v3: &Value,
    old: Option<&Value>,
    path: &FieldPath,
    has_status: bool,
    regexes: &RegexBudget,
    host: &'static dyn Host,
) -> Vec<FieldError> {
    let base = path.to_string();
    let location = Location::Field(&Location::Root, &base);
    if let Err(error) = limits::check_size(open_api_v3) {
        return vec![FieldError::forbidden(location.path(), error.to_string())];
    }

    let mut report = Report::default();
    if has_status {
        check_root_with_status(open_api_v3, &location, &mut report);
    }
    if open_api_v3.flag("nullable") {
        report.forbidden(location.child("nullable"), "nullable cannot be true at the root");
    }

    // Each stage relies on the one before it.
    let root = shape::build(open_api_v3, host);
    let unsupported = structural::unsupported_keyword(open_api_v3);
    let mut structure = Report::default();
    if unsupported.is_none() {
        structure = structural::check(open_api_v3, &location, regexes);
        if structure.is_empty() {
            rules::compile_all(&root, true, regexes);
        }
        if let Err(error) = regexes.check() {
            return vec![FieldError::forbidden(location.path(), error.to_string())];
        }
        if structure.is_empty() {
            defaults::check(&root, &location, &mut structure);
        }
    }

    let is_structural = unsupported.is_none() && structure.is_empty();
    report.extend(structure);

    let mut costs = expressions::Costs::new(old != Some(open_api_v3));
    let rule_costs = if is_structural { Some(&mut costs) } else { None };
    keywords::check(open_api_v3, &root, &location, rule_costs, &mut report);

    if let Some(detail) = unsupported
        && report.is_empty()
    {
        report.push(FieldError::invalid(location.path(), "", detail));
    }

    costs.check_total(&location, &mut report);
    report.into_errors()
}

fn check_root_with_status(schema: &Value, location: &Location<'_>, report: &mut Report) {
    let suffix = "at the root of the schema if the status subresource is enabled";
    if !["", "object"].contains(&schema.text("type")) {
        let detail = format!("only \"object\" is allowed as the type {suffix}");
        report.invalid(location.child("type"), &schema["type"], detail);
        return;
    }

    // Kubernetes prints the whole schema here, which can be megabytes.
    let mut offending = Map::new();
    for keyword in FORBIDDEN_WITH_STATUS {
        if structural::is_set(schema, keyword) {
            offending.insert(keyword.to_string(), schema[keyword].clone());
        }
    }

    if !offending.is_empty() {
        let allowed = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum \
                       MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items \
                       Properties ExternalDocs Example XPreserveUnknownFields XValidations";
        let detail = format!("only [{allowed}] fields are allowed {suffix}");
        report.invalid(location.path(), &offending.into(), detail);
    }
}
