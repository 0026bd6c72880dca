//! Validates the literals of a well-typed expression, as Kubernetes does.

use svcnet_regex::Pattern;

use crate::error::{ISSUES_MAX, Issue};
use crate::eval::literal_value;
use crate::functions::{Function, Library};
use crate::library;
use crate::scalar::{self, Segment, Timestamp};
use crate::syntax::{Call, Expr, Kind, Literal};
use crate::types::Type;
use crate::value::{List, Map, Value};

/// The maximum total compiled size of an expression's regular expressions, which the program retains.
const PATTERN_BYTES_MAX: usize = 32 << 20;

/// Validates the literals, and compiles the regular expressions. `Ok(Some(_))` is an issue that cel-go would
/// find only when it builds the program.
pub(super) fn validate(root: &mut Expr) -> Result<Option<Issue>, Vec<Issue>> {
    let mut validator = Validator {
        issues: Vec::new(),
        program_issue: None,
        pattern_bytes: 0,
    };
    validator.visit(root, false);

    if validator.issues.is_empty() {
        return Ok(validator.program_issue);
    }

    validator.issues.truncate(ISSUES_MAX);
    Err(validator.issues)
}

struct Validator {
    issues: Vec<Issue>,
    /// The first issue that cel-go would find when it builds the program. It is reported only if `issues` is
    /// empty.
    program_issue: Option<Issue>,
    pattern_bytes: usize,
}

impl Validator {
    /// `is_in_format` is set within a call of `format`, whose list of arguments may mix types.
    fn visit(&mut self, expr: &mut Expr, mut is_in_format: bool) {
        match &expr.kind {
            // cel-go reports the first mismatch of a list, and all of a map.
            Kind::List(optional) if !is_in_format => {
                self.issues.extend(mismatches(&expr.operands, 1, optional).next());
            }
            Kind::Map(optional) if !is_in_format && !optional.is_empty() => {
                let keys = mismatches(&expr.operands, 2, &[]);
                let values = mismatches(&expr.operands[1..], 2, optional);
                let room = ISSUES_MAX.saturating_sub(self.issues.len());
                self.issues.extend(keys.chain(values).take(room));
            }
            Kind::Call(call) if call.declaration.function == Function::Format => {
                is_in_format = true;
                self.check_format(expr);
            }
            Kind::Call(call) => self.check_conversion(call.declaration.function, expr),
            _ => {}
        }

        for (index, operand) in expr.operands.iter_mut().enumerate() {
            let earlier_issues = self.issues.len();
            self.visit(operand, is_in_format);
            if index == 0 && matches!(expr.kind, Kind::MapOptional { .. }) && self.issues.len() < ISSUES_MAX {
                // In cel-go, the macro expands to two copies of its receiver.
                self.issues.extend_from_within(earlier_issues..);
            }
        }

        match &expr.kind {
            Kind::Call(call) if call.declaration.library == Library::Regex => self.compile_pattern(expr),
            Kind::Call(call) => self.check_constant_operand(call, &expr.operands),
            _ => {}
        }
    }

    /// cel-go converts constants and prepares constant keys in advance, and rejects the expression if that
    /// fails.
    fn check_constant_operand(&mut self, call: &Call, operands: &[Expr]) {
        let Some(operand) = operands.last() else { return };

        let error = match call.declaration.function {
            Function::Index | Function::OptionalIndex => {
                constant(operand).and_then(|key| library::check_key(&key).err())
            }
            _ if call.is_free => {
                constant(operand).and_then(|value| library::convert_constant(call, value).err())
            }
            _ => None,
        };

        if let Some(error) = error {
            self.report_program_issue(operand, error.to_string());
        }
    }

    fn check_conversion(&mut self, function: Function, expr: &Expr) {
        let Some(argument) = expr.operands.first() else {
            return;
        };
        let Kind::Literal(literal) = &argument.kind else {
            return;
        };

        let name = match (function, literal) {
            (Function::ToDuration, Literal::String(text)) if scalar::parse_duration(text).is_none() => {
                "duration"
            }
            (Function::ToTimestamp, Literal::String(text)) if Timestamp::parse(text).is_none() => "timestamp",
            (Function::ToTimestamp, Literal::Int(seconds)) if Timestamp::from_seconds(*seconds).is_none() => {
                "timestamp"
            }
            _ => return,
        };

        self.report(argument, format!("invalid {name} argument"));
    }

