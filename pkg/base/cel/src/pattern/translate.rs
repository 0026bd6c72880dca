//! Checks a pattern against Go's syntax, and rewrites it such that the crate `regex` gives it the same meaning.

use std::fmt::Write as _;

/// As in Go, also for the product of nested counts.
const REPEAT_MAX: usize = 1000;
/// Parsing takes this much memory for each byte of a pattern, and for each Unicode class, before any limit applies.
const PARSED_BYTES_PER_BYTE: usize = 64;
const PARSED_BYTES_PER_UNICODE_CLASS: usize = 16 << 10;
const PARSED_BYTES_MAX: usize = 8 << 20;

const POSIX_CLASSES: &str =
    "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";

pub(super) struct Translation {
    pub(super) text: String,
    pub(super) weight: usize,
    pub(super) parsed_bytes: usize,
}

/// An atom, or the content of a group so far.
#[derive(Clone, Copy)]
struct Part {
    weight: usize,
    /// The largest product of nested counts in it.
    repeats: usize,
}

struct Translator<'s> {
    rest: &'s str,
    text: String,
    parsed_bytes: usize,
    enclosing: Vec<Part>,
    group: Part,
    /// What a repetition operator would apply to. It is not yet counted in `group`.
    atom: Option<Part>,
    folds_case: bool,
}

fn problem<T>(what: &str, text: &str) -> Result<T, String> {
    Err(format!("{what}: `{text}`"))
}

pub(super) fn translate(source: &str) -> Result<Translation, String> {
    let mut translator = Translator {
        rest: source,
        text: String::new(),
        parsed_bytes: source.len().saturating_mul(PARSED_BYTES_PER_BYTE),
        enclosing: Vec::new(),
        group: Part {
            weight: 1,
            repeats: 1,
        },
        atom: None,
        folds_case: false,
    };
    while !translator.rest.is_empty() && translator.parsed_bytes <= PARSED_BYTES_MAX {
        translator.token(source)?;
    }
    translator.end_atom();

    let Translator {
        text,
        parsed_bytes,
        enclosing,
        group,
        ..
    } = translator;
    match enclosing.len() {
        _ if parsed_bytes > PARSED_BYTES_MAX => problem("expression too large", source),
        0 => Ok(Translation {
            text,
            weight: group.weight,
            parsed_bytes,
        }),
        _ => problem("missing closing )", source),
    }
}

impl<'s> Translator<'s> {
    fn token(&mut self, source: &str) -> Result<(), String> {
        let start = self.rest;
        if let Some((length, count)) = repetition(start) {
            return self.repeat(length, count);
        }

        match self.next() {
            Some('(') => self.open_group(start)?,
            Some(')') => {
                self.end_atom();
                let Some(outer) = self.enclosing.pop() else {
                    return problem("unexpected )", source);
                };
                self.atom = Some(std::mem::replace(&mut self.group, outer));
                self.text.push(')');
            }
            Some('|') => {
                self.end_atom();
                self.text.push('|');
            }
            Some(same @ ('^' | '$' | '.')) => self.begin_atom().push(same),
            Some('[') => self.class(start)?,
            Some('\\') => self.escape(start)?,
            Some(literal) => push_literal(self.begin_atom(), literal.into()),
            None => {}
        }
        Ok(())
    }

    fn repeat(&mut self, length: usize, count: Option<usize>) -> Result<(), String> {
        let start = self.rest;
        self.rest = &start[length..];
        self.accept("?");
        let operator = self.since(start);

        let Some(mut atom) = self.atom else {
            return problem("missing argument to repetition operator", operator);
        };
        let Some(count) = count.filter(|count| atom.repeats * count <= REPEAT_MAX) else {
            return problem("invalid repeat count", operator);
        };
        if let Some((length, _)) = repetition(self.rest) {
            return problem(
                "invalid nested repetition operator",
                &start[..operator.len() + length],
            );
        }

        atom.repeats *= count.max(1);
        atom.weight = atom.weight.saturating_mul(count.max(1));
        self.atom = Some(atom);
        self.text.push_str(operator);
        Ok(())
    }

