//! Evaluates the expressions of MutatingAdmissionPolicies (k8s.io/apiserver,
//! pkg/admission/plugin/policy/mutating). The API server applies the patches.

use serde_json::Value;
use svcnet_api::Fields as _;

use crate::evaluation::{Evaluator, Fault};
use crate::expression::{Compiler, Expression, Purpose};

/// The result of a mutation.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Patch {
    /// A part of the object, to merge into it by its schema.
    ApplyConfiguration(Value),
    /// The operations of a JSON patch.
    Json(Vec<Value>),
}

#[derive(Debug)]
pub(crate) enum Mutation {
    ApplyConfiguration(Expression),
    JsonPatch(Expression),
}

impl Mutation {
    pub(crate) fn compile(compiler: &Compiler, source: &Value) -> Self {
        if source["patchType"] == "JSONPatch" {
            let expression = source["jsonPatch"].text("expression");
            Self::JsonPatch(compiler.compile(expression, Purpose::JsonPatch))
        } else {
            let expression = source["applyConfiguration"].text("expression");
            Self::ApplyConfiguration(compiler.compile(expression, Purpose::ApplyConfiguration))
        }
    }

    pub(crate) fn evaluate(&self, evaluator: &Evaluator<'_>) -> Result<Patch, Fault> {
        let (Self::ApplyConfiguration(expression) | Self::JsonPatch(expression)) = self;
        let value = evaluator.evaluate(expression)?;

        let patch = match self {
            Self::ApplyConfiguration(_) => value.to_apply_configuration().map(Patch::ApplyConfiguration),
            Self::JsonPatch(_) => value.to_json_patch().map(Patch::Json),
        };
        patch.map_err(|error| Fault::Failed(error.to_string()))
    }
}
