//! The regular expressions of rules, which have Go's syntax, as in CoreDNS.

use svcnet_regex::{ByteSyntax, Regex};

use super::syntax::{Diagnostic, Directive};

/// The compiled size of one pattern, which bounds the work for each query. `[\w-]{1,63}` takes 1.5 kB.
const PATTERN_BYTES_MAX: usize = 256 << 10;
const TOTAL_BYTES_MAX: usize = 16 << 20;

/// Compiles the patterns of all entries, within the limits.
#[derive(Default)]
pub(super) struct Patterns {
    total_bytes: usize,
}

impl Patterns {
    pub(super) fn compile(&mut self, directive: &Directive, pattern: &str) -> Result<Regex, Diagnostic> {
        let regex = Regex::new(pattern).map_err(|reason| {
            directive.diagnostic(format_args!(
                "{pattern:?} is not a valid regular expression: {reason}"
            ))
        })?;

        self.total_bytes += regex.bytes();
        if regex.bytes() > PATTERN_BYTES_MAX || self.total_bytes > TOTAL_BYTES_MAX {
            return Err(directive.diagnostic(format_args!(
                "a regular expression may compile to {} KiB, and all together to {} MiB: use smaller \
                 repetition counts",
                PATTERN_BYTES_MAX >> 10,
                TOTAL_BYTES_MAX >> 20
            )));
        }
        Ok(regex)
    }
}

/// The pattern for the crate `regex`, which combines many of them into one automaton. Names are ASCII, so
/// nothing is lost.
pub(super) fn to_regex_syntax(regex: &Regex) -> String {
    // The translation cannot fail, because the pattern has been parsed before. An empty pattern is a safe
    // fallback: it matches all names.
    ByteSyntax::without_groups(regex.as_str()).map_or_else(|_| String::new(), |syntax| syntax.text)
}
