//! The functions. Each one accounts for its work before it allocates, and as it iterates.

mod access;
mod authorization;
mod context;
mod conversions;
mod cost;
mod formatting;
mod kubernetes;
mod lists;
mod network;
mod operators;
mod strings;

pub(crate) use access::{accumulate, build_list, build_map, select};
pub(crate) use context::{Context, TimeZones};
pub(crate) use conversions::convert;

use crate::error::Result;
use crate::functions::{Function, Library};
use crate::syntax::Call;
use crate::value::Value;

pub(crate) fn call<'a>(call: &Call, arguments: &[Value<'a>], context: &mut Context) -> Result<Value<'a>> {
    let function = call.declaration.function;
    cost::charge(call, arguments, &mut context.meter)?;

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
        (Library::Measure, _) => kubernetes::measure(function, arguments, meter),
        (Library::Format, _) => kubernetes::format(call.declaration, arguments, meter),
        (Library::Network, _) => network::call(function, arguments),
        (Library::Authorization, _) => authorization::call(function, arguments),
    }
}
