//! Pods, reduced to the fields that svcnet reads. The type in k8s-openapi has volumes, probes and more: its
//! code adds about a megabyte to the binary, and its objects use more memory.
//!
//! Use this type for reading and patching. Create Pods from JSON, with `svcnet_runtime::create`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerPort, PodCondition, PodIP, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::{ListableResource, Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::nano_quantity;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: ObjectMeta,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<PodSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<PodStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Value>,
    pub containers: Vec<Container>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_network: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init_containers: Option<Vec<Container>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// The resources that the pod uses in addition to its containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overhead: Option<Amounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduler_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduling_gates: Option<Vec<Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subdomain: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerations: Option<Vec<Toleration>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<Value>>,
    /// Watched pods contain only the volumes that refer to PersistentVolumeClaims.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<Volume>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    pub name: String,
    /// For a generic ephemeral volume, the claim's name is empty: it follows from those of pod and volume.
    #[serde(alias = "ephemeral", skip_serializing_if = "Option::is_none")]
    pub persistent_volume_claim: Option<ClaimVolume>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimVolume {
    pub claim_name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<ContainerPort>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub requests: Amounts,
}

/// Amounts of the resources that the scheduler counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<String, Value>", into = "BTreeMap<String, Value>")]
pub struct Amounts {
    /// In thousandths of a core.
    pub cpu_milli: u64,
    /// In bytes.
    pub memory: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conditions: Option<Vec<PodCondition>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_statuses: Option<Vec<ContainerStatus>>,
    #[serde(rename = "hostIP", skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init_container_statuses: Option<Vec<ContainerStatus>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    #[serde(rename = "podIP", skip_serializing_if = "Option::is_none")]
    pub pod_ip: Option<String>,
    #[serde(rename = "podIPs", skip_serializing_if = "Option::is_none")]
    pub pod_ips: Option<Vec<PodIP>>,
}

impl PodSpec {
    /// Names of the PersistentVolumeClaims that the pod mounts, except those of generic ephemeral volumes.
    pub fn claims(&self) -> impl Iterator<Item = &str> {
        self.volumes
            .iter()
            .flatten()
            .filter_map(|volume| volume.persistent_volume_claim.as_ref())
            .map(|claim| claim.claim_name.as_str())
            .filter(|name| !name.is_empty())
    }
}

impl Amounts {
    /// Reads quantities by resource name. Invalid ones count as 0.
    pub fn of<'a>(quantities: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut amounts = Self::default();
        for (name, quantity) in quantities {
            match name {
                "cpu" => amounts.cpu_milli = to_units(quantity, 1000),
                "memory" => amounts.memory = to_units(quantity, 1),
                _ => {}
            }
        }

        amounts
    }

    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory: self.memory.saturating_add(other.memory),
        }
    }

    pub fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory: self.memory.saturating_sub(other.memory),
        }
    }

    /// The maximum of each amount.
    pub fn max(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.max(other.cpu_milli),
            memory: self.memory.max(other.memory),
        }
    }
}

/// An amount in fractions of a unit, rounded up.
fn to_units(quantity: &str, per_unit: i128) -> u64 {
    let nano = nano_quantity(quantity).unwrap_or_default().max(0);
    let nano_per_fraction = 1_000_000_000 / per_unit;
    u64::try_from((nano + nano_per_fraction - 1) / nano_per_fraction).unwrap_or(u64::MAX)
}

impl From<BTreeMap<String, Value>> for Amounts {
    fn from(quantities: BTreeMap<String, Value>) -> Self {
        let texts = quantities.iter().filter_map(|(name, quantity)| {
            let text = quantity.as_str()?;
            Some((name.as_str(), text))
        });
        Self::of(texts)
    }
}

impl From<Amounts> for BTreeMap<String, Value> {
    fn from(amounts: Amounts) -> Self {
        let mut quantities = Self::new();
        if amounts.cpu_milli > 0 {
            quantities.insert("cpu".to_string(), format!("{}m", amounts.cpu_milli).into());
        }
        if amounts.memory > 0 {
            quantities.insert("memory".to_string(), amounts.memory.to_string().into());
        }

        quantities
    }
}

/// A container's status as a kubelet reports it. Watched pods have only the fields that workload controllers
/// read: the restart count and the state, without reasons and messages.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatus {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    pub restart_count: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<ContainerState>,
    /// The state before the last restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_state: Option<ContainerState>,
}

/// The state of a container. Both fields are `None` while it is running.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerState {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminated: Option<Terminated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Waiting>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Terminated {
    pub exit_code: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
    /// `OOMKilled`, `Error` and the like.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// Why a container is not running yet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waiting {
    /// `ContainerCreating`, `ImagePullBackOff`, `CrashLoopBackOff` and the like.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl Resource for Pod {
    const API_VERSION: &'static str = "v1";
    const GROUP: &'static str = "";
    const KIND: &'static str = "Pod";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "pods";
    type Scope = NamespaceResourceScope;
}

impl ListableResource for Pod {
    const LIST_KIND: &'static str = "PodList";
}

impl Metadata for Pod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn container(requests: Value) -> Container {
        let resources = json!({"requests": requests, "limits": {}});
        serde_json::from_value(json!({"name": "c", "resources": resources})).unwrap()
    }

    #[test]
    fn requests_are_counted_in_whole_units() {
        let parsed = container(json!({"cpu": "0.1", "memory": "1Ki", "example.com/gpu": "1"}));
        let amounts = Amounts {
            cpu_milli: 100,
            memory: 1024,
        };

        assert_eq!(parsed.resources.unwrap().requests, amounts);

        let serialized = serde_json::to_value(&parsed).unwrap();
        assert_eq!(
            serialized["resources"]["requests"],
            json!({"cpu": "100m", "memory": "1024"})
        );
        assert_eq!(serde_json::from_value::<Container>(serialized).unwrap(), parsed);

        let tiny = container(json!({"cpu": "1n", "memory": "x"}));
        assert_eq!(tiny.resources.unwrap().requests.cpu_milli, 1);
    }
}
