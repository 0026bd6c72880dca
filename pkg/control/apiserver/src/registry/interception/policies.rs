//! Evaluates ValidatingAdmissionPolicies for each of their bindings and parameter objects.

use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use svcnet_admission::{Binding, Inputs, ParamRef, Policy, Verdict};
use svcnet_api::{ApiError, Kind};

use super::configuration::Configuration;
use super::context::{Context, Versioned};
use super::denials::Denial;
use super::exemptions::Exemption;
use crate::object;

/// One matching policy.
struct Run<'a> {
    context: &'a Context<'a>,
    policy: &'a Policy,
    param_kind: Option<&'static Kind>,
    version: &'static Kind,
    old: Option<&'a Value>,
    new: Option<&'a Value>,
    /// Converted for the first binding that needs them.
    versioned: Option<Versioned<'a>>,
}

pub(super) async fn validate(
    context: &Context<'_>,
    configuration: &Configuration,
    exemption: Exemption,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Result<(), ApiError> {
    let mut verdict = Verdict::default();
    let mut first_denial = None;
    for (policy, bindings) in &configuration.policies {
        if exemption.covers(policy, context.write) {
            continue;
        }
        evaluate(context, policy, bindings, old, new, &mut verdict).await;
        if first_denial.is_none() {
            let error = verdict.denial(&context.request.attributes);
            first_denial = error.map(|error| (policy, error));
        }
    }

    let write = context.write;
    write
        .notes
        .set(verdict.warnings().to_vec(), verdict.annotations());
    let Some((policy, error)) = first_denial else {
        return Ok(());
    };

    if exemption == Exemption::Infrastructure && !write.dry_run {
        let denial = Denial::new(&policy.name, write, &error.message);
        configuration.denials.record(denial, Instant::now());
    }
    Err(error)
}

/// Adds the results of one policy to the verdict.
async fn evaluate(
    context: &Context<'_>,
    policy: &Policy,
    bindings: &[Arc<Binding>],
    old: Option<&Value>,
    new: Option<&Value>,
    verdict: &mut Verdict,
) {
    let mut run = match Run::start(context, policy, old, new) {
        Ok(Some(run)) => run,
        Ok(None) => return,
        Err(why) => return verdict.misconfigured(policy, None, &why),
    };
    for binding in bindings {
        if let Err(why) = run.evaluate(binding, verdict).await {
            verdict.misconfigured(policy, Some(binding), &why);
        }
    }
}

impl<'a> Run<'a> {
    /// `None` if the policy does not match.
    fn start(
        context: &'a Context<'a>,
        policy: &'a Policy,
        old: Option<&'a Value>,
        new: Option<&'a Value>,
    ) -> Result<Option<Self>, String> {
        let matched = context.matches(&policy.criteria, old, new);
        let Some(version) = matched.map_err(|error| error.message)? else {
            return Ok(None);
        };

        let resolve = |(api_version, kind): &(String, String)| {
            let found = context.registry.catalog.by_kind(api_version, kind);
            found.ok_or_else(|| {
                let slash = if api_version.contains('/') { "" } else { "/" };
                format!(
                    "failed to find resource referenced by paramKind: '{slash}{api_version}, Kind={kind}'"
                )
            })
        };
        Ok(Some(Self {
            context,
            policy,
            param_kind: policy.param_kind.as_ref().map(resolve).transpose()?,
            version,
            old,
            new,
            versioned: None,
        }))
    }

    /// Fails if the binding is misconfigured.
    async fn evaluate(&mut self, binding: &Binding, verdict: &mut Verdict) -> Result<(), String> {
        let context = self.context;
        let matched = context.matches(&binding.criteria, self.old, self.new);
        if matched.map_err(|error| error.message)?.is_none() {
            return Ok(());
        }
        let all_params = match (self.param_kind, &binding.params) {
            (Some(kind), Some(reference)) => params(context, kind, reference).await?,
            _ => vec![Value::Null],
        };

        let versioned = match self.versioned.take() {
            Some(versioned) => Ok(versioned),
            None => context.versioned(self.version, self.old, self.new).await,
        };
        let versioned = versioned.map_err(|error| format!("failed to convert object version: {error}"))?;
        let versioned = &*self.versioned.insert(versioned);

        let is_namespaced = context.request.attributes.resource.namespaced;
        for params in &all_params {
            let evaluation = self.policy.evaluate(Inputs {
                params: Some(params),
                namespace: is_namespaced.then(|| context.namespace()).flatten(),
                ..context.inputs(versioned)
            });
            verdict.add(self.policy, binding, evaluation);
            // Only one evaluation has a cost limit. Yielding lets other requests run, and this one time out.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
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
