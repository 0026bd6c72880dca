//! Compiles and evaluates `x-kubernetes-validations`.

mod declared;
pub(crate) mod field_path;

use serde_json::Value;
use svcnet_cel::{Budget, CompileError, Env, EvalError, Program, Type, Value as CelValue};
use svcnet_model::{FieldError, FieldPath};

pub(crate) use declared::REQUEST_BYTES_MAX;

use crate::correlation::{OldItems, is_unchanged};
use crate::host::Host;
use crate::limits::{ERRORS_MAX, FAILED_REGEX_BYTES, RegexBudget};
use crate::report::{Location, Report, truncate_error};
use crate::shape::{CompiledRules, InvalidRule, Programs, Reason, Rule, Shape};

/// The size limit of a computed message (`MaxEvaluatedMessageExpressionSizeBytes` in Kubernetes).
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const NO_FURTHER_RULES: &str = "no further validation rules will be run";

/// The rules of one node, compiled on first use. `None` if the node has no CEL type.
pub(crate) fn compiled_rules(shape: &Shape, is_root: bool) -> Option<&CompiledRules> {
    compile_with_budget(shape, is_root, &RegexBudget::default())
}

/// Compiles the rules of a whole schema, until the budget is exceeded.
pub(crate) fn compile_all(shape: &Shape, is_root: bool, regexes: &RegexBudget) {
    if !shape.has_rules || regexes.check().is_err() {
        return;
    }

    if !shape.constraints().rules.is_empty() {
        compile_with_budget(shape, is_root, regexes);
    }

    for child in shape.children() {
        compile_all(child, false, regexes);
    }
}

fn compile_with_budget<'a>(
    shape: &'a Shape,
    is_root: bool,
    regexes: &RegexBudget,
) -> Option<&'a CompiledRules> {
    let constraints = shape.constraints();
    let compiled = constraints.compiled.get_or_init(|| {
        let declared = declared::declare(shape, is_root)?;
        let programs = constraints
            .rules
            .iter()
            .map(|rule| compile(rule, &declared.type_, regexes, shape.host))
            .collect();
        Some(Box::new(CompiledRules { declared, programs }))
    });
    compiled.as_deref()
}

fn compile(
    rule: &Rule,
    type_: &Type,
    regexes: &RegexBudget,
    host: &dyn Host,
) -> Result<Programs, InvalidRule> {
    regexes
        .check()
        .map_err(|error| InvalidRule::new(error.to_string()))?;

    let old_type = match rule.optional_old_self {
        Some(true) => Type::optional(type_.clone()),
        _ => type_.clone(),
    };
    let env = Env::kubernetes()
        .time_zones(host.time_zones())
        .variable("self", type_.clone())
        .variable("oldSelf", old_type);

    let program = compile_and_charge(&env, &rule.expression, regexes).map_err(|error| InvalidRule {
        detail: format!("compilation failed: {error}"),
        uses_old_self: error.uses("oldSelf"),
    })?;
    if *program.result_type() != Type::Bool {
        return Err(InvalidRule::new("cel expression must evaluate to a bool"));
    }

    let message = match &*rule.message_expression {
        "" => None,
        source => Some(compile_message(&env, source, regexes)),
    };
    Ok(Programs {
        uses_old_self: program.uses("oldSelf"),
        rule: program,
        message,
    })
}

fn compile_message(env: &Env, source: &str, regexes: &RegexBudget) -> Result<Program, InvalidRule> {
    match compile_and_charge(env, source, regexes) {
        Ok(program) if *program.result_type() == Type::String => Ok(program),
        Ok(_) => Err(InvalidRule::new("messageExpression must evaluate to a string")),
        Err(error) => Err(InvalidRule::new(format!(
            "messageExpression compilation failed: {error}"
        ))),
    }
}

/// Compiles an expression, and charges its regular expressions to the budget.
fn compile_and_charge(env: &Env, source: &str, regexes: &RegexBudget) -> Result<Program, CompileError> {
    let program = env.compile(source);
    let bytes = match &program {
        Ok(program) => program.pattern_bytes(),
        Err(_) if source.contains("matches") || source.contains("find") => FAILED_REGEX_BYTES,
        Err(_) => 0,
    };
    regexes.charge(bytes);

    program
}

