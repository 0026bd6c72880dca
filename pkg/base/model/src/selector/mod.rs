//! Label selectors (`app=nginx,tier in (a,b)`), and the node selectors of pods.

mod label;
mod node;
mod parse;

pub use label::{LabelSelector, Operator, Requirement, SelectorError};
pub use node::{NodeSelector, tolerates};
