//! Case-insensitive path patterns, matched in linear time.

mod look_around;

use std::sync::Arc;

use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{self, NFA};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};

use self::look_around::LookAround;

/// The size limit for a compiled pattern. A short pattern such as `(a{1000}){1000}` can compile to a huge
/// one.
const SIZE_MAX: usize = 1 << 20;

#[derive(Debug, Clone)]
pub struct Regex {
    pattern: String,
    engine: Engine,
}

#[derive(Debug, Clone)]
enum Engine {
    Plain(PikeVM),
    LookAround(Arc<LookAround>),
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.pattern == other.pattern
    }
}

/// Groups of a match; the first is the whole match. An unused group is empty.
pub type Captures = Vec<String>;

impl Regex {
    /// Backreferences are not supported: they cannot be matched in linear time.
    pub fn new(pattern: &str, case_insensitive: bool) -> Result<Self, String> {
        let engine = match LookAround::new(pattern, case_insensitive) {
            Ok(Some(engine)) => Ok(Engine::LookAround(Arc::new(engine))),
            Ok(None) => compile(pattern, case_insensitive, thompson::Config::new())
                .and_then(|nfa| PikeVM::new_from_nfa(nfa).map_err(|error| error.to_string()))
                .map(Engine::Plain),
            Err(reason) => Err(reason),
        };
        Ok(Self {
            pattern: pattern.to_string(),
            engine: engine
                .map_err(|reason| format!("{pattern:?} is not a supported regular expression: {reason}"))?,
        })
    }

    pub fn pattern(&self) -> &str {
        &self.pattern
    }

    /// Matches anywhere in the text.
    pub fn is_match(&self, text: &str) -> bool {
        match &self.engine {
            Engine::Plain(engine) => engine.is_match(&mut engine.create_cache(), text),
            Engine::LookAround(engine) => engine.search(text.as_bytes(), false).is_some(),
        }
    }

    /// Matches from the start of the text, not necessarily to its end.
    pub fn captures(&self, text: &str) -> Option<Captures> {
        let group =
            |range: std::ops::Range<usize>| String::from_utf8_lossy(&text.as_bytes()[range]).into_owned();
        match &self.engine {
            Engine::Plain(engine) => {
                let mut found = engine.create_captures();
                let input = Input::new(text).anchored(Anchored::Yes);
                engine.captures(&mut engine.create_cache(), input, &mut found);
                let ranges = found.iter().map(|span| span.map_or(0..0, |span| span.range()));
                found.is_match().then(|| ranges.map(group).collect())
            }
            Engine::LookAround(engine) => Some(
                engine
                    .search(text.as_bytes(), true)?
                    .into_iter()
                    .map(group)
                    .collect(),
            ),
        }
    }
}

fn compile(pattern: &str, case_insensitive: bool, config: thompson::Config) -> Result<NFA, String> {
    let syntax = syntax::Config::new()
        .unicode(false)
        .utf8(false)
        .case_insensitive(case_insensitive);
    let config = config.utf8(false).nfa_size_limit(Some(SIZE_MAX));
    let nfa = NFA::compiler().syntax(syntax).configure(config).build(pattern);
    // The message is a multi-line diagram; its source holds the actual reason.
    nfa.map_err(|error| {
        let text = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        let line = text.lines().rev().find(|line| !line.trim().is_empty());
        line.unwrap_or_default()
            .trim()
            .trim_start_matches("error: ")
            .to_string()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_from_the_start_in_any_case() {
        let regex = Regex::new("/a(/|$)(.*)", true).unwrap();
        assert_eq!(
            regex.captures("/A/b/c"),
            Some(vec!["/A/b/c".into(), "/".into(), "b/c".into()])
        );
        assert_eq!(regex.captures("/a").unwrap()[2], "");
        assert_eq!(regex.captures("/x/a/"), None);
        assert!(!regex.is_match("/ab"));
        assert!(Regex::new("/é", true).unwrap().captures("/é").is_some());
    }

    #[test]
    fn backreferences_and_huge_patterns_are_refused() {
        let error = Regex::new(r"/(a)\1", true).unwrap_err();
        assert!(error.contains("backreferences"), "{error}");
        assert!(Regex::new("(a{1000}){1000}", true).is_err());
    }
}
