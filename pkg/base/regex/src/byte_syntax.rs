//! Translates a pattern for the crates `regex` and `regex-automata`, with Unicode and all flags off. Their
//! automata are small for classes of bytes.

use std::fmt::Write as _;

use crate::class::Class;
use crate::error::Error;
use crate::parse::parse;
use crate::tree::{Assertion, Node, Tree};

const EMPTY_CLASS: &str = r"[^\x00-\xff]";

/// A pattern over bytes that matches the same ASCII texts as the original. Non-ASCII bytes are matched only
/// by classes such as `.`, `\W` and `[^/]`, one byte at a time.
#[derive(Debug)]
#[non_exhaustive]
pub struct ByteSyntax {
    pub text: String,
    /// Whether the original has Unicode classes or characters outside of ASCII, which are lost.
    pub is_lossy: bool,
}

struct Writer<'a> {
    tree: &'a Tree,
    keeps_groups: bool,
    text: String,
}

impl ByteSyntax {
    pub fn with_groups(source: &str) -> Result<Self, Error> {
        Self::translate(source, true)
    }

    /// Translates a pattern and makes all groups non-capturing, so that several results can be combined.
    pub fn without_groups(source: &str) -> Result<Self, Error> {
        Self::translate(source, false)
    }

    fn translate(source: &str, keeps_groups: bool) -> Result<Self, Error> {
        let tree = parse(source).tree?;

        let mut writer = Writer {
            tree: &tree,
            keeps_groups,
            text: String::new(),
        };

        writer.node(&tree.root);
        Ok(Self {
            text: writer.text,
            is_lossy: tree.uses_unicode,
        })
    }
}

impl Writer<'_> {
    fn node(&mut self, node: &Node) {
        match node {
            Node::Literal(code @ ..0x80) => {
                _ = write!(self.text, r"\x{code:02x}");
            }
            Node::Literal(_) => self.text.push_str(EMPTY_CLASS),
            Node::Class(index) => self.class(&self.tree.classes[*index as usize]),
            Node::Assertion(assertion) => self.text.push_str(match assertion {
                Assertion::TextStart => "^",
                Assertion::TextEnd => "$",
                Assertion::LineStart => "(?m:^)",
                Assertion::LineEnd => "(?m:$)",
                Assertion::WordBoundary => r"(?:\b)",
                Assertion::NoWordBoundary => r"(?:\B)",
            }),

            Node::Capture(group, inner) if self.keeps_groups => {
                match &*self.tree.group_names[*group as usize - 1] {
                    "" => self.group("(", inner),
                    name => self.group(&format!("(?P<{name}>"), inner),
                }
            }
            Node::Capture(_, inner) => self.node(inner),

            Node::Repeat(repetition, inner) => {
                self.group("(?:", inner);
                let max = repetition.max.map(|max| max.to_string()).unwrap_or_default();
                let lazy = if repetition.is_lazy { "?" } else { "" };
                _ = write!(self.text, "{{{},{max}}}{lazy}", repetition.min);
            }

            Node::Sequence(nodes) => {
                for node in nodes {
                    self.node(node);
                }
            }
            Node::Alternatives(nodes) => {
                for (index, node) in nodes.iter().enumerate() {
                    self.text.push_str(if index == 0 { "(?:" } else { "|" });
                    self.node(node);
                }
                self.text.push(')');
            }
        }
    }

    fn group(&mut self, opening: &str, inner: &Node) {
        self.text.push_str(opening);
        self.node(inner);
        self.text.push(')');
    }

    fn class(&mut self, class: &Class) {
        // U+0080 represents all non-ASCII characters.
        let members: Vec<u8> = (0..=u8::MAX)
            .filter(|byte| class.contains((*byte).min(0x80).into()))
            .collect();
        if members.is_empty() {
            self.text.push_str(EMPTY_CLASS);
            return;
        }

        self.text.push('[');
        for run in members.chunk_by(|left, right| left + 1 == *right) {
            _ = write!(self.text, r"\x{:02x}-\x{:02x}", run[0], run[run.len() - 1]);
        }
        self.text.push(']');
    }
}
