//! Functions of lists and sets.

use std::cmp::Ordering;

use super::operators::{arithmetic, contains};
use crate::budget::{Meter, scale_cost};
use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::types::{ListKind, Type};
use crate::value::{List, Value, equal, lenient_order, order};

pub(super) fn call<'a>(function: F, arguments: &[Value<'a>], meter: &mut Meter) -> Result<Value<'a>> {
    let (list, rest) = match arguments {
        [Value::Int(count)] if function == F::Range => {
            let count = (*count).max(0);
            meter.charge_cost(count as u64)?;
            meter.charge_items(count as usize)?;
            return List::new_value((0..count).map(Value::Int).collect());
        }
        [Value::List(list), rest @ ..] => (list, rest),
        _ => return Err(EvalError::no_overload()),
    };

    match (function, rest) {
        (F::IndexOf | F::LastIndexOf, [item]) => index_of(list, item, function == F::LastIndexOf, meter),
        (F::Join, []) => join(list, "", meter),
        (F::Join, [Value::String(separator)]) => join(list, separator, meter),
        (F::Sum, []) => sum(list, meter),
        (F::IsSorted | F::Min | F::Max, []) => reduce(function, list, meter),

        (F::Slice, [Value::Int(start), Value::Int(end)]) => slice(list, *start, *end, meter),
        (F::Flatten, [Value::Int(..0)]) => fail!("level must be non-negative"),
        (F::Flatten, [] | [Value::Int(_)]) => {
            let depth = if let [Value::Int(depth)] = rest { *depth } else { 1 };
            let mut items = Vec::new();
            flatten(list, depth, &mut items, meter)?;
            List::new_value(items)
        }

        (F::Sort, []) => sort(list, list, meter),
        (F::SortByKeys, [Value::List(keys)]) => sort(list, keys, meter),
        (F::Reverse, []) => {
            meter.charge_cost(list.len() as u64)?;
            List::new_value(list.to_vec(meter)?.into_iter().rev().collect())
        }

        (F::Distinct, []) => {
            let mut distinct = List::build(Vec::new(), &ListKind::Atomic)?;
            for item in list.to_vec(meter)? {
                if !contains(&distinct, &item, meter)? {
                    distinct.push(item, meter)?;
                }
            }

            Ok(Value::List(distinct))
        }

        (F::SetContains, [Value::List(other)]) => Ok(contains_all(list, other, meter)?.into()),
        (F::SetIntersects, [Value::List(other)]) => Ok(contains_any(other, list, meter)?.into()),
        (F::SetEquivalent, [Value::List(other)]) => {
            let is_equivalent = contains_all(list, other, meter)? && contains_all(other, list, meter)?;
            Ok(is_equivalent.into())
        }
        _ => Err(EvalError::no_overload()),
    }
}

/// The sum of an empty list.
pub(super) fn zero<'a>(ty: &Type) -> Value<'a> {
    match ty {
        Type::Uint => Value::Uint(0),
        Type::Double => Value::Double(0.0),
        Type::Duration => Value::Duration(0),
        _ => Value::Int(0),
    }
}

fn contains_all<'a>(list: &List<'a>, items: &List<'a>, meter: &mut Meter) -> Result<bool> {
    for index in 0..items.len() {
        if !contains(list, &items.get(index, meter)?, meter)? {
            return Ok(false);
        }
    }

    Ok(true)
}

fn contains_any<'a>(list: &List<'a>, items: &List<'a>, meter: &mut Meter) -> Result<bool> {
    for index in 0..items.len() {
        if contains(list, &items.get(index, meter)?, meter)? {
            return Ok(true);
        }
    }

    Ok(false)
}

fn index_of<'a>(list: &List<'a>, item: &Value<'a>, is_last: bool, meter: &mut Meter) -> Result<Value<'a>> {
    for step in 0..list.len() {
        let index = if is_last { list.len() - 1 - step } else { step };
        if equal(&list.get(index, meter)?, item, meter)? {
            return Ok(Value::Int(index as i64));
        }
    }

    Ok(Value::Int(-1))
}

