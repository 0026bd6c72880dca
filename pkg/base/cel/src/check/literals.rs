//! What Kubernetes requires of literals in an expression whose types are correct.

use crate::error::{ISSUES_MAX, Issue};
use crate::eval::literal_value;
use crate::functions::{Function, Library};
use crate::library;
use crate::pattern::Pattern;
use crate::scalar::{self, Piece, Timestamp};
use crate::syntax::{Expr, Kind, Literal};
use crate::types::Type;

/// For all regular expressions of one expression, which the program retains.
const PATTERN_BYTES_MAX: usize = 32 << 20;

/// Also compiles the regular expressions.
pub(super) fn validate(root: &mut Expr) -> Vec<Issue> {
    let mut validator = Validator {
        issues: Vec::new(),
        pattern_bytes: 0,
    };
    validator.visit(root, false);
    validator.issues.truncate(ISSUES_MAX);
    validator.issues
}

struct Validator {
    issues: Vec<Issue>,
    pattern_bytes: usize,
}

impl Validator {
    /// The arguments of `format` may have different types.
    fn visit(&mut self, expr: &mut Expr, mut is_in_format: bool) {
        match &expr.kind {
            Kind::List(optional) if !is_in_format => self.homogeneous(&expr.operands, 1, optional),
            Kind::Map(optional) if !is_in_format && !optional.is_empty() => {
                self.homogeneous(&expr.operands, 2, &[]);
                self.homogeneous(&expr.operands[1..], 2, optional);
            }
            Kind::Call(call) if call.declaration.library == Library::Regex => self.pattern(expr),
            Kind::Call(call) if call.declaration.function == Function::Format => {
                is_in_format = true;
                self.format(expr);
            }
            Kind::Call(call) => self.conversion(call.declaration.function, expr),
            _ => {}
        }

        for operand in &mut expr.operands {
            self.visit(operand, is_in_format);
        }
    }

    fn homogeneous(&mut self, items: &[Expr], stride: usize, optional: &[bool]) {
        let mut expected = None;
        for (index, item) in items.iter().step_by(stride).enumerate() {
            let found = match &item.checked {
                Type::Optional(inner) if optional.get(index) == Some(&true) => inner,
                other => other,
            };
            let expected = *expected.get_or_insert(found);
            if expected != found {
                return self.report(item, format!("expected type '{expected}' but found '{found}'"));
            }
        }
    }

    fn conversion(&mut self, function: Function, expr: &Expr) {
        let Some(
            argument @ Expr {
                kind: Kind::Literal(literal),
                ..
            },
        ) = expr.operands.first()
        else {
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
            // cel-go converts constants in advance, and rejects the expression if that fails.
            (Function::ToBool | Function::ToDouble | Function::ToInt | Function::ToUint, _) => {
                if let Err(error) = library::convert(function, &literal_value(literal)) {
                    self.report(argument, error.to_string());
                }
                return;
            }
            _ => return,
        };
        self.report(argument, format!("invalid {name} argument"));
    }

    fn pattern(&mut self, expr: &mut Expr) {
        let (Kind::Call(call), Some(argument)) = (&mut expr.kind, expr.operands.get(1)) else {
            return;
        };
        let Some(source) = argument
            .string()
            .filter(|_| self.pattern_bytes <= PATTERN_BYTES_MAX)
        else {
            return;
        };

        let (compiled, bytes) = Pattern::compile(source);
        self.pattern_bytes += bytes;
        match compiled {
            _ if self.pattern_bytes > PATTERN_BYTES_MAX => {
                self.report(argument, "the regular expressions are too large".into());
            }
            Ok(pattern) => call.pattern = Some(pattern),
            Err(_) if call.declaration.function == Function::Matches => {
                self.report(argument, "invalid matches argument".into());
            }
            Err(message) => self.report(argument, message),
        }
    }

    fn format(&mut self, expr: &Expr) {
        let [
            template,
            list @ Expr {
                kind: Kind::List(_), ..
            },
        ] = &expr.operands[..]
        else {
            return;
        };
        let Some(mut rest) = template.string() else { return };

        let mut used = 0;
        while !rest.is_empty() {
            let verb = match scalar::next_piece(&mut rest) {
                Ok(Piece::Text(_)) => continue,
                Ok(Piece::Clause(verb, _)) => verb,
                Err(message) => return self.report(expr, message),
            };
            let Some(argument) = list.operands.get(used) else {
                return self.report(expr, format!("index {used} out of range"));
            };
            if let Some(name) = runtime_name(&argument.checked)
                && let Err(message) = scalar::check_clause(verb, name)
            {
                return self.report(argument, message);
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

    fn report(&mut self, expr: &Expr, message: String) {
        self.issues.push(Issue {
            offset: expr.offset,
            message,
        });
    }
}

/// What `type()` returns for the values of a type, if that is known.
fn runtime_name(checked: &Type) -> Option<&str> {
    Some(match checked {
        Type::Null => "null_type",
        Type::Bool => "bool",
        Type::Int => "int",
        Type::Uint => "uint",
        Type::Double => "double",
        Type::String => "string",
        Type::Bytes => "bytes",
        Type::Duration => "google.protobuf.Duration",
        Type::Timestamp => "google.protobuf.Timestamp",
        Type::List(..) => "list",
        Type::Map(..) => "map",
        Type::Optional(_) => "optional_type",
        Type::Type(_) => "type",
        Type::Object(object) => object.name(),
        Type::Opaque(opaque) => opaque.name(),
        _ => return None,
    })
}
