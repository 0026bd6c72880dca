//! Patterns with look-ahead and look-behind, matched in linear time.
//!
//! Libraries that support them backtrack, and give up at a limit. A client could then choose a path that
//! evades a rule, so this module runs the automata of `regex-automata` itself:
//!
//! 1. Each look-around is removed from the pattern, and an empty group marks its position.
//! 2. One pass over the text finds all positions at which it holds: forwards for a look-behind, backwards for
//!    a look-ahead.
//! 3. A depth-first search, which visits each state at each position once, passes a marker only at these
//!    positions.

use std::ops::Range;

use anyhow::{Result, bail};
use regex_automata::PatternID;
use regex_automata::nfa::thompson::{Config, NFA, State, WhichCaptures};
use regex_automata::util::primitives::StateID;

use super::compile_nfa;

/// The maximum number of states in all automata of a pattern. A search needs one bit per state and byte.
const STATES_MAX: usize = 1000;

/// The kinds of look-around.
#[derive(Clone, Copy)]
enum Kind {
    Ahead,
    NegativeAhead,
    Behind,
    NegativeBehind,
}

impl Kind {
    const ALL: [Self; 4] = [
        Self::Ahead,
        Self::NegativeAhead,
        Self::Behind,
        Self::NegativeBehind,
    ];

    fn opening(self) -> &'static str {
        match self {
            Self::Ahead => "(?=",
            Self::NegativeAhead => "(?!",
            Self::Behind => "(?<=",
            Self::NegativeBehind => "(?<!",
        }
    }
}

#[derive(Debug)]
pub(super) struct LookAround {
    nfa: NFA,
    /// The assertions, each with the index of its marker group.
    assertions: Vec<(usize, Assertion)>,
}

#[derive(Debug)]
struct Assertion {
    /// The automaton, reversed for a look-ahead.
    nfa: NFA,
    is_negated: bool,
}

/// What the search does when it backtracks.
enum BacktrackFrame {
    Visit { state: StateID, at: usize },
    Restore { slot: usize, old: Option<usize> },
}

impl LookAround {
    /// Returns `None` for a pattern without look-around.
    pub(super) fn new(pattern: &str, case_insensitive: bool) -> Result<Option<Self>> {
        let look_arounds = find_look_arounds(pattern)?;
        if look_arounds.is_empty() {
            return Ok(None);
        }

        let case_insensitive = case_insensitive || pattern.starts_with("(?i)");
        let mut marked = String::new();
        let mut end = 0;
        let mut assertions = Vec::new();
        for (number, (kind, span)) in look_arounds.into_iter().enumerate() {
            let inner = &pattern[span.start + kind.opening().len()..span.end - 1];
            let is_ahead = matches!(kind, Kind::Ahead | Kind::NegativeAhead);
            let is_negated = matches!(kind, Kind::NegativeAhead | Kind::NegativeBehind);

            let groups = compile_nfa(inner, false, Config::new())?
                .group_info()
                .all_group_len()
                - 1;
            if groups > 0 && !is_negated {
                bail!("a group within (?=…) or (?<=…) must start with (?:");
            }

            // The groups inside a negated assertion match nothing, but are still numbered.
            marked += &format!(
                "{}(?:(?P<__{number}>){})",
                &pattern[end..span.start],
                "()".repeat(groups)
            );
            end = span.end;

            let config = Config::new()
                .reverse(is_ahead)
                .which_captures(WhichCaptures::None);
            let nfa = compile_nfa(inner, case_insensitive, config)?;
            assertions.push(Assertion { nfa, is_negated });
        }

        let nfa = compile_nfa(&(marked + &pattern[end..]), case_insensitive, Config::new())?;
        let states: usize = assertions
            .iter()
            .map(|assertion| assertion.nfa.states().len())
            .sum();
        if states + nfa.states().len() > STATES_MAX {
            bail!("it is too long for a pattern with look-around");
        }

        // A marker that is repeated zero times may have no group.
        let assertions = assertions
            .into_iter()
            .enumerate()
            .filter_map(|(number, assertion)| {
                let group = nfa
                    .group_info()
                    .to_index(PatternID::ZERO, &format!("__{number}"))?;
                Some((group, assertion))
            })
            .collect();
        Ok(Some(Self { nfa, assertions }))
    }

    pub(super) fn bytes(&self) -> usize {
        let assertions = self
            .assertions
            .iter()
            .map(|(_, assertion)| assertion.nfa.memory_usage());
        self.nfa.memory_usage() + assertions.sum::<usize>()
    }

