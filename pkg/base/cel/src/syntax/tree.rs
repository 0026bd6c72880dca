//! The syntax tree. The checker resolves its names in place.

use std::sync::Arc;

use svcnet_regex::Pattern;

use crate::error::Issue;
use crate::functions::{Declaration, Overload};
use crate::types::Type;

/// The variable in which a loop collects its result. It is not a valid identifier, so it cannot collide.
pub(crate) const ACCUMULATOR: &str = "@result";
/// The maximum height of a tree, as in cel-go. Every pass over the tree recurses this deep.
pub(super) const HEIGHT_MAX: u8 = 250;

#[derive(Debug)]
pub(crate) struct Expr {
    pub(crate) kind: Kind,
    pub(crate) operands: Vec<Expr>,
    /// The byte of the source that errors point to.
    pub(crate) offset: u32,
    height: u8,
    /// A literal, or a list, map or conversion of constants. cel-go builds these in advance, so they have no
    /// cost at run time. Set by the checker.
    pub(crate) is_constant: bool,
    /// Set by the checker.
    pub(crate) ty: Type,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Literal(Literal),
    /// Before checking: a variable, a type, or the first part of a qualified name.
    Name(Box<str>),
    Variable(Box<str>),
    /// A variable of a macro, by its position among those in scope, outermost first.
    Local(usize),
    Select(Box<str>, Selection),
    /// A call before checking. With `is_member`, the first operand is the receiver.
    Apply {
        name: Box<str>,
        is_member: bool,
    },
    Call(Box<Call>),
    /// `&&` or `||` of any number of operands. An operand with the `short_circuit` value determines the
    /// result: it is true for `||`.
    Logical {
        short_circuit: bool,
    },
    /// A list literal. Each flag is whether the item is marked with `?`.
    List(Box<[bool]>),
    /// A map literal, whose operands alternate between keys and values. Each flag is whether the entry is
    /// marked with `?`.
    Map(Box<[bool]>),
    /// `Name{field: value}`. The operands are the values of the fields.
    Message(Box<Message>),
    /// A comprehension with its one or two variables. The operands are the range, the initial accumulator,
    /// the condition, the step and the result.
    Loop(Box<[Box<str>]>),
    /// Evaluates the second operand, with a variable for the first.
    Bind(Box<str>),
    /// `optMap`, or `optFlatMap` with `is_flat`.
    MapOptional {
        name: Box<str>,
        is_flat: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
    Type(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Selection {
    /// `a.b`
    Required,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Presence,
}

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) type_name: Arc<str>,
    pub(crate) fields: Vec<Initializer>,
}

#[derive(Debug)]
pub(crate) struct Initializer {
    pub(crate) name: Arc<str>,
    /// Whether the field is marked with `?`.
    pub(crate) is_optional: bool,
    /// The byte of the colon, which errors point to.
    pub(crate) offset: u32,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) declaration: &'static Declaration,
    pub(crate) is_member: bool,
    /// Whether the call is the step of a macro, which extends a list or map.
    pub(crate) updates_accumulator: bool,
    /// Whether the call converts a constant, which has no run-time cost.
    pub(crate) is_free: bool,
    /// The checked type of the result.
    pub(crate) result: Type,
    /// The overloads that match the types of the operands.
    pub(crate) overloads: Vec<Overload>,
    /// The compiled regular expression, if it is a literal.
    pub(crate) pattern: Option<Pattern>,
}

impl Expr {
    pub(super) fn leaf(kind: Kind, offset: u32) -> Self {
        Self {
            kind,
            operands: Vec::new(),
            offset,
            height: 0,
            is_constant: false,
            ty: Type::Error,
        }
    }

    pub(super) fn new(kind: Kind, offset: u32, operands: Vec<Self>) -> Result<Self, Issue> {
        let mut expr = Self::leaf(kind, offset);
        for operand in &operands {
            expr.height = expr.height.max(operand.height + 1);
        }

        if expr.height > HEIGHT_MAX {
            return Err(Issue {
                offset,
                message: "max recursion depth exceeded".into(),
            });
        }

        expr.operands = operands;
        Ok(expr)
    }

    pub(super) fn apply(function: &str, offset: u32, operands: Vec<Self>) -> Result<Self, Issue> {
        Self::new(
            Kind::Apply {
                name: function.into(),
                is_member: false,
            },
            offset,
            operands,
        )
    }

    pub(crate) fn string(&self) -> Option<&str> {
        match &self.kind {
            Kind::Literal(Literal::String(text)) => Some(text),
            _ => None,
        }
    }
}
