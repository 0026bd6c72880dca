//! Invokes MutatingAdmissionPolicies for each of their bindings and parameter objects (k8s.io/apiserver,
//! pkg/admission/plugin/policy/mutating/dispatcher.go).

use std::collections::HashSet;
use std::time::Instant;

use serde_json::{Value, json};
use svcnet_admission::{Binding, Fault, Objects, Policy};
use svcnet_api::{ApiError, Kind};

use super::configuration::{BoundPolicy, Configuration};
use super::context::Context;
use super::denials::{Denial, PolicyKind};
use super::exemptions::Exemption;
use super::patches::{self, Failure};
use super::selection::Selection;
use crate::object::meta_text;

/// Maximum failures that a denial lists.
const CAUSES_MAX: usize = 256;

/// The mutating policies of one request.
pub(super) struct Mutator<'a> {
    context: &'a Context<'a>,
    configuration: &'a Configuration,
    exemption: Exemption,
    /// The invocations so far of policies with `reinvocationPolicy: IfNeeded`.
    reinvocable: HashSet<InvocationKey<'a>>,
    /// Whether reinvocation is needed. As in Kubernetes, any successful mutation causes it, even a policy's
    /// own.
    should_reinvoke: bool,
    /// The policy and message of each failure that denies the request.
    failures: Vec<(&'a Policy, String)>,
}

struct Invocation<'a> {
    policy: &'a Policy,
    binding: &'a Binding,
    /// The version in which the policy sees the object.
    version: &'static Kind,
    params: Value,
}

/// The names of a binding and of one of its parameter objects, which all have the same namespace.
type InvocationKey<'a> = (&'a str, String);

impl<'a> Mutator<'a> {
    pub(super) fn new(
        context: &'a Context<'a>,
        configuration: &'a Configuration,
        exemption: Exemption,
    ) -> Self {
        Self {
            context,
            configuration,
            exemption,
            reinvocable: HashSet::new(),
            should_reinvoke: false,
            failures: Vec::new(),
        }
    }

    /// Invokes each matching policy in round 0, and reinvokes those that request it in round 1. Returns
    /// whether the object has changed.
    pub(super) async fn run(
        &mut self,
        round: usize,
        old: Option<&Value>,
        new: &mut Value,
    ) -> Result<bool, ApiError> {
        let context = self.context;
        let is_restricted = round > 0 && !context.repeats_all_conditions();
        if is_restricted && self.reinvocable.is_empty() {
            return Ok(false);
        }

        let mut invocations = self.select(old, new).await;
        if is_restricted {
            invocations.retain(|invocation| self.reinvocable.contains(&invocation.key()));
        }

        let is_namespaced = context.request.attributes.resource.namespaced;
        if !invocations.is_empty() && is_namespaced && context.namespace().is_none() {
            return Err(context.missing_namespace());
        }

        let mut has_changed = false;
        for invocation in &invocations {
            let mutated = self
                .invoke(round, invocation, old, new)
                .await
                .map_err(|error| self.record_denial(invocation.policy, error))?;
            if let Some(mutated) = mutated {
                has_changed |= *new != mutated;
                *new = mutated;
            }
        }

        match self.denial() {
            Some(error) => Err(error),
            None => Ok(has_changed),
        }
    }

    /// Records that a webhook has changed the object.
    pub(super) fn record_change(&mut self) {
        self.should_reinvoke = true;
    }

    pub(super) fn should_reinvoke(&self) -> bool {
        self.should_reinvoke
    }

    /// The invocations of a round. As in Kubernetes, all selectors see the object as it is before the round.
    async fn select(&mut self, old: Option<&Value>, new: &Value) -> Vec<Invocation<'a>> {
        let context = self.context;
        let mut invocations = Vec::new();
        for BoundPolicy { policy, bindings } in &self.configuration.mutating_policies {
            if self.exemption.covers(policy, context.write) {
                continue;
            }

            let selection = match Selection::of(context, policy, old, Some(new)) {
                Ok(Some(selection)) => selection,
                Ok(None) => continue,
                Err(why) => {
                    self.fail(policy, None, &format!("failed to configure policy: {why}"));
                    continue;
                }
            };

            for binding in bindings {
                match selection.params(binding).await {
                    Ok(all) => invocations.extend(all.into_iter().map(|params| Invocation {
                        policy,
                        binding,
                        version: selection.version,
                        params,
                    })),
                    Err(why) => self.fail(
                        policy,
                        Some(binding),
                        &format!("failed to configure binding: {why}"),
                    ),
                }
            }
        }

