//! Applies the RuntimeClass of a new Pod: its overhead, node selector and tolerations (kube-apiserver's
//! admission plugin `RuntimeClass`).

use std::collections::HashSet;

use anyhow::bail;
use serde_json::Value;
use svcnet_api::quota::listed;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _};

use super::{Registry, WriteRequest};
use crate::object;

/// Removing tolerations that others cover compares all pairs. Longer lists lose only exact duplicates, which
/// has the same effect on scheduling.
const PAIRWISE_MAX: usize = 100;

const OTHER_OVERHEAD: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

pub(super) fn set(registry: &Registry, request: &WriteRequest, new: &mut Value) -> Result<(), ApiError> {
    if !request.kind.is_pod() {
        return Ok(());
    }

    let class = class_of(registry, request, new)?;
    let spec = &mut new["spec"];
    if class.has("overhead") && has_overhead(spec) && !has_overhead_of(spec, &class) {
        return Err(ApiError::forbidden(request.kind, &request.name, OTHER_OVERHEAD));
    }

    if class["overhead"].entries("podFixed").next().is_some() {
        spec["overhead"] = class["overhead"]["podFixed"].clone();
    }

    set_scheduling(spec, &class["scheduling"])
        .map_err(|why| ApiError::forbidden(request.kind, &request.name, &why.to_string()))
}

/// Requires that a Pod's overhead equals that of its class. A mutating webhook may have changed either.
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    if !request.kind.is_pod() || old.is_some() {
        return Ok(());
    }

    let class = class_of(registry, request, new)?;
    if has_overhead_of(&new["spec"], &class) {
        return Ok(());
    }

    let why = if class.has("overhead") {
        OTHER_OVERHEAD
    } else {
        "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
    };
    Err(ApiError::forbidden(request.kind, &request.name, why))
}

/// The Pod's RuntimeClass, or null if it has none.
fn class_of(registry: &Registry, request: &WriteRequest, pod: &Value) -> Result<Value, ApiError> {
    let Some(name) = pod["spec"]["runtimeClassName"].as_str() else {
        return Ok(Value::Null);
    };

    let classes = by_resource("node.k8s.io", "v1", "runtimeclasses");
    let Some(entry) = classes.and_then(|kind| registry.get(kind, "", name)) else {
        let why = format!("pod rejected: RuntimeClass {name:?} not found");
        return Err(ApiError::forbidden(request.kind, &request.name, &why));
    };
    object::parse(&entry)
}

fn has_overhead(spec: &Value) -> bool {
    spec.entries("overhead").next().is_some()
}

fn has_overhead_of(spec: &Value, class: &Value) -> bool {
    let given = listed(spec, "overhead");
    let fixed = listed(&class["overhead"], "podFixed");
    given.keys().eq(fixed.keys())
        && given
            .values()
            .zip(fixed.values())
            .all(|(a, b)| !a.exceeds(*b) && !b.exceeds(*a))
}

fn set_scheduling(spec: &mut Value, scheduling: &Value) -> anyhow::Result<()> {
    if scheduling.is_null() {
        return Ok(());
    }

    for (key, value) in scheduling.entries("nodeSelector") {
        if let Some(own) = spec["nodeSelector"][key].as_str()
            && own != value
        {
            bail!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {own}"
            );
        }
        spec["nodeSelector"][key] = value.into();
    }

    let tolerations = merged_tolerations(spec.list("tolerations"), scheduling.list("tolerations"));
    if !tolerations.is_empty() {
        spec["tolerations"] = tolerations.into();
    }
    Ok(())
}

fn merged_tolerations(own: &[Value], of_class: &[Value]) -> Vec<Value> {
    let mut seen = HashSet::new();
    let all: Vec<&Value> = own
        .iter()
        .chain(of_class)
        .filter(|toleration| seen.insert(*toleration))
        .collect();
    if all.len() > PAIRWISE_MAX {
        return all.into_iter().cloned().collect();
    }

    let mut kept: Vec<Value> = Vec::new();
    for (index, toleration) in all.iter().enumerate() {
        let is_covered = kept
            .iter()
            .chain(all.iter().copied().skip(index + 1))
            .any(|other| covers(other, toleration));
        if !is_covered {
            kept.push((*toleration).clone());
        }
    }

    kept
}

/// Whether `wide` tolerates every taint that `narrow` tolerates, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let key = wide.text("key");
    let effect = wide.text("effect");
    let exists = wide.text("operator") == "Exists";

    let has_key = key == narrow.text("key") || (exists && key.is_empty());
    let has_effect = effect == narrow.text("effect") || effect.is_empty();
    let has_value =
        exists || (narrow.text("operator") == "Equal" && wide.text("value") == narrow.text("value"));
    let has_duration = wide["tolerationSeconds"].as_i64().is_none_or(|limit| {
        let seconds = narrow["tolerationSeconds"].as_i64();
        seconds.is_some_and(|seconds| seconds <= limit)
    });

    has_key && has_effect && has_value && has_duration
}
