//! Applies the LimitRanges of a namespace to Pods and PersistentVolumeClaims (kube-apiserver's admission
//! plugin `LimitRanger`).

use serde_json::Value;
use svcnet_api::quota::{declared, listed};
use svcnet_api::registry::by_resource;
use svcnet_api::types::{Total, Usage};
use svcnet_api::{ApiError, Fields as _};

use super::{Registry, WriteRequest};
use crate::auth::Role;
use crate::object::Subresource;

/// Lists the defaults that a Pod has received.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The lists of containers, and their names in the annotation.
const LISTS: [(&str, &str); 2] = [("containers", "container"), ("initContainers", "init container")];

/// The amounts that a limit applies to.
struct Amounts {
    requests: Usage,
    limits: Usage,
}

/// The request or the limit of one resource.
#[derive(Clone, Copy)]
struct Amount {
    /// `request` or `limit`, for messages.
    label: &'static str,
    total: Option<Total>,
}

/// Fills in the default requests and limits of a Pod's containers.
pub(super) fn set(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    if !request.kind.is_pod() {
        return Ok(());
    }

    let mut is_changed = false;
    for range in ranges(registry, request, old) {
        let notes: Vec<String> = range["spec"]
            .list("limits")
            .iter()
            .filter(|limit| limit["type"] == "Container")
            .flat_map(|limit| set_defaults(&mut new["spec"], limit))
            .collect();

        is_changed |= !notes.is_empty();
        // A resize does not change annotations.
        if old.is_none() && !notes.is_empty() {
            let note = format!("LimitRanger plugin set: {}", notes.join("; "));
            new["metadata"]["annotations"][ANNOTATION] = note.into();
        }
    }

    // The QoS class depends on the resources.
    if is_changed {
        (request.kind.default)(new, old);
    }
    Ok(())
}

/// Refuses an object that violates a LimitRange.
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    for range in ranges(registry, request, old) {
        let mut violations = Vec::new();
        for limit in range["spec"].list("limits") {
            for amounts in subjects(request.kind.kind, &new["spec"], limit.text("type")) {
                violations.extend(amounts.violations(limit));
            }
        }

        if !violations.is_empty() {
            let why = svcnet_api::field::aggregate(&violations);
            return Err(ApiError::forbidden(request.kind, &request.name, &why));
        }
    }

    Ok(())
}

/// The LimitRanges that apply to a write.
fn ranges(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
) -> impl Iterator<Item = Value> + use<> {
    let is_limited = match (request.kind.group, request.kind.plural, &request.subresource) {
        // A node's Pods represent containers that are already running.
        ("", "pods", Subresource::None) => old.is_none() && !matches!(request.user.role, Role::Node(_)),
        ("", "pods", Subresource::Resize) | ("", "persistentvolumeclaims", Subresource::None) => true,
        _ => false,
    };

    // The finalizers of a terminating object must remain removable.
    let applies = is_limited && old.is_none_or(|old| !old["metadata"].has("deletionTimestamp"));
    let kind = if applies {
        by_resource("", "v1", "limitranges")
    } else {
        None
    };
    registry.objects(kind, Some(&request.namespace))
}

/// Returns a note for each list of amounts that has changed.
fn set_defaults(spec: &mut Value, limit: &Value) -> Vec<String> {
    let mut notes = Vec::new();
    for (list, noun) in LISTS {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let requests = fill_missing(container, "requests", limit, "defaultRequest");
            let limits = fill_missing(container, "limits", limit, "default");
            for (label, names) in [("request", requests), ("limit", limits)] {
                if !names.is_empty() {
                    notes.push(format!(
                        "{} {label} for {noun} {}",
                        names.join(", "),
                        container.text("name")
                    ));
                }
            }
        }
    }
    notes
}

/// Copies the amounts that the container's `resources.PART` lacks from the limit's field `defaults`. Returns
/// their names.
fn fill_missing<'a>(container: &mut Value, part: &str, limit: &'a Value, defaults: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (name, amount) in limit.entries(defaults) {
        if !container["resources"][part].has(name) {
            container["resources"][part][name] = amount.into();
            names.push(name.as_str());
        }
    }
    names
}

/// The parts of an object that a type of limit applies to.
fn subjects(kind: &str, spec: &Value, type_: &str) -> Vec<Amounts> {
    match (kind, type_) {
        ("Pod", "Container") => LISTS
            .iter()
            .flat_map(|(list, _)| spec.list(list))
            .map(|container| Amounts {
                requests: listed(&container["resources"], "requests"),
                limits: listed(&container["resources"], "limits"),
            })
            .collect(),
        ("Pod", "Pod") => vec![Amounts {
            requests: declared(spec, "requests"),
            limits: declared(spec, "limits"),
        }],
        ("PersistentVolumeClaim", "PersistentVolumeClaim") => vec![Amounts {
            requests: listed(&spec["resources"], "requests"),
            limits: Usage::new(),
        }],
        _ => Vec::new(),
    }
}

impl Amounts {
    fn request(&self, name: &str) -> Amount {
        Amount {
            label: "request",
            total: self.requests.get(name).copied(),
        }
    }

    fn limit(&self, name: &str) -> Amount {
        Amount {
            label: "limit",
            total: self.limits.get(name).copied(),
        }
    }

    fn violations(&self, limit: &Value) -> Vec<String> {
        let type_ = limit.text("type");
        let is_claim = type_ == "PersistentVolumeClaim";
        let mut violations = Vec::new();

        for (name, min) in limit.entries("min") {
            let bound = Total::of(min).millis();
            if let Some(why) = bound_violation(self.request(name), self.limit(name), &|millis| millis < bound)
            {
                violations.push(format!("minimum {name} usage per {type_} is {min}{why}"));
            }
        }

        for (name, max) in limit.entries("max") {
            let bound = Total::of(max).millis();
            let required = if is_claim {
                self.request(name)
            } else {
                self.limit(name)
            };
            if let Some(why) = bound_violation(required, self.request(name), &|millis| millis > bound) {
                violations.push(format!("maximum {name} usage per {type_} is {max}{why}"));
            }
        }

        if is_claim {
            return violations;
        }

        for (name, max) in limit.entries("maxLimitRequestRatio") {
            let request = self.requests.get(name).copied().unwrap_or_default();
            let limit = self.limits.get(name).copied().unwrap_or_default();
            if let Some(why) = ratio_violation(request, limit, Total::of(max)) {
                violations.push(format!(
                    "{name} max limit to request ratio per {type_} is {max}, but {why}"
                ));
            }
        }

        violations
    }
}

/// The end of the message if the required amount is missing, or either amount is beyond a bound. Like
/// kube-apiserver, this compares thousandths.
fn bound_violation(required: Amount, optional: Amount, violates: &dyn Fn(u128) -> bool) -> Option<String> {
    if required.total.is_none() {
        return Some(format!(".  No {} is specified", required.label));
    }

    for Amount { label, total } in [required, optional] {
        if let Some(amount) = total
            && violates(amount.millis())
        {
            return Some(format!(", but {label} is {amount}"));
        }
    }
    None
}

fn ratio_violation(request: Total, limit: Total, max: Total) -> Option<String> {
    for (label, amount) in [("request", request), ("limit", limit)] {
        if amount.millis() == 0 {
            return Some(format!("no {label} is specified or {label} is 0"));
        }
    }

    let ratio = limit.millis() as f64 / request.millis() as f64;
    if ratio * 1000.0 > max.millis() as f64 {
        return Some(format!("provided ratio is {ratio:.6}"));
    }
    None
}
