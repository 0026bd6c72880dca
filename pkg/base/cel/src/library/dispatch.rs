//! The error for `dyn` operands that fit no overload of a function, with the details that cel-go reports.

use crate::budget::Meter;
use crate::error::{EvalError, NO_OVERLOAD, Result};
use crate::functions::{Function as F, Library, Signature};
use crate::syntax::Call;
use crate::types::Type;
use crate::value::Value;

/// The work of parsing the signatures of a function. `all` and `exists` can absorb the error in each
/// iteration.
const SIGNATURES_WORK: usize = 256;

pub(super) fn no_overload(call: &Call, arguments: &[Value<'_>], meter: &mut Meter) -> Result<EvalError> {
    let declaration = call.declaration;
    let name = declaration.name;
    let is_unguarded = matches!(declaration.function, F::Contains | F::StartsWith | F::EndsWith);
    if is_unguarded || call.pattern.is_some() {
        return Ok(EvalError::no_overload());
    }

    if declaration.library == Library::Operator || declaration.function == F::Matches {
        return Ok(match arguments.first() {
            Some(first) if !supports_operator(first, declaration.function) => {
                EvalError::new(format!("{NO_OVERLOAD}: {name}"))
            }
            _ => EvalError::no_overload(),
        });
    }

    meter.charge_work(SIGNATURES_WORK)?;

    for signature in declaration.signatures(call.is_member, 0) {
        // `accepts` ignores the items of a list, by which `unwrapOpt` is selected.
        if declaration.function != F::Unwrap && accepts(&signature, arguments) {
            // The function itself has failed, for example on an item of a list.
            return Ok(EvalError::no_overload());
        }
    }

    let types: Vec<_> = arguments.iter().map(Value::type_name).collect();
    Ok(EvalError::new(format!(
        "{NO_OVERLOAD}: {name}({})",
        types.join(", ")
    )))
}

/// Whether cel-go passes an operator to its first operand, which does not know the operator's name
/// (`traitMask` in common/types/types.go).
fn supports_operator(first: &Value<'_>, function: F) -> bool {
    use Value::{Bool, Bytes, Double, Duration, Int, List, String, Timestamp, Uint};

    if matches!(first, String(_) | Duration(_) | Timestamp(_)) {
        return true;
    }

    match function {
        F::Add => matches!(first, Int(_) | Uint(_) | Double(_) | Bytes(_) | List(_)),
        F::Subtract | F::Multiply | F::Divide => matches!(first, Int(_) | Uint(_) | Double(_)),
        F::Remainder => matches!(first, Int(_) | Uint(_)),
        F::Negate => matches!(first, Int(_) | Double(_) | Bool(_)),
        F::Less | F::LessOrEqual | F::Greater | F::GreaterOrEqual => {
            matches!(first, Int(_) | Uint(_) | Double(_) | Bytes(_) | Bool(_))
        }
        F::Matches | F::Size => false,
        _ => true,
    }
}

fn accepts(signature: &Signature, arguments: &[Value<'_>]) -> bool {
    signature.parameters.len() == arguments.len()
        && signature
            .parameters
            .iter()
            .zip(arguments)
            .all(|(expected, value)| has_type(expected, value))
}

fn has_type(expected: &Type, value: &Value<'_>) -> bool {
    expected
        .runtime_name()
        .is_none_or(|name| name == value.type_name())
}
