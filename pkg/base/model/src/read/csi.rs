//! The fields of CSIDrivers, CSINodes and CSIStorageCapacities that restrict the nodes of a pod. Each reader
//! takes the object's top-level fields other than `metadata`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::volume::{Storage, field};
use crate::fields::Fields as _;
use crate::selector::LabelSelector;
use crate::types::nano_quantity;

/// The room that a driver has for new volumes of one class, on some nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageCapacity {
    class: String,
    /// The largest possible volume. `None` if the driver reports no size.
    size_nano_max: Option<i128>,
    /// `None` selects no node.
    topology: Option<LabelSelector>,
}

/// Whether a CSIDriver publishes CSIStorageCapacities for the scheduler.
pub fn publishes_capacity(driver: &Map<String, Value>) -> bool {
    field(driver, "spec").flag("storageCapacity")
}

/// The maximum number of volumes on a node, for each driver of a CSINode that has a limit.
pub fn volume_limits(csi_node: &Map<String, Value>) -> BTreeMap<String, usize> {
    let mut limits = BTreeMap::new();
    for driver in field(csi_node, "spec").list("drivers") {
        if let Some(count) = driver["allocatable"]["count"].as_i64() {
            let limit = usize::try_from(count).unwrap_or_default();
            limits.insert(driver.text("name").to_string(), limit);
        }
    }
    limits
}

impl StorageCapacity {
    pub fn of(fields: &Map<String, Value>) -> Self {
        // The free space may be fragmented, so the maximum is more precise.
        let size = match field(fields, "maximumVolumeSize") {
            Value::Null => field(fields, "capacity"),
            maximum => maximum,
        };
        let size_nano_max = match size {
            Value::String(text) => nano_quantity(text).ok(),
            Value::Number(number) => nano_quantity(&number.to_string()).ok(),
            _ => None,
        };
        let topology = match field(fields, "nodeTopology") {
            selector @ Value::Object(_) => LabelSelector::from_json(selector).ok(),
            _ => None,
        };
        let class = field(fields, "storageClassName").as_str().unwrap_or_default();

        Self {
            class: class.to_string(),
            size_nano_max,
            topology,
        }
    }

    /// Whether a new volume of this class and size fits.
    pub fn has_room_for(&self, class: &str, requested: &Storage) -> bool {
        self.class == class && self.size_nano_max.is_some_and(|max| requested.size_nano() <= max)
    }

    /// Whether a node with these labels can use the storage.
    pub fn is_reachable_from(&self, labels: &BTreeMap<String, String>) -> bool {
        self.topology
            .as_ref()
            .is_some_and(|topology| topology.matches_labels(Some(labels)))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::json;

    use super::*;
    use crate::read::volume::Claim;

    fn capacity(mut object: Value) -> StorageCapacity {
        object["storageClassName"] = json!("fast");
        StorageCapacity::of(object.as_object().unwrap())
    }

    fn request(size: &str) -> Storage {
        let claim = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        Claim::of(&ObjectMeta::default(), claim.as_object().unwrap()).storage
    }

    #[test]
    fn the_maximum_volume_size_overrides_the_capacity() {
        for (sizes, expected) in [
            (json!({"capacity": "1024Mi"}), true),
            (json!({"capacity": 1_073_741_824}), true),
            (json!({"capacity": "9e99"}), true),
            (json!({"capacity": "1G"}), false),
            (json!({"capacity": "1Ti", "maximumVolumeSize": "1Mi"}), false),
            (json!({"capacity": "0", "maximumVolumeSize": "1Gi"}), true),
            (json!({"capacity": "much"}), false),
            (json!({}), false),
        ] {
            let capacity = capacity(sizes.clone());
            assert_eq!(
                capacity.has_room_for("fast", &request("1Gi")),
                expected,
                "{sizes}"
            );
            assert!(!capacity.has_room_for("slow", &request("1Gi")));
        }
    }

    #[test]
    fn a_missing_topology_selects_no_node_and_an_empty_one_all() {
        let labels = BTreeMap::from([("zone".to_string(), "a".to_string())]);
        for (topology, expected) in [
            (json!(null), false),
            (json!({}), true),
            (json!({"matchLabels": {"zone": "a"}}), true),
            (json!({"matchLabels": {"zone": "b"}}), false),
        ] {
            let capacity = capacity(json!({"nodeTopology": topology}));
            assert_eq!(capacity.is_reachable_from(&labels), expected, "{topology}");
        }
    }

    #[test]
    fn drivers_without_a_count_have_no_limit() {
        let drivers = json!([
            {"name": "full", "allocatable": {"count": 0}},
            {"name": "large", "allocatable": {"count": i32::MAX}},
            {"name": "unlimited", "allocatable": {}},
        ]);
        let csi_node = json!({"spec": {"drivers": drivers}});
        let limits = volume_limits(csi_node.as_object().unwrap());

        assert_eq!(limits.get("full"), Some(&0));
        assert_eq!(limits.get("large"), Some(&2_147_483_647));
        assert_eq!(limits.get("unlimited"), None);
    }
}
