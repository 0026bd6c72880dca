//! A regular expression whose program is cached, for patterns of any number and texts of any length.

use std::ops::Range;
use std::sync::Arc;

use crate::cached::{Cached, MemoryBudget};
use crate::error::Error;
use crate::parse::{ParseOutput, parse};
use crate::program::Program;
use crate::search::{OutOfSteps, SearchMode, Steps, search};

/// The budget for all patterns of the process. A typical program takes less than a kilobyte.
static PROGRAM_BUDGET: MemoryBudget = MemoryBudget::new(16 << 20);

/// The work of compiling that takes as long as one step of a search.
const COMPILED_BYTES_PER_STEP: usize = 8;

/// A regular expression of Go's `regexp` (RE2). Matching takes linear time. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    source: Box<str>,
    program: Cached<Program>,
    compiled_bytes: usize,
}

impl Pattern {
    /// The error is Go's, such as ``error parsing regexp: missing closing ): `(a` ``.
    pub fn new(source: &str) -> Result<Self, String> {
        let (pattern, _) = Self::compile(source);
        pattern.map_err(|error| error.to_string())
    }

    /// Also returns [`Pattern::compiled_bytes`], whether or not the pattern is valid.
    pub fn compile(source: &str) -> (Result<Self, Error>, usize) {
        Self::compile_within(source, &PROGRAM_BUDGET)
    }

    pub(crate) fn compile_within(
        source: &str,
        budget: &'static MemoryBudget,
    ) -> (Result<Self, Error>, usize) {
        let ParseOutput { tree, work } = parse(source);
        let program = match tree {
            Ok(tree) => Program::compile(tree),
            Err(error) => return (Err(error.into()), work),
        };

        let bytes = program.bytes();
        let inner = Inner {
            source: source.into(),
            program: Cached::new(program, bytes, budget),
            compiled_bytes: bytes + work,
        };
        (Ok(Self(Arc::new(inner))), bytes + work)
    }

    pub fn as_str(&self) -> &str {
        &self.0.source
    }

    /// A rough measure of the memory and the time that compiling took.
    pub fn compiled_bytes(&self) -> usize {
        self.0.compiled_bytes
    }

    /// Whether any part of the text matches.
    pub fn is_match(&self, text: &str) -> bool {
        self.is_match_within(text, &mut Steps::new(usize::MAX)) == Ok(true)
    }

    /// Like [`Pattern::is_match`], with a limit on the work.
    pub fn is_match_within(&self, text: &str, steps: &mut Steps) -> Result<bool, OutOfSteps> {
        self.with_program(steps, |program, steps| {
            Ok(search(program, text, 0, SearchMode::Existence, steps)?.is_some())
        })
    }

    /// Passes successive matches to `visit` until it returns false. As in Go, an empty match directly after
    /// another match is skipped.
    pub fn find_each(
        &self,
        text: &str,
        steps: &mut Steps,
        mut visit: impl FnMut(Range<usize>) -> bool,
    ) -> Result<(), OutOfSteps> {
        self.with_program(steps, |program, steps| {
            let mut from = 0;
            let mut previous_end = None;
            while let Some(found) = search(program, text, from, SearchMode::Range, steps)? {
                let range = found.range;
                let is_skipped = previous_end == Some(range.end);
                previous_end = Some(range.end);
                if !is_skipped && !visit(range.clone()) {
                    break;
                }

                from = match text[range.end..].chars().next() {
                    _ if !range.is_empty() => range.end,
                    Some(next) => range.end + next.len_utf8(),
                    None => break,
                };
            }

            Ok(())
        })
    }

    fn with_program<R>(
        &self,
        steps: &mut Steps,
        run: impl FnOnce(&Program, &mut Steps) -> Result<R, OutOfSteps>,
    ) -> Result<R, OutOfSteps> {
        let inner = &*self.0;
        if !inner.program.is_stored() {
            steps.take(inner.compiled_bytes / COMPILED_BYTES_PER_STEP)?;
        }

        let result = inner.program.with(
            || parse(&inner.source).tree.ok().map(Program::compile),
            |program| run(program, steps),
        );
        // Recompiling cannot fail, because the source has compiled before.
        result.unwrap_or(Err(OutOfSteps))
    }
}
