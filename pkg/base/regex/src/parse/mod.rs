//! Parses Go's syntax, with Go's error messages.

mod characters;

use std::fmt;

use crate::class::{Class, ClassBuilder};
use crate::tree::{Assertion, Node, Repetition, Tree};

/// The maximum repetition count. As in Go, it also limits the product of nested counts.
const REPEAT_MAX: usize = 1000;
/// The maximum nesting of groups, because parsing and compiling are recursive.
const GROUP_DEPTH_MAX: usize = 100;
/// The maximum height of the tree, counting groups and repetitions.
const HEIGHT_MAX: usize = 2 * GROUP_DEPTH_MAX + 1;
const SOURCE_BYTES_MAX: usize = 128 << 10;
const INSTRUCTIONS_MAX: usize = 400_000;
/// The work for each byte of a pattern, in the unit of [`ParseOutput::work`].
const WORK_PER_BYTE: usize = 64;
/// The work limit. Only case folding can exceed it, because it visits each character of a range.
const WORK_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(crate) struct SyntaxError<'s> {
    message: &'static str,
    /// The part of the pattern that the message quotes.
    text: &'s str,
}

/// A recursive descent parser. `rest` is the unparsed part of `source`.
struct Parser<'s> {
    source: &'s str,
    rest: &'s str,
    flags: Flags,
    classes: Vec<Class>,
    group_names: Vec<Box<str>>,
    uses_unicode: bool,
    work: usize,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_newline: bool,
    swaps_greed: bool,
}

/// A node, with the size metrics that the limits apply to.
struct Fragment {
    node: Node,
    instructions: usize,
    /// The largest product of nested counts in it.
    repeats: usize,
    height: usize,
}

pub(crate) struct ParseOutput<'s> {
    pub(crate) tree: Result<Tree, SyntaxError<'s>>,
    /// The work that parsing took, even for an invalid pattern. Its unit is the time to allocate one byte.
    pub(crate) work: usize,
}

pub(crate) fn parse(source: &str) -> ParseOutput<'_> {
    if source.len() > SOURCE_BYTES_MAX {
        return ParseOutput {
            tree: syntax_error("expression too large", source),
            work: source.len(),
        };
    }

    let mut parser = Parser {
        source,
        rest: source,
        flags: Flags::default(),
        classes: Vec::new(),
        group_names: Vec::new(),
        uses_unicode: false,
        work: source.len() * WORK_PER_BYTE,
    };

    let root = parser.pattern();
    let tree = root.map(|root| Tree {
        root: root.node,
        classes: parser.classes,
        group_names: parser.group_names,
        instructions: root.instructions + 1,
        uses_unicode: parser.uses_unicode,
    });

    ParseOutput {
        tree,
        work: parser.work,
    }
}

fn syntax_error<'s, T>(message: &'static str, text: &'s str) -> Result<T, SyntaxError<'s>> {
    Err(SyntaxError { message, text })
}

impl fmt::Display for SyntaxError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error parsing regexp: {}: `{}`", self.message, self.text)
    }
}

impl<'s> Parser<'s> {
    fn pattern(&mut self) -> Result<Fragment, SyntaxError<'s>> {
        let root = self.alternatives(0)?;
        if !self.rest.is_empty() {
            return syntax_error("unexpected )", self.source);
        }
        if root.instructions > INSTRUCTIONS_MAX {
            return syntax_error("expression too large", self.source);
        }

