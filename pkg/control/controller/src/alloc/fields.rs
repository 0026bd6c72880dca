//! The fields of a Service that allocation reads and writes, from and to JSON.
//!
//! Allocation runs before validation, so it leaves malformed objects unchanged for validation to reject.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use svcnet_model::types::legacy;

use crate::family::Family;

pub(super) const HEADLESS: &str = "None";

/// `spec.type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceType {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalName,
}

/// `spec.ipFamilyPolicy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FamilyPolicy {
    Single,
    Prefer,
    Require,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) port: i64,
    /// 0 for none.
    pub(super) node_port: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceFields {
    pub(super) type_: ServiceType,
    /// Empty if not allocated yet.
    pub(super) cluster_ip: String,
    pub(super) cluster_ips: Vec<String>,
    pub(super) families: Vec<Family>,
    pub(super) policy: Option<FamilyPolicy>,
    pub(super) has_selector: bool,
    pub(super) ports: Vec<Port>,
    pub(super) traffic_local: bool,
    pub(super) allocate_node_ports: bool,
    /// 0 for none.
    pub(super) health_check_node_port: i64,
}

/// A Service before validation, in which any field may be missing or null.
#[derive(Deserialize)]
struct RawService {
    spec: Option<RawSpec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec {
    #[serde(rename = "type")]
    type_: Option<String>,
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    ip_families: Option<Vec<String>>,
    ip_family_policy: Option<String>,
    selector: Option<BTreeMap<String, IgnoredAny>>,
    ports: Option<Vec<RawPort>>,
    external_traffic_policy: Option<String>,
    allocate_load_balancer_node_ports: Option<bool>,
    health_check_node_port: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawPort {
    name: Option<String>,
    port: Option<i64>,
    node_port: Option<i64>,
}

impl From<RawPort> for Port {
    fn from(port: RawPort) -> Self {
        Self {
            name: port.name.unwrap_or_default(),
            port: port.port.unwrap_or_default(),
            node_port: port.node_port.unwrap_or_default(),
        }
    }
}

impl FamilyPolicy {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Single => "SingleStack",
            Self::Prefer => "PreferDualStack",
            Self::Require => "RequireDualStack",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Single, Self::Prefer, Self::Require]
            .into_iter()
            .find(|policy| policy.as_str() == text)
    }
}

impl ServiceType {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "ClusterIP" => Some(Self::ClusterIp),
            "NodePort" => Some(Self::NodePort),
            "LoadBalancer" => Some(Self::LoadBalancer),
            "ExternalName" => Some(Self::ExternalName),
            _ => None,
        }
    }
}

impl ServiceFields {
    /// `None` if a field is malformed.
    pub(super) fn read(service: &Value) -> Option<Self> {
        let spec = RawService::deserialize(service).ok()?.spec.unwrap_or_default();

        let mut families = Vec::new();
        for family in spec.ip_families.unwrap_or_default() {
            families.push(Family::parse(&family)?);
        }
        let policy = match spec.ip_family_policy.as_deref() {
            None | Some("") => None,
            Some(policy) => Some(FamilyPolicy::parse(policy)?),
        };

        Some(Self {
            type_: ServiceType::parse(spec.type_.as_deref().unwrap_or_default())?,
            cluster_ip: spec.cluster_ip.unwrap_or_default(),
            cluster_ips: spec.cluster_ips.unwrap_or_default(),
            families,
            policy,
            has_selector: spec.selector.is_some_and(|selector| !selector.is_empty()),
            ports: spec.ports.into_iter().flatten().map(Port::from).collect(),
            traffic_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            allocate_node_ports: spec.allocate_load_balancer_node_ports.unwrap_or(true),
            health_check_node_port: spec.health_check_node_port.unwrap_or_default(),
        })
    }

