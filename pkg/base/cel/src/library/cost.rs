//! The run-time cost of functions, in Kubernetes' units.

use crate::budget::{Meter, regex_cost, scale_cost, selector_cost, traversal_cost};
use crate::error::Result;
use crate::functions::{Function as F, Library};
use crate::syntax::Call;
use crate::value::Value;

/// Charges the cost that depends on the arguments. Functions whose cost depends on their result charge it
/// themselves.
pub(super) fn charge(call: &Call, arguments: &[Value<'_>], meter: &mut Meter) -> Result<()> {
    let function = call.declaration.function;
    for argument in arguments {
        match (argument, call.declaration.library) {
            (_, Library::Operator | Library::Optional) => {}
            (Value::String(text), Library::String | Library::Regex | Library::List) => {
                meter.charge_scan(text.len())?
            }
            // The other libraries parse or copy their arguments.
            (Value::String(text), _) if !matches!(function, F::ToString | F::ToDyn | F::TypeOf) => {
                meter.charge_work(text.len())?;
            }
            (Value::Bytes(bytes), _) => meter.charge_work(bytes.len())?,
            (Value::Extension(extension), _) => meter.charge_work(extension.bytes())?,
            _ => {}
        }
    }

    let cost = match (function, arguments) {
        _ if call.is_free => 0,
        (F::IsSorted | F::Sum | F::Min | F::Max | F::IndexOf | F::LastIndexOf, [first, ..]) => {
            deep_traversal_cost(first, meter)?
        }
        (F::Equal | F::NotEqual, [left, right]) => comparison_cost(left, right, meter)?,
        // cel-go charges the standard functions by overload, so a call that is dispatched at run time costs
        // 1.
        _ if call.overloads.len() > 1
            && matches!(call.declaration.library, Library::Operator | Library::Conversion) =>
        {
            1
        }
        (F::Less | F::LessOrEqual | F::Greater | F::GreaterOrEqual, [left, right]) => {
            comparison_cost(left, right, meter)?
        }
        _ => cost_by_size(call, arguments),
    };
    meter.charge_cost(cost)
}

fn cost_by_size(call: &Call, arguments: &[Value<'_>]) -> u64 {
    // Counting the characters of a string takes linear time, so each arm reads only the sizes that it needs.
    match (call.declaration.function, arguments) {
        (F::Add, [Value::String(_) | Value::Bytes(_), _]) => {
            traversal_cost(size(arguments, 0) + size(arguments, 1))
        }
        (F::In, [_, Value::List(_)]) => size(arguments, 1),
        (F::ToString, [Value::Bytes(_)])
        | (F::ToBytes | F::ToIp, [Value::String(_)])
        | (F::StartsWith | F::EndsWith | F::Quote | F::Format | F::LowerAscii | F::UpperAscii, _)
        | (F::Substring | F::Trim | F::EscapeKey | F::ToUrl | F::ToCidr | F::IsIp | F::IsCidr, _)
        | (F::ToQuantity | F::IsQuantity | F::ToSemver | F::IsSemver, _) => {
            traversal_cost(size(arguments, 0))
        }
        (F::Replace | F::Split | F::IsCanonical, _) => scale_cost(size(arguments, 0), 0.2),
        (F::Contains, _) => {
            traversal_cost(size(arguments, 0)).saturating_mul(traversal_cost(size(arguments, 1)))
        }
        (F::Matches, _) if !call.is_member => 1,
        (F::Matches | F::Find | F::FindAll, _) => regex_cost(size(arguments, 0), size(arguments, 1)),
        (F::Join | F::Validate, _) => 0,
        (F::Slice | F::Range | F::Reverse, _) => 11,
        (F::Flatten, [list, Value::Int(depth)]) => {
            ((list.size() as f64 * *depth as f64) as u64).saturating_add(11)
        }
        (F::Flatten, _) => size(arguments, 0) + 11,
        (F::Distinct | F::Sort | F::SortByKeys, _) => pairwise_cost(arguments, 0, 2.0).saturating_add(11),
        (F::SetContains | F::SetIntersects, _) => pairwise_cost(arguments, 1, 1.0).saturating_add(1),
        (F::SetEquivalent, _) => pairwise_cost(arguments, 1, 2.0).saturating_add(1),
        (F::ContainsIp, [_, Value::String(_)]) => 1 + traversal_cost(size(arguments, 1)),
        (F::ContainsCidr, [_, Value::String(_)]) => 3 + traversal_cost(size(arguments, 1)),
        (F::ContainsCidr, _) => 3,
        (F::FieldSelector | F::LabelSelector, _) => selector_cost(size(arguments, 1)),
        (F::Check, _) => 350_000,
        _ => 1,
    }
}

fn size(arguments: &[Value<'_>], index: usize) -> u64 {
    arguments.get(index).map_or(0, Value::size)
}

/// The cost of comparing each item of the first argument with each item of the argument at `other`.
fn pairwise_cost(arguments: &[Value<'_>], other: usize, factor: f64) -> u64 {
    (size(arguments, 0) as f64 * size(arguments, other) as f64 * factor) as u64
}

fn comparison_cost<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<u64> {
    let (smaller, larger) = if size_bound(left) <= size_bound(right) {
        (left, right)
    } else {
        (right, left)
    };
    meter.charge_scan(size_bound(smaller) as usize)?;

    // A string has at least a quarter as many characters as bytes, so a much longer one need not be counted.
    let mut size = smaller.size();
    if size_bound(larger) / 4 < size {
        size = size.min(larger.size());
    }

    Ok(traversal_cost(size))
}

/// An upper bound of [`Value::size`] that does not count the characters of a string.
fn size_bound(value: &Value<'_>) -> u64 {
    match value.innermost() {
        Value::String(text) => text.len() as u64,
        other => other.size(),
    }
}

fn deep_traversal_cost(value: &Value<'_>, meter: &mut Meter) -> Result<u64> {
    let mut cost = 0;
    match value {
        Value::String(text) => cost = text.len() as u64 / 10,
        Value::Bytes(bytes) => cost = bytes.len() as u64 / 10,
        Value::List(list) => {
            for index in 0..list.len() {
                cost += deep_traversal_cost(&list.get(index, meter)?, meter)?;
            }
        }
        Value::Map(map) => {
            for key in map.keys(meter)? {
                let value = map.entry(&key, meter)?.unwrap_or(Value::Null);
                cost += deep_traversal_cost(&key, meter)? + deep_traversal_cost(&value, meter)?;
            }
        }
        _ => cost = 1,
    }

    Ok(cost)
}