        Ok(root)
    }

    /// Parses alternatives, up to a closing parenthesis or the end of the pattern.
    fn alternatives(&mut self, depth: usize) -> Result<Fragment, SyntaxError<'s>> {
        if depth > GROUP_DEPTH_MAX {
            return syntax_error("expression nests too deeply", self.source);
        }

        let mut branches = vec![self.sequence(depth)?];
        while self.accept("|") {
            branches.push(self.sequence(depth)?);
        }

        // Each branch but the last has a split before it, and a jump after it.
        let jumps = 2 * (branches.len() - 1);
        let mut fragment = Fragment::join(branches, Node::Alternatives);
        fragment.instructions += jumps;
        Ok(fragment)
    }

    fn sequence(&mut self, depth: usize) -> Result<Fragment, SyntaxError<'s>> {
        let mut fragments = Vec::new();
        let mut previous_operator = None;
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let start = self.rest;
            let Some(repetition) = self.repetition()? else {
                previous_operator = None;
                self.atom(&mut fragments, depth)?;
                continue;
            };

            if let Some(previous) = previous_operator {
                return syntax_error(
                    "invalid nested repetition operator",
                    self.consumed_since(previous),
                );
            }
            previous_operator = Some(start);

            let Some(operand) = fragments.pop() else {
                return syntax_error(
                    "missing argument to repetition operator",
                    self.consumed_since(start),
                );
            };

            let repeated = operand.repeat(repetition);
            if repeated.repeats > REPEAT_MAX {
                return syntax_error("invalid repeat count", self.consumed_since(start));
            }
            if repeated.height > HEIGHT_MAX {
                return syntax_error("expression nests too deeply", self.source);
            }

            fragments.push(repeated);
        }

        Ok(Fragment::join(fragments, Node::Sequence))
    }

    /// Reads a repetition operator, if one follows.
    fn repetition(&mut self) -> Result<Option<Repetition>, SyntaxError<'s>> {
        let start = self.rest;
        let (min, max) = if self.accept("*") {
            (0, None)
        } else if self.accept("+") {
            (1, None)
        } else if self.accept("?") {
            (0, Some(1))
        } else if let Some((min, max, rest)) = parse_counts(start) {
            self.rest = rest;
            (min, max)
        } else {
            return Ok(None);
        };

        let largest = max.unwrap_or(min);
        if min > largest || largest as usize > REPEAT_MAX {
            return syntax_error("invalid repeat count", self.consumed_since(start));
        }

        let is_lazy = self.accept("?") != self.flags.swaps_greed;
        Ok(Some(Repetition { min, max, is_lazy }))
    }

    /// Adds one fragment, none for flags, or several for quoted text.
    fn atom(&mut self, fragments: &mut Vec<Fragment>, depth: usize) -> Result<(), SyntaxError<'s>> {
        if self.rest.starts_with('(') {
            if let Some(group) = self.group(depth)? {
                fragments.push(group);
            }
        } else if self.accept(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            for character in quoted.chars() {
                let node = self.literal(character.into())?;
                fragments.push(Fragment::leaf(node));
            }
        } else if let Some(assertion) = self.assertion() {
            fragments.push(Fragment::leaf(Node::Assertion(assertion)));
        } else {
            let node = self.character_or_class()?;
            fragments.push(Fragment::leaf(node));
        }

        Ok(())
    }

    fn assertion(&mut self) -> Option<Assertion> {
        let is_multi_line = self.flags.is_multi_line;
        let (length, assertion) = match self.rest.as_bytes() {
            [b'^', ..] if is_multi_line => (1, Assertion::LineStart),
            [b'$', ..] if is_multi_line => (1, Assertion::LineEnd),
            [b'^', ..] => (1, Assertion::TextStart),
            [b'$', ..] => (1, Assertion::TextEnd),
            [b'\\', b'A', ..] => (2, Assertion::TextStart),
            [b'\\', b'z', ..] => (2, Assertion::TextEnd),
            [b'\\', b'b', ..] => (2, Assertion::WordBoundary),
            [b'\\', b'B', ..] => (2, Assertion::NoWordBoundary),
            _ => return None,
        };

        self.rest = &self.rest[length..];
        Some(assertion)
    }

    /// Parses a group. Returns `None` for `(?flags)`, which applies to the rest of the enclosing group.
    fn group(&mut self, depth: usize) -> Result<Option<Fragment>, SyntaxError<'s>> {
        let start = self.rest;
        let outer_flags = self.flags;
        let is_truncated = matches!(start, "(?P<" | "(?<");

        let name = if !is_truncated && (self.accept("(?P<") || self.accept("(?<")) {
            Some(self.group_name(start)?)
        } else if self.accept("(?") {
            self.read_flags(start)?;
            if self.consumed_since(start).ends_with(')') {
                return Ok(None);
            }
            None
        } else {
            self.next();
            Some("")
        };

        if let Some(name) = name {
            self.group_names.push(name.into());
        }
        let number = self.group_names.len() as u32;

        let mut fragment = self.alternatives(depth + 1)?;
        if !self.accept(")") {
            return syntax_error("missing closing )", self.source);
        }
        self.flags = outer_flags;

        fragment.height += 1;
        if name.is_some() {
            fragment.node = Node::Capture(number, Box::new(fragment.node));
            fragment.instructions += 2;
        }
        Ok(Some(fragment))
    }

    fn group_name(&mut self, start: &'s str) -> Result<&'s str, SyntaxError<'s>> {
        let Some((name, rest)) = self.rest.split_once('>') else {
            return syntax_error("invalid named capture", start);
        };
        self.rest = rest;

        let is_word = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if name.is_empty() || !is_word {
            return syntax_error("invalid named capture", self.consumed_since(start));
        }

        Ok(name)
    }

    /// Reads up to and including `:` or `)`.
    fn read_flags(&mut self, start: &'s str) -> Result<(), SyntaxError<'s>> {
        let mut value = true;
        loop {
            let follows_minus = self.consumed_since(start).ends_with('-');
            match self.next() {
                Some('i') => self.flags.ignores_case = value,
                Some('m') => self.flags.is_multi_line = value,
                Some('s') => self.flags.dot_matches_newline = value,
                Some('U') => self.flags.swaps_greed = value,
                Some('-') if value => value = false,
                Some(':' | ')') if !follows_minus => return Ok(()),
                _ => return syntax_error("invalid or unsupported Perl syntax", self.consumed_since(start)),
            }
        }
    }

    fn check_work(&self, class: &ClassBuilder) -> Result<(), SyntaxError<'s>> {
        if self.work + class.folded_count > WORK_MAX {
            return syntax_error("expression too large", self.source);
        }
        Ok(())
    }

    fn add_class(&mut self, builder: ClassBuilder, is_negated: bool) -> Result<Node, SyntaxError<'s>> {
        self.check_work(&builder)?;
        self.work += builder.folded_count;
        self.classes.push(builder.build(is_negated));
        Ok(Node::Class(self.classes.len() as u32 - 1))
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    /// The text that was consumed since `rest` was `start`.
    fn consumed_since(&self, start: &'s str) -> &'s str {
        &start[..start.len() - self.rest.len()]
    }
}

