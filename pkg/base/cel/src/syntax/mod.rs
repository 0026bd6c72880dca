//! Parses source text into a syntax tree, and expands its macros.

mod lexer;
mod macros;
mod parser;
mod tree;

pub(crate) use parser::parse;
pub(crate) use tree::{ACCUMULATOR, Call, Expr, Initializer, Kind, Literal, Message, Selection};
