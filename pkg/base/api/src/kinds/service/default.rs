//! Defaults of a Service, and the removal of fields when its type changes. The steps and their order are
//! those of kube-apiserver (SetDefaults_Service, patchAllocatedValues, normalizeClusterIPs,
//! dropTypeDependentFields).

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value, json};

use super::{
    allocates_node_ports, is_externally_accessible, is_load_balancer, needs_cluster_ip, needs_health_check,
    needs_node_port,
};
use crate::rules::{Fields, ensure_object, is_unset, objects, set_default};
use crate::types::ServiceType;

/// The default timeout of session affinity: 3 hours.
const AFFINITY_TIMEOUT_S: u32 = 10_800;

pub(super) fn default(new: &mut Value, old: Option<&Value>) {
    default_on_decode(new);

    let spec = &mut new["spec"];
    // For this type, kube-apiserver validates `internalTrafficPolicy`, and removes it on read.
    if ServiceType::of(spec) == Some(ServiceType::ExternalName)
        && matches!(spec.text("internalTrafficPolicy"), "Cluster" | "Local")
    {
        remove(spec, "internalTrafficPolicy");
    }

    let old_spec = old.map(|old| &old["spec"]);
    if let Some(old) = old_spec {
        patch_allocated_values(spec, old);
    }
    normalize_cluster_ips(spec, old_spec);
    if let Some(old) = old_spec {
        drop_type_dependent_fields(spec, old);
    }

    let was_load_balancer = old.is_some_and(|old| is_load_balancer(&old["spec"]));
    if was_load_balancer && !is_load_balancer(&new["spec"]) {
        // The controller releases the address a moment later (`dropTypeDependentFields`).
        new["status"]["loadBalancer"] = json!({});
    }
}

pub(super) fn default_on_decode(new: &mut Value) {
    ensure_object(new, "spec");
    drop_zero_values(&mut new["spec"]);
    set_defaults(&mut new["spec"]);

    ensure_object(new, "status");
    let load_balancer = is_load_balancer(&new["spec"]);
    let status = ensure_object(&mut new["status"], "loadBalancer");
    if load_balancer {
        for ingress in objects(status.get_mut("ingress")) {
            if !is_unset(ingress.get("ip")) {
                set_default(ingress, "ipMode", "VIP");
            }
        }
    }
}

/// An update to the type ExternalName may set a `clusterIP`, which has no effect. kube-apiserver repeats it
/// in `clusterIPs` (defaultOnReadService), although validation forbids that field.
pub(super) fn default_after_validation(new: &mut Value) {
    normalize_cluster_ips(&mut new["spec"], None);
}

/// Removes zero values. Go does not distinguish them from missing fields, and omits them.
fn drop_zero_values(spec: &mut Value) {
    let Value::Object(fields) = spec else { return };
    fields.retain(|name, value| {
        let empty = value.is_null()
            || value == ""
            || value.as_array().is_some_and(Vec::is_empty)
            || (name == "healthCheckNodePort" && *value == 0)
            || (name == "publishNotReadyAddresses" && *value == false)
            || (name == "selector" && value.as_object().is_some_and(Map::is_empty));
        !empty
    });

    for port in objects(fields.get_mut("ports")) {
        port.retain(|name, value| {
            let is_zero = *value == 0 && matches!(name.as_str(), "nodePort" | "targetPort");
            !(value.is_null() || value == "" || is_zero)
        });
    }
}

fn set_defaults(spec: &mut Value) {
    for port in spec.objects_mut("ports") {
        set_default(port, "protocol", "TCP");
        let number = port.get("port").cloned().unwrap_or_default();
        set_default(port, "targetPort", number);
    }

    let Value::Object(fields) = &mut *spec else { return };
    set_default(fields, "type", "ClusterIP");
    set_default(fields, "sessionAffinity", "None");
    default_affinity(fields);

    let is_external = is_externally_accessible(spec);
    let type_ = ServiceType::of(spec);
    let Value::Object(fields) = spec else { return };

    if is_external {
        set_default(fields, "externalTrafficPolicy", "Cluster");
    }
    if type_.is_some_and(ServiceType::has_cluster_ip) {
        set_default(fields, "internalTrafficPolicy", "Cluster");
    }

    if type_ == Some(ServiceType::LoadBalancer) {
        set_default(fields, "allocateLoadBalancerNodePorts", true);
    }
}

