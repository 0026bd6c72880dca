//! From source text to a tree in which macros are expanded.

mod lexer;
mod macros;
mod parser;
mod tree;

pub(crate) use parser::parse;
pub(crate) use tree::{ACCUMULATOR, Call, Expr, Initializer, Kind, Literal, Message, Selection};
