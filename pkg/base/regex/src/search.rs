//! A Pike VM: it advances all threads of a program together, one character at a time.
//!
//! Threads are ordered by preference. Of those that reach an instruction at the same position, only the first
//! continues, so a search takes at most one step for each instruction and character.

use std::ops::Range;

use crate::program::{Instruction, Program};
use crate::tree::Assertion;

/// The bytes that a substring search or a memory fill processes in one step. Both are vectorized.
const BYTES_PER_STEP: usize = 16;

/// Counts the work of searches. A step takes a few nanoseconds.
#[derive(Debug, Clone)]
pub struct Steps {
    taken: usize,
    limit: usize,
}

/// A search has exceeded its [`Steps`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutOfSteps;

/// The level of detail that a search must produce.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchMode {
    /// Any match.
    Existence,
    /// The leftmost match that the pattern prefers.
    Range,
    /// That match with its groups. The memory for this grows with the text.
    Groups,
}

pub(crate) struct Match {
    pub(crate) range: Range<usize>,
    /// The slots and positions that the match has recorded, the latest first.
    pub(crate) saved: Vec<(u32, usize)>,
}

#[derive(Clone, Copy)]
struct Thread {
    instruction: u32,
    /// The latest entry of [`Search::saves`] that belongs to the thread.
    save: Option<u32>,
    start: usize,
}

/// A recorded capture position. The records form linked lists, which threads share with their ancestors.
struct Save {
    slot: u32,
    position: usize,
    previous: Option<u32>,
}

struct Search<'a> {
    program: &'a Program,
    text: &'a str,
    mode: SearchMode,
    /// For each instruction, the position at which a thread last reached it, plus one.
    visited: Vec<usize>,
    /// The threads that wait for the next character, or have matched.
    next_threads: Vec<Thread>,
    /// The branches that [`Search::add_thread`] has yet to take.
    branches: Vec<Thread>,
    saves: Vec<Save>,
    steps: usize,
}

impl Steps {
    pub fn new(limit: usize) -> Self {
        Self { taken: 0, limit }
    }

    /// The number of steps taken. After [`OutOfSteps`], it exceeds the limit.
    pub fn taken(&self) -> usize {
        self.taken
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<(), OutOfSteps> {
        self.taken = self.taken.saturating_add(count);
        if self.taken > self.limit {
            return Err(OutOfSteps);
        }
        Ok(())
    }
}

/// Finds a match that starts at `from` or later. Assertions see the whole text.
pub(crate) fn search(
    program: &Program,
    text: &str,
    from: usize,
    mode: SearchMode,
    steps: &mut Steps,
) -> Result<Option<Match>, OutOfSteps> {
    if !text[from..].contains(&program.required_text) {
        steps.take((text.len() - from) / BYTES_PER_STEP)?;
        return Ok(None);
    }

    steps.take(program.instructions.len() / BYTES_PER_STEP)?;
    let mut search = Search {
        program,
        text,
        mode,
        visited: vec![0; program.instructions.len()],
        next_threads: Vec::new(),
        branches: Vec::new(),
        saves: Vec::new(),
        steps: 0,
    };

    let best = search.run(from, steps)?;
    Ok(best.map(|(thread, end)| search.to_match(thread, end)))
}

impl Search<'_> {
    /// Returns the thread that has matched, and its position.
    fn run(&mut self, mut position: usize, steps: &mut Steps) -> Result<Option<(Thread, usize)>, OutOfSteps> {
        let mut best = None;
        let mut current = Vec::new();
        loop {
            if best.is_none() && (position == 0 || !self.program.is_anchored) {
                let thread = Thread {
                    instruction: 0,
                    save: None,
                    start: position,
                };
                self.add_thread(thread, position);
            }
            std::mem::swap(&mut current, &mut self.next_threads);
            self.next_threads.clear();

            let character = self.text[position..].chars().next();
            if let Some(thread) = self.advance(&current, character, position) {
                best = Some((thread, position));
            }
            steps.take(std::mem::take(&mut self.steps))?;

            let is_finished = self.next_threads.is_empty() && (best.is_some() || self.program.is_anchored);
            let can_stop_early = best.is_some() && self.mode == SearchMode::Existence;

            match character {
                Some(character) if !is_finished && !can_stop_early => position += character.len_utf8(),
                _ => return Ok(best),
            }
        }
    }

    /// Passes a character to the threads. Returns the first that has matched, and drops those after it.
    fn advance(&mut self, threads: &[Thread], character: Option<char>, position: usize) -> Option<Thread> {
        let after = position + character.map_or(0, char::len_utf8);
        for thread in threads {
            let accepts = match (self.program.instructions[thread.instruction as usize], character) {
                (Instruction::Match, _) => return Some(*thread),
                (Instruction::Literal(code), Some(character)) => code == u32::from(character),
                (Instruction::Class(index), Some(character)) => {
                    let class = &self.program.classes[index as usize];
                    self.steps += class.lookups(character);
                    class.contains(character)
                }
                _ => false,
            };

            if accepts {
                let next = Thread {
                    instruction: thread.instruction + 1,
                    ..*thread
                };
                self.add_thread(next, after);
            }
        }

        None
    }

    /// Runs a thread and its branches until they need a character.
    fn add_thread(&mut self, mut thread: Thread, position: usize) {
        loop {
            self.steps += 1;
            thread = match self.execute(thread, position).or_else(|| self.branches.pop()) {
                Some(next) => next,
                None => return,
            };
        }
    }

    /// Executes one instruction. Returns the thread if it can continue at this position.
    fn execute(&mut self, mut thread: Thread, position: usize) -> Option<Thread> {
        let index = thread.instruction as usize;
        if self.visited[index] == position + 1 {
            return None;
        }
        self.visited[index] = position + 1;

        match self.program.instructions[index] {
            Instruction::Literal(_) | Instruction::Class(_) | Instruction::Match => {
                self.next_threads.push(thread);
                return None;
            }
            Instruction::Assertion(assertion)
                if !assertion_holds(assertion, self.text.as_bytes(), position) =>
            {
                return None;
            }
            Instruction::Save(slot) if self.mode == SearchMode::Groups => {
                let previous = thread.save.replace(self.saves.len() as u32);
                self.saves.push(Save {
                    slot,
                    position,
                    previous,
                });
                thread.instruction += 1;
            }

            Instruction::Assertion(_) | Instruction::Save(_) => thread.instruction += 1,
            Instruction::Split(preferred, instruction) => {
                self.branches.push(Thread {
                    instruction,
                    ..thread
                });
                thread.instruction = preferred;
            }
            Instruction::Jump(target) => thread.instruction = target,
        }

        Some(thread)
    }

    fn to_match(&self, thread: Thread, end: usize) -> Match {
        let mut saved = Vec::new();
        let mut next = thread.save;
        while let Some(index) = next {
            let save = &self.saves[index as usize];
            saved.push((save.slot, save.position));
            next = save.previous;
        }

        Match {
            range: thread.start..end,
            saved,
        }
    }
}

fn assertion_holds(assertion: Assertion, text: &[u8], position: usize) -> bool {
    let before = text[..position].last();
    let after = text.get(position);
    match assertion {
        Assertion::TextStart => before.is_none(),
        Assertion::TextEnd => after.is_none(),
        Assertion::LineStart => matches!(before, None | Some(b'\n')),
        Assertion::LineEnd => matches!(after, None | Some(b'\n')),
        Assertion::WordBoundary => is_word(before) != is_word(after),
        Assertion::NoWordBoundary => is_word(before) == is_word(after),
    }
}

fn is_word(byte: Option<&u8>) -> bool {
    byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}
