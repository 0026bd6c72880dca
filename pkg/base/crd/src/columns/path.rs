//! The parser of client-go's JSONPath dialect (k8s.io/client-go/util/jsonpath).

use serde_json::Value;

pub(super) const BYTES_MAX: usize = 1024;
/// Maximum nesting of brackets and filters.
const DEPTH_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Path(pub(super) Vec<Step>);

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    Field(String),
    /// `.*`
    Wildcard,
    /// `..`
    Descendants,
    /// `[1]`
    Index(i64),
    /// `[1:5:2]` or `[*]`
    Slice {
        start: i64,
        end: Option<i64>,
        stride: i64,
    },
    /// `[0,2]` or `['a','b']`
    Union(Vec<Path>),
    /// `[?(@.a)]`
    Exists(Path),
    /// `[?(@.a == 1)]`. An unknown operator parses, and fails when it is evaluated.
    Compare(Path, Option<Operator>, Path),
    Literal(Value),
    /// A bare word, which parses, and fails when it is evaluated.
    Identifier,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Path {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.len() > BYTES_MAX {
            return None;
        }
        Self::parse_nested(text, 0)
    }

    pub(super) fn from_fields(names: &[&str]) -> Self {
        Self(names.iter().map(|name| Step::Field(name.to_string())).collect())
    }

    fn parse_nested(mut rest: &str, depth: usize) -> Option<Self> {
        if depth > DEPTH_MAX {
            return None;
        }

        let mut steps = Vec::new();
        while let Some(first) = rest.chars().next() {
            let after = &rest[first.len_utf8()..];
            rest = match first {
                // The path is a template without its outer braces. Only its first action yields the cell.
                '}' => break,
                ' ' | '@' | '$' => after,
                '.' => parse_dot(after, &mut steps)?,
                '[' => match after.strip_prefix("?(") {
                    Some(inside) => parse_filter(inside, depth, &mut steps)?,
                    None => {
                        let (inside, after) = after.split_once(']')?;
                        parse_bracket(inside, depth, &mut steps)?;
                        after
                    }
                },
                '"' | '\'' => parse_string(after, first, &mut steps)?,
                '+' | '-' | '0'..='9' => parse_number(rest, &mut steps)?,
                _ if is_word(first) => {
                    let (word, after) = rest.split_at(rest.find(is_terminator).unwrap_or(rest.len()));
                    steps.push(match word.parse() {
                        Ok(flag) => Step::Literal(Value::Bool(flag)),
                        Err(_) => Step::Identifier,
                    });
                    after
                }
                _ => return None,
            };
        }

        Some(Self(steps))
    }
}

fn is_word(character: char) -> bool {
    character == '_' || character.is_alphanumeric()
}

fn is_terminator(character: char) -> bool {
    " \t\r\n.,[]$@{}".contains(character)
}

fn is_operator(character: char) -> bool {
    "!<>=".contains(character)
}

// Each of the following functions parses one step after its opening characters, and returns the remaining
// text.

fn parse_dot<'a>(mut rest: &'a str, steps: &mut Vec<Step>) -> Option<&'a str> {
    if let Some(after) = rest.strip_prefix('.') {
        if steps.last() == Some(&Step::Descendants) {
            return None;
        }
        steps.push(Step::Descendants);
        if !after.starts_with(is_word) {
            return Some(after);
        }
        rest = after;
    }

    let length = field_name_len(rest)?;
    let (name, after) = rest.split_at(length);
    steps.push(match name {
        "*" => Step::Wildcard,
        name => Step::Field(name.replace('\\', "")),
    });
    Some(after)
}

/// The length up to the first unescaped terminator. `None` if the text ends in the middle of an escape.
fn field_name_len(text: &str) -> Option<usize> {
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        if character == '\\' {
            characters.next()?;
        } else if is_terminator(character) {
            return Some(index);
        }
    }

    Some(text.len())
}

fn parse_bracket(inside: &str, depth: usize, steps: &mut Vec<Step>) -> Option<()> {
    if inside.contains(',') {
        let mut branches = Vec::new();
        for part in inside.split(',') {
            let text = format!("[{}]", part.trim_matches(' '));
            let branch = Path::parse_nested(&text, depth + 1)?;
            branches.push(branch);
        }
        steps.push(Step::Union(branches));
        return Some(());
    }

    // As in client-go, a dot in a quoted key separates fields unless it is escaped.
    let key = inside.strip_prefix('\'').and_then(|key| key.strip_suffix('\''));
    if let Some(key) = key
        && !key.contains('\'')
    {
        let Path(fields) = Path::parse_nested(&format!(".{key}"), depth + 1)?;
        steps.extend(fields);
        return Some(());
    }

    let range = if inside == "*" { ":" } else { inside };
    let mut bounds = Vec::new();
    for bound in range.split(':') {
        bounds.push(match bound {
            "" => None,
            _ if bound.starts_with('+') => return None,
            _ => Some(bound.parse::<i64>().ok()?),
        });
    }

    steps.push(match bounds[..] {
        [index] => Step::Index(index.unwrap_or(0)),
        [start, end] => slice(start, end, None),
        [start, end, stride] => slice(start, end, stride),
        _ => return None,
    });

    Some(())
}

