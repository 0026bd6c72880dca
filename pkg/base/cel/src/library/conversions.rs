//! Conversions between types, and the parts of timestamps and durations.

use super::context::Context;
use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::scalar::{self, SECOND, Timestamp};
use crate::value::{Extension, Value};

const CALENDAR_CYCLE_SECONDS: i64 = 146_097 * 86_400;

pub(super) fn convert<'a>(function: F, value: &Value<'a>) -> Result<Value<'a>> {
    use Value::{Bool, Bytes, Double, Duration, Int, String, Uint};

    match (function, value) {
        (F::ToDyn, _)
        | (F::ToBool, Bool(_))
        | (F::ToBytes, Bytes(_))
        | (F::ToDouble, Double(_))
        | (F::ToInt, Int(_))
        | (F::ToUint, Uint(_))
        | (F::ToString, String(_))
        | (F::ToDuration, Duration(_))
        | (F::ToTimestamp, Value::Timestamp(_)) => Ok(value.clone()),
        (F::TypeOf, _) => Ok(Value::Type(value.type_name())),
        (F::ToString, _) => to_string(value).map(Value::from),
        (_, String(text)) => parse(function, text),
        (F::ToDouble, Int(value)) => Ok(Double(*value as f64)),
        (F::ToDouble, Uint(value)) => Ok(Double(*value as f64)),
        (F::ToInt, Uint(value)) => i64::try_from(*value).map(Int).map_err(|_| overflow("integer")),
        (F::ToInt, Double(value)) if value.abs() < i64::MAX as f64 => Ok(Int(*value as i64)),
        (F::ToInt, Double(_)) => Err(overflow("integer")),
        (F::ToInt, Duration(nanoseconds)) => Ok(Int(*nanoseconds)),
        (F::ToInt, Value::Timestamp(timestamp)) => Ok(Int(timestamp.seconds())),
        (F::ToUint, Int(value)) => u64::try_from(*value)
            .map(Uint)
            .map_err(|_| overflow("unsigned integer")),
        (F::ToUint, Double(value)) if (0.0..u64::MAX as f64).contains(value) => Ok(Uint(*value as u64)),
        (F::ToUint, Double(_)) => Err(overflow("unsigned integer")),
        (F::ToTimestamp, Int(seconds)) => Timestamp::from_seconds(*seconds)
            .map(Value::Timestamp)
            .ok_or_else(|| overflow("timestamp")),
        _ => Err(EvalError::no_overload()),
    }
}

pub(super) fn overflow(type_name: &str) -> EvalError {
    EvalError::new(format!("{type_name} overflow"))
}

fn parse<'a>(function: F, text: &str) -> Result<Value<'a>> {
    let (parsed, name) = match (function, text) {
        (F::ToBytes, _) => return Ok(Value::Bytes(text.as_bytes().into())),
        (F::ToBool, "1" | "t" | "T" | "true" | "TRUE" | "True") => return Ok(Value::Bool(true)),
        (F::ToBool, "0" | "f" | "F" | "false" | "FALSE" | "False") => return Ok(Value::Bool(false)),
        (F::ToBool, _) => (None, "bool"),
        (F::ToInt, _) => (text.parse().ok().map(Value::Int), "int"),
        (F::ToUint, _) if text.starts_with('+') => (None, "uint"),
        (F::ToUint, _) => (text.parse().ok().map(Value::Uint), "uint"),
        (F::ToDouble, _) => (scalar::parse_double(text).map(Value::Double), "double"),
        (F::ToDuration, _) => (
            scalar::parse_duration(text).map(Value::Duration),
            "google.protobuf.Duration",
        ),
        _ => (
            Timestamp::parse(text).map(Value::Timestamp),
            "google.protobuf.Timestamp",
        ),
    };

    parsed.ok_or_else(|| EvalError::new(format!("type conversion error from 'string' to '{name}'")))
}

