//! Validates `x-kubernetes-validations`: the fields of each rule, its expressions, and their estimated cost.

use std::cmp::Reverse;

use serde_json::{Value, json};
use svcnet_model::{FieldError, FieldPath, Fields};

use crate::report::{Location, Report, go_json};
use crate::rules::{self, REQUEST_BYTES_MAX, field_path};
use crate::shape::{InvalidRule, JsonType, Keyword, RULES, Reason, Rule, Shape};

/// StaticEstimatedCostLimit
const EXPRESSION_COST_MAX: u64 = 10_000_000;
/// StaticEstimatedCRDCostLimit
const SCHEMA_COST_MAX: u64 = 100_000_000;
/// The maximum number of expressions that are reported as contributors to an excessive total cost.
const CONTRIBUTORS_MAX: usize = 4;

/// The position of a schema within the whole, as far as it affects the schema's rules.
#[derive(Clone, Copy)]
pub(super) struct Placement<'a> {
    pub is_root: bool,
    /// The outermost list or map whose items have no old values.
    pub uncorrelatable: Option<&'a Location<'a>>,
    /// How often the value can occur in one object, if the schema bounds that.
    pub cardinality: Option<u64>,
    pub typing: Typing,
}

/// Where Kubernetes takes the CEL type of a schema from (`CELSchemaContext.TypeInfo`).
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Typing {
    /// No ancestor has rules, so the type is derived from the schema itself.
    Own,
    Inherited,
    /// The inherited type has no such part: an ancestor has `items` or `additionalProperties`, but is neither a
    /// list nor a map. Kubernetes refuses rules directly below that ancestor, and panics on deeper ones.
    Missing,
}

impl Typing {
    /// The typing of the schemas in one keyword of `parent`, which has this typing.
    pub(super) fn below(self, parent: &Shape, keyword: Keyword) -> Self {
        let has_elements = match parent.type_ {
            _ if parent.is_int_or_string => false,
            JsonType::Array | JsonType::Unspecified => true,
            JsonType::Object => parent.values().is_some(),
            _ => false,
        };

        match (self, keyword) {
            (Self::Own, _) if parent.constraints().rules.is_empty() => Self::Own,
            (Self::Missing, _) => Self::Missing,
            (_, Keyword::Items | Keyword::AdditionalProperties) if !has_elements => Self::Missing,
            _ => Self::Inherited,
        }
    }
}

pub(super) struct Costs {
    /// Whether the cost limit for a single expression applies.
    enforces_expression_limit: bool,
    total: u64,
    most_expensive: Vec<(u64, FieldPath)>,
}

impl Costs {
    pub(super) fn new(enforces_expression_limit: bool) -> Self {
        Self {
            enforces_expression_limit,
            total: 0,
            most_expensive: Vec::new(),
        }
    }

    fn add(&mut self, rule: &FieldPath, field: &str, cost: u64, report: &mut Report) {
        if self.enforces_expression_limit && cost > EXPRESSION_COST_MAX {
            let detail = cost_message(&format!("estimated {field} cost"), cost, EXPRESSION_COST_MAX);
            report.forbidden(rule.child(field), &detail);
        }

        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_COST_MAX / 100 {
            self.most_expensive.push((cost, rule.child(field)));
            self.most_expensive.sort_by_key(|(cost, _)| Reverse(*cost));
            self.most_expensive.truncate(CONTRIBUTORS_MAX);
        }
    }

    pub(super) fn check_total(self, location: &Location<'_>, report: &mut Report) {
        if self.total <= SCHEMA_COST_MAX {
            return;
        }

        for (_, path) in self.most_expensive {
            let detail =
                "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            report.forbidden(path, detail);
        }

        let name = format!("{RULES} estimated rule cost total for entire OpenAPIv3 schema");
        report.forbidden(location.path(), &cost_message(&name, self.total, SCHEMA_COST_MAX));
    }
}