fn slice(start: Option<i64>, end: Option<i64>, stride: Option<i64>) -> Step {
    Step::Slice {
        start: start.unwrap_or(0),
        end,
        stride: stride.unwrap_or(1),
    }
}

/// The position of the parenthesis that closes a filter. Like client-go, it recognizes only the first quoted
/// string.
fn filter_end(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut is_closed = false;
    let mut previous = '(';
    for (index, character) in text.char_indices() {
        match quote {
            None if character == '"' || character == '\'' => quote = Some(character),
            Some(quote) if character == quote && previous != '\\' => is_closed = true,
            _ => {}
        }

        let is_quoted = quote.is_some() && !is_closed;
        if character == ')' && !is_quoted {
            return Some(index);
        }
        previous = character;
    }

    None
}

fn parse_filter<'a>(rest: &'a str, depth: usize, steps: &mut Vec<Step>) -> Option<&'a str> {
    let end = filter_end(rest)?;
    let (inside, after) = rest.split_at(end);
    let after = after.strip_prefix(")]")?;

    let (left, tail) = inside.split_at(inside.find(is_operator).unwrap_or(inside.len()));
    if left.is_empty() || tail.is_empty() {
        let path = Path::parse_nested(inside, depth + 1)?;
        steps.push(Step::Exists(path));
        return Some(after);
    }

    let operator_len = tail.find(|character| !is_operator(character))?;
    let (operator, right) = tail.split_at(operator_len);
    let operator = match operator {
        "==" => Some(Operator::Equal),
        "!=" => Some(Operator::NotEqual),
        "<" => Some(Operator::Less),
        "<=" => Some(Operator::LessOrEqual),
        ">" => Some(Operator::Greater),
        ">=" => Some(Operator::GreaterOrEqual),
        _ => None,
    };

    let left = Path::parse_nested(left, depth + 1)?;
    let right = Path::parse_nested(right, depth + 1)?;
    steps.push(Step::Compare(left, operator, right));
    Some(after)
}

/// A string with Go's escape sequences.
fn parse_string<'a>(rest: &'a str, quote: char, steps: &mut Vec<Step>) -> Option<&'a str> {
    let mut text = String::new();
    let mut characters = rest.chars();
    loop {
        let character = match characters.next()? {
            '\n' => return None,
            end if end == quote => break,
            '\\' => parse_escape(&mut characters, quote)?,
            other => other,
        };
        text.push(character);
    }

    steps.push(Step::Literal(text.into()));
    Some(characters.as_str())
}

fn parse_escape(characters: &mut std::str::Chars<'_>, quote: char) -> Option<char> {
    let sequence = characters.as_str();
    match characters.next()? {
        'x' => code_point(characters, 2, 16),
        'u' => code_point(characters, 4, 16),
        'U' => code_point(characters, 8, 16),
        '0'..='3' => {
            // An octal escape has no prefix, so the digit that was just read is part of the number.
            *characters = sequence.chars();
            code_point(characters, 3, 8)
        }
        same if same == quote || same == '\\' => Some(same),
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        _ => None,
    }
}

fn code_point(characters: &mut std::str::Chars<'_>, digits: usize, radix: u32) -> Option<char> {
    let (code, rest) = characters.as_str().split_at_checked(digits)?;
    *characters = rest.chars();

    let code = u32::from_str_radix(code, radix).ok()?;
    char::from_u32(code)
}

fn parse_number<'a>(rest: &'a str, steps: &mut Vec<Step>) -> Option<&'a str> {
    let unsigned = rest.strip_prefix(['+', '-']).unwrap_or(rest);
    let after = unsigned.trim_start_matches(|character: char| character == '.' || character.is_ascii_digit());
    let number = &rest[..rest.len() - after.len()];

    steps.push(Step::Literal(match number.parse::<i64>() {
        Ok(integer) => integer.into(),
        Err(_) => number.parse::<f64>().ok()?.into(),
    }));
    Some(after)
}
