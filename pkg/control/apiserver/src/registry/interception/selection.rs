//! Which bindings and parameter objects of a policy apply to a request.

use serde_json::Value;
use svcnet_admission::{Binding, ParamRef, Policy};
use svcnet_api::Kind;

use super::context::Context;
use crate::object;

/// A policy whose constraints match the request.
pub(super) struct Selection<'a> {
    context: &'a Context<'a>,
    old: Option<&'a Value>,
    new: Option<&'a Value>,
    param_kind: Option<&'static Kind>,
    /// The version in which the rules match.
    pub(super) version: &'static Kind,
}

impl<'a> Selection<'a> {
    /// `None` if the policy does not match. Fails if it is misconfigured.
    pub(super) fn of(
        context: &'a Context<'a>,
        policy: &Policy,
        old: Option<&'a Value>,
        new: Option<&'a Value>,
    ) -> Result<Option<Self>, String> {
        let matched = context.matches(&policy.criteria, old, new);
        let Some(version) = matched.map_err(|error| error.message)? else {
            return Ok(None);
        };

        let param_kind = policy.param_kind.as_ref();
        let param_kind = param_kind.map(|(api_version, kind)| resolve(context, api_version, kind));
        Ok(Some(Self {
            context,
            old,
            new,
            param_kind: param_kind.transpose()?,
            version,
        }))
    }

    /// The value of `params` for each evaluation of a binding: none if the binding does not match, and null if
    /// it has no parameters. Fails if it is misconfigured.
    pub(super) async fn params(&self, binding: &Binding) -> Result<Vec<Value>, String> {
        let matched = self.context.matches(&binding.criteria, self.old, self.new);
        if matched.map_err(|error| error.message)?.is_none() {
            return Ok(Vec::new());
        }
        match (self.param_kind, &binding.params) {
            (Some(kind), Some(reference)) => params(self.context, kind, reference).await,
            _ => Ok(vec![Value::Null]),
        }
    }
}

fn resolve(context: &Context<'_>, api_version: &str, kind: &str) -> Result<&'static Kind, String> {
    context
        .registry
        .catalog
        .by_kind(api_version, kind)
        .ok_or_else(|| {
            let slash = if api_version.contains('/') { "" } else { "/" };
            format!("failed to find resource referenced by paramKind: '{slash}{api_version}, Kind={kind}'")
        })
}

/// The parameter objects of a binding, in the version of the policy's `paramKind`.
async fn params(
    context: &Context<'_>,
    kind: &'static Kind,
    reference: &ParamRef,
) -> Result<Vec<Value>, String> {
    let registry = context.registry;
    let namespace = reference.namespace(kind, context.request.attributes.namespace)?;
    let entries: Vec<_> = match reference.name.as_str() {
        "" => registry
            .entries(kind, kind.namespaced.then_some(namespace))
            .collect(),
        name => registry.get(kind, namespace, name).into_iter().collect(),
    };

    let mut found = Vec::new();
    for entry in entries {
        let object = object::parse(&entry).map_err(|error| error.message)?;
        if reference.selector.matches_object(&object) {
            found.push(
                registry
                    .convert(object, kind)
                    .await
                    .map_err(|error| error.message)?,
            );
        }
    }
    if found.is_empty() && reference.is_required {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_string());
    }
    Ok(found)
}