fn cost_message(name: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_string(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };

    format!(
        "{name} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, \
         maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

pub(super) fn check_fields(
    schema: &Value,
    shape: Option<&Shape>,
    location: &Location<'_>,
    report: &mut Report,
) {
    let rules_location = location.field(RULES);
    for (index, rule) in schema.list(RULES).iter().enumerate() {
        let location = rules_location.index(index);
        check_texts(rule, &location, report);

        if let Some(reason) = rule["reason"].as_str()
            && Reason::from_name(reason).is_none()
        {
            report.push(FieldError::not_supported(
                location.child("reason"),
                reason,
                &Reason::names(),
            ));
        }

        check_field_path(rule, shape, &location, report);
    }
}

fn check_texts(rule: &Value, location: &Location<'_>, report: &mut Report) {
    let expression = rule.text("rule").trim();
    let message = rule.text("message");
    if expression.is_empty() {
        report.required(location.child("rule"), "rule is not specified");
    } else if is_blank(message) {
        let detail = "must be non-empty if specified";
        report.invalid(location.child("message"), &rule["message"], detail);
    } else if has_line_breaks(message.trim()) {
        let detail = "must not contain line breaks";
        report.invalid(location.child("message"), &rule["message"], detail);
    } else if has_line_breaks(expression) && message.is_empty() {
        let detail = "message must be specified if rule contains line breaks";
        report.required(location.child("message"), detail);
    }

    if is_blank(rule.text("messageExpression")) {
        let detail = "messageExpression must be non-empty if specified";
        report.required(location.child("messageExpression"), detail);
    }
}

fn check_field_path(rule: &Value, shape: Option<&Shape>, location: &Location<'_>, report: &mut Report) {
    let value = &rule["fieldPath"];
    let target = rule.text("fieldPath");

    if is_blank(target) {
        report.invalid(
            location.child("fieldPath"),
            value,
            "must be non-empty if specified",
        );
    }
    if has_line_breaks(target) {
        report.invalid(location.child("fieldPath"), value, "must not contain line breaks");
    }
    if shape.is_some_and(|shape| field_path::resolve(shape, target).is_none()) {
        report.invalid(location.child("fieldPath"), value, "must be a valid path");
    }
}

/// Whether a text is not empty, but only whitespace.
fn is_blank(text: &str) -> bool {
    !text.is_empty() && text.trim().is_empty()
}

fn has_line_breaks(text: &str) -> bool {
    text.contains(['\n', '\r'])
}

pub(super) fn check_programs(
    shape: &Shape,
    location: &Location<'_>,
    placement: Placement<'_>,
    costs: &mut Costs,
    report: &mut Report,
) {
    let rules = &shape.constraints().rules;
    if rules.is_empty() || report.is_full() {
        return;
    }

    if placement.typing == Typing::Missing {
        let detail = "failed to convert to declType for CEL validation rules";
        report.push(FieldError::internal(location.child(RULES), detail));
        return;
    }

    let Some(compiled) = rules::compiled_rules(shape, placement.is_root) else {
        let detail = format!(
            "internal error: failed to construct type information for {RULES} rules: unable to convert \
             structural schema to CEL declarations"
        );
        report.push(FieldError::internal(location.child(RULES), detail));
        return;
    };

    let count_max = REQUEST_BYTES_MAX / (compiled.declared.json_bytes_min + 1);
    let cardinality = placement.cardinality.unwrap_or(count_max);

    for (index, (rule, programs)) in rules.iter().zip(&compiled.programs).enumerate() {
        let path = location.child(RULES).index(index);
        match programs {
            Ok(programs) => {
                let cost = programs.rule.estimated_cost().saturating_mul(cardinality);
                costs.add(&path, "rule", cost, report);

                match &programs.message {
                    Some(Ok(program)) => {
                        costs.add(&path, "messageExpression", program.estimated_cost(), report);
                    }
                    Some(Err(error)) => {
                        report.push(compile_error(path.child("messageExpression"), rule, error))
                    }
                    None => {}
                }
            }
            Err(error) => report.push(compile_error(path.child("rule"), rule, error)),
        }

        let uses_old_self = match programs {
            Ok(programs) => programs.uses_old_self,
            Err(error) => error.uses_old_self,
        };
        if uses_old_self && let Some(parent) = placement.uncorrelatable {
            let detail =
                format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {parent}");
            report.invalid(path.child("rule"), &json!(rule.expression), detail);
        }
        if !uses_old_self && let Some(flag) = rule.optional_old_self {
            let detail = "may not be set if oldSelf is not used in rule";
            report.invalid(path.child("optionalOldSelf"), &flag.into(), detail);
        }
    }
}

fn compile_error(path: FieldPath, rule: &Rule, error: &InvalidRule) -> FieldError {
    FieldError::invalid_struct(path, format_rule(rule), error.detail.as_str())
}

/// Formats a rule like Kubernetes, which prints its internal struct as JSON.
fn format_rule(rule: &Rule) -> String {
    let fields = [
        ("Rule", json!(rule.expression)),
        ("Message", json!(rule.message)),
        ("MessageExpression", json!(rule.message_expression)),
        ("Reason", json!(rule.reason.map(Reason::name))),
        ("FieldPath", json!(rule.field_path)),
        ("OptionalOldSelf", json!(rule.optional_old_self)),
    ];

    let fields = fields.map(|(name, value)| format!("\"{name}\":{}", go_json(&value)));
    format!("{{{}}}", fields.join(","))
}
