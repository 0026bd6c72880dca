//! Applies the RuntimeClass of a new Pod: its overhead, node selector and tolerations (kube-apiserver's
//! admission plugin `RuntimeClass`).

use std::collections::HashSet;

use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::types::Total;
use svcnet_api::{ApiError, Fields as _};

use super::{Registry, WriteRequest};
use crate::object;

/// Removing tolerations that others cover compares all pairs. Longer lists lose only exact duplicates, which
/// has the same effect on scheduling.
const PAIRWISE_MAX: usize = 100;

pub(super) fn set(registry: &Registry, request: &WriteRequest, new: &mut Value) -> Result<(), ApiError> {
    if !request.kind.is_pod() {
        return Ok(());
    }
    let forbidden = |why: String| ApiError::forbidden(request.kind, &request.name, &why);

    let class = match new["spec"]["runtimeClassName"].as_str() {
        None => Value::Null,
        Some(name) => {
            let classes = by_resource("node.k8s.io", "v1", "runtimeclasses");
            let entry = classes.and_then(|kind| registry.get(kind, "", name));
            let missing = || forbidden(format!("pod rejected: RuntimeClass {name:?} not found"));
            object::parse(&entry.ok_or_else(missing)?)?
        }
    };

    set_overhead(&mut new["spec"], &class).map_err(forbidden)?;
    set_scheduling(&mut new["spec"], &class["scheduling"]).map_err(forbidden)
}

fn set_overhead(spec: &mut Value, class: &Value) -> Result<(), String> {
    let amounts = |owner: &Value, field: &str| -> Vec<(String, Total)> {
        let entries = owner.entries(field);
        entries
            .map(|(name, amount)| (name.clone(), Total::of(amount)))
            .collect()
    };
    let (given, fixed) = (amounts(spec, "overhead"), amounts(&class["overhead"], "podFixed"));

    if given.is_empty() {
        if !fixed.is_empty() {
            spec["overhead"] = class["overhead"]["podFixed"].clone();
        }
        return Ok(());
    }
    if !class.has("overhead") {
        return Err(
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead".into(),
        );
    }

    let is_same =
        |(a, b): (&(String, Total), &(String, Total))| a.0 == b.0 && !a.1.exceeds(b.1) && !b.1.exceeds(a.1);
    if given.len() != fixed.len() || !given.iter().zip(&fixed).all(is_same) {
        return Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".into());
    }
    spec["overhead"] = class["overhead"]["podFixed"].clone();
    Ok(())
}

fn set_scheduling(spec: &mut Value, scheduling: &Value) -> Result<(), String> {
    if scheduling.is_null() {
        return Ok(());
    }

    for (key, value) in scheduling.entries("nodeSelector") {
        if let Some(own) = spec["nodeSelector"][key].as_str().filter(|own| *own != value) {
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {own}"
            ));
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
        .filter(|one| seen.insert(*one))
        .collect();
    if all.len() > PAIRWISE_MAX {
        return all.into_iter().cloned().collect();
    }

    let mut kept: Vec<Value> = Vec::new();
    for (index, toleration) in all.iter().enumerate() {
        let mut others = kept.iter().chain(all.iter().copied().skip(index + 1));
        if !others.any(|other| covers(other, toleration)) {
            kept.push((*toleration).clone());
        }
    }
    kept
}

/// Whether `wide` tolerates every taint that `narrow` tolerates, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_same = |field: &str| wide.text(field) == narrow.text(field);
    let exists = wide.text("operator") == "Exists";

    let has_key = is_same("key") || exists && wide.text("key").is_empty();
    let has_effect = is_same("effect") || wide.text("effect").is_empty();
    let has_value = exists || narrow.text("operator") == "Equal" && is_same("value");
    let lasts = wide["tolerationSeconds"].as_i64().is_none_or(|limit| {
        let seconds = narrow["tolerationSeconds"].as_i64();
        seconds.is_some_and(|seconds| seconds <= limit)
    });
    has_key && has_effect && has_value && lasts
}
