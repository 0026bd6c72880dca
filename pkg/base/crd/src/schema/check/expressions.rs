//! Validates `x-kubernetes-validations`: the fields of each rule, its expressions, and their estimated cost.

use std::cmp::Reverse;

use serde_json::{Value, json};
use svcnet_api::{FieldError, FieldPath, Fields};
use svcnet_sort::CompactSort;

use crate::schema::report::{Location, Report, go_json};
use crate::schema::rules::{self, REQUEST_BYTES_MAX, field_path};
use crate::schema::shape::{RULES, Rule, Shape};

/// StaticEstimatedCostLimit
const EXPRESSION_COST_MAX: u64 = 10_000_000;
/// StaticEstimatedCRDCostLimit
const SCHEMA_COST_MAX: u64 = 100_000_000;
/// How many expressions are blamed for the total cost.
const BLAMED_MAX: usize = 4;
const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

#[derive(Clone, Copy)]
pub(super) struct Placement<'a> {
    pub is_root: bool,
    /// The outermost list whose items have no old values.
    pub uncorrelatable: Option<&'a Location<'a>>,
    /// How often the value can occur in one object, if the schema bounds that.
    pub cardinality: Option<u64>,
}

pub(super) struct Costs {
    limits_each: bool,
    total: u64,
    most_expensive: Vec<(u64, FieldPath)>,
}

impl Costs {
    pub(super) fn new(limits_each: bool) -> Self {
        Self {
            limits_each,
            total: 0,
            most_expensive: Vec::new(),
        }
    }

    fn add(&mut self, rule: &FieldPath, field: &str, cost: u64, report: &mut Report) {
        if self.limits_each && cost > EXPRESSION_COST_MAX {
            let detail = cost_message(&format!("estimated {field} cost"), cost, EXPRESSION_COST_MAX);
            report.forbidden(rule.child(field), &detail);
        }
        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_COST_MAX / 100 {
            self.most_expensive.push((cost, rule.child(field)));
            self.most_expensive
                .compact_sort_by_key(|(cost, _)| Reverse(*cost));
            self.most_expensive.truncate(BLAMED_MAX);
        }
    }

    pub(super) fn check_total(self, at: &Location<'_>, report: &mut Report) {
        if self.total <= SCHEMA_COST_MAX {
            return;
        }
        for (_, path) in self.most_expensive {
            let detail =
                "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            report.forbidden(path, detail);
        }
        let name = format!("{RULES} estimated rule cost total for entire OpenAPIv3 schema");
        report.forbidden(at.path(), &cost_message(&name, self.total, SCHEMA_COST_MAX));
    }
}

fn cost_message(name: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_string(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{name} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, \
         and maxLength where arrays, maps, and strings are declared)"
    )
}

pub(super) fn check_fields(schema: &Value, shape: Option<&Shape>, at: &Location<'_>, report: &mut Report) {
    let is_blank = |text: &str| !text.is_empty() && text.trim().is_empty();
    let has_breaks = |text: &str| text.contains(['\n', '\r']);
    for (index, rule) in schema.list(RULES).iter().enumerate() {
        let path = |field: &str| at.child(RULES).index(index).child(field);
        let (expression, message) = (rule.text("rule").trim(), rule.text("message"));
        if expression.is_empty() {
            report.required(path("rule"), "rule is not specified");
        } else if is_blank(message) {
            report.invalid(
                path("message"),
                &rule["message"],
                "must be non-empty if specified",
            );
        } else if has_breaks(message.trim()) {
            report.invalid(path("message"), &rule["message"], "must not contain line breaks");
        } else if has_breaks(expression) && message.is_empty() {
            report.required(
                path("message"),
                "message must be specified if rule contains line breaks",
            );
        }
        if is_blank(rule.text("messageExpression")) {
            report.required(
                path("messageExpression"),
                "messageExpression must be non-empty if specified",
            );
        }
        if let Some(reason) = rule["reason"].as_str().filter(|reason| !REASONS.contains(reason)) {
            report.push(FieldError::not_supported(path("reason"), reason, &REASONS));
        }

        let target = rule.text("fieldPath");
        let is_unknown = shape.is_some_and(|shape| field_path::resolve(shape, target).is_none());
        for (is_violated, detail) in [
            (is_blank(target), "must be non-empty if specified"),
            (has_breaks(target), "must not contain line breaks"),
            (is_unknown, "must be a valid path"),
        ] {
            if is_violated {
                report.invalid(path("fieldPath"), &rule["fieldPath"], detail);
            }
        }
    }
}

pub(super) fn check_programs(
    shape: &Shape,
    at: &Location<'_>,
    placement: Placement<'_>,
    costs: &mut Costs,
    report: &mut Report,
) {
    let rules = &shape.constraints().rules;
    if rules.is_empty() || report.is_full() {
        return;
    }
    let Some(compiled) = rules::compiled(shape, placement.is_root) else {
        let detail = format!(
            "internal error: failed to construct type information for {RULES} rules: unable to convert structural \
             schema to CEL declarations"
        );
        return report.push(FieldError::internal(at.child(RULES), detail));
    };
    let fitting = REQUEST_BYTES_MAX / (compiled.declared.json_bytes_min + 1);
    let cardinality = placement.cardinality.unwrap_or(fitting);

    for (index, (rule, programs)) in rules.iter().zip(&compiled.programs).enumerate() {
        let path = at.child(RULES).index(index);
        let invalid =
            |field: &str, detail: &str| FieldError::invalid_struct(path.child(field), show(rule), detail);
        match programs {
            Ok(programs) => {
                costs.add(
                    &path,
                    "rule",
                    programs.rule.estimated_cost().saturating_mul(cardinality),
                    report,
                );
                match &programs.message {
                    Some(Ok(program)) => {
                        costs.add(&path, "messageExpression", program.estimated_cost(), report)
                    }
                    Some(Err(detail)) => report.push(invalid("messageExpression", detail)),
                    None => {}
                }
            }
            Err(error) => report.push(invalid("rule", &error.detail)),
        }

        let uses_old_self = match programs {
            Ok(programs) => programs.uses_old_self,
            Err(error) => error.uses_old_self,
        };
        if let Some(list) = placement.uncorrelatable.filter(|_| uses_old_self) {
            let detail =
                format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}");
            report.invalid(path.child("rule"), &json!(rule.expression), detail);
        }
        if let Some(flag) = rule.optional_old_self.filter(|_| !uses_old_self) {
            let detail = "may not be set if oldSelf is not used in rule";
            report.invalid(path.child("optionalOldSelf"), &flag.into(), detail);
        }
    }
}

/// Kubernetes prints its internal struct.
fn show(rule: &Rule) -> String {
    let fields = [
        ("Rule", json!(rule.expression)),
        ("Message", json!(rule.message)),
        ("MessageExpression", json!(rule.message_expression)),
        (
            "Reason",
            json!(Some(&rule.reason).filter(|reason| !reason.is_empty())),
        ),
        ("FieldPath", json!(rule.field_path)),
        ("OptionalOldSelf", json!(rule.optional_old_self)),
    ];
    let fields = fields.map(|(name, value)| format!("\"{name}\":{}", go_json(&value)));
    format!("{{{}}}", fields.join(","))
}
