//! Splits source text into the tokens of CEL's grammar.

use std::fmt;

use super::tree::Literal;
use crate::error::Issue;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TokenKind {
    Identifier,
    /// An operator, a bracket or `in`.
    Symbol,
    /// The magnitude of an int, whose range depends on a sign before it.
    Integer(u64),
    Literal(Literal),
    End,
}

#[derive(Clone, Debug)]
pub(super) struct Token<'s> {
    pub(super) kind: TokenKind,
    pub(super) text: &'s str,
    pub(super) offset: u32,
}

enum TokenError<'s> {
    /// No token starts with this text.
    Unrecognized(&'s str),
    /// A number that is out of range for the type with this name.
    InvalidLiteral(&'static str),
}

impl fmt::Display for TokenError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unrecognized(text) => {
                let text = text.replace('\n', "\\n");
                write!(f, "Syntax error: token recognition error at: '{text}'")
            }
            Self::InvalidLiteral(type_name) => write!(f, "invalid {type_name} literal"),
        }
    }
}

/// The class of a token and its length in bytes.
type ScanResult<'s> = Result<(TokenKind, usize), TokenError<'s>>;

/// The last token is [`TokenKind::End`].
pub(super) fn tokenize(source: &str) -> Result<Vec<Token<'_>>, Issue> {
    let mut tokens = Vec::new();
    let mut rest = source;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r', '\n', '\x0c']);
        let offset = (source.len() - rest.len()) as u32;
        if rest.starts_with("//") {
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
            continue;
        }

        if rest.is_empty() {
            tokens.push(Token {
                kind: TokenKind::End,
                text: "<EOF>",
                offset,
            });
            return Ok(tokens);
        }

        let (kind, length) = scan_token(rest).map_err(|error| Issue {
            offset,
            message: error.to_string(),
        })?;
        tokens.push(Token {
            kind,
            text: &rest[..length],
            offset,
        });
        rest = &rest[length..];
    }
}

fn scan_token(rest: &str) -> ScanResult<'_> {
    let after_point = rest.strip_prefix('.').unwrap_or(rest);
    if after_point.starts_with(|c: char| c.is_ascii_digit()) {
        return scan_number(rest);
    }

    let word = &rest[..span(rest, 0, |byte| byte.is_ascii_alphanumeric() || *byte == b'_')];
    if rest[word.len()..].starts_with(['"', '\''])
        && ["", "r", "b", "br"]
            .iter()
            .any(|prefix| prefix.eq_ignore_ascii_case(word))
    {
        return scan_string(rest, word);
    }

    let kind = match word {
        "" => return scan_symbol(rest),
        "true" | "false" => TokenKind::Literal(Literal::Bool(word == "true")),
        "null" => TokenKind::Literal(Literal::Null),
        "in" => TokenKind::Symbol,
        _ => TokenKind::Identifier,
    };

    Ok((kind, word.len()))
}

fn scan_symbol(rest: &str) -> ScanResult<'_> {
    let pairs = ["==", "!=", "<=", ">=", "&&", "||"];
    if pairs.iter().any(|symbol| rest.starts_with(symbol)) {
        return Ok((TokenKind::Symbol, 2));
    }
    if rest.starts_with(|c| "<>[]{}().,-!?:+*/%".contains(c)) {
        return Ok((TokenKind::Symbol, 1));
    }

    let char_count = if rest.starts_with(['=', '&', '|']) { 2 } else { 1 };
    let end = rest.chars().take(char_count).map(char::len_utf8).sum();
    Err(TokenError::Unrecognized(&rest[..end]))
}

/// The byte at `index`, or 0 beyond the end.
fn byte_at(text: &str, index: usize) -> u8 {
    text.as_bytes().get(index).copied().unwrap_or(0)
}

/// The end of the run of accepted bytes that begins at `start`.
fn span(text: &str, start: usize, accept: fn(&u8) -> bool) -> usize {
    start + text.bytes().skip(start).take_while(accept).count()
}