pub(super) fn to_string(value: &Value<'_>) -> Result<String> {
    Ok(match value {
        Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::String(_) => {
            value.to_string()
        }
        Value::Bytes(bytes) => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(_) => fail!("invalid UTF-8 in bytes, cannot convert to string"),
        },
        Value::Duration(nanoseconds) => scalar::format_duration(*nanoseconds),
        Value::Timestamp(timestamp) => timestamp.to_string(),
        Value::Extension(extension) => match **extension {
            Extension::Ip(address) => address.to_string(),
            Extension::Cidr(network) => network.to_string(),
            _ => return Err(EvalError::no_overload()),
        },
        _ => return Err(EvalError::no_overload()),
    })
}

pub(super) fn time_part<'a>(
    function: F,
    arguments: &[Value<'a>],
    context: &mut Context,
) -> Result<Value<'a>> {
    let (timestamp, offset) = match (function, arguments) {
        (F::Hours, [Value::Duration(nanoseconds)]) => return Ok(whole_units(*nanoseconds, 3600 * SECOND)),
        (F::Minutes, [Value::Duration(nanoseconds)]) => return Ok(whole_units(*nanoseconds, 60 * SECOND)),
        (F::Seconds, [Value::Duration(nanoseconds)]) => return Ok(whole_units(*nanoseconds, SECOND)),
        (F::Milliseconds, [Value::Duration(nanoseconds)]) => return Ok(Value::Int(nanoseconds / 1_000_000)),
        (_, [Value::Timestamp(timestamp)]) => (*timestamp, 0),
        (_, [Value::Timestamp(timestamp), Value::String(zone)]) => {
            (*timestamp, offset_seconds(*timestamp, zone, context)?)
        }
        _ => return Err(EvalError::no_overload()),
    };

    // An offset can reach the year 10000, which `jiff` does not support. The calendar repeats every 400
    // years, so late times are moved back by one cycle.
    let cycles = if timestamp.seconds() > 0 { 1 } else { 0 };
    let time = timestamp.civil(offset - cycles * CALENDAR_CYCLE_SECONDS);

    Ok(Value::Int(match function {
        F::Year => i64::from(time.year()) + cycles * 400,
        F::Month => (time.month() - 1).into(),
        F::DayOfYear => (time.day_of_year() - 1).into(),
        F::DayOfMonth => (time.day() - 1).into(),
        F::Date => time.day().into(),
        F::DayOfWeek => time.weekday().to_sunday_zero_offset().into(),
        F::Hours => time.hour().into(),
        F::Minutes => time.minute().into(),
        F::Seconds => time.second().into(),
        _ => time.millisecond().into(),
    }))
}

/// cel-go truncates the float of Go's `Duration.Hours`, `Minutes` or `Seconds`. For a long duration that is a
/// few nanoseconds short of a whole unit, that float is already rounded up.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "the quotient and the remainder are far below 2^53"
)]
fn whole_units<'a>(nanoseconds: i64, unit: i64) -> Value<'a> {
    let units = (nanoseconds / unit) as f64 + (nanoseconds % unit) as f64 / unit as f64;
    Value::Int(units as i64)
}

/// The zone is a name, or an offset such as `-08:00`.
fn offset_seconds(timestamp: Timestamp, zone: &str, context: &mut Context) -> Result<i64> {
    let Some((hours, minutes)) = zone.split_once(':') else {
        let instant = jiff::Timestamp::from_second(timestamp.seconds()).unwrap_or(jiff::Timestamp::MAX);
        return Ok(context.time_zone(zone)?.to_offset(instant).seconds().into());
    };

    let sign = if zone.starts_with('-') { -1 } else { 1 };
    Ok(parse_offset_part(hours)? * 3600 + sign * parse_offset_part(minutes)? * 60)
}

fn parse_offset_part(text: &str) -> Result<i64> {
    match text.parse::<i32>() {
        Ok(number) => Ok(i64::from(number)),
        Err(_) => fail!("strconv.Atoi: parsing {}: invalid syntax", scalar::quote(text)),
    }
}
