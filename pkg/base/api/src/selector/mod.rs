//! Selectors by label (`app=nginx,tier in (a,b)`) and by field (`metadata.name=x`), and those of nodes in pods.

mod field;
mod label;
mod node;
mod parse;

pub use field::{FieldSelector, FieldSelectorError, field_value};
pub use label::{LabelSelector, Operator, Requirement, SelectorError};
pub use node::{NodeSelector, tolerates};
