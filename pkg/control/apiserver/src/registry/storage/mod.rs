//! Admits claims and volumes (kube-apiserver's admission plugins `StorageObjectInUseProtection` and
//! `PersistentVolumeClaimResize`).

mod release;

use serde_json::Value;
use svcnet_api::meta::annotation;
use svcnet_api::registry::by_kind;
use svcnet_api::types::Total;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::{Registry, WriteRequest};
use crate::object::{self, Subresource};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

pub(super) fn is_claim(kind: &Kind) -> bool {
    kind.group.is_empty() && kind.plural == CLAIMS
}

pub(super) fn set(registry: &Registry, request: &WriteRequest, old: Option<&Value>, new: &mut Value) {
    let kind = request.kind;
    if kind.group.is_empty() && kind.plural == VOLUMES {
        set_transition_time(old, new, &object::now());
    }
    if old.is_some() {
        return;
    }

    if registry.has_volume_controllers() {
        add_protection(kind, new);
    } else if kind.is_pod() && has_ephemeral_volume(new) {
        let warning = "spec.volumes: this server creates no claims for generic ephemeral volumes, so the pod \
            stays Pending unless a server runs the full build of svcnet";
        request.recorder.warn(warning.to_string());
    }
}

/// Refuses to expand a claim whose class does not allow it. Validation has refused it for unbound claims.
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let Some(old) = old else { return Ok(()) };
    let is_claim_update = is_claim(request.kind) && request.subresource == Subresource::None;
    if !is_claim_update || !requested_size(new).exceeds(requested_size(old)) {
        return Ok(());
    }

    if storage_class(registry, request.kind, old)?.flag("allowVolumeExpansion") {
        return Ok(());
    }

    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc \
        must support resize";
    Err(ApiError::forbidden(request.kind, &request.name, why))
}

fn add_protection(kind: &Kind, new: &mut Value) {
    let Some(protection) = kind.protection else {
        return;
    };

    let mut finalizers = new["metadata"].list("finalizers").to_vec();
    if !finalizers.iter().any(|finalizer| finalizer == protection) {
        finalizers.push(protection.into());
        object::metadata(new).insert("finalizers".to_string(), finalizers.into());
    }
}

/// Records when the phase of a volume changed, unless the client does
/// (pkg/registry/core/persistentvolume/strategy.go).
fn set_transition_time(old: Option<&Value>, new: &mut Value, now: &str) {
    const TIME: &str = "lastPhaseTransitionTime";
    let old = &old.unwrap_or(&Value::Null)["status"];
    let status = &mut new["status"];

    if status["phase"] != old["phase"] {
        if !status.has(TIME) || status[TIME] == old[TIME] {
            status[TIME] = now.into();
        }
    } else if !status.has(TIME) && old.has(TIME) {
        status[TIME] = old[TIME].clone();
    }
}

fn has_ephemeral_volume(pod: &Value) -> bool {
    pod["spec"]
        .list("volumes")
        .iter()
        .any(|volume| volume.has("ephemeral"))
}

fn requested_size(claim: &Value) -> Total {
    Total::of(claim["spec"]["resources"]["requests"].text("storage"))
}

/// The StorageClass of a claim, or null if it has none.
fn storage_class(registry: &Registry, claims: &Kind, claim: &Value) -> Result<Value, ApiError> {
    let Some(rule) = claims.class else {
        return Ok(Value::Null);
    };

    let name = annotation(claim, rule.annotation).unwrap_or_else(|| claim["spec"].text(rule.field));
    let (api_version, kind) = rule.class;
    match by_kind(api_version, kind).and_then(|classes| registry.get(classes, "", name)) {
        Some(entry) => object::parse(&entry),
        None => Ok(Value::Null),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(phase: &str, time: Option<&str>) -> Value {
        json!({"status": {"phase": phase, "lastPhaseTransitionTime": time}})
    }

    #[test]
    fn the_transition_time_follows_the_phase() {
        let bound = volume("Bound", Some("stored"));
        for (old, phase, given, expected) in [
            (None, "Pending", None, "now"),
            (Some(&bound), "Bound", None, "stored"),
            (Some(&bound), "Released", None, "now"),
            (Some(&bound), "Released", Some("stored"), "now"),
            (Some(&bound), "Released", Some("given"), "given"),
        ] {
            let mut new = volume(phase, given);
            set_transition_time(old, &mut new, "now");
            assert_eq!(new, volume(phase, Some(expected)), "{phase} {given:?}");
        }
    }
}
