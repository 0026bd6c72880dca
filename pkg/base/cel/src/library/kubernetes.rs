//! Kubernetes' libraries for URLs, quantities, semantic versions and named formats.

use std::cmp::Ordering;

use crate::budget::{Meter, regex_cost};
use crate::error::{EvalError, Result, fail};
use crate::functions::{Declaration, Function as F};
use crate::scalar::{Format, Quantity, Semver, Url};
use crate::value::{Extension, List, Map, Value};

pub(super) fn url<'a>(function: F, arguments: &[Value<'a>], meter: &mut Meter) -> Result<Value<'a>> {
    let url = match (function, &arguments[0], arguments[0].extension()) {
        (F::IsUrl, Value::String(text), _) => return Ok(Url::check(text).is_ok().into()),
        (F::ToUrl, Value::String(text), _) => match Url::parse(text) {
            Ok(url) => return Ok(Extension::Url(url).into()),
            Err(problem) => fail!("URL parse error during conversion from string: {problem}"),
        },
        (_, _, Some(Extension::Url(url))) => url,
        _ => return Err(EvalError::no_overload()),
    };

    Ok(match function {
        F::Scheme => url.scheme.clone().into(),
        F::Host => url.host.clone().into(),
        F::Hostname => {
            let (hostname, _) = url.hostname_and_port();
            hostname.to_owned().into()
        }
        F::Port => {
            let (_, port) = url.hostname_and_port();
            port.to_owned().into()
        }
        F::EscapedPath => url.escaped_path().into(),
        F::Query => return query(url, meter),
        _ => return Err(EvalError::no_overload()),
    })
}

fn query<'a>(url: &Url, meter: &mut Meter) -> Result<Value<'a>> {
    let mut parameters = std::collections::BTreeMap::<String, Vec<Value<'a>>>::new();
    for (name, value) in url.query() {
        meter.charge_items(4)?;
        parameters.entry(name).or_default().push(value.into());
    }

    let mut map = Map::empty();
    for (name, values) in parameters {
        map.insert(name.into(), List::new_value(values)?, meter)?;
    }

    Ok(Value::Map(map))
}

/// The functions of quantities and semantic versions, which have comparison functions of the same names.
pub(super) fn quantity_or_semver<'a>(
    function: F,
    arguments: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>> {
    if let [Value::String(text), rest @ ..] = arguments {
        return parse_quantity_or_semver(function, text, rest, meter);
    }

    let second = arguments.get(1);
    match (
        arguments[0].extension(),
        second.and_then(Value::extension),
        second,
    ) {
        (Some(Extension::Quantity(left)), Some(Extension::Quantity(right)), _) => {
            quantity_operation(function, left, right)
        }
        (Some(Extension::Quantity(left)), _, Some(Value::Int(right))) if is_arithmetic(function) => {
            quantity_operation(function, left, &Quantity::from_integer(*right))
        }
        (Some(Extension::Quantity(quantity)), _, None) => match function {
            F::Sign => Ok(Value::Int(quantity.sign())),
            F::AsFloat => Ok(Value::Double(quantity.as_float())),
            F::IsInteger => Ok(quantity.as_integer().is_some().into()),
            F::AsInteger => quantity
                .as_integer()
                .map(Value::Int)
                .ok_or_else(|| EvalError::new("cannot convert value to integer")),
            _ => Err(EvalError::no_overload()),
        },
        (Some(Extension::Semver(left)), Some(Extension::Semver(right)), _) => {
            comparison(function, left.compare(right))
        }
        (Some(Extension::Semver(version)), _, None) => {
            let [major, minor, patch] = version.numbers;
            match function {
                F::Major => Ok(Value::Int(major as i64)),
                F::Minor => Ok(Value::Int(minor as i64)),
                F::Patch => Ok(Value::Int(patch as i64)),
                _ => Err(EvalError::no_overload()),
            }
        }
        _ => Err(EvalError::no_overload()),
    }
}

fn parse_quantity_or_semver<'a>(
    function: F,
    text: &str,
    rest: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>> {
    let parsed = match (function, rest) {
        (F::ToQuantity | F::IsQuantity, []) => Quantity::parse(text).map(Extension::Quantity),
        (F::ToSemver | F::IsSemver, [] | [Value::Bool(false)]) => Semver::parse(text).map(Extension::Semver),
        (F::ToSemver | F::IsSemver, [Value::Bool(true)]) => {
            Semver::parse_normalized(text).map(Extension::Semver)
        }
        _ => return Err(EvalError::no_overload()),
    };

    // An exponent makes a quantity much longer than its text.
    meter.charge_work(parsed.as_ref().map_or(0, Extension::bytes))?;

    match function {
        F::IsQuantity | F::IsSemver => Ok(parsed.is_ok().into()),
        _ => Ok(parsed?.into()),
    }
}

fn is_arithmetic(function: F) -> bool {
    matches!(function, F::AddQuantity | F::SubtractQuantity)
}

fn quantity_operation<'a>(function: F, left: &Quantity, right: &Quantity) -> Result<Value<'a>> {
    if is_arithmetic(function) {
        Ok(Extension::Quantity(left.plus(right, function == F::SubtractQuantity)).into())
    } else {
        comparison(function, left.compare(right))
    }
}

fn comparison<'a>(function: F, ordering: Ordering) -> Result<Value<'a>> {
    match function {
        F::IsGreaterThan => Ok(ordering.is_gt().into()),
        F::IsLessThan => Ok(ordering.is_lt().into()),
        F::CompareTo => Ok(Value::Int(ordering as i64)),
        _ => Err(EvalError::no_overload()),
    }
}

pub(super) fn format<'a>(
    declaration: &Declaration,
    arguments: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>> {
    match (arguments, arguments.first().and_then(Value::extension)) {
        ([], _) => {
            named_format(declaration.name.trim_start_matches("format.")).ok_or_else(EvalError::no_overload)
        }
        ([Value::String(name)], _) => Ok(Value::optional(named_format(name))),
        ([_, value @ Value::String(text)], Some(Extension::Format(format))) => {
            meter.charge_cost(regex_cost(value.size(), format.pattern_size()))?;
            let problems: Vec<_> = format.validate(text).into_iter().map(Value::from).collect();
            if problems.is_empty() {
                return Ok(Value::optional(None));
            }

            Ok(Value::optional(Some(List::new_value(problems)?)))
        }
        _ => Err(EvalError::no_overload()),
    }
}

fn named_format<'a>(name: &str) -> Option<Value<'a>> {
    Format::named(name).map(|format| Extension::Format(format).into())
}
