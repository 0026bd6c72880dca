//! The resources that a pod requests of its node, of any name: CPU, memory, ephemeral storage, huge pages and
//! devices.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{Pod, ResizeStatus, SchedulingFields, nano_quantity};
use crate::fields::Fields as _;
use crate::node_features;

/// A pod as the scheduler watches it. Other roles watch [`Pod`], which does not store these amounts.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PodWithRequests {
    #[serde(flatten)]
    pub pod: Pod,
    /// The pod's peak requests, including its overhead.
    #[serde(skip)]
    pub requests: ResourceAmounts,
    /// The features that the pod's node must list in `status.declaredFeatures`.
    #[serde(skip)]
    pub node_features: Vec<&'static str>,
    #[serde(skip)]
    pub scheduling: SchedulingFields,
}

/// Amounts by resource name: thousandths of a core for `cpu`, and whole units for all others.
///
/// A quantity saturates at `u64::MAX` and sums have 128 bits, so subtracting an amount restores the exact sum
/// before its addition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceAmounts {
    by_name: BTreeMap<String, u128>,
}

impl ResourceAmounts {
    /// Reads quantities by name, rounded up. Invalid and negative ones count as 0.
    pub fn of<'a>(quantities: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut amounts = BTreeMap::new();
        for (name, quantity) in quantities {
            let nano = u128::try_from(nano_quantity(quantity).unwrap_or_default()).unwrap_or_default();
            let nano_per_unit = if name == "cpu" { 1_000_000 } else { 1_000_000_000 };
            amounts.insert(
                name.to_string(),
                nano.div_ceil(nano_per_unit).min(u64::MAX.into()),
            );
        }

        Self { by_name: amounts }
    }

    /// `None` for a resource that is not listed.
    pub fn get(&self, name: &str) -> Option<u128> {
        self.by_name.get(name).copied()
    }

    /// The amounts above 0.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u128)> {
        self.by_name
            .iter()
            .map(|(name, amount)| (name.as_str(), *amount))
            .filter(|(_, amount)| *amount > 0)
    }

    pub fn add(&mut self, other: &Self) {
        self.combine(other, u128::saturating_add);
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, u128::saturating_sub);
    }

    fn combine(&mut self, other: &Self, operation: fn(u128, u128) -> u128) {
        for (name, amount) in other.iter() {
            let result = operation(self.get(name).unwrap_or_default(), amount);
            if result == 0 {
                self.by_name.remove(name);
            } else {
                self.by_name.insert(name.to_string(), result);
            }
        }
    }

    /// Raises each amount to at least the one in `other`. Unlike [`Self::combine`], keeps amounts of 0.
    fn raise_to(&mut self, other: Self) {
        for (name, amount) in other.by_name {
            let current = self.by_name.entry(name).or_default();
            *current = amount.max(*current);
        }
    }

    fn from_json(quantities: &Value) -> Self {
        let texts: Vec<(&str, String)> = quantities
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, quantity)| {
                let text = quantity
                    .as_str()
                    .map_or_else(|| quantity.to_string(), str::to_string);
                (name.as_str(), text)
            })
            .collect();

        Self::of(texts.iter().map(|(name, text)| (*name, text.as_str())))
    }

    /// During a resize, a container needs the larger of its desired and its actual requests.
    fn of_container(container: &Value, resize: &ResizeStatus<'_>) -> Self {
        let mut amounts = Self::default();
        for (owner, field) in resize.sources(container, "requests") {
            // A limit is the default of a missing request.
            let mut requests = Self::from_json(&owner["limits"]);
            requests.by_name.extend(Self::from_json(&owner[field]).by_name);
            amounts.raise_to(requests);
        }

        amounts
    }

    /// Init containers run one at a time, alongside the sidecars that started before them.
    fn of_pod(pod: &Value) -> Self {
        let spec = &pod["spec"];
        let resize = ResizeStatus::of(pod);
        let mut running = Self::default();
        let mut peak = Self::default();

        for container in spec.list("initContainers") {
            let mut requests = Self::of_container(container, &resize);
            if container.text("restartPolicy") == "Always" {
                running.add(&requests);
                continue;
            }

            for (name, amount) in &mut requests.by_name {
                *amount = amount.saturating_add(running.get(name).unwrap_or_default());
            }
            peak.combine(&requests, u128::max);
        }

        for container in spec.list("containers") {
            running.add(&Self::of_container(container, &resize));
        }
        peak.combine(&running, u128::max);

        // Pod-level requests replace those of the containers. They default to the limits where no container
        // has a request, and always for huge pages, which cannot be overcommitted.
        let mut pod_level = Self::from_json(&spec["resources"]["limits"]).by_name;
        pod_level.retain(|name, _| name.starts_with("hugepages-") || peak.get(name).is_none());

        let mut requested = Self::default();
        for (owner, field) in resize.pod_sources("requests") {
            requested.raise_to(Self::from_json(&owner[field]));
        }
        requested
            .by_name
            .retain(|name, _| !spec["resources"]["requests"][name].is_null());
        pod_level.extend(requested.by_name);
        pod_level.retain(|name, _| is_pod_level(name));
        peak.by_name.extend(pod_level);

        peak.add(&Self::from_json(&spec["overhead"]));
        peak
    }
}

