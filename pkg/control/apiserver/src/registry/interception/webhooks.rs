//! Calls admission webhooks (k8s.io/apiserver, pkg/admission/plugin/webhook).

use std::sync::Arc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_admission::{Fault, Response};
use svcnet_api::{ApiError, Kind};

use super::configuration::Hook;
use super::context::{Context, VersionedObjects};
use super::custom_scale::{conversion_error, is_custom_scale};
use super::patches::{decode_unpruned, default_built_in};
use crate::budget::too_many_requests;
use crate::object::patch::{self, PatchKind};
use crate::outbound::{CallError, reserve_for_response};
use crate::registry::{Registry, replaced};

/// The state of a mutating webhook with `reinvocationPolicy: IfNeeded`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reinvocation {
    No,
    /// It has been called, and the object has not changed since.
    IfChanged,
    Due,
}

/// The part of an AdmissionReview that contains further JSON.
#[derive(Deserialize)]
struct ReviewWithPatch {
    response: ResponsePatch,
}

#[derive(Deserialize)]
struct ResponsePatch {
    patch: String,
}

/// The result of a webhook's patch, in the request's version.
struct Patched {
    object: Value,
    /// Fails the request, unless a later webhook corrects the object.
    deferred_error: Option<ApiError>,
}

/// The mutating webhooks of one request.
pub(super) struct Mutator<'a> {
    context: &'a Context<'a>,
    hooks: &'a [Arc<Hook>],
    states: Vec<Reinvocation>,
}

impl<'a> Mutator<'a> {
    pub(super) fn new(context: &'a Context<'a>, hooks: &'a [Arc<Hook>]) -> Self {
        Self {
            context,
            hooks,
            states: vec![Reinvocation::No; hooks.len()],
        }
    }

    /// Calls each matching webhook in round 0, and reinvokes those that request it in round 1. Returns
    /// whether the object has changed.
    pub(super) async fn run(
        &mut self,
        round: usize,
        old: Option<&Value>,
        mut new: Option<&mut Value>,
    ) -> Result<bool, ApiError> {
        let context = self.context;
        let mut has_changed = false;
        let mut deferred_error: Option<ApiError> = None;
        for (index, hook) in self.hooks.iter().enumerate() {
            let is_due = round == 0 || self.states[index] == Reinvocation::Due;
            let has_conditions = !hook.webhook.source["matchConditions"].is_null();
            let is_checked = is_due || (has_conditions && context.repeats_all_conditions());
            if !is_checked {
                continue;
            }
            let selected = select(context, hook, old, new.as_deref(), &[]).await?;
            let Some(versioned) = selected.filter(|_| is_due) else {
                continue;
            };

            let key = format!("mutation.webhook.admission.k8s.io/round_{round}_index_{index}");
            let started = Instant::now();
            let called = call(context, hook, &versioned, &key).await;
            context.write.recorder.record_webhook_wait(started);

            let patched = match called {
                Ok(operations) if operations.is_empty() => Ok(None),
                Ok(operations) => apply(context, hook, &versioned, operations).await.map(Some),
                Err(error) => Err(error),
            };
            let is_changed = matches!(&patched, Ok(Some(patched)) if Some(&patched.object) != new.as_deref());
            let record = json!({
                "configuration": hook.configuration,
                "webhook": hook.webhook.name,
                "mutated": is_changed,
            });
            context.write.recorder.annotate(key, record.to_string());

            if let Some(patched) = patched?
                && let Some(new) = new.as_deref_mut()
            {
                // The same error keeps naming the webhook that has caused it.
                deferred_error = match (deferred_error, patched.deferred_error) {
                    (Some(earlier), Some(error)) if earlier.message == error.message => Some(earlier),
                    (_, error) => error,
                };
                let mut patched = patched.object;

                // As in Kubernetes, the removal of a default still counts as a change.
                let kind = context.write.kind;
                if is_changed && kind.defined.is_none() && patched["kind"] == kind.kind {
                    default_built_in(kind, old, new, &mut patched);
                }
                *new = patched;
            }

            if is_changed {
                has_changed = true;
                self.record_change();
            }
            if hook.webhook.is_reinvoked {
                self.states[index] = Reinvocation::IfChanged;
            }
        }

        deferred_error.map_or(Ok(has_changed), Err)
    }

    /// Records that the object has changed since the webhooks that were called have seen it.
    pub(super) fn record_change(&mut self) {
        for state in &mut self.states {
            if *state == Reinvocation::IfChanged {
                *state = Reinvocation::Due;
            }
        }
    }
}

