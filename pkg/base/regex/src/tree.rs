//! The syntax tree. Flags are already applied to its nodes.

use crate::class::Class;

pub(crate) struct Tree {
    pub(crate) root: Node,
    pub(crate) classes: Vec<Class>,
    /// The names of the capturing groups, starting with group 1. Empty for a group without one.
    pub(crate) group_names: Vec<Box<str>>,
    /// The length of the program.
    pub(crate) instructions: usize,
    /// Whether the pattern has a Unicode class, or a character outside of ASCII.
    pub(crate) uses_unicode: bool,
}

pub(crate) enum Node {
    /// A code point. It may be a surrogate, which no text contains.
    Literal(u32),
    /// An index into [`Tree::classes`].
    Class(u32),
    Assertion(Assertion),
    Capture(u32, Box<Node>),
    Repeat(Repetition, Box<Node>),
    Sequence(Vec<Node>),
    /// In order of preference.
    Alternatives(Vec<Node>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assertion {
    TextStart,
    TextEnd,
    LineStart,
    LineEnd,
    WordBoundary,
    NoWordBoundary,
}

#[derive(Clone, Copy)]
pub(crate) struct Repetition {
    pub(crate) min: u32,
    pub(crate) max: Option<u32>,
    pub(crate) is_lazy: bool,
}

impl Repetition {
    /// How often the program contains the repeated node.
    pub(crate) fn copies(self) -> usize {
        self.max.unwrap_or(self.min.max(1)) as usize
    }

    /// The branch instructions around these copies.
    pub(crate) fn branches(self) -> usize {
        match self.max {
            Some(max) => (max - self.min) as usize,
            None if self.min == 0 => 2,
            None => 1,
        }
    }
}

impl Node {
    /// Whether each match begins at the start of the text.
    pub(crate) fn is_anchored(&self) -> bool {
        match self {
            Self::Assertion(assertion) => *assertion == Assertion::TextStart,
            Self::Capture(_, inner) => inner.is_anchored(),
            Self::Sequence(nodes) => nodes.first().is_some_and(Self::is_anchored),
            Self::Alternatives(nodes) => nodes.iter().all(Self::is_anchored),
            Self::Literal(_) | Self::Class(_) | Self::Repeat(..) => false,
        }
    }

    pub(crate) fn can_be_empty(&self) -> bool {
        match self {
            Self::Literal(_) | Self::Class(_) => false,
            Self::Assertion(_) => true,
            Self::Capture(_, inner) => inner.can_be_empty(),
            Self::Repeat(repetition, inner) => repetition.min == 0 || inner.can_be_empty(),
            Self::Sequence(nodes) => nodes.iter().all(Self::can_be_empty),
            Self::Alternatives(nodes) => nodes.iter().any(Self::can_be_empty),
        }
    }

    /// A text that each match contains. It may be empty.
    pub(crate) fn required_text(&self) -> String {
        let nodes = match self {
            Self::Capture(_, inner) => return inner.required_text(),
            Self::Sequence(nodes) => nodes,
            _ => return String::new(),
        };

        let mut longest = String::new();
        for run in nodes.chunk_by(|left, right| left.character().is_some() && right.character().is_some()) {
            let text = match run {
                [other] if other.character().is_none() => other.required_text(),
                literals => literals.iter().filter_map(Self::character).collect(),
            };
            if text.len() > longest.len() {
                longest = text;
            }
        }

        longest
    }

    fn character(&self) -> Option<char> {
        match self {
            Self::Literal(code) => char::from_u32(*code),
            _ => None,
        }
    }
}