/// Evaluates all rules. Violations by unchanged values are returned as warnings instead of being reported.
pub(crate) fn validate_object(
    root: &Shape,
    new: &Value,
    old: Option<&Value>,
    report: &mut Report,
) -> Vec<String> {
    let mut evaluator = Evaluator {
        root,
        budget: &mut Budget::new(Budget::PER_REQUEST),
        report,
        is_ratcheting: true,
        warnings: Vec::new(),
    };

    evaluator.walk(root, new, old, &Location::Root, false);
    evaluator.warnings
}

/// A default must be valid both when it stays the same and when it is new.
pub(crate) fn validate_default(
    root: &Shape,
    shape: &Shape,
    location: &Location<'_>,
    budget: &mut Budget,
    report: &mut Report,
) {
    let Some(default) = shape.default_value() else {
        return;
    };

    let mut nested_report = Report::default();
    // The invalid type is an error already. Kubernetes refuses most such defaults without compiling rules.
    if !meets_invalid_type(shape, default) {
        let is_root = std::ptr::eq(shape, root);
        report_untyped_rules(shape, is_root, default, location, &mut nested_report);
    }

    let before = budget.clone();
    for old in [Some(default), None] {
        let mut attempt_budget = before.clone();
        let mut evaluator = Evaluator {
            root,
            budget: &mut attempt_budget,
            report: &mut nested_report,
            is_ratcheting: false,
            warnings: Vec::new(),
        };
        evaluator.walk(shape, default, old, location, false);

        *budget = Budget::new(attempt_budget.remaining().min(budget.remaining()));
        if !nested_report.is_empty() {
            break;
        }
    }

    report.extend(nested_report);
}

/// Whether the schema of any part of a value has an invalid `type`.
fn meets_invalid_type(shape: &Shape, value: &Value) -> bool {
    let meets = |child: Option<&Shape>, part| child.is_some_and(|child| meets_invalid_type(child, part));
    shape.is_type_invalid
        || match value {
            Value::Array(items) => items.iter().any(|item| meets(shape.items.as_deref(), item)),
            Value::Object(fields) => fields.iter().any(|(name, field)| meets(shape.child(name), field)),
            _ => false,
        }
}

/// Reports the parts of a default that have rules, but no CEL type. Kubernetes skips such properties, but not
/// the default itself, or its items and map values.
fn report_untyped_rules(
    shape: &Shape,
    is_root: bool,
    value: &Value,
    location: &Location<'_>,
    report: &mut Report,
) {
    if !shape.has_rules || value.is_null() || report.is_full() {
        return;
    }

    if !shape.constraints().rules.is_empty() && compiled_rules(shape, is_root).is_none() {
        let detail =
            "rule compiler initialization error: failed to convert to declType for CEL validation rules";
        report.push(rule_error(shape, location, detail.to_string()));
    }

    match (value, shape.items.as_deref(), shape.values()) {
        (Value::Array(items), Some(child), _) => {
            for (index, item) in items.iter().enumerate() {
                report_untyped_rules(child, false, item, &location.index(index), report);
            }
        }
        (Value::Object(fields), _, Some(child)) => {
            for (name, field) in fields {
                report_untyped_rules(child, false, field, &location.member(shape, name), report);
            }
        }
        _ => {}
    }
}

/// The outcome of the `messageExpression` of a violated rule.
enum Message {
    Computed(String),
    /// There is no usable result, so the rule's `message` applies.
    Static,
    /// The evaluation exceeded a cost limit, which stops the validation. Holds the detail of the error.
    Aborted(String),
}

struct Evaluator<'a> {
    root: &'a Shape,
    budget: &'a mut Budget,
    report: &'a mut Report,
    is_ratcheting: bool,
    warnings: Vec<String>,
}

