//! Regular expressions with the syntax and semantics of Go's `regexp` (RE2), for patterns that users wrote
//! for Kubernetes or CoreDNS.
//!
//! # Why not a library
//!
//! The crate `regex` compiles a class to an automaton over the bytes of UTF-8, once for each repetition, so
//! that `\pL{1,200}` takes 10 MB. It also keeps a cache for each pattern and thread. As in Go, a program here
//! has one instruction for a class, and runs on characters. A search keeps no memory after it returns.
//!
//! # Design
//!
//! `parse` builds a tree, `program` compiles it, and `search` runs a Pike VM, in linear time. [`Regex`] owns
//! its program. [`Pattern`] keeps it only within a memory budget of the process.

mod byte_syntax;
mod cached;
mod class;
mod error;
mod parse;
mod pattern;
mod program;
mod regex;
mod search;
#[cfg(test)]
mod tests;
mod tree;

pub use byte_syntax::ByteSyntax;
pub use error::Error;
pub use pattern::Pattern;
pub use regex::{Captures, Regex};
pub use search::{OutOfSteps, Steps};