/// Calls all matching webhooks at once. Fails with the error of the first, in the order of the
/// configurations.
pub(super) async fn validate(
    context: &Context<'_>,
    hooks: &[Arc<Hook>],
    old: Option<&Value>,
    new: Option<&Value>,
) -> Result<(), ApiError> {
    let mut selected = Vec::new();
    for hook in hooks {
        if let Some(versioned) = select(context, hook, old, new, &selected).await? {
            selected.push((&**hook, versioned));
        }
    }

    let mut calls = Vec::new();
    for (index, (hook, versioned)) in selected.iter().enumerate() {
        calls.push(async move {
            let key = format!("validating.webhook.admission.k8s.io/round_0_index_{index}");
            call(context, hook, versioned, &key).await
        });
    }

    let started = Instant::now();
    let results = join_all(calls).await;
    context.write.recorder.record_webhook_wait(started);
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// The objects to send to a webhook, if it matches the request. `earlier` may have them converted already.
async fn select<'a>(
    context: &Context<'_>,
    hook: &Hook,
    old: Option<&'a Value>,
    new: Option<&'a Value>,
    earlier: &[(&Hook, VersionedObjects<'a>)],
) -> Result<Option<VersionedObjects<'a>>, ApiError> {
    let Some(version) = context.matches(&hook.webhook.criteria, old, new)? else {
        return Ok(None);
    };
    if replaced::skips_webhook(context.registry, &hook.webhook.source) {
        return Ok(None);
    }

    let known = earlier
        .iter()
        .find(|(_, known)| std::ptr::eq(known.version, version));
    let versioned = match known {
        Some((_, known)) => known.clone(),
        None => context.versioned(version, old, new).await?,
    };

    if hook.webhook.needs_compilation() {
        context.prepare_compilation().await;
    }

    let attributes = &context.request.attributes;
    let conditions_met = hook
        .webhook
        .evaluate_conditions(context.inputs(&versioned))
        .map_err(Fault::into_message)
        .map_err(|why| ApiError::forbidden(attributes.resource, attributes.name.unwrap_or_default(), &why))?;
    if !conditions_met {
        return Ok(None);
    }

    Ok(Some(versioned))
}

/// Returns the operations of the webhook's patch. `key` identifies the call in the audit log.
async fn call(
    context: &Context<'_>,
    hook: &Hook,
    versioned: &VersionedObjects<'_>,
    key: &str,
) -> Result<Vec<Value>, ApiError> {
    let registry = context.registry;
    let recorder = &context.write.recorder;
    let name = &hook.webhook.name;

    let response = match exchange(context, hook, versioned).await {
        Ok(response) => response,
        Err(CallError::Failed(why)) => {
            registry.outbound.record(&hook.caller, Some(&why));
            // The configuration may have been deleted during the call.
            registry.interceptors.forget_failures(&registry.outbound);

            if !hook.webhook.fails_open {
                return Err(internal(&format!("failed calling webhook {name:?}: {why}")));
            }
            recorder.annotate(format!("failed-open.{key}"), name.clone());
            return Ok(Vec::new());
        }
        // The failure policy must not apply: a client could overload the server to skip a webhook.
        Err(_) => return Err(too_many_requests()),
    };

    registry.outbound.record(&hook.caller, None);
    recorder.extend(response.warnings, response.annotations);
    match response.denial {
        Some(error) => Err(error),
        None => Ok(response.patch),
    }
}

async fn exchange(
    context: &Context<'_>,
    hook: &Hook,
    versioned: &VersionedObjects<'_>,
) -> Result<Response, CallError> {
    let target = hook
        .target
        .as_ref()
        .map_err(|why| CallError::Failed(format!("could not get REST client: {why}")))?;
    let uid = uuid::Uuid::new_v4().to_string();
    let review = hook.webhook.review(&uid, &context.request, versioned.objects());

    let Registry { outbound, budget, .. } = context.registry;
    let body = outbound
        .exchange(budget, target, review, hook.webhook.timeout)
        .await
        .map_err(|error| error.with_prefix("failed to call webhook: "))?;

    // The response's weight does not cover its patch, which is in Base64. A malformed patch fails below.
    if let Ok(reviewed) = serde_json::from_slice::<ReviewWithPatch>(&body) {
        let patch = STANDARD.decode(reviewed.response.patch).unwrap_or_default();
        reserve_for_response(budget, &patch).await?;
    }
    hook.webhook
        .decode_response(&uid, &body)
        .map_err(|error| CallError::Failed(error.to_string()))
}

/// Patches the object that the webhook has seen, and decodes it. The failure policy does not cover these errors.
async fn apply(
    context: &Context<'_>,
    hook: &Hook,
    versioned: &VersionedObjects<'_>,
    operations: Vec<Value>,
) -> Result<Patched, ApiError> {
    let Some(original) = versioned.objects().new else {
        let why = "attempted to modify the object, which is not supported for this operation";
        return Err(patch_error(hook, why));
    };

    let mut patched = patch::apply(versioned.version, PatchKind::Json, &operations.into(), original)
        .map_err(|_| patch_error(hook, "returned a patch that does not apply to the object"))?;

    for field in ["apiVersion", "kind"] {
        match &patched[field] {
            Value::Null => patched[field] = original[field].clone(),
            other if *other != original[field] => {
                return Err(patch_error(
                    hook,
                    &format!("attempted to change the object's {field}"),
                ));
            }
            _ => {}
        }
    }

    let requested_kind: &'static Kind = context.write.kind;
    if context.needs_conversion(&patched, requested_kind) {
        if let Some(custom) = context.registry.catalog.custom(versioned.version)? {
            custom.default(&mut patched)?;
        }
        patched = context
            .registry
            .convert_for_admission(patched, requested_kind)
            .await?;
    }

    let undecoded = is_custom_scale(requested_kind, &patched).then(|| patched.clone());
    let decoded = decode_unpruned(requested_kind, &mut patched, |object| {
        context.registry.normalize(context.write, object)
    })
    .map_err(|error| patch_error(hook, &format!("returned a patch with an invalid result: {error}")));

    match (decoded, undecoded) {
        (Ok(()), _) => Ok(Patched {
            object: patched,
            deferred_error: None,
        }),
        (Err(error), Some(object)) => Ok(Patched {
            object,
            deferred_error: Some(conversion_error(error)),
        }),
        (Err(error), None) => Err(error),
    }
}

fn patch_error(hook: &Hook, why: &str) -> ApiError {
    internal(&format!("admission webhook {:?} {why}", hook.webhook.name))
}

/// An internal error with the details of apimachinery's `errors.NewInternalError`.
pub(super) fn internal(why: &str) -> ApiError {
    let mut error = ApiError::internal(why);
    error.details = Some(json!({"causes": [{"message": why}]}));
    error
}
