//! `minimum`, `maximum`, `multipleOf` and the ranges of formats, with the conversions of k8s.io/kube-openapi.

use std::cmp::Ordering;

use serde_json::Number;

use crate::report::go_float;
use crate::shape::{Bound, Constraints, JsonType};

/// The largest integer that every JSON parser represents exactly.
pub(crate) const INTEGER_MAX: f64 = 9_007_199_254_740_991.0;

pub(crate) enum Violation {
    /// As in `should be less than 5`.
    Keyword(String),
    FactorNotPositive(String),
}

/// Tolerates the rounding errors of a division, as Kubernetes does.
pub(crate) fn is_integer(number: f64) -> bool {
    let whole = number.trunc();
    number.abs() <= INTEGER_MAX
        && (number == whole || (whole > 0.0 && (number - whole) / (number + whole) < 1e-9))
}

/// Whether a number is too large for its type and format. The check of the type covers 64 bits.
pub(crate) fn exceeds_format(type_: JsonType, format: &str, number: &Number) -> bool {
    let float = number.as_f64().unwrap_or_default();
    match (type_, format) {
        (JsonType::Integer, "int32") => float < f64::from(i32::MIN) || float > f64::from(i32::MAX),
        (JsonType::Number, "float") => (float as f32).is_infinite(),
        _ => false,
    }
}

/// Checks `multipleOf`, `minimum` and `maximum`. For an integer, their values are truncated to integers
/// first.
pub(crate) fn check(constraints: &Constraints, number: &Number) -> Vec<Violation> {
    let integer = number.as_i64();
    let float = number.as_f64().unwrap_or_default();

    let mut violations = Vec::new();
    if let Some(factor) = constraints.multiple_of
        && let Some(violation) = check_factor(integer, float, factor)
    {
        violations.push(violation);
    }
    if let Some(bound) = constraints.minimum
        && let Some(violation) = check_bound(integer, float, bound, Ordering::Greater)
    {
        violations.push(violation);
    }
    if let Some(bound) = constraints.maximum
        && let Some(violation) = check_bound(integer, float, bound, Ordering::Less)
    {
        violations.push(violation);
    }

    violations
}

fn check_factor(integer: Option<i64>, float: f64, factor: f64) -> Option<Violation> {
    let is_multiple = match integer {
        Some(integer) if factor >= 1.0 => integer % factor as i64 == 0,
        None if factor >= 1.0 => is_integer(float / factor),
        None if factor > 0.0 => is_integer(1.0 / factor * float),
        _ => return Some(Violation::FactorNotPositive(format_keyword(integer, factor))),
    };
    if is_multiple {
        return None;
    }

    let factor = format_keyword(integer, factor);
    Some(Violation::Keyword(format!("should be a multiple of {factor}")))
}

fn check_bound(integer: Option<i64>, float: f64, bound: Bound, expected: Ordering) -> Option<Violation> {
    let order = match integer {
        Some(integer) => integer.cmp(&(bound.limit as i64)),
        None => float.partial_cmp(&bound.limit)?,
    };
    if order == expected || (order.is_eq() && !bound.is_exclusive) {
        return None;
    }

    let relation = if expected.is_lt() { "less" } else { "greater" };
    let or_equal = if bound.is_exclusive { "" } else { "or equal to " };
    let limit = format_keyword(integer, bound.limit);
    Some(Violation::Keyword(format!(
        "should be {relation} than {or_equal}{limit}"
    )))
}

fn format_keyword(integer: Option<i64>, keyword: f64) -> String {
    match integer {
        Some(_) => (keyword as i64).to_string(),
        None => go_float(keyword),
    }
}
