//! The OpenAPI validation keywords, as k8s.io/kube-openapi applies them, with validation ratcheting.

use std::sync::Arc;

use serde_json::{Map, Number, Value};
use svcnet_model::{FieldError, FieldPath};
use svcnet_regex::{OutOfSteps, Steps};

use crate::correlation::{OldItems, is_unchanged};
use crate::limits::{ERROR_TEXT_BYTES_MAX, ERRORS_MAX, STEPS_MAX};
use crate::numbers::{self, Violation};
use crate::report::{
    Location, Report, go_json, go_quote, go_value, truncate, truncate_error, truncate_value,
};
use crate::shape::{AdditionalProperties, JsonType, LazyPattern, Range, Shape};

/// The steps that an error counts as, in addition to its size.
const ERROR_STEPS: usize = 10;
/// The bytes of a string that count as one step.
const BYTES_PER_STEP: usize = 16;
/// The steps of a regular expression that count as one.
const SEARCH_STEPS_PER_STEP: usize = 16;

#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Object,
    Status,
    /// A default in a schema. Kubernetes validates it with all formats, and without
    /// `x-kubernetes-int-or-string`.
    Default(&'a Location<'a>),
}

pub(crate) fn validate(
    shape: &Shape,
    new: &Value,
    old: Option<&Value>,
    subject: Subject<'_>,
    report: &mut Report,
) {
    let mut validator = Validator {
        subject,
        errors: Vec::new(),
        errors_max: ERRORS_MAX,
        steps: report.steps,
    };
    validator.validate_with_ratcheting(shape, new, old, &Location::Root);
    report.steps = validator.steps;

    if validator.steps > STEPS_MAX {
        let detail =
            format!("validation takes more than {STEPS_MAX} steps: simplify the schema or the object");
        let path = validator.path(&Location::Root);
        report.abort(FieldError::forbidden(path, detail));
        return;
    }

    for (index, error) in validator.errors.iter().enumerate() {
        if !validator.errors[..index].contains(error) {
            report.push(error.clone());
        }
    }
}

struct Validator<'a> {
    subject: Subject<'a>,
    errors: Vec<FieldError>,
    /// The limit on `errors`. It is lower within a branch, so that nested branches together hold not many
    /// more errors than a response does.
    errors_max: usize,
    steps: usize,
}

/// The outcome of one alternative. If all fail, the errors of the one with the most matches are reported.
struct Branch {
    errors: Vec<FieldError>,
    matches: usize,
}