impl Evaluator<'_> {
    /// `parent_unchanged` is whether the nearest ancestor that has an old value is unchanged. It applies to
    /// values without an old counterpart, such as the items of an atomic list.
    fn walk(
        &mut self,
        shape: &Shape,
        new: &Value,
        old: Option<&Value>,
        location: &Location<'_>,
        parent_unchanged: bool,
    ) {
        if !shape.has_rules || new.is_null() || self.report.is_full() {
            return;
        }

        let old = old.filter(|old| !old.is_null());
        let unchanged =
            parent_unchanged || (self.is_ratcheting && old.is_some_and(|old| is_unchanged(shape, new, old)));
        if !shape.constraints().rules.is_empty() {
            self.evaluate_rules(shape, new, old, location, unchanged);
        }

        match (new, &shape.items) {
            (Value::Object(fields), _) => {
                for (name, value) in fields {
                    let Some(child) = shape.child(name) else { continue };
                    let old = old.and_then(|old| old.get(name));
                    // The old object was converted to the version of the request, so these always appear
                    // unchanged.
                    if matches!(location, Location::Root) && (name == "apiVersion" || name == "kind") {
                        let is_ratcheting = std::mem::replace(&mut self.is_ratcheting, false);
                        self.walk(child, value, old, &location.field(name), false);
                        self.is_ratcheting = is_ratcheting;
                    } else {
                        self.walk(child, value, old, &location.member(shape, name), unchanged);
                    }
                }
            }

            (Value::Array(items), Some(item_shape)) if item_shape.has_rules => {
                let old = OldItems::new(shape, old);
                for (index, item) in items.iter().enumerate() {
                    self.walk(item_shape, item, old.get(item), &location.index(index), unchanged);
                }
            }
            _ => {}
        }
    }

    fn evaluate_rules(
        &mut self,
        shape: &Shape,
        new: &Value,
        old: Option<&Value>,
        location: &Location<'_>,
        unchanged: bool,
    ) {
        let Some(compiled) = compiled_rules(shape, std::ptr::eq(shape, self.root)) else {
            return;
        };

        if self.budget.remaining() == 0 {
            self.report
                .abort(rule_error(shape, location, EvalError::OutOfBudget.to_string()));
            return;
        }

        let type_ = &compiled.declared.type_;
        let new = CelValue::typed(new, type_);
        // As in Kubernetes, a message can read `oldSelf` only if a rule of the same schema does.
        let uses_old_self = compiled
            .programs
            .iter()
            .flatten()
            .any(|programs| programs.uses_old_self);
        let old = old
            .filter(|_| uses_old_self)
            .map(|old| CelValue::typed(old, type_))
            .transpose();

        for (rule, programs) in shape.constraints().rules.iter().zip(&compiled.programs) {
            if self.report.is_full() {
                return;
            }

            let programs = match programs {
                Ok(programs) => programs,
                // The check of the rule's fields reports a missing expression. Do not report it again for a
                // default.
                Err(_) if rule.expression.trim().is_empty() => continue,
                Err(error) => {
                    let detail = format!("rule compile error: {}", error.detail);
                    self.report.push(rule_error(shape, location, detail));
                    continue;
                }
            };

            let is_optional = rule.optional_old_self == Some(true);
            if programs.uses_old_self && !is_optional && matches!(old, Ok(None)) {
                continue;
            }

            match evaluate(programs, &new, &old, is_optional, self.budget) {
                Ok(None) => {}
                Ok(Some(variables)) => {
                    let message = match &programs.message {
                        Some(Ok(program)) => self.evaluate_message(program, rule, &variables),
                        _ => Message::Static,
                    };
                    let is_tolerated = unchanged && !programs.uses_old_self;
                    self.report_violation(shape, rule, location, message, is_tolerated);
                }
                Err(error) => self.report_failure(shape, rule, location, &error),
            }
        }
    }

    /// Reports a rule whose evaluation failed.
    fn report_failure(&mut self, shape: &Shape, rule: &Rule, location: &Location<'_>, error: &EvalError) {
        let name = if rule.message.is_empty() {
            rule.expression.trim()
        } else {
            rule.message.trim()
        };

        match error {
            EvalError::OutOfBudget => self.report.abort(rule_error(shape, location, error.to_string())),
            EvalError::CostLimit => {
                let detail =
                    format!("'{error}': {NO_FURTHER_RULES} due to call cost exceeds limit for rule: {name}");
                self.report.abort(rule_error(shape, location, detail));
            }

            EvalError::Failed(_) if error.is_no_overload() => {
                let problem =
                    "call arguments did not match a supported operator, function or macro signature";
                let detail = format!("'{error}': {problem} for rule: {name}");
                self.report.push(rule_error(shape, location, detail));
            }
            EvalError::Failed(_) => {
                let detail = format!("{error} evaluating rule: {name}");
                self.report.push(rule_error(shape, location, detail));
            }
        }
    }

    fn evaluate_message(&mut self, program: &Program, rule: &Rule, variables: &Variables<'_>) -> Message {
        match program.eval(variables, self.budget) {
            Ok(value) => {
                let text = value.as_str().unwrap_or_default().trim();
                if text.is_empty() || text.len() > MESSAGE_BYTES_MAX || text.contains('\n') {
                    return Message::Static;
                }
                Message::Computed(text.to_string())
            }
            Err(EvalError::OutOfBudget) => Message::Aborted(format!(
                "messageExpression evaluation failed due to running out of cost budget, {NO_FURTHER_RULES}"
            )),
            Err(EvalError::CostLimit) => Message::Aborted(format!(
                "{NO_FURTHER_RULES} due to call cost exceeds limit for messageExpression: {:?}",
                rule.message_expression
            )),
            Err(EvalError::Failed(_)) => Message::Static,
        }
    }

    fn report_violation(
        &mut self,
        shape: &Shape,
        rule: &Rule,
        location: &Location<'_>,
        message: Message,
        is_tolerated: bool,
    ) {
        let path = match field_path::resolve(shape, &rule.field_path) {
            Some(relative) if relative != FieldPath::default() => location.child(&relative.to_string()),
            _ => location.path(),
        };

        let type_ = shape.type_.name();
        let detail = match message {
            Message::Computed(message) => message,
            Message::Static if rule.message.is_empty() => format!("failed rule: {}", rule.expression.trim()),
            Message::Static => rule.message.trim().to_string(),
            // Abort even for an unchanged value, because the skipped rules may apply to changed values.
            Message::Aborted(detail) => return self.report.abort(FieldError::invalid(path, type_, detail)),
        };

        let error = match rule.reason {
            Some(Reason::Forbidden) => FieldError::forbidden(path, detail),
            Some(Reason::Required) => FieldError::required(path, detail),
            Some(Reason::Duplicate) => FieldError::duplicate(path, type_),
            Some(Reason::Invalid) | None => FieldError::invalid(path, type_, detail),
        };

        if !is_tolerated {
            self.report.push(error);
        } else if self.warnings.len() < ERRORS_MAX {
            let warning = truncate_error(error).to_string();
            // As in apimachinery's `NewWarningHeader`.
            if !warning.contains(char::is_control) {
                self.warnings.push(warning);
            }
        }
    }
}

