//! Label selectors (`app=nginx,tier in (a,b)`), field selectors (`metadata.name=x`), and the node selectors
//! of pods.

mod field;
mod label;
mod node;
mod parse;

pub use field::{FieldSelector, FieldSelectorError, field_value};
pub use label::{LabelSelector, Operator, Requirement, SelectorError};
pub use node::{NodeSelector, tolerates};