    /// The ranges of the groups of the first match; an unused group is empty.
    pub(super) fn search(&self, text: &[u8], is_anchored: bool) -> Option<Vec<Range<usize>>> {
        let nfa = &self.nfa;
        // The positions are computed lazily, because most paths fail to match before the search reaches an
        // assertion.
        let mut positions = vec![None; self.assertions.len()];
        let mut visited = Vec::<u64>::new();
        let mut slots = vec![None; nfa.group_info().slot_len()];
        let start = if is_anchored {
            nfa.start_anchored()
        } else {
            nfa.start_unanchored()
        };

        let mut stack = vec![BacktrackFrame::Visit { state: start, at: 0 }];
        while let Some(frame) = stack.pop() {
            let (id, at) = match frame {
                BacktrackFrame::Visit { state, at } => (state, at),
                BacktrackFrame::Restore { slot, old } => {
                    slots[slot] = old;
                    continue;
                }
            };

            if !set_bit(&mut visited, at * nfa.states().len() + id.as_usize()) {
                continue;
            }

            match nfa.state(id) {
                State::Match { .. } => return Some(self.groups(&slots)),

                State::Capture {
                    next,
                    group_index,
                    slot,
                    ..
                } => {
                    let marked = self
                        .assertions
                        .iter()
                        .position(|(group, _)| *group == group_index.as_usize());
                    let holds = marked.is_none_or(|index| {
                        let (_, assertion) = &self.assertions[index];
                        positions[index].get_or_insert_with(|| assertion.positions(text))[at]
                    });

                    if holds {
                        let old = slots[slot.as_usize()].replace(at);
                        stack.push(BacktrackFrame::Restore {
                            slot: slot.as_usize(),
                            old,
                        });
                        stack.push(BacktrackFrame::Visit { state: *next, at });
                    }
                }

                state => {
                    follow_epsilon(nfa, state, text, at, |next| {
                        stack.push(BacktrackFrame::Visit { state: next, at })
                    });
                    if let Some(next) = text.get(at).and_then(|byte| consume(state, *byte)) {
                        stack.push(BacktrackFrame::Visit {
                            state: next,
                            at: at + 1,
                        });
                    }
                }
            }
        }

        None
    }

    fn groups(&self, slots: &[Option<usize>]) -> Vec<Range<usize>> {
        slots
            .chunks(2)
            .enumerate()
            .filter(|(group, _)| self.assertions.iter().all(|(marker, _)| marker != group))
            .map(|(_, ends)| match (ends[0], ends[1]) {
                (Some(start), Some(end)) => start..end,
                _ => 0..0,
            })
            .collect()
    }
}

impl Assertion {
    /// Whether the assertion holds, for each position from 0 to the length of the text.
    fn positions(&self, text: &[u8]) -> Vec<bool> {
        let nfa = &self.nfa;
        let mut holds = vec![self.is_negated; text.len() + 1];
        let mut seen_at = vec![None; nfa.states().len()];
        let mut current = Vec::new();
        let mut next_states = Vec::new();

        for count in 0..=text.len() {
            let at = if nfa.is_reverse() {
                text.len() - count
            } else {
                count
            };
            let byte = if nfa.is_reverse() {
                text[..at].last()
            } else {
                text.get(at)
            };

            current.push(nfa.start_anchored());
            while let Some(id) = current.pop() {
                if seen_at[id.as_usize()] == Some(at) {
                    continue;
                }
                seen_at[id.as_usize()] = Some(at);

                let state = nfa.state(id);
                if matches!(state, State::Match { .. }) {
                    holds[at] = !self.is_negated;
                }
                follow_epsilon(nfa, state, text, at, |next| current.push(next));
                if let Some(next) = byte.and_then(|byte| consume(state, *byte)) {
                    next_states.push(next);
                }
            }
            std::mem::swap(&mut current, &mut next_states);
        }

        holds
    }
}

/// Pushes the targets of a state's epsilon transitions, the preferred one last.
fn follow_epsilon(nfa: &NFA, state: &State, text: &[u8], at: usize, mut push: impl FnMut(StateID)) {
    match state {
        State::Union { alternates } => alternates.iter().rev().copied().for_each(push),
        State::BinaryUnion { alt1, alt2 } => [*alt2, *alt1].into_iter().for_each(push),
        State::Look { look, next } => {
            // A reversed automaton has `^` for `$`, but the text is not reversed.
            let look = if nfa.is_reverse() { look.reversed() } else { *look };
            if nfa.look_matcher().matches(look, text, at) {
                push(*next);
            }
        }
        _ => {}
    }
}

fn consume(state: &State, byte: u8) -> Option<StateID> {
    match state {
        State::ByteRange { trans } if trans.matches_byte(byte) => Some(trans.next),
        State::Sparse(transitions) => transitions.matches_byte(byte),
        State::Dense(transitions) => transitions.matches_byte(byte),
        _ => None,
    }
}

/// Sets a bit, and returns whether it is new.
fn set_bit(bits: &mut Vec<u64>, index: usize) -> bool {
    let word = index / 64;
    let mask = 1 << (index % 64);
    if bits.len() <= word {
        bits.resize(word + 1, 0);
    }

    let is_new = bits[word] & mask == 0;
    bits[word] |= mask;
    is_new
}