    /// Writes the allocated fields, and leaves all others unchanged.
    pub(super) fn write(&self, service: &mut Value) {
        let Some(service) = service.as_object_mut() else {
            return;
        };
        let spec = service.entry("spec").or_insert(Value::Null);
        if !spec.is_object() {
            *spec = json!({});
        }
        let Some(spec) = spec.as_object_mut() else {
            return;
        };

        let families: Vec<&str> = self.families.iter().map(|family| family.as_str()).collect();
        set_or_remove(spec, "clusterIP", json!(self.cluster_ip));
        set_or_remove(spec, "clusterIPs", json!(self.cluster_ips));
        set_or_remove(spec, "ipFamilies", json!(families));
        set_or_remove(
            spec,
            "ipFamilyPolicy",
            json!(self.policy.map(FamilyPolicy::as_str)),
        );
        set_or_remove(spec, "healthCheckNodePort", json!(self.health_check_node_port));

        let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
        for (port, fields) in ports.into_iter().flatten().zip(&self.ports) {
            if let Some(port) = port.as_object_mut() {
                set_or_remove(port, "nodePort", json!(fields.node_port));
            }
        }
    }

    pub(super) fn needs_cluster_ip(&self) -> bool {
        self.type_ != ServiceType::ExternalName
    }

    pub(super) fn is_headless(&self) -> bool {
        self.cluster_ip == HEADLESS || self.cluster_ips.first().is_some_and(|first| first == HEADLESS)
    }

    pub(super) fn needs_node_ports(&self) -> bool {
        matches!(self.type_, ServiceType::NodePort | ServiceType::LoadBalancer)
    }

    /// Whether ports without a node port get one.
    pub(super) fn allocates_node_ports(&self) -> bool {
        match self.type_ {
            ServiceType::NodePort => true,
            ServiceType::LoadBalancer => self.allocate_node_ports,
            ServiceType::ClusterIp | ServiceType::ExternalName => false,
        }
    }

    pub(super) fn needs_health_check(&self) -> bool {
        self.type_ == ServiceType::LoadBalancer && self.traffic_local
    }

    pub(super) fn allocated_addresses(&self) -> Vec<IpAddr> {
        if !self.needs_cluster_ip() {
            return Vec::new();
        }

        let texts = if self.cluster_ips.is_empty() {
            std::slice::from_ref(&self.cluster_ip)
        } else {
            &self.cluster_ips
        };
        let mut allocated: Vec<IpAddr> = texts.iter().filter_map(|text| legacy::address(text)).collect();

        allocated.dedup();
        allocated
    }

    pub(super) fn allocated_node_ports(&self) -> Vec<i64> {
        if !self.needs_node_ports() {
            return Vec::new();
        }

        self.ports
            .iter()
            .map(|port| port.node_port)
            .filter(|port| *port != 0)
            .collect()
    }

    /// All node ports, including the health check port, without duplicates.
    pub(super) fn allocated_ports(&self) -> Vec<i64> {
        let mut allocated = self.allocated_node_ports();
        if self.needs_health_check() && self.health_check_node_port != 0 {
            allocated.push(self.health_check_node_port);
        }

        allocated.sort();
        allocated.dedup();
        allocated
    }
}

/// Sets a field, or removes it if the value is empty, like `omitempty` in Go.
fn set_or_remove(object: &mut Map<String, Value>, key: &str, value: Value) {
    let is_set = match &value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        other => other.as_i64() != Some(0),
    };

    if is_set {
        object.insert(key.to_string(), value);
    } else {
        object.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_survive_a_round_trip() {
        let service = json!({
            "metadata": {"name": "a"},
            "spec": {
                "type": "NodePort",
                "clusterIP": "10.96.0.9",
                "clusterIPs": ["10.96.0.9"],
                "ipFamilies": ["IPv4"],
                "ipFamilyPolicy": "SingleStack",
                "selector": {"a": "b"},
                "ports": [{"port": 80, "nodePort": 30001, "protocol": "TCP"}, {"name": "x", "port": 81}],
            },
        });

        let fields = ServiceFields::read(&service).unwrap();
        let mut written = service.clone();
        fields.write(&mut written);

        assert_eq!(written, service);
        assert_eq!(fields.allocated_ports(), [30001]);
    }

    #[test]
    fn malformed_fields_are_left_to_validation() {
        for spec in [
            json!({"type": "Magic"}),
            json!({"ports": "80"}),
            json!({"ports": [{"nodePort": "http"}]}),
            json!({"ipFamilies": ["IPv5"]}),
            json!("no"),
        ] {
            assert_eq!(ServiceFields::read(&json!({"spec": spec})), None);
        }

        assert!(ServiceFields::read(&json!({})).is_some());
    }
}
