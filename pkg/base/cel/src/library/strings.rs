//! Functions of strings. Their indices count code points.

use svcnet_regex::Pattern;

use super::context::Context;
use crate::budget::Meter;
use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::scalar::escape_letter;
use crate::syntax::Call;
use crate::value::{List, Value};

pub(super) fn call<'a>(
    function: F,
    text: &str,
    arguments: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>> {
    use Value::{Int, String as Str};

    if !matches!(function, F::Contains | F::StartsWith | F::EndsWith) {
        meter.charge_work(text.len())?;
    }

    Ok(match (function, arguments) {
        (F::Contains, [Str(part)]) => text.contains(&**part).into(),
        (F::StartsWith, [Str(part)]) => text.starts_with(&**part).into(),
        (F::EndsWith, [Str(part)]) => text.ends_with(&**part).into(),
        (F::CharAt, [Int(index)]) => text[byte_offset(text, *index)?..]
            .chars()
            .take(1)
            .collect::<String>()
            .into(),
        (F::IndexOf | F::LastIndexOf, [Str(part)]) => Int(index_of(function, text, part, None)?),
        (F::IndexOf | F::LastIndexOf, [Str(part), Int(start)]) => {
            Int(index_of(function, text, part, Some(*start))?)
        }
        (F::LowerAscii, []) => text.to_ascii_lowercase().into(),
        (F::UpperAscii, []) => text.to_ascii_uppercase().into(),
        (F::Trim, []) => text.trim().to_owned().into(),
        (F::Substring, [Int(start)]) => text[byte_offset(text, *start)?..].to_owned().into(),
        (F::Substring, [Int(start), Int(end)]) if start > end => {
            fail!("invalid substring range. start: {start}, end: {end}")
        }
        (F::Substring, [Int(start), Int(end)]) => text[byte_offset(text, *start)?..byte_offset(text, *end)?]
            .to_owned()
            .into(),
        (F::Replace, [Str(old), Str(new)]) => replace(text, old, new, usize::MAX, meter)?,
        (F::Replace, [Str(old), Str(new), Int(count)]) => {
            replace(text, old, new, count_limit(*count), meter)?
        }
        (F::Split, [Str(separator)]) => split(text, separator, usize::MAX, meter)?,
        (F::Split, [Str(separator), Int(count)]) => split(text, separator, count_limit(*count), meter)?,
        (F::Quote, []) => {
            meter.allocate(text.len())?;
            quote(text).into()
        }
        (F::EscapeKey, []) => {
            meter.allocate(text.len())?;
            text.replace('~', "~0").replace('/', "~1").into()
        }
        _ => return Err(EvalError::no_overload()),
    })
}

/// A negative count means no limit.
fn count_limit(count: i64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// The byte offset of the code point at `index`. The index after the last code point is valid too.
fn byte_offset(text: &str, index: i64) -> Result<usize> {
    let mut positions = text
        .char_indices()
        .map(|(position, _)| position)
        .chain([text.len()]);

    match usize::try_from(index).ok().and_then(|index| positions.nth(index)) {
        Some(position) => Ok(position),
        None => fail!("index out of range: {index}"),
    }
}

fn index_of(function: F, text: &str, part: &str, start: Option<i64>) -> Result<i64> {
    let length = text.chars().count() as i64;
    let found = match (function, start) {
        (F::IndexOf, None) => text.find(part),
        (_, None) => text.rfind(part),
        (_, Some(start)) if part.is_empty() => return Ok(start),
        (_, Some(start)) if start >= length => None,
        (F::IndexOf, Some(start)) => {
            let start = byte_offset(text, start)?;
            text[start..].find(part).map(|found| start + found)
        }
        (_, Some(start)) => {
            byte_offset(text, start)?;
            let end = length.min(start + part.chars().count() as i64);
            text[..byte_offset(text, end)?].rfind(part)
        }
    };

    Ok(found.map_or(-1, |found| text[..found].chars().count() as i64))
}

fn replace<'a>(text: &str, old: &str, new: &str, limit: usize, meter: &mut Meter) -> Result<Value<'a>> {
    let count = text.matches(old).take(limit).count();
    meter.charge_work(count.saturating_mul(new.len() + 1).saturating_add(old.len()))?;
    Ok(text.replacen(old, new, count).into())
}

fn split<'a>(text: &str, separator: &str, limit: usize, meter: &mut Meter) -> Result<Value<'a>> {
    meter.charge_work(separator.len())?;
    let mut parts = Vec::new();
    if !separator.is_empty() {
        for part in text.splitn(limit, separator) {
            push_copy(&mut parts, part, meter)?;
        }
        return List::new_value(parts);
    }

    for (start, c) in text.char_indices().take(limit) {
        let end = if parts.len() + 1 == limit {
            text.len()
        } else {
            start + c.len_utf8()
        };
        push_copy(&mut parts, &text[start..end], meter)?;
    }

    List::new_value(parts)
}

fn push_copy(items: &mut Vec<Value<'_>>, text: &str, meter: &mut Meter) -> Result<()> {
    meter.charge_work(text.len() + 48)?;
    items.push(text.to_owned().into());
    Ok(())
}

/// Unlike Go's `%q`, this leaves other control characters alone.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match escape_letter(c) {
            Some(letter) => quoted.extend(['\\', letter]),
            None => quoted.push(c),
        }
    }

    quoted + "\""
}

/// `matches`, `find` and `findAll`.
pub(super) fn search<'a>(call: &Call, arguments: &[Value<'a>], context: &mut Context) -> Result<Value<'a>> {
    let (text, source, limit) = match arguments {
        [Value::String(text), Value::String(source)] => (text, source, usize::MAX),
        [Value::String(text), Value::String(source), Value::Int(limit)] => {
            (text, source, count_limit(*limit))
        }
        _ => return Err(EvalError::no_overload()),
    };

    let function = call.declaration.function;
    let compiled;
    let pattern = match &call.pattern {
        Some(pattern) => pattern,
        None => {
            let prefix = if function == F::Matches {
                ""
            } else {
                "Illegal regex: "
            };
            compiled = context.pattern(source, prefix)?;
            &compiled
        }
    };

    let meter = &mut context.meter;
    match function {
        F::Matches => {
            let mut steps = meter.search_steps();
            let is_match = pattern.is_match_within(text, &mut steps);
            Ok(meter.charge_search(&steps, is_match)?.into())
        }
        F::Find => {
            let first = find_all(pattern, text, 1, meter)?.pop();
            Ok(first.unwrap_or_else(|| "".into()))
        }
        _ => List::new_value(find_all(pattern, text, limit, meter)?),
    }
}

fn find_all<'a>(pattern: &Pattern, text: &str, limit: usize, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
    let mut items = Vec::new();
    if limit == 0 {
        return Ok(items);
    }

    let mut steps = meter.search_steps();
    let mut copy_result = Ok(());
    let search_result = pattern.find_each(text, &mut steps, |range| {
        copy_result = push_copy(&mut items, &text[range], meter);
        copy_result.is_ok() && items.len() < limit
    });

    meter.charge_search(&steps, search_result)?;
    copy_result?;
    Ok(items)
}
