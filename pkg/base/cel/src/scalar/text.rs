//! Go's notations, and the templates of `format`.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};

use super::error::ScalarError;

/// Like Go's `%g`.
pub(crate) fn format_double(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.into();
    }

    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => format!("{mantissa}e{exponent:+03}"),
        _ => value.to_string(),
    }
}

/// Like Go's `%q`.
pub(crate) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        let _ = match (escape_letter(c), u32::from(c)) {
            (Some(letter), _) => write!(quoted, "\\{letter}"),
            (_, code @ (..0x20 | 0x7f)) => write!(quoted, "\\x{code:02x}"),
            (_, code) if c.is_control() || (c.is_whitespace() && c != ' ') => write!(quoted, "\\u{code:04x}"),
            _ => quoted.write_char(c),
        };
    }

    quoted + "\""
}

/// The character after the backslash, if Go has a short escape sequence for `c`.
pub(crate) fn escape_letter(c: char) -> Option<char> {
    Some(match c {
        '\x07' => 'a',
        '\x08' => 'b',
        '\x0c' => 'f',
        '\n' => 'n',
        '\r' => 'r',
        '\t' => 't',
        '\x0b' => 'v',
        '\\' | '"' => c,
        _ => return None,
    })
}

/// Kubernetes validates the format `byte` with the standard alphabet, and decodes it with the one for URLs.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok()
}

/// A part of a template.
pub(crate) enum Segment<'t> {
    Text(&'t str),
    /// A verb, such as the `f` of `%.2f`, and its precision.
    Clause(char, usize),
}

/// Consumes the first piece of a template. The template must not be empty.
pub(crate) fn next_segment<'t>(rest: &mut &'t str) -> Result<Segment<'t>, ScalarError> {
    const PREFIX: &str = "could not parse formatting clause";

    let Some(mut clause) = rest.strip_prefix('%') else {
        let (text, after) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
        *rest = after;
        return Ok(Segment::Text(text));
    };
    if let Some(after) = clause.strip_prefix('%') {
        *rest = after;
        return Ok(Segment::Text("%"));
    }

    let mut precision = 6;
    if let Some(after) = clause.strip_prefix('.') {
        (precision, clause) = parse_precision(after)
            .map_err(|detail| format!("{PREFIX}: error while parsing precision: {detail}"))?;
    }

    match clause.chars().next() {
        None => Err("unexpected end of string".into()),
        Some(verb @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o')) => {
            *rest = &clause[1..];
            Ok(Segment::Clause(verb, precision))
        }
        Some(other) => Err(format!("{PREFIX}: unrecognized formatting clause \"{other}\"").into()),
    }
}

/// Returns the precision and the text after its digits.
fn parse_precision(text: &str) -> Result<(usize, &str), &'static str> {
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .ok_or("could not find end of precision specifier")?;
    let (digits, rest) = text.split_at(end);
    let precision = digits
        .parse()
        .map_err(|_| "error while converting precision to integer")?;

    Ok((precision, rest))
}

/// The run-time names of the types that `%s` accepts.
const STRING_CLAUSE_TYPES: [&str; 12] = [
    "string",
    "bool",
    "bytes",
    "int",
    "uint",
    "double",
    "map",
    "list",
    "type",
    "null_type",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
];

/// Checks that a verb applies to the type with this run-time name.
pub(crate) fn check_clause(verb: char, type_name: &str) -> Result<(), ScalarError> {
    let (accepted, rule): (&[&str], &str) = match verb {
        'd' => (&["int", "uint"], "decimal clause can only be used on integers"),
        'o' => (&["int", "uint"], "octal clause can only be used on integers"),
        'b' => (
            &["int", "uint", "bool"],
            "only integers and bools can be formatted as binary",
        ),
        'x' | 'X' => (
            &["int", "uint", "string", "bytes"],
            "only integers, byte buffers, and strings can be formatted as hex",
        ),
        'f' => (
            &["double", "string"],
            "fixed-point clause can only be used on doubles",
        ),
        'e' => (
            &["double", "string"],
            "scientific clause can only be used on doubles",
        ),
        _ => (
            &STRING_CLAUSE_TYPES,
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, \
             durations, and timestamps",
        ),
    };

    if !accepted.contains(&type_name) {
        return Err(format!("error during formatting: {rule}, was given {type_name}").into());
    }
    Ok(())
}
