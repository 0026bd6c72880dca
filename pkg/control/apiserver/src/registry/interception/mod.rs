//! Admission webhooks and policies. The write path looks up a [`Chain`], and calls it without holding the
//! object's lock. The parts that need no I/O are in `svcnet_admission`.

mod configuration;
mod context;
mod custom_scale;
mod denials;
mod exemptions;
mod mutating_policies;
mod patches;
mod policies;
mod registration;
mod selection;
mod status;
mod webhooks;

use std::sync::Arc;

use serde_json::Value;
use svcnet_admission::GROUP;
pub(crate) use svcnet_admission::Operation;
use svcnet_api::ApiError;

pub(crate) use self::configuration::Interceptors;
use self::configuration::{BoundPolicy, Configuration};
use self::context::Context;
use self::exemptions::Exemption;
pub(crate) use self::status::run;
use super::{Registry, WriteRequest};

/// The webhooks and policies for one request, as they were configured when it arrived.
#[derive(Debug)]
pub(crate) struct Chain {
    configuration: Arc<Configuration>,
    operation: Operation,
    exemption: Exemption,
}

impl Chain {
    /// `None` if no rule matches the request.
    pub(crate) fn of(registry: &Registry, request: &WriteRequest, operation: Operation) -> Option<Self> {
        // Nothing intercepts these kinds, but they have checks of their own.
        if request.kind.group == GROUP {
            if operation == Operation::Delete || !request.subresource.is_none() {
                return None;
            }
            return Some(Self {
                configuration: Arc::default(),
                operation,
                exemption: Exemption::Full,
            });
        }

        // Heartbeats must not wait for a reload of the configuration.
        let exemption = Exemption::of(request, operation);
        if exemption == Exemption::Full {
            return None;
        }

        let configuration = registry.interceptors.current();
        if configuration.is_empty() {
            return None;
        }

        let attributes = context::attributes(registry, request, operation);
        let has_webhooks = exemption.calls_webhooks()
            && configuration
                .hooks()
                .any(|hook| hook.webhook.criteria.version(&attributes).is_some());
        let has_policies = configuration
            .policies
            .iter()
            .chain(configuration.mutating_policies_for(operation))
            .any(|BoundPolicy { policy, .. }| {
                !exemption.covers(policy, request) && policy.criteria.version(&attributes).is_some()
            });
        let has_unreadable = configuration.unreadable_for(exemption).is_some();
        if !has_webhooks && !has_policies && !has_unreadable {
            return None;
        }

        Some(Self {
            configuration,
            operation,
            exemption,
        })
    }

    /// Applies the mutating policies, then calls the mutating webhooks. After a mutation, a second round
    /// follows for those that have `reinvocationPolicy: IfNeeded`. Returns whether the object has changed.
    pub(crate) async fn mutate(
        &self,
        registry: &Registry,
        request: &WriteRequest,
        old: Option<&Value>,
        mut new: Option<&mut Value>,
    ) -> Result<bool, ApiError> {
        // Checked here because mutation is the first step of every request.
        if let Some(why) = self.configuration.unreadable_for(self.exemption) {
            let why = format!("not yet ready to handle request: {why}");
            return Err(ApiError::forbidden(request.served, &request.name, &why));
        }

        let configuration = &*self.configuration;
        let hooks = if self.exemption.calls_webhooks() {
            configuration.mutating.as_slice()
        } else {
            &[]
        };

        if hooks.is_empty() && configuration.mutating_policies.is_empty() {
            return Ok(false);
        }

        let name = context::name(request, new.as_deref());
        let context = Context::new(registry, request, self.operation, &name);
        let mut policies = mutating_policies::Mutator::new(&context, configuration, self.exemption);
        let mut webhooks = webhooks::Mutator::new(&context, hooks);

        let mut is_changed = false;
        for round in 0..2 {
            // Boxed, so that the futures of writes without policies and webhooks stay small.
            if let Some(new) = new.as_deref_mut()
                && Box::pin(policies.run(round, old, new)).await?
            {
                webhooks.record_change();
                is_changed = true;
            }
            if Box::pin(webhooks.run(round, old, new.as_deref_mut())).await? {
                policies.record_change();
                is_changed = true;
            }
            if !policies.should_reinvoke() {
                break;
            }
        }

        Ok(is_changed)
    }

    /// Evaluates the validating policies, then calls the validating webhooks concurrently.
    pub(crate) async fn validate(
        &self,
        registry: &Registry,
        request: &WriteRequest,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<(), ApiError> {
        if request.kind.group == GROUP
            && let Some(new) = new
        {
            return registration::check(registry, request, old, new);
        }

        let name = context::name(request, new);
        let context = Context::new(registry, request, self.operation, &name);
        let configuration = &*self.configuration;
        Box::pin(policies::validate(
            &context,
            configuration,
            self.exemption,
            old,
            new,
        ))
        .await?;

        if self.exemption.calls_webhooks() {
            Box::pin(webhooks::validate(&context, &configuration.validating, old, new)).await?;
        }
        Ok(())
    }
}