fn default_affinity(fields: &mut Map<String, Value>) {
    match fields.get("sessionAffinity").and_then(Value::as_str) {
        Some("None") => {
            fields.remove("sessionAffinityConfig");
        }
        Some("ClientIP") => {
            let timeout = fields
                .get("sessionAffinityConfig")
                .map(|c| &c["clientIP"]["timeoutSeconds"]);
            if is_unset(timeout) {
                let config = json!({"clientIP": {"timeoutSeconds": AFFINITY_TIMEOUT_S}});
                fields.insert("sessionAffinityConfig".to_string(), config);
            }
        }
        _ => {}
    }
}

/// An update without the allocated values keeps them: clients often submit their original manifest again.
fn patch_allocated_values(spec: &mut Value, old: &Value) {
    if needs_cluster_ip(old) && needs_cluster_ip(spec) {
        for field in ["clusterIP", "clusterIPs"] {
            if is_unset(spec.get(field)) && old.has(field) {
                spec[field] = old[field].clone();
            }
        }
    }

    if allocates_node_ports(old) && allocates_node_ports(spec) {
        let used = node_ports(spec);
        let previous: HashMap<&str, i64> = old
            .list("ports")
            .iter()
            .map(|port| (port.text("name"), port.number("nodePort")))
            .collect();

        for port in spec.objects_mut("ports") {
            if port.contains_key("nodePort") {
                continue;
            }

            // Ports are matched by name, since everything else may have changed.
            let name = port.get("name").and_then(Value::as_str).unwrap_or_default();
            let number = previous.get(name).copied().unwrap_or_default();
            if number != 0 && !used.contains(&number) {
                port.insert("nodePort".to_string(), number.into());
            }
        }
    }

    if needs_health_check(old) && needs_health_check(spec) && spec.number("healthCheckNodePort") == 0 {
        let number = old.number("healthCheckNodePort");
        if number != 0 {
            spec["healthCheckNodePort"] = json!(number);
        }
    }
}

/// `clusterIP` equals `clusterIPs[0]`. Old clients set only `clusterIP`.
fn normalize_cluster_ips(spec: &mut Value, old: Option<&Value>) {
    let cluster_ip = spec.text("clusterIP").to_string();
    let Some(old) = old else {
        if !cluster_ip.is_empty() && spec.list("clusterIPs").is_empty() {
            spec["clusterIPs"] = json!([cluster_ip]);
        }
        return;
    };

    let previous = old.text("clusterIP");
    if spec.list("clusterIPs").is_empty() && !old.list("clusterIPs").is_empty() && previous == cluster_ip {
        spec["clusterIPs"] = old["clusterIPs"].clone();
    }
    if previous != cluster_ip && spec.list("clusterIPs") == old.list("clusterIPs") {
        if cluster_ip.is_empty() {
            remove(spec, "clusterIPs");
        } else {
            spec["clusterIPs"] = json!([cluster_ip]);
        }
    }
}

/// Removes the fields that a new type no longer uses. A field that changes in the same update is intended,
/// and stays for validation to reject.
fn drop_type_dependent_fields(spec: &mut Value, old: &Value) {
    let mut unused = Vec::new();
    if needs_cluster_ip(old) && !needs_cluster_ip(spec) {
        if spec["clusterIP"] == old["clusterIP"] && spec["clusterIPs"] == old["clusterIPs"] {
            unused.extend(["clusterIP", "clusterIPs"]);
        }
        unused.extend(["ipFamilies", "ipFamilyPolicy"]);
    }

    if needs_health_check(old) && !needs_health_check(spec) {
        unused.push("healthCheckNodePort");
    }
    if is_load_balancer(old) && !is_load_balancer(spec) {
        unused.extend(["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
    }
    if is_externally_accessible(old) && !is_externally_accessible(spec) {
        unused.push("externalTrafficPolicy");
    }

    for field in unused {
        if spec[field] == old[field] {
            remove(spec, field);
        }
    }

    if needs_node_port(old) && !needs_node_port(spec) && node_ports(spec).is_subset(&node_ports(old)) {
        for port in spec.objects_mut("ports") {
            port.remove("nodePort");
        }
    }
}

fn node_ports(spec: &Value) -> HashSet<i64> {
    spec.list("ports")
        .iter()
        .map(|port| port.number("nodePort"))
        .filter(|number| *number != 0)
        .collect()
}

fn remove(value: &mut Value, field: &str) {
    if let Value::Object(fields) = value {
        fields.remove(field);
    }
}
