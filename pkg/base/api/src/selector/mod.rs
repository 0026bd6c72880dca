//! Field selectors (`metadata.name=x`), which depend on the kind, and the selectors of `svcnet-model`.

mod field;

pub use field::{FieldSelector, FieldSelectorError, field_value};
pub use svcnet_model::selector::{
    LabelSelector, NodeSelector, Operator, Requirement, SelectorError, tolerates,
};
