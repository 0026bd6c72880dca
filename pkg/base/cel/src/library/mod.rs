//! The implementations of all functions. Each accounts for its work before it allocates, and as it iterates.

mod access;
mod authorization;
mod context;
mod conversions;
mod cost;
mod dispatch;
mod formatting;
mod kubernetes;
mod lists;
mod network;
mod operators;
mod strings;

pub(crate) use access::{accumulate, build_list, build_map, build_message, check_key, select};
pub(crate) use context::{Context, TimeZones};

use crate::budget::Meter;
use crate::error::{EvalError, Result};
use crate::functions::{Function, Library};
use crate::syntax::Call;
use crate::value::Value;

pub(crate) fn call<'a>(call: &Call, arguments: &[Value<'a>], context: &mut Context) -> Result<Value<'a>> {
    cost::charge(call, arguments, &mut context.meter)?;

    match apply(call, arguments, context) {
        Err(error) if error == EvalError::no_overload() => {
            Err(dispatch::no_overload(call, arguments, &mut context.meter)?)
        }
        other => other,
    }
}

/// Like [`call`], for the conversion of a constant at compile time.
pub(crate) fn convert_constant<'a>(call: &Call, value: Value<'a>) -> Result<Value<'a>> {
    match conversions::convert(call.declaration.function, &value) {
        Err(error) if error == EvalError::no_overload() => {
            Err(dispatch::no_overload(call, &[value], &mut Meter::new(u64::MAX))?)
        }
        other => other,
    }
}

fn apply<'a>(call: &Call, arguments: &[Value<'a>], context: &mut Context) -> Result<Value<'a>> {
    let function = call.declaration.function;
    let meter = &mut context.meter;

    match (call.declaration.library, arguments) {
        (Library::Operator, _) => operators::call(function, arguments, meter),
        (Library::Conversion, _) => conversions::convert(function, &arguments[0]),
        (Library::Time, _) => conversions::time_part(function, arguments, context),
        (Library::Optional, _) => access::optional(function, arguments, meter),
        (Library::String, [Value::String(template), Value::List(values)]) if function == Function::Format => {
            formatting::format(template, values, meter)
        }
        (Library::String, [Value::String(text), rest @ ..]) => strings::call(function, text, rest, meter),
        (Library::List, [Value::List(list)]) if function == Function::Sum && list.is_empty() => {
            Ok(lists::zero(&call.result))
        }
        (Library::String | Library::List, _) => lists::call(function, arguments, meter),
        (Library::Regex, _) => strings::search(call, arguments, context),
        (Library::Url, _) => kubernetes::url(function, arguments, meter),
        (Library::QuantityOrSemver, _) => kubernetes::quantity_or_semver(function, arguments, meter),
        (Library::Format, _) => kubernetes::format(call.declaration, arguments, meter),
        (Library::Network, _) => network::call(function, arguments),
        (Library::Authorization, _) => authorization::call(function, arguments),
    }
}
