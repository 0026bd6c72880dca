//! Validates ValidatingAdmissionPolicies and their bindings, and the fields that mutating ones have too.

use std::collections::HashSet;

use serde_json::Value;
use svcnet_api::{FieldError, Fields as _, names};

use super::field::Field;
use super::rules::{validate_conditions, validate_rule};
use crate::expression::{Compiler, Purpose, VARIABLES_MAX};

const ANNOTATIONS_MAX: usize = 20;
const ANNOTATION_EXPRESSION_BYTES_MAX: usize = 5 << 10;
const NO_EXPRESSION: &str = "expression is not specified";
/// CEL's reserved words.
const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

pub(super) fn validate(metadata: &Value, spec: &Field<'_>) {
    validate_constraints(spec);
    let Some(compiler) = validate_declarations(spec) else {
        return;
    };

    let validations = spec.get("validations");
    let annotations = spec.get("auditAnnotations");
    if validations.list().is_empty() && annotations.list().is_empty() {
        for list in [&validations, &annotations] {
            list.required("validations or auditAnnotations must contain at least one item");
        }
    }

    for validation in validations.items() {
        validate_validation(&validation, &compiler);
    }
    validate_annotations(&annotations, metadata.text("name"), &compiler);
}

/// Validates the failure policy, the kind of the parameters, and the rules.
pub(super) fn validate_constraints(spec: &Field<'_>) {
    spec.get("failurePolicy").check_supported(&["Fail", "Ignore"]);
    if spec.value.has("paramKind") {
        validate_param_kind(&spec.get("paramKind"));
    }

    let constraints = spec.get("matchConstraints");
    validate_resources(&constraints);
    if !constraints.is_set() {
        constraints.required("");
    } else if constraints.value.list("resourceRules").is_empty() {
        constraints.get("resourceRules").required("");
    }
}

/// Validates the match conditions and variables. Returns the compiler for the other expressions, unless there
/// are too many variables.
pub(super) fn validate_declarations(spec: &Field<'_>) -> Option<Compiler> {
    let mut compiler = Compiler::untyped(spec.value);
    validate_conditions(&spec.get("matchConditions"), &compiler);

    let variables = spec.get("variables");
    let count = variables.list().len();
    if count > VARIABLES_MAX {
        variables.report(FieldError::too_many(variables.path.clone(), count, VARIABLES_MAX));
        return None;
    }

    for (variable, compiled) in variables.items().zip(compiler.declare(spec.value)) {
        validate_variable_name(&variable.get("name"));
        variable
            .get("expression")
            .check_expression(&compiled.expression, NO_EXPRESSION);
    }

    Some(compiler)
}

/// Validates a binding's references to its policy, parameters and resources.
pub(super) fn validate_references(spec: &Field<'_>) {
    spec.get("policyName").check_required(names::dns_subdomain);
    if spec.value.has("paramRef") {
        validate_param_ref(&spec.get("paramRef"));
    }
    validate_resources(&spec.get("matchResources"));
}

pub(super) fn validate_binding(spec: &Field<'_>) {
    validate_references(spec);

    let actions = spec.get("validationActions");
    let mut seen = HashSet::new();
    for action in actions.items() {
        action.check_supported(&["Audit", "Deny", "Warn"]);
        if !seen.insert(action.text()) {
            action.duplicate();
        }
    }

    if seen.contains("Deny") && seen.contains("Warn") {
        actions.invalid(
            "must not contain both Deny and Warn (repeating the same validation failure information in the \
             API response and headers serves no purpose)",
        );
    }
    if seen.is_empty() {
        actions.required("at least one validation action is required");
    }
}

pub(super) fn validate_status(status: &Field<'_>) {
    for warning in status.get("typeChecking").get("expressionWarnings").items() {
        for field in [warning.get("warning"), warning.get("fieldRef")] {
            if field.text().trim().is_empty() {
                field.required("");
            }
        }
    }
}

fn validate_resources(resources: &Field<'_>) {
    resources
        .get("matchPolicy")
        .check_supported(&["Equivalent", "Exact"]);
    for list in ["resourceRules", "excludeResourceRules"] {
        for rule in resources.get(list).items() {
            validate_rule(&rule);
        }
    }
}

fn validate_param_kind(param_kind: &Field<'_>) {
    validate_api_version(&param_kind.get("apiVersion"));
    param_kind.get("kind").check_required(kind_name);
}

