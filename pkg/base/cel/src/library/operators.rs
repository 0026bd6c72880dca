//! Operators, and `size`.

use super::access;
use super::conversions::overflow;
use crate::budget::Meter;
use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::value::{List, Value, concatenate, equal, order};

pub(super) fn call<'a>(function: F, arguments: &[Value<'a>], meter: &mut Meter) -> Result<Value<'a>> {
    Ok(Value::Bool(match (function, arguments) {
        (F::Not, [Value::Bool(value)]) => !value,
        (F::Equal, [left, right]) => equal(left, right, meter)?,
        (F::NotEqual, [left, right]) => !equal(left, right, meter)?,
        (F::Less, [left, right]) => order(left, right, meter)?.is_lt(),
        (F::LessOrEqual, [left, right]) => order(left, right, meter)?.is_le(),
        (F::Greater, [left, right]) => order(left, right, meter)?.is_gt(),
        (F::GreaterOrEqual, [left, right]) => order(left, right, meter)?.is_ge(),
        (F::In, [item, Value::List(list)]) => contains(list, item, meter)?,
        (F::In, [key, Value::Map(map)]) => map.get(key, meter)?.is_some(),
        (F::Index | F::OptionalIndex, [container, key]) => {
            return access::index(container, key, function == F::OptionalIndex, meter);
        }
        (F::Size, [value @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))]) => {
            meter.charge_scan(value.as_str().map_or(0, str::len))?;
            return Ok(Value::Int(value.size() as i64));
        }
        (F::Negate, [Value::Double(value)]) => return Ok(Value::Double(-value)),
        (F::Negate, [value @ Value::Int(_)]) => return arithmetic(F::Subtract, &Value::Int(0), value),
        (F::Add, [left, right]) => return add(left, right, meter),
        (F::Subtract | F::Multiply | F::Divide | F::Remainder, [left, right]) => {
            return arithmetic(function, left, right);
        }
        _ => return Err(EvalError::no_overload()),
    }))
}

pub(super) fn contains<'a>(list: &List<'a>, item: &Value<'a>, meter: &mut Meter) -> Result<bool> {
    for index in 0..list.len() {
        if equal(item, &list.get(index, meter)?, meter)? {
            return Ok(true);
        }
    }

    Ok(false)
}

fn add<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => {
            meter.charge_work(left.len() + right.len())?;
            Ok([&**left, &**right].concat().into())
        }
        (Value::Bytes(left), Value::Bytes(right)) => {
            meter.charge_work(left.len() + right.len())?;
            Ok(Value::Bytes([&**left, &**right].concat().into()))
        }
        (Value::List(left), Value::List(right)) => concatenate(left, right, meter).map(Value::List),
        _ => arithmetic(F::Add, left, right),
    }
}

pub(super) fn arithmetic<'a>(function: F, left: &Value<'a>, right: &Value<'a>) -> Result<Value<'a>> {
    use Value::{Double, Duration, Int, Timestamp, Uint};

    let sign = if function == F::Subtract { -1 } else { 1 };
    let (result, type_name) = match (left, function, right) {
        (Int(i64::MIN), F::Remainder, Int(-1)) => (None, "integer"),
        (Int(left), _, Int(right)) => {
            let result = integer_arithmetic(function, (*left).into(), (*right).into())?;
            (i64::try_from(result).ok().map(Int), "integer")
        }
        (Uint(left), _, Uint(right)) => {
            let result = integer_arithmetic(function, (*left).into(), (*right).into())?;
            (u64::try_from(result).ok().map(Uint), "unsigned integer")
        }

        (Double(left), F::Add, Double(right)) => return Ok(Double(left + right)),
        (Double(left), F::Subtract, Double(right)) => return Ok(Double(left - right)),
        (Double(left), F::Multiply, Double(right)) => return Ok(Double(left * right)),
        (Double(left), F::Divide, Double(right)) => return Ok(Double(left / right)),

        (Duration(left), F::Add | F::Subtract, Duration(right)) => {
            let result = integer_arithmetic(function, (*left).into(), (*right).into())?;
            (i64::try_from(result).ok().map(Duration), "integer")
        }
        (Timestamp(time), F::Add | F::Subtract, Duration(duration))
        | (Duration(duration), F::Add, Timestamp(time)) => (
            time.plus(sign * i128::from(*duration)).map(Timestamp),
            "timestamp",
        ),
        (Timestamp(left), F::Subtract, Timestamp(right)) => {
            let difference = left.nanoseconds() - right.nanoseconds();
            (i64::try_from(difference).ok().map(Duration), "integer")
        }
        _ => return Err(EvalError::no_overload()),
    };

    result.ok_or_else(|| overflow(type_name))
}

fn integer_arithmetic(function: F, left: i128, right: i128) -> Result<i128> {
    Ok(match function {
        F::Add => left + right,
        F::Subtract => left - right,
        F::Multiply => left.saturating_mul(right),
        F::Divide if right == 0 => fail!("division by zero"),
        F::Divide => left / right,
        _ if right == 0 => fail!("modulus by zero"),
        _ => left % right,
    })
}