fn rule_error(shape: &Shape, location: &Location<'_>, detail: String) -> FieldError {
    FieldError::invalid(location.path(), shape.type_.name(), detail)
}

type Variables<'a> = Vec<(&'static str, CelValue<'a>)>;

/// Evaluates a rule, and returns its variables if it is violated.
///
/// A value of the wrong type is left undefined, so that it fails only the operands that read it, and `||` can
/// absorb that. An optional `oldSelf` of the wrong type is present, with the value null.
fn evaluate<'a>(
    programs: &'a Programs,
    new: &Result<CelValue<'a>, EvalError>,
    old: &Result<Option<CelValue<'a>>, EvalError>,
    is_optional: bool,
    budget: &mut Budget,
) -> Result<Option<Variables<'a>>, EvalError> {
    let old_self = if is_optional {
        Some(CelValue::optional(old.clone().unwrap_or(Some(CelValue::Null))))
    } else {
        old.clone().unwrap_or_default()
    };

    let mut variables = Variables::new();
    if let Ok(new) = new {
        variables.push(("self", new.clone()));
    }
    if let Some(old_self) = old_self {
        variables.push(("oldSelf", old_self));
    }

    let error = match programs.rule.eval(&variables, budget) {
        Ok(value) if value.as_bool() == Some(true) => return Ok(None),
        Ok(_) => return Ok(Some(variables)),
        Err(error) => error,
    };

    match (error, new, old) {
        (EvalError::Failed(_), _, Err(mistyped)) if programs.uses_old_self => Err(mistyped.clone()),
        (EvalError::Failed(_), Err(mistyped), _) => Err(mistyped.clone()),
        (error, ..) => Err(error),
    }
}