    /// No group captures, because nothing reads the captures.
    fn open_group(&mut self, start: &'s str) -> Result<(), String> {
        self.end_atom();
        let mut flags = "";
        if self.accept("?P<") || self.accept("?<") {
            let Some((name, rest)) = self.rest.split_once('>') else {
                return problem("invalid named capture", start);
            };
            self.rest = rest;
            if name.is_empty()
                || !name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            {
                return problem("invalid named capture", self.since(start));
            }
        } else if self.accept("?") {
            let rest = self.rest.trim_start_matches(['i', 'm', 's', 'U', '-']);
            (flags, self.rest) = self.rest.split_at(self.rest.len() - rest.len());
            let end = self.next();
            if !matches!(end, Some(':' | ')')) || flags.ends_with('-') || flags.matches('-').count() > 1 {
                return problem("invalid or unsupported Perl syntax", self.since(start));
            }
            self.folds_case |= flags.contains('i');
            if end == Some(')') {
                if !flags.is_empty() {
                    let _ = write!(self.text, "(?{})", distinct_flags(flags));
                }
                return Ok(());
            }
        }

        let inner = Part {
            weight: 1,
            repeats: 1,
        };
        self.enclosing.push(std::mem::replace(&mut self.group, inner));
        let _ = write!(self.text, "(?{}:", distinct_flags(flags));
        Ok(())
    }

    fn escape(&mut self, start: &'s str) -> Result<(), String> {
        if self.accept("Q") {
            let quoted;
            (quoted, self.rest) = self.rest.split_once("\\E").unwrap_or((self.rest, ""));
            for literal in quoted.chars() {
                push_literal(self.begin_atom(), literal.into());
            }
            return Ok(());
        }
        for (letter, assertion) in [("A", r"\A"), ("z", r"\z"), ("b", r"(?-u:\b)"), ("B", r"(?-u:\B)")] {
            if self.accept(letter) {
                self.begin_atom().push_str(assertion);
                return Ok(());
            }
        }

        self.rest = start;
        self.begin_atom();
        if !self.named_class()? {
            let code = self.character()?;
            push_literal(&mut self.text, code);
        }
        Ok(())
    }

    fn class(&mut self, start: &'s str) -> Result<(), String> {
        let opening = if self.accept("^") { "[^" } else { "[" };
        self.begin_atom().push_str(opening);

        let mut is_first = true;
        while std::mem::take(&mut is_first) || !self.accept("]") {
            if self.rest.is_empty() {
                return problem("missing closing ]", start);
            }
            if self.posix_class()? || self.named_class()? {
                continue;
            }

            let range = self.rest;
            let low = self.character()?;
            let is_range = self.rest.len() > 1 && !self.rest.starts_with("-]") && self.accept("-");
            let high = if is_range { self.character()? } else { low };
            if high < low {
                return problem("invalid character class range", self.since(range));
            }
            if self.folds_case {
                // Folding visits each character of the range.
                self.parsed_bytes += (high - low) as usize / 4;
            }
            push_range(&mut self.text, low, high);
        }
        self.text.push(']');
        Ok(())
    }

    fn posix_class(&mut self) -> Result<bool, String> {
        let Some(after) = self.rest.strip_prefix("[:") else {
            return Ok(false);
        };
        let Some((name, _)) = after.split_once(":]") else {
            self.parsed_bytes += after.len() / 16;
            return Ok(false);
        };

        let (class, rest) = self.rest.split_at(name.len() + 4);
        if !POSIX_CLASSES
            .split(' ')
            .any(|known| known == name.strip_prefix('^').unwrap_or(name))
        {
            return problem("invalid character class range", class);
        }
        self.text.push_str(class);
        self.rest = rest;
        Ok(true)
    }

    /// Translates `\d`, `\pL` and the like. The result is also valid within a class.
    fn named_class(&mut self) -> Result<bool, String> {
        let start = self.rest;
        let [b'\\', letter, ..] = start.as_bytes() else {
            return Ok(false);
        };
        let members = match letter.to_ascii_lowercase() {
            b'd' => "0-9",
            b'w' => "0-9A-Za-z_",
            b's' => r"\t\n\f\r ",
            b'p' => "",
            _ => return Ok(false),
        };
        self.rest = &start[2..];
        let mut is_negated = letter.is_ascii_uppercase();
        if !members.is_empty() {
            let _ = write!(self.text, "[{}{members}]", if is_negated { "^" } else { "" });
            return Ok(true);
        }

        let name;
        (name, self.rest) = match self.rest.strip_prefix('{') {
            Some(braced) => braced.split_once('}'),
            None => self.rest.split_at_checked(1),
        }
        .map_or_else(|| problem("invalid character class range", start), Ok)?;
        is_negated ^= name.starts_with('^');
        let name = name.strip_prefix('^').unwrap_or(name);

        // Go has general categories and scripts, but no other properties.
        let property = if name.len() <= 2 || name == "Any" {
            "gc"
        } else {
            "sc"
        };
        let class = format!("\\{}{{{property}={name}}}", if is_negated { 'P' } else { 'p' });
        let is_name = name.starts_with(|c: char| c.is_ascii_uppercase())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
        if !is_name
            || matches!(
                regex::RegexBuilder::new(&class).size_limit(0).build(),
                Err(regex::Error::Syntax(_))
            )
        {
            return problem("invalid character class range", self.since(start));
        }
        self.parsed_bytes += PARSED_BYTES_PER_UNICODE_CLASS * if self.folds_case { 8 } else { 1 };
        self.text.push_str(&class);
        Ok(true)
    }

