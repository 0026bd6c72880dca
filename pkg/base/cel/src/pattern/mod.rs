//! Regular expressions with the syntax and meaning that they have in Go.

mod translate;

use std::sync::Arc;

use regex::{Regex, RegexBuilder};

/// Limits for the compiled size, which are tried in turn. The one that suffices shows how much work it was.
const SIZE_LIMITS: [usize; 4] = [8 << 10, 128 << 10, 2 << 20, 12 << 20];
/// For the states of the lazy DFA, per thread that uses the pattern.
const CACHE_BYTES_MAX: usize = 256 << 10;

/// A compiled regular expression of Go's `regexp` (RE2). Matching takes linear time.
#[derive(Clone, Debug)]
pub struct Pattern {
    source: Arc<str>,
    regex: Regex,
    /// The number of characters and classes, with repetitions expanded.
    weight: usize,
    compiled_bytes: usize,
}

impl Pattern {
    /// The error is Go's, such as ``error parsing regexp: missing closing ): `(a` ``.
    pub fn new(source: &str) -> Result<Self, String> {
        Self::compile(source).0
    }

    /// Whether any part of the text matches.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// A rough measure of the memory and the time that compiling took.
    pub fn compiled_bytes(&self) -> usize {
        self.compiled_bytes
    }

    /// Also returns roughly how many bytes compiling took, whether or not it succeeded.
    pub(crate) fn compile(source: &str) -> (Result<Self, String>, usize) {
        let failure = |problem: &str| Err(format!("error parsing regexp: {problem}"));
        let translation = match translate::translate(source) {
            Ok(translation) => translation,
            Err(problem) => return (failure(&problem), source.len().saturating_mul(8)),
        };

        let mut bytes = 0;
        for limit in SIZE_LIMITS {
            bytes += limit + translation.parsed_bytes;
            let mut builder = RegexBuilder::new(&translation.text);
            match builder
                .size_limit(limit)
                .dfa_size_limit(CACHE_BYTES_MAX)
                .nest_limit(NESTING_MAX)
                .build()
            {
                Ok(regex) => {
                    return (
                        Ok(Self {
                            source: source.into(),
                            regex,
                            weight: translation.weight,
                            compiled_bytes: bytes,
                        }),
                        bytes,
                    );
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(_) => {
                    return (
                        failure(&format!("expression nests too deeply: `{source}`")),
                        bytes,
                    );
                }
            }
        }
        (failure(&format!("expression too large: `{source}`")), bytes)
    }

    pub(crate) fn regex(&self) -> &Regex {
        &self.regex
    }

    /// The worst-case work of one search.
    pub(crate) fn work(&self, text: &str) -> usize {
        text.len().saturating_mul(self.weight) / 8
    }
}

/// Compiling recurses, with large frames if it is not optimized. Each group takes up to four levels.
const NESTING_MAX: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, text, is_match) in [
            (r"^\d+$", "12", true),
            (r"\d", "٣", false),
            (r"\w", "é", false),
            (r"^\W$", "é", true),
            (r"\s", "\x0b", false),
            (r"^[\s\S]$", "\u{a0}", true),
            (r"^[^\D]$", "5", true),
            (r"a\b", "aé", true),
            (r"^\Qa.b\E+$", "a.bb", true),
            (r"\Qa.b", "axb", false),
            (r"^{a}x{,3}$", "{a}x{,3}", true),
            (r"^a{2,3}?$", "aaa", true),
            (r"^[[a]$", "[", true),
            (r"^[]a]+$", "]a", true),
            (r"^[a&&b~~]+$", "&~", true),
            (r"^[\w-.]+$", "a-.", true),
            (r"^[+--]$", ",", true),
            (r"^[[:alpha:][:^ascii:]]+$", "aé", true),
            (r"^\<\_\/\ \#$", "<_/ #", true),
            (r"^\101\x41\x{41}\0$", "AAA\0", true),
            (r"^\pL\p{Greek}\p{^Lu}\PN$", "aαbc", true),
            (r"(?i)^abc(?-i:d)$", "ABCd", true),
            (r"(?P<a>x)(?<b>y)(|z)", "xy", true),
            (r"^*a$", "a", true),
            (r"a$", "a\n", false),
            (r"^\p{L}{1,200}$", "é", true),
        ] {
            assert_eq!(
                Pattern::new(pattern).unwrap().is_match(text),
                is_match,
                "{pattern}"
            );
        }
    }

    #[test]
    fn errors_are_those_of_go() {
        for (pattern, problem) in [
            ("(a", "missing closing ): `(a`"),
            ("a)", "unexpected ): `a)`"),
            ("x[a", "missing closing ]: `[a`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("(a{100}){100}", "invalid repeat count: `{100}`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
            (r"(a)\1", r"invalid escape sequence: `\1`"),
            (r"\u0041", r"invalid escape sequence: `\u`"),
            (r"\p{Nope}", r"invalid character class range: `\p{Nope}`"),
            ("a\\", "trailing backslash at end of expression: ``"),
        ] {
            assert_eq!(
                Pattern::new(pattern).unwrap_err(),
                format!("error parsing regexp: {problem}")
            );
        }
    }
}
