//! The subresource `pods/resize`, which changes the resources of a Pod's containers. Its kubelet applies them.

use serde_json::Value;
use svcnet_api::Fields as _;

const LISTS: [&str; 2] = ["containers", "initContainers"];

/// The stored Pod with the resources and resize policies of `wanted`. A list whose containers differ from the
/// stored ones is taken as it is, for validation to reject.
pub(super) fn merged(old: &Value, wanted: &Value) -> Value {
    let mut new = old.clone();
    if let Some(owners) = wanted["metadata"].get("managedFields") {
        new["metadata"]["managedFields"] = owners.clone();
    }

    for list in LISTS {
        let (stored, given) = (old["spec"].list(list), wanted["spec"].list(list));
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
