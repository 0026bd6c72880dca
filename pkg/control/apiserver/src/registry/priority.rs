//! Resolves the PriorityClass of a new Pod (kube-apiserver's admission plugin `Priority`). Kubelets evict
//! pods by the result, and kube-scheduler preempts them.

use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::delete::contains_bytes;
use super::{Registry, WriteRequest};
use crate::object::{self, meta_text};

const GROUP: &str = "scheduling.k8s.io";
const PLURAL: &str = "priorityclasses";
const PRIORITY: &str = "priority";
const POLICY: &str = "preemptionPolicy";

pub(super) fn set(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    if !request.kind.is_pod() {
        return Ok(());
    }

    // An update from a manifest omits these fields, and they are immutable.
    if let Some(old) = old {
        for field in [PRIORITY, POLICY] {
            if old["spec"].has(field) && !new["spec"].has(field) {
                new["spec"][field] = old["spec"][field].clone();
            }
        }
        return Ok(());
    }

    let spec = &mut new["spec"];
    let class = class_of(registry, request, spec.text("priorityClassName"))?;
    if let Some(why) = conflict(spec, &class) {
        return Err(ApiError::forbidden(request.kind, &request.name, &why));
    }

    let name = meta_text(&class, "name");
    if !name.is_empty() {
        spec["priorityClassName"] = name.into();
    }
    spec[PRIORITY] = class.number("value").into();
    spec[POLICY] = class.text(POLICY).into();
    Ok(())
}

/// Refuses a second default class.
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let is_class = request.kind.group == GROUP && request.kind.plural == PLURAL;
    // Earlier releases accepted several defaults, which must remain updatable.
    if !is_class || !new.flag("globalDefault") || old.is_some_and(|old| old.flag("globalDefault")) {
        return Ok(());
    }

    let Some(default) = default_class(registry, request.kind) else {
        return Ok(());
    };
    let why = format!(
        "PriorityClass {} is already marked as default. Only one default can exist",
        meta_text(&default, "name")
    );
    Err(ApiError::forbidden(request.kind, &request.name, &why))
}

/// The class with this name. An empty name selects the default class, or an unnamed one with priority 0.
fn class_of(registry: &Registry, request: &WriteRequest, name: &str) -> Result<Value, ApiError> {
    let classes = by_resource(GROUP, "v1", PLURAL);
    if name.is_empty() {
        let default = classes.and_then(|kind| default_class(registry, kind));
        return Ok(default.unwrap_or_else(|| json!({"value": 0, POLICY: "PreemptLowerPriority"})));
    }

    let Some(entry) = classes.and_then(|kind| registry.get(kind, "", name)) else {
        let why = format!("no PriorityClass with name {name} was found");
        return Err(ApiError::forbidden(request.kind, &request.name, &why));
    };
    object::parse(&entry)
}

/// Among several defaults, the one with the lowest value wins.
fn default_class(registry: &Registry, kind: &Kind) -> Option<Value> {
    registry
        .entries(kind, None)
        // This runs for most new Pods, and most clusters have no default.
        .filter(|entry| contains_bytes(&entry.value, b"\"globalDefault\""))
        .filter_map(|entry| object::parse(&entry).ok())
        .filter(|class| class.flag("globalDefault"))
        .min_by_key(|class| class.number("value"))
}

/// How a Pod's spec contradicts its class.
fn conflict(spec: &Value, class: &Value) -> Option<String> {
    let priority = class.number("value");
    if spec.has(PRIORITY) && spec.number(PRIORITY) != priority {
        let given = spec[PRIORITY].to_string();
        return Some(mismatch(
            "integer value of priority",
            &given,
            &priority.to_string(),
        ));
    }

    let policy = class.text(POLICY);
    if spec.has(POLICY) && spec.text(POLICY) != policy {
        return Some(mismatch(
            "string value of PreemptionPolicy",
            spec.text(POLICY),
            policy,
        ));
    }

    None
}

fn mismatch(field: &str, given: &str, computed: &str) -> String {
    format!(
        "the {field} ({given}) must not be provided in pod spec; priority admission controller computed \
         {computed} from the given PriorityClass name"
    )
}