fn join<'a>(list: &List<'a>, separator: &str, meter: &mut Meter) -> Result<Value<'a>> {
    let mut joined = String::new();
    for index in 0..list.len() {
        let item = list.get(index, meter)?;
        let Some(text) = item.as_str() else {
            fail!("join: invalid input: {item}")
        };

        meter.charge_work(2 * (text.len() + separator.len()))?;
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text);
    }

    meter.charge_cost(scale_cost(joined.chars().count() as u64, 0.2))?;

    Ok(joined.into())
}

/// The sum of a list that is not empty.
fn sum<'a>(list: &List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    let mut total = match list.get(0, meter)? {
        // Kubernetes starts at 0, so the sum of negative zeros is positive.
        Value::Double(first) => Value::Double(0.0 + first),
        first @ (Value::Int(_) | Value::Uint(_) | Value::Duration(_)) => first,
        _ => return Err(EvalError::no_overload()),
    };

    for index in 1..list.len() {
        total = arithmetic(F::Add, &total, &list.get(index, meter)?)?;
    }
    Ok(total)
}

fn reduce<'a>(function: F, list: &List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    if list.is_empty() {
        return match function {
            F::IsSorted => Ok(true.into()),
            F::Min => fail!("min called on empty list"),
            _ => fail!("max called on empty list"),
        };
    }

    let mut result = list.get(0, meter)?;
    for index in 1..list.len() {
        let item = list.get(index, meter)?;
        match (function, lenient_order(&result, &item, meter)?) {
            (F::IsSorted, Ordering::Greater) => return Ok(false.into()),
            (F::IsSorted, _) | (F::Min, Ordering::Greater) | (F::Max, Ordering::Less) => result = item,
            _ => {}
        }
    }

    match function {
        F::IsSorted => Ok(true.into()),
        _ => Ok(result),
    }
}

fn slice<'a>(list: &List<'a>, start: i64, end: i64, meter: &mut Meter) -> Result<Value<'a>> {
    if start < 0 || end < 0 {
        fail!("cannot slice({start}, {end}), negative indexes not supported");
    } else if start > end {
        fail!("cannot slice({start}, {end}), start index must be less than or equal to end index");
    } else if end > list.len() as i64 {
        fail!("cannot slice({start}, {end}), list is length {}", list.len());
    }

    meter.charge_cost((end - start) as u64)?;
    meter.charge_items((end - start) as usize)?;

    let items = (start..end)
        .map(|index| list.get(index as usize, meter))
        .collect::<Result<_>>()?;
    List::new_value(items)
}

fn flatten<'a>(list: &List<'a>, depth: i64, items: &mut Vec<Value<'a>>, meter: &mut Meter) -> Result<()> {
    for item in list.to_vec(meter)? {
        match item {
            Value::List(inner) if depth > 0 => flatten(&inner, depth - 1, items, meter)?,
            other => items.push(other),
        }
    }

    Ok(())
}

fn sort<'a>(list: &List<'a>, keys: &List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    let pairs: Vec<_> = keys.to_vec(meter)?.into_iter().zip(list.to_vec(meter)?).collect();
    let key_type = pairs.first().map(|(key, _)| key.type_name());
    for (key, _) in &pairs {
        // Each key is compared about ten times: the cost of sorting limits the list to 707 items.
        if matches!(key, Value::String(_) | Value::Bytes(_)) {
            meter.charge_work(key.size() as usize)?;
        }
        if Some(key.type_name()) != key_type {
            fail!("list elements must have the same type");
        }

        match order(key, key, meter) {
            Ok(_) => {}
            Err(error) if error.is_fatal() => return Err(error),
            Err(_) => fail!("list elements must be comparable"),
        }
    }

    // The sort may panic unless the order is total, so the comparisons must not run out of budget.
    let mut sorted: Vec<_> = pairs.iter().collect();
    sorted.sort_by(|(left, _), (right, _)| {
        order(left, right, &mut Meter::new(u64::MAX)).unwrap_or(Ordering::Equal)
    });

    List::new_value(sorted.into_iter().map(|(_, item)| item.clone()).collect())
}
