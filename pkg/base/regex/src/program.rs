//! Compiles a tree to instructions.

use crate::class::Class;
use crate::tree::{Assertion, Node, Repetition, Tree};

#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) instructions: Vec<Instruction>,
    pub(crate) classes: Box<[Class]>,
    pub(crate) is_anchored: bool,
    /// A literal that every match contains. Texts without it are rejected without a search.
    pub(crate) required_text: String,
}

/// Unless it jumps, an instruction continues with the next one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Instruction {
    Literal(u32),
    Class(u32),
    Assertion(Assertion),
    /// Records the position. Group `n` has the slots `2n` and `2n + 1`.
    Save(u32),
    /// Continues at both targets, and prefers the first.
    Split(u32, u32),
    Jump(u32),
    Match,
}

struct Compiler {
    instructions: Vec<Instruction>,
}

impl Program {
    pub(crate) fn compile(tree: Tree) -> Self {
        let mut compiler = Compiler {
            instructions: Vec::with_capacity(tree.instructions),
        };
        compiler.node(&tree.root);
        compiler.push(Instruction::Match);

        Self {
            instructions: compiler.instructions,
            classes: tree.classes.into(),
            is_anchored: tree.root.is_anchored(),
            required_text: tree.root.required_text(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let instructions = self.instructions.capacity() * size_of::<Instruction>();
        let classes: usize = self.classes.iter().map(Class::bytes).sum();
        size_of::<Self>() + instructions + classes + self.required_text.capacity()
    }
}

impl Compiler {
    fn node(&mut self, node: &Node) {
        match node {
            Node::Literal(code) => self.push(Instruction::Literal(*code)),
            Node::Class(index) => self.push(Instruction::Class(*index)),
            Node::Assertion(assertion) => self.push(Instruction::Assertion(*assertion)),
            Node::Capture(group, inner) => {
                self.push(Instruction::Save(2 * group));
                self.node(inner);
                self.push(Instruction::Save(2 * group + 1));
            }
            Node::Repeat(repetition, inner) => self.repeat(*repetition, inner),
            Node::Sequence(nodes) => {
                for node in nodes {
                    self.node(node);
                }
            }
            Node::Alternatives(nodes) => self.alternatives(nodes),
        }
    }

    fn alternatives(&mut self, nodes: &[Node]) {
        let Some((last, others)) = nodes.split_last() else {
            return;
        };

        let mut exits = Vec::new();
        for node in others {
            let branch = self.reserve();
            self.node(node);
            exits.push(self.reserve());
            self.instructions[branch as usize] = Instruction::Split(branch + 1, self.next_index());
        }
        self.node(last);

        for exit in exits {
            self.instructions[exit as usize] = Instruction::Jump(self.next_index());
        }
    }

    /// `x{2,4}` becomes `xx(x(x)?)?`, and `x{2,}` becomes `xx+`. As in Go, `x*` becomes `(x+)?` if `x` can
    /// match the empty text: a plain loop would prefer the wrong match then.
    fn repeat(&mut self, repetition: Repetition, node: &Node) {
        if repetition.min == 0 && repetition.max.is_none() && !node.can_be_empty() {
            let head = self.reserve();
            self.node(node);
            self.push(Instruction::Jump(head));
            self.instructions[head as usize] = split(head + 1, self.next_index(), repetition);
            return;
        }

        let mut skips = Vec::new();
        let mut last_copy = self.next_index();
        for copy in 0..repetition.copies() {
            if copy >= repetition.min as usize {
                skips.push(self.reserve());
            }
            last_copy = self.next_index();
            self.node(node);
        }

        if repetition.max.is_none() {
            self.push(split(last_copy, self.next_index() + 1, repetition));
        }

        for skip in skips {
            self.instructions[skip as usize] = split(skip + 1, self.next_index(), repetition);
        }
    }

    /// Makes room for an instruction whose target is not known yet.
    fn reserve(&mut self) -> u32 {
        self.push(Instruction::Match);
        self.next_index() - 1
    }

    fn push(&mut self, instruction: Instruction) {
        self.instructions.push(instruction);
    }

    fn next_index(&self) -> u32 {
        self.instructions.len() as u32
    }
}

fn split(body: u32, exit: u32, repetition: Repetition) -> Instruction {
    if repetition.is_lazy {
        Instruction::Split(exit, body)
    } else {
        Instruction::Split(body, exit)
    }
}
