//! Case-insensitive path patterns, matched in linear time.

mod look_around;

use std::sync::Arc;

use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{self, NFA};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};
use svcnet_regex::{Allowance, ByteSyntax, Cached};

use self::look_around::LookAround;

/// The size limit for a compiled pattern. A short pattern such as `(a{1000}){1000}` can compile to a huge
/// one.
const SIZE_MAX: usize = 1 << 20;
/// Parsing takes a multiple of this, before `SIZE_MAX` applies. A token of nginx's configuration has 4 kB.
const SOURCE_BYTES_MAX: usize = 16 << 10;
/// Each search allocates 16 bytes for each pair of a state and the start or end of a group.
const SEARCH_CELLS_MAX: usize = 256 << 10;

/// A pattern without large repetition counts takes less than this, and is always kept.
const KEPT_BYTES: usize = 2048;
const KEPT_BYTES_PER_SOURCE_BYTE: usize = 64;
/// For all larger patterns of the process.
static LARGE_PATTERNS: Allowance = Allowance::new(16 << 20);

#[derive(Debug, Clone)]
pub struct Regex {
    pattern: String,
    case_insensitive: bool,
    engine: Arc<Cached<Engine>>,
}

#[derive(Debug)]
enum Engine {
    Plain(PikeVM),
    LookAround(LookAround),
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
        let engine = Engine::new(pattern, case_insensitive)
            .map_err(|reason| format!("{pattern:?} is not a supported regular expression: {reason}"))?;
        let excess = engine
            .bytes()
            .saturating_sub(KEPT_BYTES + KEPT_BYTES_PER_SOURCE_BYTE * pattern.len());
        Ok(Self {
            pattern: pattern.to_string(),
            case_insensitive,
            engine: Arc::new(Cached::new(engine, excess, &LARGE_PATTERNS)),
        })
    }

    pub fn pattern(&self) -> &str {
        &self.pattern
    }

    /// Matches anywhere in the text.
    pub fn is_match(&self, text: &str) -> bool {
        self.with_engine(|engine| engine.is_match(text)) == Some(true)
    }

    /// Matches from the start of the text, not necessarily to its end.
    pub fn captures(&self, text: &str) -> Option<Captures> {
        self.with_engine(|engine| engine.captures(text))?
    }

    /// Never `None`, because the pattern has compiled before.
    fn with_engine<R>(&self, search: impl FnOnce(&Engine) -> R) -> Option<R> {
        self.engine
            .with(|| Engine::new(&self.pattern, self.case_insensitive).ok(), search)
    }
}

impl Engine {
    fn new(pattern: &str, case_insensitive: bool) -> Result<Self, String> {
        if pattern.len() > SOURCE_BYTES_MAX {
            return Err(format!("it is longer than {SOURCE_BYTES_MAX} bytes"));
        }
        if enables_unicode(pattern) {
            return Err("the flag u is not supported".to_string());
        }
        if let Some(engine) = LookAround::new(pattern, case_insensitive)? {
            return Ok(Self::LookAround(engine));
        }

        let nfa = compile(pattern, case_insensitive, thompson::Config::new())?;
        if nfa.states().len() * nfa.group_info().slot_len() > SEARCH_CELLS_MAX {
            return Err("it has too many capturing groups for its size: start groups with (?:".to_string());
        }
        PikeVM::new_from_nfa(nfa)
            .map(Self::Plain)
            .map_err(|error| error.to_string())
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Plain(engine) => engine.get_nfa().memory_usage(),
            Self::LookAround(engine) => engine.bytes(),
        }
    }

    fn is_match(&self, text: &str) -> bool {
        match self {
            Self::Plain(engine) => engine.is_match(&mut engine.create_cache(), text),
            Self::LookAround(engine) => engine.search(text.as_bytes(), false).is_some(),
        }
    }

    fn captures(&self, text: &str) -> Option<Captures> {
        let group =
            |range: std::ops::Range<usize>| String::from_utf8_lossy(&text.as_bytes()[range]).into_owned();
        match self {
            Self::Plain(engine) => {
                let mut found = engine.create_captures();
                let input = Input::new(text).anchored(Anchored::Yes);
                engine.captures(&mut engine.create_cache(), input, &mut found);
                let ranges = found.iter().map(|span| span.map_or(0..0, |span| span.range()));
                found.is_match().then(|| ranges.map(group).collect())
            }
            Self::LookAround(engine) => Some(
                engine
                    .search(text.as_bytes(), true)?
                    .into_iter()
                    .map(group)
                    .collect(),
            ),
        }
    }
}

/// Neither PCRE nor RE2 has this flag of `regex-automata`. With it, a short pattern can take seconds to parse.
fn enables_unicode(pattern: &str) -> bool {
    pattern.split("(?").skip(1).any(|group| {
        let rest = group.trim_start_matches(['i', 'm', 's', 'x', 'u', 'U', 'R']);
        let flags = &group[..group.len() - rest.len()];
        flags.contains('u') && rest.starts_with([':', ')', '-'])
    })
}

/// PCRE and RE2 accept more than `regex-automata`, such as `/users/{id}`, `[\w-.]` and `\Q...\E`. Such
/// patterns are translated from RE2's syntax.
fn compile(pattern: &str, case_insensitive: bool, config: thompson::Config) -> Result<NFA, String> {
    compile_natively(pattern, case_insensitive, config.clone()).or_else(|reason| {
        // A translation would lose Unicode classes, and looking them up takes a lock.
        if pattern.contains(r"\p") || pattern.contains(r"\P") {
            return Err(reason);
        }
        let flags = if case_insensitive { "(?i)" } else { "" };
        match ByteSyntax::with_groups(&format!("{flags}{pattern}")) {
            Ok(translated) if !translated.is_lossy => compile_natively(&translated.text, false, config),
            _ => Err(reason),
        }
    })
}

fn compile_natively(pattern: &str, case_insensitive: bool, config: thompson::Config) -> Result<NFA, String> {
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

    #[test]
    fn literals_and_classes_are_read_as_in_pcre_and_re2() {
        let regex = Regex::new(r"/Users/{id}/([\w-.]+)\Q(*)\E(.*)", true).unwrap();
        assert_eq!(
            regex.captures("/users/{ID}/a-b.c(*)é").unwrap()[1..],
            ["a-b.c", "é"]
        );
        assert!(
            Regex::new(r"/(?!{a})[\w-.{}]+", true)
                .unwrap()
                .captures("/{a}")
                .is_none()
        );
        assert!(!Regex::new(r"^\w$", false).unwrap().is_match("é"));
    }

    #[test]
    fn patterns_that_take_much_memory_to_parse_or_search_are_refused() {
        for (pattern, reason) in [
            ("a|".repeat(10_000), "longer than"),
            ("(a)".repeat(1000), "too many capturing groups"),
            (r"(?iu)\pL".to_string(), "the flag u"),
        ] {
            let error = Regex::new(&pattern, true).unwrap_err();
            assert!(error.contains(reason), "{error:.100}");
        }
    }

    #[test]
    fn large_patterns_share_an_allowance() {
        let all: Vec<Regex> = (0..50)
            .map(|_| Regex::new("/(?:a{1000}){20}|/b", false).unwrap())
            .collect();
        let last = all.last().unwrap();
        assert!(!last.engine.is_kept());
        assert!(last.is_match("/b") && last.captures("/a").is_none());
        assert!(
            Regex::new("/api/v[0-9]+(/|$)(.*)", true)
                .unwrap()
                .engine
                .is_kept()
        );
    }
}
