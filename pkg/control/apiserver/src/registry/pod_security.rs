//! Applies Pod Security admission to writes of pods, workloads and namespaces.

use std::time::{Duration, Instant};

use serde_json::Value;
use svcnet_api::ApiError;
use svcnet_api::registry::by_resource;

use super::{Registry, WriteRequest};
use crate::object;
use crate::object::pod_security::{self, PREFIX, Policy, Standard, Survey};

/// Limits of the check of existing pods, as in kube-apiserver.
const EXISTING_PODS_MAX: usize = 3000;
const EXISTING_PODS_TIMEOUT: Duration = Duration::from_secs(1);

/// Admits a valid object. Warnings and audit annotations go to the recorder, also when the object is
/// denied.
pub(super) async fn admit(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let kind = request.kind;
    if kind.group.is_empty() && kind.plural == "namespaces" {
        return admit_namespace(registry, request, old, new).await;
    }

    let template = pod_security::template_pointer(kind).and_then(|pointer| new.pointer(pointer));
    let verdict = if kind.is_pod() && old.is_none_or(|old| pod_security::starts_containers(old, new)) {
        let policy = policy(registry, &request.namespace)?;
        pod_security::admit_pod(&policy, new)
    } else if request.subresource.is_none()
        && let Some(template) = template
    {
        // Templates are never denied, so a workload stays writable if its namespace is missing.
        let Ok(policy) = policy(registry, &request.namespace) else {
            return Ok(());
        };
        pod_security::admit_template(&policy, template)
    } else {
        return Ok(());
    };

    if let Some(warning) = verdict.warning {
        request.recorder.warn(warning);
    }
    for (key, value) in verdict.annotations {
        request.recorder.annotate(format!("{PREFIX}{key}"), value);
    }

    match verdict.denial {
        Some(why) => Err(ApiError::forbidden(kind, &request.name, &why)),
        None => Ok(()),
    }
}

fn policy(registry: &Registry, namespace: &str) -> Result<Policy, ApiError> {
    let entry = by_resource("", "v1", "namespaces")
        .and_then(|kind| registry.get(kind, "", namespace))
        .ok_or_else(|| ApiError::internal(format!("failed to lookup namespace {namespace:?}")))?;
    let object = object::parse(&entry)?;
    Ok(Policy::of(&object))
}

async fn admit_namespace(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let old = old.map(Policy::of);
    let new = Policy::of(new);

    // An update may keep the invalid labels of the stored namespace.
    if !new.errors.is_empty() && old.as_ref().is_none_or(|old| old.errors != new.errors) {
        return Err(ApiError::invalid(request.kind, &request.name, &new.errors));
    }

    if old.is_some_and(|old| new.enforce.may_be_stricter_than(old.enforce)) {
        let warnings = check_existing_pods(registry, &request.name, new.enforce).await;
        request.recorder.extend(warnings, Vec::new());
    }
    Ok(())
}

/// Warnings about the existing pods that violate a standard. They keep running.
async fn check_existing_pods(registry: &Registry, namespace: &str, standard: Standard) -> Vec<String> {
    let pods: Vec<_> = match by_resource("", "v1", "pods") {
        Some(kind) => registry.entries(kind, Some(namespace)).collect(),
        None => Vec::new(),
    };

    let deadline = Instant::now() + EXISTING_PODS_TIMEOUT;
    let mut survey = Survey::new(standard);
    for entry in pods.iter().take(EXISTING_PODS_MAX) {
        if let Ok(pod) = object::parse(entry) {
            survey.add(&pod);
        }
        if Instant::now() >= deadline {
            break;
        }
        registry.budget.job().pace(entry.value.len()).await;
    }

    survey.warnings(namespace, pods.len())
}