// The methods that return a number count matches like kube-openapi's `Result.MatchCount`.
impl Validator<'_> {
    /// Validates a value, and drops its errors if it has not changed (ratcheting).
    fn validate_with_ratcheting(
        &mut self,
        shape: &Shape,
        new: &Value,
        old: Option<&Value>,
        location: &Location<'_>,
    ) -> usize {
        let before = self.errors.len();
        let matches = self.validate_value(shape, new, old, location);
        if self.errors.len() > before && old.is_some_and(|old| is_unchanged(shape, new, old)) {
            self.errors.truncate(before);
        }

        matches
    }

    fn validate_value(
        &mut self,
        shape: &Shape,
        new: &Value,
        old: Option<&Value>,
        location: &Location<'_>,
    ) -> usize {
        self.steps += 1;
        if self.steps > STEPS_MAX || self.errors.len() >= self.errors_max {
            return 0;
        }

        let mut matches = self.validate_type(shape, new, location);
        if !new.is_null() {
            matches += 4 + self.validate_junctors(shape, new, location);
        }

        matches += match new {
            Value::String(text) => self.validate_string(shape, text, location),
            Value::Number(number) => self.validate_number(shape, number, location),
            Value::Array(items) => self.validate_array(shape, items, old, location),
            _ => 0,
        };

        self.validate_enum(shape, new, location);
        if let Value::Object(fields) = new {
            matches += self.validate_object(shape, fields, old, location);
        }

        matches
    }

    fn validate_type(&mut self, shape: &Shape, value: &Value, location: &Location<'_>) -> usize {
        let is_default = matches!(self.subject, Subject::Default(_));
        let is_int_or_string = shape.is_int_or_string && !is_default;
        let expected = if is_int_or_string {
            "integer,string"
        } else {
            shape.type_.name()
        };

        let constraints = shape.constraints();
        let format = if is_default || constraints.format.is_some() {
            &*constraints.format_name
        } else {
            ""
        };

        let (actual, actual_format) = match value {
            Value::Null if expected.is_empty() || shape.is_nullable => return 1,
            Value::Null => {
                self.report_wrong_type(location, expected, "null");
                return 0;
            }
            _ if expected.is_empty() && format.is_empty() => return 0,
            Value::Bool(_) => (JsonType::Boolean, ""),
            Value::Number(number) if number.is_i64() => (JsonType::Integer, "int64"),
            Value::Number(_) => (JsonType::Number, "float64"),
            Value::String(_) => (JsonType::String, ""),
            Value::Array(_) => (JsonType::Array, ""),
            Value::Object(_) => (JsonType::Object, ""),
        };

        let allows_integer = is_int_or_string || shape.type_ == JsonType::Integer;
        let allows_number = !is_int_or_string && shape.type_ == JsonType::Number;
        let is_expected = if is_int_or_string {
            matches!(actual, JsonType::Integer | JsonType::String)
        } else {
            shape.type_ == actual
        };
        let is_allowed = is_expected
            || (allows_number && actual == JsonType::Integer)
            || (allows_integer && value.as_f64().is_some_and(numbers::is_integer));

        // With a format, Kubernetes accepts strings and arrays for all types but numbers.
        let is_sequence = matches!(actual, JsonType::String | JsonType::Array);
        let is_numeric = allows_integer || allows_number;
        if is_allowed || (is_sequence && !is_numeric && !format.is_empty()) {
            return 2;
        }

        if !is_sequence && !format.is_empty() && format != actual_format {
            self.report_wrong_type(location, format, actual_format);
        } else {
            self.report_wrong_type(location, expected, actual.name());
        }

        1
    }

    /// Validates `anyOf`, `oneOf`, `allOf` and `not`. Their subschemas are not ratcheted by themselves.
    fn validate_junctors(&mut self, shape: &Shape, value: &Value, location: &Location<'_>) -> usize {
        let constraints = shape.constraints();
        let mut matches = 0;
        if !constraints.any_of.is_empty() {
            let (valid, best) = self.validate_alternatives(&constraints.any_of, value, location, 1);
            if valid == 0 {
                self.report_composite(location, "must validate at least one schema (anyOf)");
            }
            matches += self.merge(best);
        }

        if !constraints.one_of.is_empty() {
            let (valid, best) = self.validate_alternatives(&constraints.one_of, value, location, usize::MAX);
            let rule = "must validate one and only one schema (oneOf)";
            match valid {
                0 => self.report_composite(location, &format!("{rule}. Found none valid")),
                1 => {}
                _ => self.report_composite(location, &format!("{rule}. Found {valid} valid alternatives")),
            }
            if valid < 2 {
                matches += self.merge(best);
            }
        }

        let mut failed = 0;
        for shape in &constraints.all_of {
            let branch = self.validate_branch(shape, value, location, 0);
            if !branch.errors.is_empty() {
                failed += 1;
            }
            matches += self.merge(Some(branch));
        }

        if failed > 0 {
            let none = if failed == constraints.all_of.len() {
                ". None validated"
            } else {
                ""
            };
            self.report_composite(location, &format!("must validate all the schemas (allOf){none}"));
        }

        if let Some(shape) = &constraints.not
            && self.validate_branch(shape, value, location, 0).errors.is_empty()
        {
            self.report_composite(location, "must not validate the schema (not)");
        }

        matches
    }

    /// Counts valid alternatives, and stops at `valid_max`. Also returns the first valid branch, or else the
    /// failed branch with the most matches.
    fn validate_alternatives(
        &mut self,
        shapes: &[Arc<Shape>],
        value: &Value,
        location: &Location<'_>,
        valid_max: usize,
    ) -> (usize, Option<Branch>) {
        let mut valid = 0;
        let mut best: Option<Branch> = None;

        for shape in shapes {
            let retained_errors = best.as_ref().map_or(0, |best| best.errors.len());
            let branch = self.validate_branch(shape, value, location, retained_errors);
            let is_valid = branch.errors.is_empty();
            if valid == 0 && (is_valid || best.as_ref().is_none_or(|best| branch.matches > best.matches)) {
                best = Some(branch);
            }

            if is_valid {
                valid += 1;
            }
            if valid == valid_max {
                break;
            }
        }

        (valid, best)
    }

    /// Validates one alternative. `retained_errors` counts those that the caller keeps from another branch.
    fn validate_branch(
        &mut self,
        shape: &Shape,
        value: &Value,
        location: &Location<'_>,
        retained_errors: usize,
    ) -> Branch {
        let outer = std::mem::take(&mut self.errors);
        let outer_max = self.errors_max;
        self.errors_max = outer_max.saturating_sub(outer.len() + retained_errors).max(1);

        let matches = self.validate_value(shape, value, None, location);
        self.errors_max = outer_max;
        let errors = std::mem::replace(&mut self.errors, outer);
        Branch { errors, matches }
    }

    fn merge(&mut self, branch: Option<Branch>) -> usize {
        let Some(branch) = branch else { return 0 };
        let capacity = self.errors_max.saturating_sub(self.errors.len());
        self.errors.extend(branch.errors.into_iter().take(capacity));
        branch.matches
    }

    fn validate_string(&mut self, shape: &Shape, text: &str, location: &Location<'_>) -> usize {
        let constraints = shape.constraints();
        self.steps += text.len() / BYTES_PER_STEP;
        let has_range = constraints.length.min.is_some() || constraints.length.max.is_some();
        let length = if has_range { text.chars().count() } else { 0 };

        if let Some(max) = constraints.length.violated_max(length) {
            self.push(FieldError::too_long(self.path(location), max), 0);
        } else if let Some(min) = constraints.length.violated_min(length) {
            self.report_invalid(
                location,
                go_quote(text),
                &format!("should be at least {min} chars long"),
            );
        } else if let Some(pattern) = &constraints.pattern {
            self.validate_pattern(pattern, text, location);
        }

        let Some(format) = constraints.format else {
            return 1;
        };
        if !format.accepts(text) {
            self.report_wrong_type(location, &constraints.format_name, text);
        }

        2
    }

    fn validate_pattern(&mut self, pattern: &LazyPattern, text: &str, location: &Location<'_>) {
        let source = &pattern.text;
        let compiled = match pattern.get() {
            Ok(compiled) => compiled,
            Err(error) => {
                let detail = format!("should match '{source}, but pattern is invalid: {error}'");
                self.report_invalid(location, go_quote(text), &detail);
                return;
            }
        };

        let mut steps = Steps::new(STEPS_MAX.saturating_sub(self.steps) * SEARCH_STEPS_PER_STEP);
        let is_match = compiled.is_match_within(text, &mut steps);
        self.steps += steps.taken() / SEARCH_STEPS_PER_STEP;

        match is_match {
            Ok(true) => {}
            Ok(false) => self.report_invalid(location, go_quote(text), &format!("should match '{source}'")),
            Err(OutOfSteps { .. }) => self.steps = STEPS_MAX + 1,
        }
    }

    fn validate_number(&mut self, shape: &Shape, number: &Number, location: &Location<'_>) -> usize {
        let format = &shape.constraints().format_name;
        if numbers::exceeds_format(shape.type_, format, number) {
            let type_ = shape.type_.name();
            let detail = format!("Checked value must be of type {type_} with format {format} in {location}");
            self.push(FieldError::invalid(self.path(&Location::Root), "", detail), 0);
        }

        for violation in numbers::check(shape.constraints(), number) {
            match violation {
                Violation::Keyword(detail) => {
                    self.report_invalid(location, go_value(&number.clone().into()), &detail)
                }
                Violation::FactorNotPositive(factor) => {
                    let detail =
                        format!("factor MultipleOf declared for {location} must be positive: {factor}");
                    self.push(FieldError::invalid_struct(self.path(location), factor, detail), 0);
                }
            }
        }

        2
    }

    fn validate_array(
        &mut self,
        shape: &Shape,
        items: &[Value],
        old: Option<&Value>,
        location: &Location<'_>,
    ) -> usize {
        let mut matches = 2;
        if let Some(item_shape) = &shape.items {
            let old = OldItems::new(shape, old);
            for (index, item) in items.iter().enumerate() {
                matches +=
                    self.validate_with_ratcheting(item_shape, item, old.get(item), &location.index(index));
            }
        }

        self.validate_count(shape.constraints().items, items.len(), "items", location);
        matches
    }

    fn validate_object(
        &mut self,
        shape: &Shape,
        fields: &Map<String, Value>,
        old: Option<&Value>,
        location: &Location<'_>,
    ) -> usize {
        self.validate_count(
            shape.constraints().properties,
            fields.len(),
            "properties",
            location,
        );
        self.steps += fields.len() + shape.required.len();

        let mut matches = 1;
        for (name, value) in fields {
            if let Some(child) = shape.child(name) {
                // The old object was converted to the version of the request, so these always appear
                // unchanged.
                let is_type = matches!(location, Location::Root) && (name == "apiVersion" || name == "kind");
                let old = if is_type {
                    None
                } else {
                    old.and_then(|old| old.get(name))
                };
                matches += self.validate_with_ratcheting(child, value, old, &location.field(name));
            } else if matches!(shape.additional, AdditionalProperties::Allowed(false))
                && self.errors.len() < self.errors_max
            {
                let detail = format!("{location}.{name} in body is a forbidden property");
                self.push(
                    FieldError::invalid(self.path(location), name.as_str(), detail),
                    name.len(),
                );
            }
        }

        for name in &shape.required {
            if !fields.contains_key(name) && self.errors.len() < self.errors_max {
                self.push(FieldError::required(self.path(&location.field(name)), ""), 0);
            }
        }

        matches
    }

    fn validate_count(&mut self, range: Range, count: usize, noun: &str, location: &Location<'_>) {
        if let Some(min) = range.violated_min(count) {
            self.report_invalid(
                location,
                count.to_string(),
                &format!("should have at least {min} {noun}"),
            );
        }
        if let Some(max) = range.violated_max(count) {
            self.push(FieldError::too_many(self.path(location), count, max), 0);
        }
    }

    fn validate_enum(&mut self, shape: &Shape, value: &Value, location: &Location<'_>) {
        let allowed = &shape.constraints().allowed;
        self.steps += allowed.len() / 4;
        if allowed.is_empty() || allowed.iter().any(|entry| matches_entry(value, entry)) {
            return;
        }

        let mut texts = Vec::new();
        let mut known_bytes = 0;
        for entry in allowed {
            if known_bytes > ERROR_TEXT_BYTES_MAX {
                texts.push("...".to_string());
                break;
            }
            let text = entry.as_str().map_or_else(|| go_json(entry), str::to_string);
            known_bytes += text.len() + 1;
            texts.push(truncate(text));
        }

        let known: Vec<&str> = texts.iter().map(String::as_str).collect();
        let size = value.to_string().len() + known_bytes + known.len() * BYTES_PER_STEP;
        self.push(
            FieldError::not_supported(self.path(location), truncate_value(value), &known),
            size,
        );
    }

    fn report_wrong_type(&mut self, location: &Location<'_>, expected: &str, actual: &str) {
        let name = truncate(location.to_string());
        let error =
            FieldError::type_invalid(self.path(location), &name, expected, &truncate(go_quote(actual)));
        self.push(error, 0);
    }

    fn report_invalid(&mut self, location: &Location<'_>, value: String, detail: &str) {
        self.push(
            FieldError::invalid_struct(self.path(location), value, format!("{location} in body {detail}")),
            0,
        );
    }

    /// Kubernetes reports the errors of junctors at the root.
    fn report_composite(&mut self, location: &Location<'_>, detail: &str) {
        let detail = format!("{} {detail}", go_quote(&location.to_string()));
        self.push(FieldError::invalid(self.path(&Location::Root), "", detail), 0);
    }

    fn push(&mut self, error: FieldError, value_bytes: usize) {
        self.steps += ERROR_STEPS + (error.detail.len() + value_bytes) / BYTES_PER_STEP;
        if self.errors.len() < self.errors_max {
            self.errors.push(truncate_error(error));
        }
    }

    fn path(&self, location: &Location<'_>) -> FieldPath {
        let base = match self.subject {
            Subject::Object => return location.path(),
            Subject::Status => FieldPath::new("status"),
            Subject::Default(base) => base.path(),
        };

        match location {
            Location::Root => base,
            _ => base.child(&location.to_string()),
        }
    }
}

/// Compares a value with an entry of `enum`. Kubernetes converts the value to the type of the entry. Null
/// matches nothing, not even null.
fn matches_entry(value: &Value, entry: &Value) -> bool {
    match (entry.as_i64(), entry.as_f64(), value.as_f64()) {
        (Some(entry), _, Some(float)) => value.as_i64().unwrap_or(float as i64) == entry,
        (None, Some(entry), Some(float)) => entry == float,
        _ => !value.is_null() && entry == value,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{STANDALONE, shape};

    #[test]
    fn a_pattern_counts_against_the_steps() {
        let spec = json!({"type": "string", "pattern": "[ab]{1000}[cd]"});
        let root = shape::build(
            &json!({"type": "object", "properties": {"spec": spec}}),
            STANDALONE,
        );
        let mut report = Report::default();
        report.steps = STEPS_MAX - 100_000;

        let object = json!({"spec": "a".repeat(100_000)});
        validate(&root, &object, None, Subject::Object, &mut report);

        let error = report.into_errors()[0].to_string();
        assert!(error.contains("more than 20000000 steps"), "{error:.100}");
    }
}
