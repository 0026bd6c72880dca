//! The structural schemas of CustomResourceDefinitions: validation of a schema, and pruning, defaulting and
//! validation of custom resources. Results and messages are those of k8s.io/apiextensions-apiserver. No I/O,
//! no clock.
//!
//! `svcnet-crd` uses this crate for custom resources, and `svcnet-api` for the kinds of the Gateway API.

mod check;
mod correlation;
mod defaulting;
mod embedded;
mod formats;
mod host;
mod limits;
mod lists;
mod node;
mod numbers;
mod pruning;
mod report;
mod rules;
mod shape;
mod values;

use std::sync::Arc;

use anyhow::{anyhow, ensure};
use serde_json::Value;
use svcnet_model::{FieldError, FieldPath};

pub use check::check;
pub use defaulting::DefaultsTooLarge;
pub use embedded::kind_problem;
pub use formats::is_validated_format;
pub use host::{Host, STANDALONE};
pub use limits::{ERRORS_MAX, RegexBudget};
pub use node::{Node, Type};
pub use report::{go_float, go_json};

use report::{Location, Report};
use shape::Shape;

/// A compiled schema, without descriptions. Equal subtrees are stored once. Patterns and rules are compiled
/// on first use.
pub struct Schema {
    root: Arc<Shape>,
}

/// The part of an object that a request writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Object,
    /// The `status` subresource.
    Status,
}

impl std::fmt::Debug for Schema {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Schema").finish_non_exhaustive()
    }
}

impl Schema {
    /// Compiles a schema that has passed [`check`].
    pub fn compile(open_api_v3: &Value, host: &'static dyn Host) -> anyhow::Result<Self> {
        ensure!(open_api_v3.is_object(), "the schema is not an object");
        limits::check_size(open_api_v3).map_err(|error| anyhow!("{error}"))?;

        Ok(Self {
            root: shape::build(open_api_v3, host),
        })
    }

    /// Removes unknown fields, and nulls that are neither allowed nor replaced by a default. Returns the
    /// paths of the unknown fields. The root's `apiVersion`, `kind` and `metadata` are not changed.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        pruning::prune(&self.root, object)
    }

    /// Fills in defaults. It stops once they exceed the size of any object that can be stored.
    pub fn default(&self, object: &mut Value) -> Result<(), DefaultsTooLarge> {
        defaulting::apply(&self.root, object)
    }

    /// Validates a defaulted object, except for the generic rules of its metadata. On update,
    /// values that have not changed may remain invalid (validation ratcheting). Returns the errors, and the
    /// warnings about unchanged values that violate a rule.
    pub fn validate(&self, new: &Value, old: Option<&Value>, part: Part) -> (Vec<FieldError>, Vec<String>) {
        let root = &*self.root;
        let mut report = Report::default();
        match (part, root.property("status"), new.get("status")) {
            (Part::Object, ..) => values::validate(root, new, old, values::Subject::Object, &mut report),
            (Part::Status, Some(shape), Some(status)) => {
                let old = old.and_then(|old| old.get("status"));
                values::validate(shape, status, old, values::Subject::Status, &mut report);
            }
            (Part::Status, ..) => {}
        }

        let depth = match part {
            Part::Object => embedded::Depth::Contents,
            Part::Status => embedded::Depth::Types,
        };
        embedded::validate_children(root, new, &Location::Root, depth, &mut report);

        // An object that already has duplicates may keep them, and add more.
        let duplicates = lists::validate(root, new);
        if !duplicates.is_empty() && old.is_none_or(|old| lists::validate(root, old).is_empty()) {
            report.extend(duplicates);
        }

        let mut warnings = Vec::new();
        if root.has_rules && report.blocks_rules() {
            let detail = "some validation rules were not checked because the object was invalid; correct the \
                          existing errors to complete validation";
            report.push(FieldError::invalid(FieldPath::new("<nil>"), Value::Null, detail));
        } else if root.has_rules {
            warnings = rules::validate_object(root, new, old, &mut report);
        }

        (report.into_errors(), warnings)
    }

    pub fn root(&self) -> Node<'_> {
        Node::new(&self.root)
    }
}
