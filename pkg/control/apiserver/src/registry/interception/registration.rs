//! The checks of webhook configurations, policies and bindings that depend on the user or on the server.

use serde_json::Value;
use svcnet_admission::{GROUP, Policy, Webhook};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _};

use super::configuration::Resource;
use super::exemptions::{INFRASTRUCTURE, LEASES_PLURAL};
use crate::auth::Attributes;
use crate::object;
use crate::registry::{Registry, WriteRequest};

pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    for webhook in new.list("webhooks") {
        warn_of_exemptions(request, &Webhook::parse(webhook, false));
    }

    if new["spec"].has("matchConstraints") && Policy::parse(new).criteria.names(LEASES_PLURAL) {
        let warning = "the policy does not apply when nodes or svcnet's controllers write leases";
        request.recorder.warn(warning.to_string());
    }

    // A policy's messages can disclose its parameters, so its author must be able to read them.
    let spec = &new["spec"];
    let denial = if spec.has("paramKind") && is_changed(old, new, "paramKind") {
        authorize_kind(registry, request, &spec["paramKind"]).map(|why| ("spec.paramKind", why))
    } else if spec.has("paramRef") && (is_changed(old, new, "paramRef") || is_changed(old, new, "policyName"))
    {
        authorize_reference(registry, request, spec).map(|why| ("spec.paramRef", why))
    } else {
        None
    };

    let Some((path, why)) = denial else {
        return Ok(());
    };

    let errors = [FieldError::forbidden(FieldPath::new(path), why)];
    Err(ApiError::invalid(
        request.kind,
        object::meta_text(new, "name"),
        &errors,
    ))
}

/// Whether a write sets or changes a field of the spec.
fn is_changed(old: Option<&Value>, new: &Value, field: &str) -> bool {
    old.is_none_or(|old| old["spec"][field] != new["spec"][field])
}

fn warn_of_exemptions(request: &WriteRequest, webhook: &Webhook) {
    let named: Vec<_> = INFRASTRUCTURE
        .iter()
        .map(|(_, resource)| *resource)
        .chain(["pods/status", "services/status"])
        .filter(|resource| webhook.criteria.names(resource))
        .collect();

    if !named.is_empty() {
        request.recorder.warn(format!(
            "webhook {:?} is not called when nodes or svcnet's controllers write {}",
            webhook.name,
            named.join(", ")
        ));
    }
}

/// The reason for a denial, unless the user may refer to this `paramKind`.
fn authorize_kind(registry: &Registry, request: &WriteRequest, param_kind: &Value) -> Option<String> {
    let attributes = access(registry, "get", param_kind)
        .with_namespace("*")
        .with_name("*");
    if registry.authorizer.decide(&request.user, &attributes).is_ok() {
        return None;
    }

    Some(format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={}, \
         apiVersion={})",
        request.user.name,
        param_kind.text("kind"),
        param_kind.text("apiVersion")
    ))
}

/// The reason for a denial, unless the user may refer to the parameters of this binding.
fn authorize_reference(registry: &Registry, request: &WriteRequest, spec: &Value) -> Option<String> {
    let name = spec.text("policyName");
    let reference = &spec["paramRef"];

    let resource = match request.kind.kind {
        "MutatingAdmissionPolicyBinding" => Resource::MutatingPolicies,
        _ => Resource::ValidatingPolicies,
    };
    let policy = by_resource(GROUP, "v1", resource.plural())
        .and_then(|kind| registry.get(kind, "", name))
        .and_then(|entry| object::parse(&entry).ok())
        .unwrap_or_default();

    let verb = if reference.text("name").is_empty() {
        "list"
    } else {
        "get"
    };
    let attributes = access(registry, verb, &policy["spec"]["paramKind"])
        .with_namespace(reference.text("namespace"))
        .with_name(reference.text("name"));
    if registry.authorizer.decide(&request.user, &attributes).is_ok() {
        return None;
    }

    let denied = format!("user {} does not have \"{verb}\" permission", request.user.name);
    let failed_step = match attributes.resource {
        "*" if policy.is_null() => format!("get policy {name}"),
        "*" => "resolve paramKind".to_string(),
        _ => return Some(format!("{denied} on the object referenced by paramRef")),
    };

    Some(format!(
        "unable to {failed_step} to determine minimum required permissions and {denied} for all groups, \
         versions and resources"
    ))
}

/// The attributes of an access to a `paramKind`. A group or kind that cannot be resolved yet becomes `*`.
fn access<'a>(registry: &Registry, verb: &'a str, param_kind: &'a Value) -> Attributes<'a> {
    let api_version = param_kind.text("apiVersion");
    let kind = registry.catalog.by_kind(api_version, param_kind.text("kind"));
    let group = match api_version.split_once('/') {
        Some((group, _)) => group,
        None if api_version.is_empty() => "*",
        None => "",
    };

    Attributes::new(verb, group, kind.map_or("*", |kind| kind.plural))
}
