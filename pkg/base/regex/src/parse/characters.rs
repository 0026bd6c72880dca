//! Parses the elements that match a single character: literals, escapes and classes.

use super::{Parser, SyntaxError, syntax_error};
use crate::class::ClassBuilder;
use crate::tree::Node;

const INVALID_RANGE: &str = "invalid character class range";

// The first and the last character of each range.
const DIGIT: &[u8] = b"09";
const WORD: &[u8] = b"09AZ__az";
/// Unlike `[:space:]`, `\s` lacks the vertical tab.
const PERL_SPACE: &[u8] = b"\t\n\x0c\r  ";
const POSIX_CLASSES: [(&str, &[u8]); 14] = [
    ("alnum", b"09AZaz"),
    ("alpha", b"AZaz"),
    ("ascii", b"\0\x7f"),
    ("blank", b"\t\t  "),
    ("cntrl", b"\0\x1f\x7f\x7f"),
    ("digit", DIGIT),
    ("graph", b"!~"),
    ("lower", b"az"),
    ("print", b" ~"),
    ("punct", b"!/:@[`{~"),
    ("space", b"\t\r  "),
    ("upper", b"AZ"),
    ("word", WORD),
    ("xdigit", b"09AFaf"),
];

impl<'s> Parser<'s> {
    pub(super) fn character_or_class(&mut self) -> Result<Node, SyntaxError<'s>> {
        if self.rest.starts_with('[') {
            return self.bracketed_class();
        }

        if self.accept(".") {
            let mut excluded = ClassBuilder::new(false);
            if !self.flags.dot_matches_newline {
                excluded.add_ascii(b"\n\n", false);
            }
            return self.add_class(excluded, true);
        }

        let mut class = ClassBuilder::new(self.flags.ignores_case);
        if self.named_class(&mut class)? {
            return self.add_class(class, false);
        }

        let code = self.character()?;
        self.literal(code)
    }

    pub(super) fn literal(&mut self, code: u32) -> Result<Node, SyntaxError<'s>> {
        let is_ascii = code < 0x80;
        self.uses_unicode |= !is_ascii;
        let has_no_case = is_ascii && !(code as u8).is_ascii_alphabetic();
        if !self.flags.ignores_case || has_no_case {
            return Ok(Node::Literal(code));
        }

        let mut class = ClassBuilder::new(true);
        class.add_range(code, code);
        self.add_class(class, false)
    }

    fn bracketed_class(&mut self) -> Result<Node, SyntaxError<'s>> {
        let start = self.rest;
        self.next();
        let is_negated = self.accept("^");

        let mut class = ClassBuilder::new(self.flags.ignores_case);
        // The first member may be a closing bracket.
        let mut is_first = true;
        while is_first || !self.accept("]") {
            is_first = false;
            if self.rest.is_empty() {
                return syntax_error("missing closing ]", start);
            }
            self.check_work(&class)?;
            if self.posix_class(&mut class)? || self.named_class(&mut class)? {
                continue;
            }

            let range = self.rest;
            let low = self.character()?;
            let is_range = self.rest.len() > 1 && !self.rest.starts_with("-]") && self.accept("-");
            let high = if is_range { self.character()? } else { low };
            if high < low {
                return syntax_error(INVALID_RANGE, self.consumed_since(range));
            }

            self.uses_unicode |= high >= 0x80;
            class.add_range(low, high);
        }

        self.add_class(class, is_negated)
    }

    /// Reads a class such as `[:alpha:]`, if one follows.
    fn posix_class(&mut self, class: &mut ClassBuilder) -> Result<bool, SyntaxError<'s>> {
        let start = self.rest;
        let Some(after) = start.strip_prefix("[:") else {
            return Ok(false);
        };
        let Some((name, rest)) = after.split_once(":]") else {
            // Charge for the search, which has scanned the rest of the pattern.
            self.work += after.len() / 4;
            return Ok(false);
        };
        self.rest = rest;

        let is_negated = name.starts_with('^');
        let name = name.strip_prefix('^').unwrap_or(name);
        let Some((_, bounds)) = POSIX_CLASSES.iter().find(|(known, _)| *known == name) else {
            return syntax_error(INVALID_RANGE, self.consumed_since(start));
        };

        class.add_ascii(bounds, is_negated);
        Ok(true)
    }

    /// Reads a class such as `\d` or `\pL`, if one follows.
    fn named_class(&mut self, class: &mut ClassBuilder) -> Result<bool, SyntaxError<'s>> {
        let [b'\\', letter, ..] = self.rest.as_bytes() else {
            return Ok(false);
        };
        let is_negated = letter.is_ascii_uppercase();
        let bounds = match letter.to_ascii_lowercase() {
            b'd' => DIGIT,
            b'w' => WORD,
            b's' => PERL_SPACE,
            b'p' => {
                self.unicode_class(class, is_negated)?;
                return Ok(true);
            }
            _ => return Ok(false),
        };

        self.rest = &self.rest[2..];
        class.add_ascii(bounds, is_negated);
        Ok(true)
    }

    fn unicode_class(&mut self, class: &mut ClassBuilder, is_negated: bool) -> Result<(), SyntaxError<'s>> {
        let start = self.rest;
        self.rest = &start[2..];
        let name = if self.accept("{") {
            let Some((name, rest)) = self.rest.split_once('}') else {
                return syntax_error(INVALID_RANGE, start);
            };
            self.rest = rest;
            name
        } else {
            self.next();
            &self.consumed_since(start)[2..]
        };

        let is_negated = is_negated != name.starts_with('^');
        if !class.add_unicode(name.strip_prefix('^').unwrap_or(name), is_negated) {
            return syntax_error(INVALID_RANGE, self.consumed_since(start));
        }

        self.uses_unicode = true;
        Ok(())
    }

    /// Reads a literal or escaped character, and returns its code.
    fn character(&mut self) -> Result<u32, SyntaxError<'s>> {
        let start = self.rest;
        if !self.accept("\\") {
            return Ok(self.next().map_or(0, u32::from));
        }

        let code = match self.next() {
            None => return syntax_error("trailing backslash at end of expression", ""),
            Some(first @ '0'..='7') => self.octal(first),
            Some('x') => self.hexadecimal(),
            Some(symbol) if symbol.is_ascii() && !symbol.is_ascii_alphanumeric() => Some(symbol.into()),
            Some('a') => Some(0x07),
            Some('f') => Some(0x0c),
            Some('n') => Some(0x0a),
            Some('r') => Some(0x0d),
            Some('t') => Some(0x09),
            Some('v') => Some(0x0b),
            Some(_) => None,
        };

        match code {
            Some(code) => Ok(code),
            None => syntax_error("invalid escape sequence", self.consumed_since(start)),
        }
    }

    fn octal(&mut self, first: char) -> Option<u32> {
        let mut code = first.to_digit(8)?;
        for count in 0..2 {
            match self.rest.chars().next().and_then(|next| next.to_digit(8)) {
                Some(digit) => code = 8 * code + digit,
                // A single digit other than 0 would be a backreference.
                None if count == 0 && code != 0 => return None,
                None => break,
            }
            self.next();
        }

        Some(code)
    }

    fn hexadecimal(&mut self) -> Option<u32> {
        if !self.accept("{") {
            let high = self.next()?;
            let low = self.next()?;
            return Some(16 * high.to_digit(16)? + low.to_digit(16)?);
        }

        let mut code = self.next()?.to_digit(16)?;
        while !self.accept("}") {
            code = 16 * code + self.next()?.to_digit(16)?;
            if code > char::MAX.into() {
                return None;
            }
        }

        Some(code)
    }
}