    /// Reads a literal or escaped character, and returns its code.
    fn character(&mut self) -> Result<u32, String> {
        let start = self.rest;
        if !self.accept("\\") {
            return Ok(self.next().map_or(0, u32::from));
        }

        let is_octal = |text: &str| text.starts_with(|c: char| c.is_digit(8));
        let code = match self.next() {
            None => return problem("trailing backslash at end of expression", ""),
            // A single digit other than 0 would be a back reference.
            Some(first @ '0'..='7') if first == '0' || is_octal(self.rest) => {
                let more = self
                    .rest
                    .bytes()
                    .take(2)
                    .take_while(|byte| (b'0'..=b'7').contains(byte))
                    .count();
                self.rest = &self.rest[more..];
                u32::from_str_radix(&self.since(start)[1..], 8).ok()
            }
            Some('x') => self.hexadecimal(),
            Some(symbol) if symbol.is_ascii() && !symbol.is_ascii_alphanumeric() => Some(symbol.into()),
            Some(letter) => "afnrtv"
                .find(letter)
                .map(|index| b"\x07\x0c\n\r\t\x0b"[index].into()),
        };
        code.map_or_else(|| problem("invalid escape sequence", self.since(start)), Ok)
    }

    fn hexadecimal(&mut self) -> Option<u32> {
        let digits;
        (digits, self.rest) = match self.rest.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None => self.rest.split_at_checked(2)?,
        };
        let code = u32::from_str_radix(digits, 16).ok()?;
        (!digits.starts_with('+') && code <= char::MAX.into()).then_some(code)
    }

    fn begin_atom(&mut self) -> &mut String {
        self.end_atom();
        self.atom = Some(Part {
            weight: 1,
            repeats: 1,
        });
        &mut self.text
    }

    fn end_atom(&mut self) {
        if let Some(atom) = self.atom.take() {
            self.group.weight = self.group.weight.saturating_add(atom.weight);
            self.group.repeats = self.group.repeats.max(atom.repeats);
        }
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// What has been read since `rest` was `start`.
    fn since(&self, start: &'s str) -> &'s str {
        &start[..start.len() - self.rest.len()]
    }
}

/// The length of the repetition operator that the text begins with, and its largest count, unless that is invalid.
/// Other braces are literals.
fn repetition(text: &str) -> Option<(usize, Option<usize>)> {
    if text.starts_with(['*', '+', '?']) {
        return Some((1, Some(1)));
    }
    let inner = text.strip_prefix('{')?;
    let (counts, after) = inner.split_at(inner.find(|c: char| !c.is_ascii_digit() && c != ',')?);
    let number = |digits: &str| match digits.as_bytes() {
        [] | [b'0', _, ..] => None,
        _ if digits.contains(',') => None,
        _ => Some(digits.parse().unwrap_or(usize::MAX)),
    };

    let (min, max) = counts
        .split_once(',')
        .filter(|(_, max)| !max.is_empty())
        .unwrap_or_else(|| {
            let only = counts.strip_suffix(',').unwrap_or(counts);
            (only, only)
        });
    let (min, max) = (number(min)?, number(max)?);
    after
        .starts_with('}')
        .then_some((counts.len() + 2, (min <= max && max <= REPEAT_MAX).then_some(max)))
}

/// Go allows a flag to be repeated, and to be both set and cleared.
fn distinct_flags(flags: &str) -> String {
    let (set, cleared) = flags.split_once('-').unwrap_or((flags, ""));
    let set = "imsU"
        .chars()
        .filter(|flag| set.contains(*flag) && !cleared.contains(*flag));
    let minus = (!cleared.is_empty()).then_some('-');
    set.chain(minus)
        .chain("imsU".chars().filter(|flag| cleared.contains(*flag)))
        .collect()
}

fn push_literal(text: &mut String, code: u32) {
    match char::from_u32(code) {
        Some(plain) if plain.is_ascii_alphanumeric() => text.push(plain),
        Some(_) => drop(write!(text, "\\x{{{code:x}}}")),
        // No text contains a surrogate.
        None => text.push_str("[a&&b]"),
    }
}

fn push_range(text: &mut String, low: u32, high: u32) {
    let low = char::from_u32(low).map_or(0xe000, u32::from);
    let high = char::from_u32(high).map_or(0xd7ff, u32::from);
    if low > high {
        return push_literal(text, 0xd800);
    }
    push_literal(text, low);
    if low < high {
        text.push('-');
        push_literal(text, high);
    }
}
