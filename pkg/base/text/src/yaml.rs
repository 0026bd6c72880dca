//! Options and preparation for parsing YAML that users have written.

use std::borrow::Cow;

use serde_saphyr::Options;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// Bounds the memory of a document, which aliases can make far larger than its text.
const NODES_MAX: usize = 250_000;
/// The parser's own limit.
const DEPTH_MAX: usize = 64;

/// The parser's options. Typed fields accept `"true"` in quotes, and a tag on a field's name is ignored.
pub fn options() -> Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_nodes: NODES_MAX },
        coerce_quoted_scalars: true,
        reject_tagged_field_names: false,
    }
}

/// Rewrites the values that kubectl accepts, but that the parser would refuse or misread as a JSON value:
/// integers beyond 64 bits, `08`, which is not octal, and `!str 1`. Line numbers stay the same.
pub fn normalize(text: &str) -> Cow<'_, str> {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '+' | '-'));
    if !text.contains("!str") && !words.any(|word| respell_number(word).is_some()) {
        return Cow::Borrowed(text);
    }

    let mut normalized = String::new();
    let mut copied = 0;
    let mut nodes = 0;
    // For each open collection: `None` in a sequence, else whether the latest node is a key.
    let mut open: Vec<Option<bool>> = Vec::new();

    // The caller's parser reports syntax errors and exceeded limits.
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                open.pop();
                continue;
            }
            Event::MappingStart { .. } | Event::SequenceStart { .. } | Event::Scalar { .. } => nodes += 1,
            Event::Alias { .. } => nodes += 1,
            _ => continue,
        }
        if nodes > NODES_MAX || open.len() > DEPTH_MAX {
            break;
        }
        if let Some(Some(is_key)) = open.last_mut() {
            *is_key = !*is_key;
        }

        match event {
            Event::MappingStart { .. } => open.push(Some(false)),
            Event::SequenceStart { .. } => open.push(None),
            _ if open.last() == Some(&Some(true)) => {}
            _ => {
                if let Some(spelling) = respell(&event)
                    && let Some(range) = span.byte_range()
                    && let Some(before) = text.get(copied..range.start)
                {
                    normalized += before;
                    normalized += &spelling;
                    copied = range.end;
                }
            }
        }
    }

    Cow::Owned(normalized + text.get(copied..).unwrap_or_default())
}

fn respell(event: &Event<'_>) -> Option<String> {
    let Event::Scalar {
        value,
        style: ScalarStyle::Plain { .. },
        tag,
        ..
    } = event
    else {
        return None;
    };

    match tag.as_ref().map(|tag| tag.parts()) {
        Some(("!", "str")) => {
            let is_word = value
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-._~".contains(c));
            (is_word && !value.is_empty()).then(|| format!("'{value}'"))
        }
        // The parser ignores other local tags.
        None | Some(("!", _)) => respell_number(value),
        Some(_) => None,
    }
}

/// Decimal digits become a float, and other integers beyond 64 bits a string.
fn respell_number(word: &str) -> Option<String> {
    let unsigned = word.strip_prefix(['+', '-']).unwrap_or(word);
    if !unsigned.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }

    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (16, digits),
        Some(("0o" | "0O", digits)) => (8, digits),
        Some(("0b" | "0B", digits)) => (2, digits),
        _ => (10, unsigned),
    };
    if !digits.chars().all(|c| c == '_' || c.is_digit(radix)) {
        return None;
    }

    let max = if word.starts_with('-') { 1 << 63 } else { u64::MAX };
    let magnitude = digits
        .chars()
        .filter_map(|c| c.to_digit(radix))
        .try_fold(0_u64, |sum, digit| {
            sum.checked_mul(radix.into())?.checked_add(digit.into())
        });
    let is_wide = magnitude.is_none_or(|magnitude| magnitude > max);

    if radix != 10 || digits.contains('_') {
        return is_wide.then(|| format!("'{word}'"));
    }
    let is_invalid_octal = digits.starts_with('0') && digits.contains(['8', '9']);
    (is_wide || is_invalid_octal).then(|| format!("{word}.0"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(text: &str) -> Result<Value, String> {
        serde_saphyr::from_str_with_options(&normalize(text), options()).map_err(|error| error.to_string())
    }

    #[test]
    fn integers_beyond_64_bits_are_floats_or_strings() {
        let text =
            "é: [100000000000000000000, -10000000000000000000, 0xFFFFFFFFFFFFFFFFFF, 18446744073709551615]";
        let expected = json!({"é": [1e20, -1e19, "0xFFFFFFFFFFFFFFFFFF", u64::MAX]});
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn keys_strings_and_comments_stay() {
        let text = "08: '08' # 08\na: |\n  08\nb: {09: x 08}\n";
        assert_eq!(normalize(text), text);
    }

    #[test]
    fn the_local_string_tag_makes_a_string() {
        assert_eq!(parse("[!str 1, !str true, 1]"), Ok(json!(["1", "true", 1])));
    }

    #[test]
    fn the_number_of_nodes_is_limited() {
        let error = parse(&"- 0\n".repeat(NODES_MAX)).unwrap_err();
        assert!(error.contains("250000"), "{error}");
    }
}