/// The outermost look-arounds with their parentheses. The compiler reports nested and unbalanced ones.
fn find_look_arounds(pattern: &str) -> Result<Vec<(Kind, Range<usize>)>> {
    let mut look_arounds = Vec::new();
    let mut open = Vec::new();
    let mut classes = 0;
    let mut has_flags = false;

    let mut characters = pattern.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        let rest = &pattern[at..];
        match character {
            '\\' => {
                characters.next();
            }

            '[' => {
                classes += 1;
                // The first character of a class may be a bracket.
                characters.next_if(|(_, next)| *next == '^');
                characters.next_if(|(_, next)| *next == ']');
            }

            ']' if classes > 0 => classes -= 1,

            '(' if classes == 0 => {
                let sets_flags = rest
                    .strip_prefix("(?")
                    .is_some_and(|flags| flags.starts_with(['i', 'm', 's', 'x', 'u', 'U', 'R', '-']));
                let is_outside = open.iter().all(Option::is_none);
                let is_leading_case_flag = at == 0 && rest.starts_with("(?i)");
                if sets_flags && is_outside && !is_leading_case_flag {
                    has_flags = true;
                }

                let kind = Kind::ALL
                    .into_iter()
                    .find(|kind| is_outside && rest.starts_with(kind.opening()));
                open.push(kind.map(|kind| (kind, at)));
            }

            ')' if classes == 0 => {
                if let Some(Some((kind, start))) = open.pop() {
                    look_arounds.push((kind, start..at + 1));
                }
            }

            _ => {}
        }
    }

    if has_flags && !look_arounds.is_empty() {
        bail!("with look-around, the only supported flag is (?i) at the start");
    }

    Ok(look_arounds)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::routing::regex::Regex;

    #[test]
    fn look_around_matches_as_in_pcre() {
        for (pattern, text, expected) in [
            ("/(?!admin)(.*)", "/shop/1", vec!["/shop/1", "shop/1"]),
            ("/(?!(api|ws)(/|$))(.*)", "/apis", vec!["/apis", "", "", "apis"]),
            (r"/((?:(?!\.git).)*)$", "/a/b", vec!["/a/b", "a/b"]),
            (r"/(?=v\d)(\w+)", "/v2/x", vec!["/v2", "v2"]),
            (r"/(.*)(?<=^/a)(.*)", "/aaa", vec!["/aaa", "a", "aa"]),
            (r"/[(?!]a\(?!", "/!a!", vec!["/!a!"]),
        ] {
            let groups = Regex::new(pattern, true).unwrap().captures(text);
            assert_eq!(groups.expect(pattern), expected, "{pattern} {text}");
        }

        for (pattern, text) in [
            ("/(?!admin)(.*)", "/Admin/1"),
            ("/(?!(api|ws)(/|$))(.*)", "/api"),
            (r"/((?:(?!\.git).)*)$", "/a/.git/b"),
            (r"/(.*)(?<!\.map)$", "/a.js.map"),
            (r"/(?![)\]])(.)", "/)"),
        ] {
            let groups = Regex::new(pattern, true).unwrap().captures(text);
            assert_eq!(groups, None, "{pattern} {text}");
        }

        let inner = Regex::new("(?i)(?<!x)a(?=b)", false).unwrap();
        assert!(inner.is_match("xab Ab"));
        assert!(!inner.is_match("Xab a"));

        for unsupported in ["(?!a(?!b))", "(?=(a))", "a(?i)(?!b)", "(?!a", "(?!a{2000})"] {
            assert!(Regex::new(unsupported, false).is_err(), "{unsupported}");
        }
    }

    #[test]
    fn patterns_that_make_others_backtrack_are_decided() {
        let regex = Regex::new("/(?:(?!.*x)a*)*b", false).unwrap();
        let path = format!("/{}", "a".repeat(8000));
        assert!(regex.captures(&path).is_none());
        assert!(regex.captures(&(path + "b")).is_some());
    }

    fn is_match(pattern: &str, text: &str) -> bool {
        Regex::new(pattern, false).unwrap().is_match(text)
    }

    proptest! {
        #[test]
        fn an_assertion_holds_where_the_plain_pattern_matches(
            inner in r"([ab.][*+?]?|\$|\^|\||\\b|\(\?:a\|bb\)){1,5}",
            text in "[ab/]{0,6}",
        ) {
            let negative_ahead = is_match(&format!("^.(?!{inner})"), &text);
            let plain_ahead = is_match(&format!("^.(?:{inner})"), &text);
            prop_assert_eq!(negative_ahead, !text.is_empty() && !plain_ahead);

            let behind = is_match(&format!("(?<={inner}).$"), &text);
            let plain_behind = is_match(&format!("(?:{inner}).$"), &text);
            prop_assert_eq!(behind, plain_behind);
        }
    }
}
