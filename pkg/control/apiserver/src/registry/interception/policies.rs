//! Evaluates ValidatingAdmissionPolicies for each of their bindings and parameter objects.

use std::sync::Arc;
use std::time::Instant;

use anyhow::anyhow;
use serde_json::Value;
use svcnet_admission::{Binding, Policy, Verdict};
use svcnet_api::ApiError;

use super::configuration::{BoundPolicy, Configuration};
use super::context::{Context, VersionedObjects};
use super::denials::{Denial, PolicyKind};
use super::exemptions::Exemption;
use super::selection::Selection;

/// One matching policy.
struct PolicyEvaluator<'a> {
    context: &'a Context<'a>,
    policy: &'a Policy,
    selection: Selection<'a>,
    old: Option<&'a Value>,
    new: Option<&'a Value>,
    /// Converted for the first binding that needs them.
    versioned: Option<VersionedObjects<'a>>,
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
    for BoundPolicy { policy, bindings } in &configuration.policies {
        if exemption.covers(policy, context.write) {
            continue;
        }

        evaluate(context, policy, bindings, old, new, &mut verdict).await;
        if first_denial.is_none()
            && let Some(error) = verdict.denial(&context.request.attributes)
        {
            first_denial = Some((policy, error));
        }
    }

    let write = context.write;
    write
        .recorder
        .extend(verdict.warnings().to_vec(), verdict.annotations());
    let Some((policy, error)) = first_denial else {
        return Ok(());
    };

    if exemption == Exemption::Infrastructure && !write.dry_run {
        let denial = Denial::new(PolicyKind::Validating, &policy.name, write, &error.message);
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
    let selection = match Selection::of(context, policy, old, new) {
        Ok(Some(selection)) => selection,
        Ok(None) => return,
        Err(why) => return verdict.misconfigured(policy, None, &why.to_string()),
    };

    let mut evaluator = PolicyEvaluator {
        context,
        policy,
        selection,
        old,
        new,
        versioned: None,
    };

    for binding in bindings {
        if let Err(why) = evaluator.evaluate(binding, verdict).await {
            verdict.misconfigured(policy, Some(binding), &why.to_string());
        }
    }
}

impl PolicyEvaluator<'_> {
    /// Fails if the binding is misconfigured.
    async fn evaluate(&mut self, binding: &Binding, verdict: &mut Verdict) -> anyhow::Result<()> {
        let context = self.context;
        let all_params = self.selection.params(binding).await?;
        if all_params.is_empty() {
            return Ok(());
        }

        let versioned = match self.versioned.take() {
            Some(versioned) => versioned,
            None => context
                .versioned(self.selection.version, self.old, self.new)
                .await
                .map_err(|error| anyhow!("failed to convert object version: {error}"))?,
        };
        let versioned = &*self.versioned.insert(versioned);

        if self.policy.needs_compilation() {
            context.prepare_compilation().await;
        }

        for params in &all_params {
            let inputs = context.policy_inputs(versioned.objects(), params);
            let evaluation = self.policy.evaluate(inputs);
            verdict.add(self.policy, binding, evaluation);
            // The cost limit applies to each evaluation separately. Yielding lets other requests run, and
            // this one time out.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
