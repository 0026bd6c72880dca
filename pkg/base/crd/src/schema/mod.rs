//! The schemas of custom resources: those of `svcnet-schema`, with the metadata and time zones of
//! `svcnet-api`.

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod host;
#[cfg(test)]
mod tests;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath};
use svcnet_schema::RegexBudget;
pub use svcnet_schema::{DefaultsTooLarge, Node, Part};

pub(crate) use host::HOST;

/// A compiled schema. Patterns and rules are compiled on first use.
#[derive(Debug)]
pub struct Schema(svcnet_schema::Schema);

impl Schema {
    /// Compiles a schema that has passed [`check`].
    pub fn new(open_api_v3: &Value) -> anyhow::Result<Self> {
        svcnet_schema::Schema::compile(open_api_v3, HOST).map(Self)
    }

    /// Removes unknown fields, and nulls that are neither allowed nor replaced by a default. Returns the
    /// paths of the unknown fields. The root's `apiVersion`, `kind` and `metadata` are not changed.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        self.0.prune(object)
    }

    /// Fills in defaults. It stops once they exceed the size of any object that can be stored.
    pub fn default(&self, object: &mut Value) {
        _ = self.try_default(object);
    }

    /// Like [`Schema::default`], but returns an error if the defaults exceed the size limit.
    pub fn try_default(&self, object: &mut Value) -> Result<(), DefaultsTooLarge> {
        self.0.default(object)
    }

    /// Validates a defaulted object, except for the generic rules of its metadata. On update,
    /// values that have not changed may remain invalid (validation ratcheting).
    pub fn validate(&self, new: &Value, old: Option<&Value>, part: Part) -> Vec<FieldError> {
        let (errors, _) = self.validate_with_warnings(new, old, part);
        errors
    }

    /// Like [`Schema::validate`], and also returns the warnings about unchanged values that violate a rule.
    pub fn validate_with_warnings(
        &self,
        new: &Value,
        old: Option<&Value>,
        part: Part,
    ) -> (Vec<FieldError>, Vec<String>) {
        self.0.validate(new, old, part)
    }

    pub fn root(&self) -> Node<'_> {
        self.0.root()
    }
}

/// Validates one schema. `path` ends with `openAPIV3Schema`, and `old` is the stored schema
/// of the same version: an unchanged schema is exempt from the cost limit per rule.
pub fn check(
    open_api_v3: &Value,
    old: Option<&Value>,
    path: &FieldPath,
    has_status: bool,
) -> Vec<FieldError> {
    svcnet_schema::check(open_api_v3, old, path, has_status, &RegexBudget::default(), HOST)
}
