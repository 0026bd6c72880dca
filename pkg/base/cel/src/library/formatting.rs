//! `format`, as in version 2 of cel-go's string library, which prints numbers for the locale en-US.

use super::conversions::to_string;
use crate::budget::Meter;
use crate::error::{EvalError, Result, fail};
use crate::scalar::{self, Segment};
use crate::value::{List, Map, Value};

/// Go keeps the precision in a byte.
const PRECISION_MAX: usize = 255;

pub(super) fn format<'a>(mut template: &str, values: &List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    let mut output = Output {
        text: String::new(),
        meter,
    };
    let mut next_argument = 0;

    while !template.is_empty() {
        match scalar::next_segment(&mut template)? {
            Segment::Text(text) => output.push(text)?,
            Segment::Clause(..) if next_argument == values.len() => {
                fail!("index {next_argument} out of range")
            }
            Segment::Clause(verb, precision) => {
                let value = values.get(next_argument, output.meter)?;
                output.write_clause(verb, precision.min(PRECISION_MAX), &value)?;
                next_argument += 1;
            }
        }
    }

    Ok(output.text.into())
}

struct Output<'m> {
    text: String,
    meter: &'m mut Meter,
}

impl Output<'_> {
    fn push(&mut self, text: &str) -> Result<()> {
        self.meter.charge_work(2 * text.len() + 8)?;
        self.text.push_str(text);
        Ok(())
    }

    fn write_clause(&mut self, verb: char, precision: usize, value: &Value<'_>) -> Result<()> {
        scalar::check_clause(verb, value.type_name())?;

        let text = match (verb, value) {
            ('s', Value::List(_) | Value::Map(_) | Value::Null) => return self.write_item(value),
            ('s', Value::Type(name)) => (*name).to_owned(),
            ('s', _) => match to_string(value) {
                Ok(text) => text,
                Err(error) => {
                    fail!("error during formatting: could not convert argument \"{error}\" to string")
                }
            },
            ('f' | 'e', Value::Double(value)) => format_decimal(verb, precision, *value),
            ('f' | 'e', Value::String(text)) => match &**text {
                "NaN" | "Infinity" | "-Infinity" => {
                    format_decimal(verb, precision, text.parse().unwrap_or(f64::NAN))
                }
                _ => {
                    let name = if verb == 'f' { "fixed-point" } else { "scientific" };
                    fail!(
                        "error during formatting: {name} clause can only be used on doubles, was given string"
                    )
                }
            },
            (_, Value::Bool(value)) => u8::from(*value).to_string(),
            (_, Value::Int(value)) => format_integer(verb, *value < 0, value.unsigned_abs()),
            (_, Value::Uint(value)) => format_integer(verb, false, *value),
            (_, Value::String(text)) => return self.write_hexadecimal(verb, text.as_bytes()),
            (_, Value::Bytes(bytes)) => return self.write_hexadecimal(verb, bytes),
            _ => return Err(EvalError::no_overload()),
        };

        self.push(&text)
    }

    fn write_hexadecimal(&mut self, verb: char, bytes: &[u8]) -> Result<()> {
        self.meter.charge_work(4 * bytes.len())?;
        let digits = if verb == 'X' {
            b"0123456789ABCDEF"
        } else {
            b"0123456789abcdef"
        };

        for byte in bytes {
            self.text.push(char::from(digits[usize::from(byte >> 4)]));
            self.text.push(char::from(digits[usize::from(byte & 15)]));
        }

        Ok(())
    }

    /// Writes a value as it appears within a list or map.
    fn write_item(&mut self, value: &Value<'_>) -> Result<()> {
        let text = match value {
            Value::List(list) => return self.write_list(list),
            Value::Map(map) => return self.write_map(map),
            Value::Null => "null".to_owned(),
            Value::String(text) => self.quote(text)?,
            Value::Bytes(_) => format!("b{}", self.quote(&to_string(value)?)?),
            Value::Double(number) if number.is_finite() => format!("{number:.6}"),
            Value::Double(_) => format!("\"{value}\""),
            Value::Duration(_) => format!("duration(\"{}\")", to_string(value)?),
            Value::Timestamp(timestamp) => format!("timestamp(\"{timestamp}\")"),
            Value::Type(name) => format!("type({name})"),
            Value::Bool(_) | Value::Int(_) | Value::Uint(_) => value.to_string(),
            _ => fail!(
                "error during formatting: no formatting function for {}",
                value.type_name()
            ),
        };

        self.push(&text)
    }

    /// Quotes a string. Each control character grows from one byte to four.
    fn quote(&mut self, text: &str) -> Result<String> {
        let controls = text.bytes().filter(u8::is_ascii_control).count();
        self.meter.allocate(3 * controls)?;
        Ok(scalar::quote(text))
    }

    fn write_list(&mut self, list: &List<'_>) -> Result<()> {
        self.push("[")?;
        for index in 0..list.len() {
            let separator = if index == 0 { "" } else { ", " };
            self.push(separator)?;
            let item = list.get(index, self.meter)?;
            self.write_item(&item)?;
        }

        self.push("]")
    }

    fn write_map(&mut self, map: &Map<'_>) -> Result<()> {
        let mut keys = Vec::new();
        for key in map.keys(self.meter)? {
            if !matches!(
                key,
                Value::String(_) | Value::Bool(_) | Value::Int(_) | Value::Uint(_)
            ) {
                let name = key.type_name();
                fail!("error during formatting: no formatting function for map key of type {name}");
            }

            let start = self.text.len();
            self.write_item(&key)?;
            keys.push((self.text.split_off(start), key));
        }
        keys.sort_by(|(left, _), (right, _)| left.cmp(right));

        self.push("{")?;
        for (index, (text, key)) in keys.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            self.push(&format!("{separator}{text}:"))?;
            let value = map.entry(key, self.meter)?.unwrap_or(Value::Null);
            self.write_item(&value)?;
        }

        self.push("}")
    }
}

fn format_integer(verb: char, is_negative: bool, magnitude: u64) -> String {
    let sign = if is_negative { "-" } else { "" };
    match verb {
        'b' => format!("{sign}{magnitude:b}"),
        'o' => format!("{sign}{magnitude:o}"),
        'x' => format!("{sign}{magnitude:x}"),
        'X' => format!("{sign}{magnitude:X}"),
        _ => format!("{sign}{magnitude}"),
    }
}

fn format_decimal(verb: char, precision: usize, value: f64) -> String {
    if value.is_nan() {
        return "NaN".into();
    }

    let sign = if value < 0.0 { "-" } else { "" };
    if value.is_infinite() {
        return format!("{sign}∞");
    }

    if verb == 'e' {
        // cel-go passes the precision as the width.
        let plain = format!("{:.6e}", value.abs());
        let (mantissa, exponent) = plain.split_once('e').unwrap_or_default();
        let minus = if exponent.starts_with('-') { "⁻" } else { "" };
        let digits = format!("{:0>2}", exponent.trim_start_matches('-'));
        let superscript: String = digits
            .bytes()
            .filter_map(|digit| "⁰¹²³⁴⁵⁶⁷⁸⁹".chars().nth((digit - b'0').into()))
            .collect();
        return format!(
            "{:>precision$}",
            format!("{sign}{mantissa}×10{minus}{superscript}")
        );
    }

    let mut text = format!("{:.precision$}", value.abs());
    let mut position = text.find('.').unwrap_or(text.len());
    while position > 3 {
        position -= 3;
        text.insert(position, ',');
    }

    format!("{sign}{text}")
}