    fn compile_pattern(&mut self, expr: &mut Expr) {
        let Kind::Call(call) = &mut expr.kind else {
            return;
        };
        let Some(argument) = expr.operands.get(1) else {
            return;
        };
        let Some(source) = argument.string() else {
            return;
        };
        if self.pattern_bytes > PATTERN_BYTES_MAX {
            return;
        }

        let (compiled, bytes) = Pattern::compile(source);
        self.pattern_bytes += bytes;

        if self.pattern_bytes > PATTERN_BYTES_MAX {
            return self.report(argument, "the regular expressions are too large".into());
        }

        match compiled {
            Ok(pattern) => call.pattern = Some(pattern),
            Err(_) if call.declaration.function == Function::Matches && call.is_member => {
                self.report(argument, "invalid matches argument".into());
            }
            Err(error) => self.report_program_issue(argument, error.to_string()),
        }
    }

    fn check_format(&mut self, expr: &Expr) {
        let [template, list] = &expr.operands[..] else {
            return;
        };
        if !matches!(list.kind, Kind::List(_)) {
            return;
        }
        let Some(mut rest) = template.string() else { return };

        let mut used = 0;
        while !rest.is_empty() {
            let verb = match scalar::next_segment(&mut rest) {
                Ok(Segment::Text(_)) => continue,
                Ok(Segment::Clause(verb, _)) => verb,
                Err(error) => return self.report(expr, error.to_string()),
            };

            let Some(argument) = list.operands.get(used) else {
                return self.report(expr, format!("index {used} out of range"));
            };

            if let Some((culprit, message)) = find_unformattable(verb, argument) {
                return self.report(culprit, message);
            }

            used += 1;
        }

        let count = list.operands.len();
        if used < count {
            self.report(
                expr,
                format!("too many arguments supplied to string.format (expected {used}, got {count})"),
            );
        }
    }

    fn report_program_issue(&mut self, expr: &Expr, message: String) {
        self.program_issue.get_or_insert(Issue {
            offset: expr.offset,
            message,
        });
    }

    fn report(&mut self, expr: &Expr, message: String) {
        self.issues.push(Issue {
            offset: expr.offset,
            message,
        });
    }
}

/// An issue for every `stride`-th item whose type differs from that of the first.
fn mismatches(items: &[Expr], stride: usize, optional: &[bool]) -> impl Iterator<Item = Issue> {
    let mut expected = None;
    let items = items.iter().step_by(stride).enumerate();
    items.filter_map(move |(index, item)| {
        let found = match &item.ty {
            Type::Optional(inner) if optional.get(index) == Some(&true) => inner,
            other => other,
        };

        let expected = *expected.get_or_insert(found);
        (expected != found).then(|| Issue {
            offset: item.offset,
            message: format!("expected type '{expected}' but found '{found}'"),
        })
    })
}

/// The first part of an argument to which a verb does not apply. Like cel-go, it looks into the literals of
/// lists and maps.
fn find_unformattable(verb: char, argument: &Expr) -> Option<(&Expr, String)> {
    if let Some(name) = argument.ty.runtime_name()
        && let Err(error) = scalar::check_clause(verb, name)
    {
        return Some((argument, error.to_string()));
    }

    match argument.kind {
        Kind::List(_) | Kind::Map(_) => argument
            .operands
            .iter()
            .find_map(|item| find_unformattable(verb, item)),
        _ => None,
    }
}

/// The value of a constant, as far as conversions and indexing depend on it: lists and maps are left empty.
fn constant<'a>(expr: &Expr) -> Option<Value<'a>> {
    if !expr.is_constant {
        return None;
    }

    match &expr.kind {
        Kind::Literal(literal) => Some(literal_value(literal)),
        Kind::List(_) => List::new_value(Vec::new()).ok(),
        Kind::Map(_) => Some(Value::Map(Map::empty())),
        Kind::Call(call) => {
            let operand = expr.operands.first()?;
            let value = constant(operand)?;
            library::convert_constant(call, value).ok()
        }
        _ => None,
    }
}