/// Whether a resource can be set in a pod's `spec.resources`.
pub fn is_pod_level(name: &str) -> bool {
    name == "cpu" || name == "memory" || name.starts_with("hugepages-")
}

impl<'de> Deserialize<'de> for PodWithRequests {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        Ok(Self {
            requests: ResourceAmounts::of_pod(&object),
            node_features: node_features::required_for_scheduling(&object["spec"]),
            scheduling: SchedulingFields::of(&object),
            pod: serde_json::from_value(object).map_err(serde::de::Error::custom)?,
        })
    }
}

impl Resource for PodWithRequests {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = NamespaceResourceScope;
}

impl Metadata for PodWithRequests {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.pod.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.pod.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn container(name: &str, amount: &str) -> Value {
        json!({"name": "c", "resources": {"requests": {name: amount}}})
    }

    /// The request of a pod with these init containers. Its containers request 3, and its overhead is 100.
    fn total(name: &str, init_containers: Value) -> u128 {
        let spec = json!({
            "containers": [container(name, "1"), container(name, "2")],
            "initContainers": init_containers,
            "overhead": {name: "100"},
        });
        ResourceAmounts::of_pod(&json!({"spec": spec})).get(name).unwrap()
    }

    #[test]
    fn init_containers_and_sidecars_count_by_when_they_run() {
        for (name, unit) in [("cpu", 1000), ("example.com/card", 1), ("hugepages-2Mi", 1)] {
            let mut sidecar = container(name, "3");
            sidecar["restartPolicy"] = json!("Always");

            assert_eq!(total(name, json!([])), 103 * unit);
            assert_eq!(total(name, json!([container(name, "10")])), 110 * unit);
            assert_eq!(total(name, json!([sidecar, container(name, "1")])), 106 * unit);
            assert_eq!(total(name, json!([sidecar, container(name, "10")])), 113 * unit);
            assert_eq!(total(name, json!([container(name, "10"), sidecar])), 110 * unit);
        }
    }

    #[test]
    fn pod_level_requests_replace_those_of_the_containers() {
        let resources =
            json!({"requests": {"cpu": "2", "example.com/card": "0"}, "limits": {"memory": "1Ki"}});
        let card = json!({"resources": {"limits": {"example.com/card": 1}}});
        let spec = json!({"containers": [container("cpu", "1"), card], "resources": resources});
        let expected = [("cpu", "2"), ("memory", "1Ki"), ("example.com/card", "1")];

        assert_eq!(
            ResourceAmounts::of_pod(&json!({"spec": spec})),
            ResourceAmounts::of(expected)
        );
    }

    /// The effective CPU request of a pod whose resize is pending for this reason.
    fn cpu_requests(desired: &str, allocated: &str, actual: &str, reason: &str) -> u128 {
        let container_status = json!({
            "name": "c",
            "allocatedResources": {"cpu": allocated},
            "resources": {"requests": {"cpu": actual}},
        });
        let status = json!({
            "containerStatuses": [container_status],
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
        });
        let pod = json!({"spec": {"containers": [container("cpu", desired)]}, "status": status});

        ResourceAmounts::of_pod(&pod).get("cpu").unwrap()
    }

    #[test]
    fn a_resized_pod_needs_the_larger_of_its_desired_and_actual_requests() {
        assert_eq!(cpu_requests("3", "1", "1", "Deferred"), 3000);
        assert_eq!(cpu_requests("1", "3", "2", "Deferred"), 3000);
        assert_eq!(cpu_requests("1", "1", "2", "Deferred"), 2000);
        assert_eq!(cpu_requests("900", "1", "1", "Infeasible"), 1000);
    }

    #[test]
    fn huge_amounts_do_not_corrupt_a_sum() {
        let huge = ResourceAmounts::of([("cpu", "9e99")]);
        let mut sum = ResourceAmounts::of([("cpu", "1n")]);

        for _ in 0..3 {
            sum.add(&huge);
        }

        for _ in 0..3 {
            sum.subtract(&huge);
        }

        assert_eq!(sum.get("cpu"), Some(1));
        assert_eq!(huge.get("cpu"), Some(u64::MAX.into()));
    }
}