impl Fragment {
    fn leaf(node: Node) -> Self {
        Self {
            node,
            instructions: 1,
            repeats: 1,
            height: 0,
        }
    }

    fn join(mut fragments: Vec<Self>, node: fn(Vec<Node>) -> Node) -> Self {
        if fragments.len() == 1 {
            return fragments.remove(0);
        }

        Self {
            // An empty sequence counts too, so that the size limits the time to compile its repetitions.
            instructions: fragments
                .iter()
                .map(|fragment| fragment.instructions)
                .sum::<usize>()
                .max(1),
            repeats: fragments
                .iter()
                .map(|fragment| fragment.repeats)
                .max()
                .unwrap_or(1),
            height: fragments
                .iter()
                .map(|fragment| fragment.height)
                .max()
                .unwrap_or(0),
            node: node(fragments.into_iter().map(|fragment| fragment.node).collect()),
        }
    }

    fn repeat(self, repetition: Repetition) -> Self {
        let instructions = self.instructions.saturating_mul(repetition.copies()) + repetition.branches();
        Self {
            instructions: instructions.clamp(1, INSTRUCTIONS_MAX + 1),
            repeats: (self.repeats * repetition.copies()).max(1),
            height: self.height + 1,
            node: Node::Repeat(repetition, Box::new(self.node)),
        }
    }
}

/// Parses `{n}`, `{n,}` or `{n,m}`, and returns the text after it. Other braces are literals.
fn parse_counts(text: &str) -> Option<(u32, Option<u32>, &str)> {
    let (min, rest) = parse_number(text.strip_prefix('{')?)?;
    if let Some(rest) = rest.strip_prefix('}') {
        return Some((min, Some(min), rest));
    }
    if let Some(rest) = rest.strip_prefix(",}") {
        return Some((min, None, rest));
    }

    let (max, rest) = parse_number(rest.strip_prefix(',')?)?;
    Some((min, Some(max), rest.strip_prefix('}')?))
}

fn parse_number(text: &str) -> Option<(u32, &str)> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    match digits.as_bytes() {
        [] | [b'0', _, ..] => None,
        _ => Some((digits.parse().unwrap_or(u32::MAX), rest)),
    }
}
