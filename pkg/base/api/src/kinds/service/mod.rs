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
use crate::types::{Total, Usage};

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
    validate: validate::validate,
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

    if spec.text("type") == "LoadBalancer" {
        usage.insert("services.loadbalancers".to_string(), Total::count(1));
    }

    let ports = spec.list("ports").len();
    if allocates_node_ports(spec) && ports > 0 {
        usage.insert("services.nodeports".to_string(), Total::count(ports));
    }

    usage
}

/// Whether the server allocates node ports. A LoadBalancer that opts out keeps only those that it specifies,
/// and the others are released.
fn allocates_node_ports(spec: &Value) -> bool {
    match spec.text("type") {
        "LoadBalancer" => spec["allocateLoadBalancerNodePorts"] != false,
        type_ => type_ == "NodePort",
    }
}

fn is_headless(spec: &Value) -> bool {
    matches!(spec.list("clusterIPs"), [only] if only == "None")
}

fn needs_cluster_ip(spec: &Value) -> bool {
    spec.text("type") != "ExternalName"
}

fn needs_node_port(spec: &Value) -> bool {
    matches!(spec.text("type"), "NodePort" | "LoadBalancer")
}

/// `ExternallyAccessible`
fn is_externally_accessible(spec: &Value) -> bool {
    needs_node_port(spec) || (spec.text("type") == "ClusterIP" && !spec.list("externalIPs").is_empty())
}

fn needs_health_check(spec: &Value) -> bool {
    spec.text("type") == "LoadBalancer" && spec.text("externalTrafficPolicy") == "Local"
}