        invocations
    }

    /// Returns the mutated object, in the version of `new`, if the policy has changed it.
    async fn invoke(
        &mut self,
        round: usize,
        invocation: &Invocation<'a>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<Option<Value>, ApiError> {
        let context = self.context;
        let policy = invocation.policy;
        let versioned = match context.versioned(invocation.version, old, Some(new)).await {
            Ok(versioned) => versioned,
            Err(error) => {
                self.fail(policy, None, &format!("failed to configure policy: {error}"));
                return Ok(None);
            }
        };

        if policy.needs_compilation() {
            context.prepare_compilation().await;
        }

        let original = versioned.objects();
        let conditions_met = policy
            .evaluate_conditions(context.policy_inputs(original, &invocation.params))
            .map_err(Fault::into_message);
        // The cost limit applies to each evaluation separately. Yielding lets other requests run, and this
        // one time out.
        tokio::task::yield_now().await;
        match conditions_met {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(why) => {
                self.fail(policy, Some(invocation.binding), &why);
                return Ok(None);
            }
        }

        if round > 0 && !self.reinvocable.contains(&invocation.key()) {
            return Ok(None);
        }
        if policy.is_reinvoked() {
            self.reinvocable.insert(invocation.key());
        }

        let Some(mut mutated) = self.mutate(invocation, original).await? else {
            return Ok(None);
        };
        if original.new == Some(&mutated) {
            return Ok(None);
        }

        if context.needs_conversion(&mutated, context.write.kind) {
            mutated = context
                .registry
                .convert_for_admission(mutated, context.write.kind)
                .await?;
            patches::decode_unpruned(context.write.kind, &mut mutated, |object| {
                context.registry.normalize(context.write, object)
            })?;
            if context.write.kind.defined.is_none() {
                patches::default_built_in(context.write.kind, old, new, &mut mutated);
            }
        }
        Ok(Some(mutated))
    }

    /// Applies the mutations in order, and skips those that fail. `None` if all have failed.
    async fn mutate(
        &mut self,
        invocation: &Invocation<'a>,
        original: Objects<'_>,
    ) -> Result<Option<Value>, ApiError> {
        let context = self.context;
        let policy = invocation.policy;

        let mut mutated = None;
        for index in 0..policy.mutation_count() {
            let objects = Objects {
                new: mutated.as_ref().or(original.new),
                ..original
            };
            let result = policy
                .patch(index, context.policy_inputs(objects, &invocation.params))
                .map_err(|fault| Failure::Policy(fault.into_message()))
                .and_then(|patch| patches::apply(context, objects, patch));
            match result {
                Ok(patched) => {
                    mutated = Some(patched);
                    self.should_reinvoke = true;
                }
                Err(Failure::Policy(why)) => self.fail(policy, Some(invocation.binding), &why),
                Err(Failure::Request(error)) => return Err(error),
            }

            tokio::task::yield_now().await;
        }

        Ok(mutated)
    }

    fn fail(&mut self, policy: &'a Policy, binding: Option<&Binding>, why: &str) {
        if policy.ignores_failure() || self.failures.len() == CAUSES_MAX {
            return;
        }

        let name = &policy.name;
        let message = match binding {
            Some(binding) => format!(
                "policy '{name}' with binding '{}' denied request: {why}",
                binding.name
            ),
            None => format!("policy {name:?} denied request: {why}"),
        };
        self.failures.push((policy, message));
    }

    /// The error for the failures so far. Its message is the first failure, and its causes list all of them.
    fn denial(&self) -> Option<ApiError> {
        let (policy, message) = self.failures.first()?;
        let attributes = &self.context.request.attributes;
        let mut error = ApiError::forbidden(attributes.resource, attributes.name.unwrap_or_default(), "");
        error.message.clone_from(message);
        if let Some(details) = &mut error.details {
            details["causes"] = self
                .failures
                .iter()
                .map(|(_, message)| json!({"message": message}))
                .collect();
        }

        Some(self.record_denial(policy, error))
    }

    /// Keeps the error for `svcnet status` if no user sees it.
    fn record_denial(&self, policy: &Policy, error: ApiError) -> ApiError {
        let write = self.context.write;
        if self.exemption == Exemption::Infrastructure && !write.dry_run {
            let denial = Denial::new(PolicyKind::Mutating, &policy.name, write, &error.message);
            self.configuration.denials.record(denial, Instant::now());
        }
        error
    }
}

impl<'a> Invocation<'a> {
    fn key(&self) -> InvocationKey<'a> {
        (&self.binding.name, meta_text(&self.params, "name").to_string())
    }
}
