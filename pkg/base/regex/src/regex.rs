//! A regular expression that owns its program.

use crate::error::Error;
use crate::parse::parse;
use crate::program::Program;
use crate::search::{Match, SearchMode, Steps, search};

/// A regular expression for short texts, and for callers that limit the size of their patterns with
/// [`Regex::bytes`].
#[derive(Debug)]
pub struct Regex {
    source: Box<str>,
    program: Program,
    group_names: Box<[Box<str>]>,
}

/// The groups of a match. Group 0 is the whole match, and a group that took no part in it is empty.
#[derive(Debug)]
pub struct Captures<'a> {
    groups: Vec<&'a str>,
    names: &'a [Box<str>],
}

impl Regex {
    pub fn new(source: &str) -> Result<Self, Error> {
        let mut tree = parse(source).tree?;

        Ok(Self {
            source: source.into(),
            group_names: std::mem::take(&mut tree.group_names).into(),
            program: Program::compile(tree),
        })
    }

    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// The memory that the expression retains, in bytes.
    pub fn bytes(&self) -> usize {
        self.program.bytes() + self.source.len() + size_of_val(&*self.group_names)
    }

    /// Returns the groups of the leftmost match.
    pub fn captures<'a>(&'a self, text: &'a str) -> Option<Captures<'a>> {
        // Recording groups takes memory, and most texts do not match.
        self.search(text, SearchMode::Existence)?;
        let found = self.search(text, SearchMode::Groups)?;

        let mut slots = vec![None; 2 * (self.group_names.len() + 1)];
        slots[0] = Some(found.range.start);
        slots[1] = Some(found.range.end);
        for (slot, position) in found.saved {
            slots[slot as usize].get_or_insert(position);
        }

        let groups = slots.chunks(2).map(|ends| match ends {
            [Some(start), Some(end)] => &text[*start..*end],
            _ => "",
        });

        Some(Captures {
            groups: groups.collect(),
            names: &self.group_names,
        })
    }

    fn search(&self, text: &str, mode: SearchMode) -> Option<Match> {
        search(&self.program, text, 0, mode, &mut Steps::new(usize::MAX)).unwrap_or(None)
    }
}

impl<'a> Captures<'a> {
    pub fn groups(&self) -> &[&'a str] {
        &self.groups
    }

    /// The last group with this name.
    pub fn named(&self, name: &str) -> Option<&'a str> {
        let index = self
            .names
            .iter()
            .rposition(|known| !known.is_empty() && **known == *name)?;
        Some(self.groups[index + 1])
    }
}