fn validate_api_version(api_version: &Field<'_>) {
    let text = api_version.text();
    if text.is_empty() {
        return api_version.required("");
    }

    let (group, version) = text.split_once('/').unwrap_or(("", text));
    if version.contains('/') {
        return api_version.invalid(&format!("unexpected GroupVersion string: {text}"));
    }

    if !group.is_empty() {
        validate_part(api_version, group, names::dns_subdomain);
    }
    if version.is_empty() {
        api_version.invalid("version must be specified");
    } else {
        validate_part(api_version, version, names::dns_label_1035);
    }
}

fn validate_part(field: &Field<'_>, part: &str, rule: fn(&str) -> Vec<String>) {
    let errors = rule(part);
    if !errors.is_empty() {
        field.invalid_part(part, &errors.join(","));
    }
}

fn kind_name(kind: &str) -> Vec<String> {
    let errors = names::dns_label_1035(&kind.to_lowercase());
    if errors.is_empty() {
        return errors;
    }

    vec![format!(
        "may have mixed case, but should otherwise match: {}",
        errors.join(",")
    )]
}

fn validate_variable_name(name: &Field<'_>) {
    let text = name.text();
    let is_word = text
        .bytes()
        .all(|byte| byte == b'_' || byte.is_ascii_alphanumeric());
    let starts_with_digit = text.starts_with(|c: char| c.is_ascii_digit());
    let is_identifier = is_word && !starts_with_digit && !RESERVED.contains(&text);

    if text.trim().is_empty() {
        name.required("name is not specified");
    } else if !is_identifier {
        name.invalid("must be a valid CEL identifier");
    }
}

fn validate_validation(validation: &Field<'_>, compiler: &Compiler) {
    let expression = validation.get("expression");
    let condition = compiler.compile(expression.text(), Purpose::Condition);
    expression.check_expression(&condition, NO_EXPRESSION);

    let message_expression = validation.get("messageExpression");
    if is_blank(&message_expression) {
        message_expression.invalid("must be non-empty if specified");
    } else if !message_expression.text().is_empty() {
        let compiled = compiler.compile(message_expression.text(), Purpose::Message);
        message_expression.check_expression(&compiled, "");
    }

    let message = validation.get("message");
    if is_blank(&message) {
        message.invalid("must be non-empty if specified");
    } else if message.text().trim().contains(['\n', '\r']) {
        message.invalid("must not contain line breaks");
    }

    validation
        .get("reason")
        .check_supported(&["Forbidden", "Invalid", "RequestEntityTooLarge"]);
}

/// Whether a field has text, but only whitespace.
fn is_blank(field: &Field<'_>) -> bool {
    !field.text().is_empty() && field.text().trim().is_empty()
}

fn validate_annotations(annotations: &Field<'_>, policy: &str, compiler: &Compiler) {
    if annotations.list().len() > ANNOTATIONS_MAX {
        annotations.invalid(&format!(
            "must not have more than {ANNOTATIONS_MAX} auditAnnotations"
        ));
    }

    let mut seen = HashSet::new();
    for annotation in annotations.items() {
        let key = annotation.get("key");
        let qualified = format!("{policy}/{}", key.text());
        for detail in names::qualified_name(&qualified) {
            key.invalid_part(&qualified, &detail);
        }

        let expression = annotation.get("valueExpression");
        let source = expression.text().trim();
        if source.len() > ANNOTATION_EXPRESSION_BYTES_MAX {
            expression.required(&format!(
                "must not exceed {ANNOTATION_EXPRESSION_BYTES_MAX} bytes in length"
            ));
        } else {
            let compiled = compiler.compile(source, Purpose::Annotation);
            expression.check_expression(&compiled, "valueExpression is not specified");
        }

        if !seen.insert(key.text()) {
            key.duplicate();
        }
    }
}

fn validate_param_ref(reference: &Field<'_>) {
    let name = reference.get("name");
    name.check(names::path_segment);

    let selector = reference.get("selector");
    match (name.text().is_empty(), selector.is_set()) {
        (true, false) => reference.required("one of name or selector must be specified"),
        (false, true) => {
            for field in [name, selector] {
                reference.report(FieldError::forbidden(
                    field.path,
                    "name and selector are mutually exclusive",
                ));
            }
        }
        _ => {}
    }

    let action = reference.get("parameterNotFoundAction");
    match action.text() {
        "" => action.required(""),
        _ => action.check_supported(&["Deny", "Allow"]),
    }
}