fn scan_number(rest: &str) -> ScanResult<'_> {
    let is_hex = rest.starts_with("0x") && byte_at(rest, 2).is_ascii_hexdigit();
    let (digits, radix) = if is_hex {
        (2..span(rest, 2, u8::is_ascii_hexdigit), 16)
    } else {
        (0..span(rest, 0, u8::is_ascii_digit), 10)
    };

    let mut end = digits.end;
    if !is_hex && byte_at(rest, end) == b'.' && byte_at(rest, end + 1).is_ascii_digit() {
        end = span(rest, end + 1, u8::is_ascii_digit);
    }

    let exponent = match byte_at(rest, end + 1) {
        b'+' | b'-' => end + 2,
        _ => end + 1,
    };
    if matches!(byte_at(rest, end), b'e' | b'E') && byte_at(rest, exponent).is_ascii_digit() {
        end = span(rest, exponent, u8::is_ascii_digit);
    }

    if end > digits.end {
        return match rest[..end].parse::<f64>() {
            Ok(value) if value.is_finite() => Ok((TokenKind::Literal(Literal::Double(value)), end)),
            _ => Err(TokenError::InvalidLiteral("double")),
        };
    }

    let value = u64::from_str_radix(&rest[digits], radix);
    if matches!(byte_at(rest, end), b'u' | b'U') {
        let value = value.map_err(|_| TokenError::InvalidLiteral("uint"))?;
        Ok((TokenKind::Literal(Literal::Uint(value)), end + 1))
    } else {
        let value = value.map_err(|_| TokenError::InvalidLiteral("int"))?;
        Ok((TokenKind::Integer(value), end))
    }
}

fn scan_string<'s>(source: &'s str, prefix: &str) -> ScanResult<'s> {
    let is_raw = prefix.contains(['r', 'R']);
    let is_bytes = prefix.contains(['b', 'B']);
    let after = &source[prefix.len()..];
    let is_triple = after.starts_with("'''") || after.starts_with("\"\"\"");
    let (delimiter, mut rest) = after.split_at(if is_triple { 3 } else { 1 });

    let mut content = Vec::new();
    while !rest.starts_with(delimiter) {
        let position = source.len() - rest.len();
        let mut chars = rest.chars();
        let mut next = match chars.next() {
            None => return Err(TokenError::Unrecognized(after)),
            Some('\n' | '\r') if !is_triple => {
                return Err(TokenError::Unrecognized(&source[prefix.len()..=position]));
            }
            Some('\r') if chars.as_str().starts_with('\n') => chars.next().unwrap_or('\n'),
            Some('\r') => '\n',
            Some(next) => next,
        };

        rest = chars.as_str();

        if next == '\\' && !is_raw {
            let Some((escaped, length)) = escape_sequence(rest, is_bytes) else {
                let end = position + 1 + rest.chars().next().map_or(0, char::len_utf8);
                return Err(TokenError::Unrecognized(&source[prefix.len()..end]));
            };
            next = escaped;
            rest = &rest[length..];
            if is_bytes {
                content.push(escaped as u8);
                continue;
            }
        }
        content.extend(next.encode_utf8(&mut [0; 4]).bytes());
    }

    let literal = if is_bytes {
        Literal::Bytes(content.into())
    } else {
        Literal::String(String::from_utf8_lossy(&content).into())
    };
    let length = source.len() - rest.len() + delimiter.len();

    Ok((TokenKind::Literal(literal), length))
}

/// Decodes the escape sequence after a backslash. Returns the character and the length of the sequence.
fn escape_sequence(rest: &str, is_bytes: bool) -> Option<(char, usize)> {
    let (digits, radix) = match rest.chars().next()? {
        'a' => return Some(('\x07', 1)),
        'b' => return Some(('\x08', 1)),
        'f' => return Some(('\x0c', 1)),
        'n' => return Some(('\n', 1)),
        'r' => return Some(('\r', 1)),
        't' => return Some(('\t', 1)),
        'v' => return Some(('\x0b', 1)),
        same @ ('\\' | '\'' | '"' | '`' | '?') => return Some((same, 1)),
        '0'..='3' => (0..3, 8),
        'x' | 'X' => (1..3, 16),
        'u' if !is_bytes => (1..5, 16),
        'U' if !is_bytes => (1..9, 16),
        _ => return None,
    };

    let length = digits.end;
    let digits = rest.get(digits)?;
    if digits.starts_with('+') {
        return None;
    }

    let code = u32::from_str_radix(digits, radix).ok()?;
    let character = char::from_u32(code)?;
    Some((character, length))
}
