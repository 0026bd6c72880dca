//! The subresource `pods/resize`, which changes the resources of a Pod or its containers. Its kubelet applies
//! them.

use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::types::ResourceAmounts;
use svcnet_api::{ApiError, Fields as _, node_features, quota};

use super::{Registry, WriteRequest};
use crate::object::{self, Subresource};

const LISTS: [&str; 2] = ["containers", "initContainers"];

/// The stored Pod with the resources and resize policies of `desired`. A list whose containers differ from
/// the stored ones is taken as it is, for validation to reject.
pub(super) fn merge(old: &Value, desired: &Value) -> Value {
    let mut new = old.clone();
    if let Some(owners) = desired["metadata"].get("managedFields") {
        new["metadata"]["managedFields"] = owners.clone();
    }

    let mut given = json!({"resources": desired["spec"]["resources"]});
    if given.has("resources") || old["spec"].has("resources") {
        super::update::take(&mut new["spec"], &mut given, "resources");
    }

    for list in LISTS {
        let stored = old["spec"].list(list);
        let given = desired["spec"].list(list);
        if !stored.iter().map(name).eq(given.iter().map(name)) {
            new["spec"][list] = given.into();
            continue;
        }

        for (container, given) in new["spec"].objects_mut(list).zip(given) {
            for field in ["resources", "resizePolicy"] {
                match given.get(field) {
                    Some(value) => container.insert(field.to_string(), value.clone()),
                    None => container.remove(field),
                };
            }
        }
    }

    new
}

fn name(container: &Value) -> &str {
    container.text("name")
}

/// Refuses a resize that the Pod's node can never apply (kube-apiserver's admission plugins
/// `NodeDeclaredFeatureValidator` and `PodResizeValidator`).
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let Some(old) = old else { return Ok(()) };

    let name = new["spec"].text("nodeName");
    if request.subresource != Subresource::Resize || name.is_empty() || old["spec"] == new["spec"] {
        return Ok(());
    }

    let nodes = by_resource("", "v1", "nodes");
    let Some(entry) = nodes.and_then(|kind| registry.get(kind, "", name)) else {
        return Err(forbidden_with_cause(
            request,
            &format!("node {name:?} not found"),
            None,
        ));
    };
    let node = object::parse(&entry)?;

    let declared = node["status"].list("declaredFeatures");
    let mut missing = node_features::needed_to_resize(&old["spec"], &new["spec"]);
    missing.retain(|feature| !declared.iter().any(|supported| supported == feature));
    if !missing.is_empty() {
        let features = missing.join(", ");
        let why = format!("pod update requires features {features} which are not available on node {name:?}");
        return Err(forbidden_with_cause(request, &why, None));
    }

    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str()
        && os != "linux"
    {
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return Err(forbidden_with_cause(request, &why, Some("UnsupportedPlatform")));
    }

    let shortages = shortages(&new["spec"], &node).join("; ");
    if !shortages.is_empty() {
        let why = format!("node didn't have enough allocatable resources: {shortages}");
        return Err(forbidden_with_cause(request, &why, Some("NodeCapacity")));
    }

    Ok(())
}

/// The requests that exceed the node's allocatable resources. As in the scheduler, a resource that the node
/// does not report is unlimited.
fn shortages(spec: &Value, node: &Value) -> Vec<String> {
    let declared = quota::declared(spec, "requests");
    let overhead = quota::listed(spec, "overhead");
    let allocatable = node["status"].entries("allocatable");
    let allocatable = ResourceAmounts::of(allocatable.map(|(name, amount)| (name.as_str(), amount)));

    let mut shortages = Vec::new();
    for (name, millis_per_unit) in [("cpu", 1), ("memory", 1000)] {
        let millis: u128 = [&declared, &overhead]
            .into_iter()
            .filter_map(|list| list.get(name))
            .map(|amount| amount.millis())
            .sum();
        let requested = millis.div_ceil(millis_per_unit);
        if let Some(limit) = allocatable.get(name)
            && requested > limit
        {
            shortages.push(format!("{name}, requested: {requested}, allocatable: {limit}"));
        }
    }

    shortages
}

/// 403 with an optional cause, which autoscalers read to decide whether to evict the Pod instead.
fn forbidden_with_cause(request: &WriteRequest, why: &str, cause: Option<&str>) -> ApiError {
    let mut error = ApiError::forbidden(request.kind, &request.name, why);
    if let Some(cause) = cause
        && let Some(details) = &mut error.details
    {
        details["causes"] = json!([{"reason": cause}]);
    }
    error
}
