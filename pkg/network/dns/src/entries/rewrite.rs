//! The directive `rewrite name`. Responses always carry the name that the client queried, as with CoreDNS's
//! `answer auto`: resolvers discard any other.

use svcnet_regex::Regex;

use super::patterns::{Patterns, to_regex_syntax};
use super::syntax::{Diagnostic, Directive};
use super::zones::{self, NameText};
use crate::name::{Name, NameError};

#[derive(Debug)]
pub(super) struct Rewrite {
    from: Pattern,
    to: String,
    /// Whether later rules apply to the result.
    continues: bool,
}

/// Patterns match the name in lower case, with a trailing dot.
#[derive(Debug)]
enum Pattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(Regex),
}

/// How a rule compares names with its `FROM` argument.
#[derive(Debug, Clone, Copy)]
enum MatchKind {
    Exact,
    Prefix,
    Suffix,
    Substring,
    Regex,
}

impl Rewrite {
    /// Returns `None` for a rule that rewrites anything but the name.
    pub(super) fn parse(
        directive: &Directive,
        patterns: &mut Patterns,
        ignored: &mut Vec<Diagnostic>,
    ) -> Result<Option<Self>, Diagnostic> {
        // The block form spreads the same words over several lines.
        let in_block = directive.block.iter().flat_map(Directive::words);
        let words: Vec<&str> = directive
            .args
            .iter()
            .map(String::as_str)
            .chain(in_block)
            .collect();

        let (continues, words) = match &words[..] {
            ["continue", rest @ ..] => (true, rest),
            ["stop", rest @ ..] => (false, rest),
            all => (false, all),
        };
        let (kind, from, to, options) = match words {
            ["name", "exact", from, to, rest @ ..] => (MatchKind::Exact, *from, *to, rest),
            ["name", "prefix", from, to, rest @ ..] => (MatchKind::Prefix, *from, *to, rest),
            ["name", "suffix", from, to, rest @ ..] => (MatchKind::Suffix, *from, *to, rest),
            ["name", "substring", from, to, rest @ ..] => (MatchKind::Substring, *from, *to, rest),
            ["name", "regex", from, to, rest @ ..] => (MatchKind::Regex, *from, *to, rest),
            ["name", from, to] => (MatchKind::Exact, *from, *to, &[][..]),
            ["name", ..] | [] => {
                return Err(
                    directive.diagnostic("expected name [exact|prefix|suffix|substring|regex] FROM TO")
                );
            }
            _ => {
                ignored.push(directive.ignored());
                return Ok(None);
            }
        };

        if !matches!(options, [] | ["answer", "auto"] | ["answer", "name", _, _]) {
            let options = options.join(" ");
            ignored
                .push(directive.diagnostic(format_args!("{options:?} is not supported and has no effect")));
        }

        let (from, to) = match kind {
            MatchKind::Exact => (
                Pattern::Exact(zones::name(directive, from)?.to_string()),
                zones::name(directive, to)?.to_string(),
            ),
            MatchKind::Prefix => (Pattern::Prefix(from.to_lowercase()), to.to_lowercase()),
            MatchKind::Suffix => (Pattern::Suffix(absolute(from)), absolute(to)),
            MatchKind::Substring => (Pattern::Substring(from.to_lowercase()), to.to_lowercase()),
            MatchKind::Regex => (Pattern::Regex(patterns.compile(directive, from)?), absolute(to)),
        };

        Ok(Some(Self { from, to, continues }))
    }

    /// A regular expression for the names that the rule matches, unless none of them is in the zone.
    pub(super) fn pattern_within(&self, zone: &str) -> Option<String> {
        match &self.from {
            Pattern::Exact(name) if name.ends_with(zone) => Some(format!("^{}$", regex::escape(name))),
            Pattern::Suffix(suffix) if suffix.ends_with(zone) || zone.ends_with(suffix) => {
                Some(format!("{}$", regex::escape(suffix)))
            }
            Pattern::Exact(_) | Pattern::Suffix(_) => None,
            Pattern::Prefix(prefix) => Some(format!("^{}", regex::escape(prefix))),
            Pattern::Substring(part) => Some(regex::escape(part)),
            Pattern::Regex(regex) => Some(to_regex_syntax(regex)),
        }
    }

    fn apply(&self, name: &str) -> Option<String> {
        let to = &self.to;
        match &self.from {
            Pattern::Exact(exact) if name == exact => Some(to.clone()),
            Pattern::Substring(part) if name.contains(part) => Some(name.replace(part, to)),
            Pattern::Exact(_) | Pattern::Substring(_) => None,
            Pattern::Prefix(prefix) => Some(format!("{to}{}", name.strip_prefix(prefix)?)),
            Pattern::Suffix(suffix) => Some(format!("{}{to}", name.strip_suffix(suffix)?)),
            Pattern::Regex(regex) => {
                let captures = regex.captures(name)?;
                let mut text = to.clone();
                for (index, group) in captures.groups().iter().enumerate() {
                    // A brace from the client must not become a reference to a later group.
                    text = text.replace(&format!("{{{index}}}"), &group.replace('{', "?"));
                }
                Some(text)
            }
        }
    }
}

fn absolute(name: &str) -> String {
    format!("{}.", name.trim_end_matches('.').to_lowercase())
}

/// The rewritten name; `None` if no rule matches.
pub(super) fn apply(rules: &[Rewrite], name: &[u8]) -> Result<Option<Name>, NameError> {
    let mut rewritten: Option<Name> = None;
    let mut text = NameText::of(name);
    for rule in rules {
        let Some(new) = rule.apply(text.as_str()) else {
            continue;
        };
        let new: Name = new.parse()?;
        text = NameText::of(new.wire());
        rewritten = Some(new);
        if !rule.continues {
            break;
        }
    }

    Ok(rewritten)
}
