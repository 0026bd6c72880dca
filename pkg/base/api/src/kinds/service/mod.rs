//! Service. [`default`] fills in fields, [`validate`] and [`families`] check them.

mod default;
mod families;
mod validate;

#[cfg(test)]
mod tests;

use serde_json::Value;

use crate::columns;
use crate::kind::{Kind, NameRule};
use crate::rules::Fields;
use crate::types::{ServiceType, Total, Usage};

pub(crate) const KIND: Kind = Kind {
    kind: "Service",
    plural: "services",
    singular: "service",
    short_names: &["svc"],
    categories: &["all"],
    status: true,
    selectable_fields: &["spec.clusterIP", "spec.type"],
    columns: &columns::SERVICE,
    default: default::default,
    default_on_decode: Some(default::default_on_decode),
    validate: validate::validate,
    default_after_validation: default::default_after_validation,
    usage: Some(usage),
    name_rule: NameRule::Label1123,
    create_on_update: true,
    filled_in: &[&["spec", "clusterIPs"]],
    returns_deleted: true,
    forwards: true,
    ..Kind::BASE
};

/// The ResourceQuota usage of a Service.
fn usage(service: &Value) -> Usage {
    let spec = &service["spec"];
    let mut usage = Usage::new();
    usage.insert("services".to_string(), Total::count(1));

    if is_load_balancer(spec) {
        usage.insert("services.loadbalancers".to_string(), Total::count(1));
    }

    let ports = spec
        .list("ports")
        .iter()
        .filter(|port| allocates_node_ports(spec) || port.number("nodePort") != 0)
        .count();
    if ports > 0 {
        usage.insert("services.nodeports".to_string(), Total::count(ports));
    }

    usage
}

/// Whether the server allocates node ports. A LoadBalancer that opts out keeps only those that it specifies,
/// and the others are released.
fn allocates_node_ports(spec: &Value) -> bool {
    match ServiceType::of(spec) {
        Some(ServiceType::LoadBalancer) => spec["allocateLoadBalancerNodePorts"] != false,
        Some(ServiceType::NodePort) => true,
        Some(ServiceType::ClusterIp | ServiceType::ExternalName) | None => false,
    }
}

fn is_load_balancer(spec: &Value) -> bool {
    ServiceType::of(spec) == Some(ServiceType::LoadBalancer)
}

fn is_external_name(spec: &Value) -> bool {
    ServiceType::of(spec) == Some(ServiceType::ExternalName)
}

fn is_headless(spec: &Value) -> bool {
    matches!(spec.list("clusterIPs"), [only] if only == "None")
}

fn needs_cluster_ip(spec: &Value) -> bool {
    !is_external_name(spec)
}

fn needs_node_port(spec: &Value) -> bool {
    matches!(
        ServiceType::of(spec),
        Some(ServiceType::NodePort | ServiceType::LoadBalancer)
    )
}

/// Whether clients outside the cluster can reach the Service (`ExternallyAccessible`).
fn is_externally_accessible(spec: &Value) -> bool {
    needs_node_port(spec)
        || (ServiceType::of(spec) == Some(ServiceType::ClusterIp) && !spec.list("externalIPs").is_empty())
}

fn needs_health_check(spec: &Value) -> bool {
    is_load_balancer(spec) && spec.text("externalTrafficPolicy") == "Local"
}
