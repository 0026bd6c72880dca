//! Which bindings and parameter objects of a policy apply to a request.

use anyhow::{anyhow, bail};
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
    ) -> anyhow::Result<Option<Self>> {
        let Some(version) = context.matches(&policy.criteria, old, new)? else {
            return Ok(None);
        };

        let param_kind = match &policy.param_kind {
            Some((api_version, kind)) => Some(resolve(context, api_version, kind)?),
            None => None,
        };
        Ok(Some(Self {
            context,
            old,
            new,
            param_kind,
            version,
        }))
    }

    /// The value of `params` for each evaluation of a binding: none if the binding does not match, and null
    /// if it has no parameters. Fails if it is misconfigured.
    pub(super) async fn params(&self, binding: &Binding) -> anyhow::Result<Vec<Value>> {
        if self
            .context
            .matches(&binding.criteria, self.old, self.new)?
            .is_none()
        {
            return Ok(Vec::new());
        }

        match (self.param_kind, &binding.params) {
            (Some(kind), Some(reference)) => params(self.context, kind, reference).await,
            _ => Ok(vec![Value::Null]),
        }
    }
}

fn resolve(context: &Context<'_>, api_version: &str, kind: &str) -> anyhow::Result<&'static Kind> {
    context
        .registry
        .catalog
        .by_kind(api_version, kind)
        .ok_or_else(|| {
            let slash = if api_version.contains('/') { "" } else { "/" };
            anyhow!("failed to find resource referenced by paramKind: '{slash}{api_version}, Kind={kind}'")
        })
}

/// The parameter objects of a binding, in the version of the policy's `paramKind`.
async fn params(
    context: &Context<'_>,
    kind: &'static Kind,
    reference: &ParamRef,
) -> anyhow::Result<Vec<Value>> {
    let registry = context.registry;
    let namespace = reference
        .namespace(kind, context.request.attributes.namespace)
        .map_err(anyhow::Error::msg)?;
    let entries: Vec<_> = match reference.name.as_str() {
        "" => registry
            .entries(kind, kind.namespaced.then_some(namespace))
            .collect(),
        name => registry.get(kind, namespace, name).into_iter().collect(),
    };

    let mut found = Vec::new();
    for entry in entries {
        let object = object::parse(&entry)?;
        if reference.selector.matches_object(&object) {
            let converted = registry.convert(object, kind).await?;
            found.push(converted);
        }
    }

    if found.is_empty() && reference.is_required {
        bail!("no params found for policy binding with `Deny` parameterNotFoundAction");
    }
    Ok(found)
}
