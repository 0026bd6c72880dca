//! Validates Services (pkg/apis/core/validation, ValidateService). [`families`] covers addresses and their
//! families. The allocators check ranges and conflicts with other Services.

use std::collections::HashSet;

use serde_json::Value;

use super::{
    families, is_external_name, is_externally_accessible, is_headless, is_load_balancer, needs_health_check,
    needs_node_port,
};
use crate::field::{FieldError, FieldPath, Problem};
use crate::meta;
use crate::names;
use crate::read::service::ANNOTATION_SOURCE_RANGES;
use crate::rules::{Checks as _, Field, Fields, PROTOCOLS, check_text};
use crate::types::ServiceType;

/// Two annotations for the same setting.
const TOPOLOGY_ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-mode",
    "service.kubernetes.io/topology-aware-hints",
];
const ONLY_LOAD_BALANCER: &str = "may only be used when `type` is 'LoadBalancer'";

pub(super) fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let spec = Field::of(new, "spec");
    errors.extend(validate_topology(new, old));
    if let Some(old) = old {
        errors.extend(validate_change(&spec, &old["spec"]));
    }

    let type_ = spec.get("type");
    let ports = spec.get("ports");
    if ports.is_empty() && !is_headless(spec.value) && !is_external_name(spec.value) {
        errors.push(ports.required(""));
    }

    errors.extend(validate_for_type(&spec, old.map(|old| &old["spec"])));
    errors.extend(validate_ports(&ports));
    errors.extend(spec.get("selector").check_labels());
    errors.extend(validate_affinity(&spec));

    errors.extend(families::validate(&spec));
    errors.extend(
        spec.get("externalIPs")
            .items()
            .flat_map(|ip| ip.check_legacy_endpoint_address()),
    );
    errors.extend(type_.check_required_one_of(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]));
    errors.extend(validate_conflicting_ports(&ports, ServiceType::of(spec.value)));

    errors.extend(validate_source_ranges(new, &spec));
    errors.extend(validate_load_balancer(&spec));
    errors.extend(validate_traffic_policies(&spec));
    errors.extend(Field::of(new, "status").get("loadBalancer").check_load_balancer());

    errors
}

/// Rejects conflicting values of the two annotations, unless the stored Service already has them.
fn validate_topology(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let [mode_name, hints_name] = TOPOLOGY_ANNOTATIONS;
    let mode = meta::annotation(new, mode_name)?;
    let hints = meta::annotation(new, hints_name)?;
    let is_stored = old.is_some_and(|old| {
        meta::annotation(old, mode_name) == Some(mode) && meta::annotation(old, hints_name) == Some(hints)
    });
    if mode == hints || is_stored {
        return None;
    }

    let path = FieldPath::new("metadata").child("annotations").key(mode_name);
    let detail = format!("must match annotations[{hints_name}] when both are specified");
    Some(FieldError::invalid(path, mode, detail))
}

fn validate_change(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let mut errors = families::validate_change(spec, old);

    let class = spec.get("loadBalancerClass");
    let stays_load_balancer = is_load_balancer(spec.value) && is_load_balancer(old);
    if stays_load_balancer && *class.value != old["loadBalancerClass"] {
        errors.push(class.invalid("may not change once set"));
    }

    let port = spec.get("healthCheckNodePort");
    let keeps_health_check = needs_health_check(old) && needs_health_check(spec.value);
    if keeps_health_check && old.number("healthCheckNodePort") != port.number() {
        errors.push(port.forbidden("field is immutable"));
    }

    errors
}

/// Rules for one type of Service.
fn validate_for_type(spec: &Field<'_>, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if needs_node_port(spec.value) && is_headless(spec.value) {
        let type_ = spec.value.text("type");
        let detail = format!("may not be set to 'None' for {type_} services");
        errors.push(FieldError::invalid(
            spec.path.child("clusterIPs").index(0),
            "None",
            detail,
        ));
    }

    if is_external_name(spec.value) {
        for name in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            let field = spec.get(name);
            // `default_after_validation` may have stored a value. As an existing error, it would excuse any other.
            let is_stored = old.is_some_and(|old| is_external_name(old) && old[name] == *field.value);
            if field.is_set() && *field.value != Value::Array(Vec::new()) && !is_stored {
                errors.push(field.forbidden("may not be set for ExternalName services"));
            }
        }

        let name = spec.get("externalName");
        // A trailing dot marks a fully qualified name.
        match name.text().strip_suffix('.').unwrap_or(name.text()) {
            "" => errors.push(name.required("")),
            text => errors.extend(check_text(&name.path, text, names::dns_subdomain)),
        }
    }

    errors
}

fn validate_ports(ports: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    let has_multiple_ports = ports.items().count() > 1;
    for port in ports.items() {
        let name = port.get("name");
        if has_multiple_ports || !name.is_empty() {
            errors.extend(name.check_required(names::dns_label));
        }
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }

        errors.extend(port.get("port").check_port());
        errors.extend(port.get("protocol").check_required_one_of(&PROTOCOLS));

        let target = port.get("targetPort");
        if target.value.is_string() {
            errors.extend(target.check(names::port_name));
        } else {
            errors.extend(target.check_port());
        }
        errors.extend(port.get("appProtocol").check_if_set(names::qualified_name));
    }

    errors
}

fn validate_conflicting_ports(ports: &Field<'_>, type_: Option<ServiceType>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut numbers = HashSet::new();
    let mut node_ports = HashSet::new();
    for port in ports.items() {
        let number = port.value.number("port");
        let protocol = port.value.text("protocol");
        let node_port = port.get("nodePort");
        if node_port.number() != 0 && type_ == Some(ServiceType::ClusterIp) {
            errors.push(node_port.forbidden("may not be used when `type` is 'ClusterIP'"));
        }
        if node_port.number() != 0 && !node_ports.insert((protocol, node_port.number())) {
            errors.push(node_port.duplicate());
        }

        if !numbers.insert((protocol, number)) {
            errors.push(FieldError {
                path: port.path,
                problem: Problem::DuplicateStruct(format!(
                    "core.ServicePort{{Name:\"\", Protocol:\"{protocol}\", AppProtocol:(*string)(nil), \
                     Port:{number}, TargetPort:intstr.IntOrString{{Type:0, IntVal:0, StrVal:\"\"}}, \
                     NodePort:0}}"
                )),
                detail: String::new(),
            });
        }
    }

    errors
}

fn validate_affinity(spec: &Field<'_>) -> Option<FieldError> {
    let affinity = spec.get("sessionAffinity");
    let config = spec.get("sessionAffinityConfig");

    match affinity.text() {
        "None" if config.is_set() => Some(config.forbidden("must not be set when session affinity is None")),
        "None" => None,
        "ClientIP" => {
            let seconds = config.get("clientIP").get("timeoutSeconds");
            match seconds.value.as_i64() {
                // kube-apiserver accepts 86400 too, contrary to its message.
                Some(1..=86_400) => None,
                Some(_) => Some(seconds.invalid("must be greater than 0 and less than 86400")),
                None => Some(seconds.required("when session affinity type is ClientIP")),
            }
        }
        _ => affinity.check_required_one_of(&["ClientIP", "None"]),
    }
}

fn source_ranges_annotation_path() -> FieldPath {
    FieldPath::new("metadata")
        .child("annotations")
        .key(ANNOTATION_SOURCE_RANGES)
}

fn validate_source_ranges_annotation(annotation: &str) -> Vec<FieldError> {
    let path = source_ranges_annotation_path();
    let mut errors = Vec::new();
    if !annotation.trim().is_empty() {
        for range in annotation.split(',') {
            errors.extend(check_text(&path, range.trim(), names::cidr));
        }
    }
    errors
}

fn validate_source_ranges(service: &Value, spec: &Field<'_>) -> Vec<FieldError> {
    let field = spec.value.list("loadBalancerSourceRanges");
    let mut range_errors = Vec::new();
    let path = if !field.is_empty() {
        // kube-apiserver capitalises this path.
        let path = spec.path.child("LoadBalancerSourceRanges");
        for (index, range) in field.iter().enumerate() {
            let range = range.as_str().unwrap_or_default();
            range_errors.extend(check_text(&path.index(index), range.trim(), names::cidr));
        }
        path
    } else if let Some(annotation) = meta::annotation(service, ANNOTATION_SOURCE_RANGES) {
        range_errors = validate_source_ranges_annotation(annotation);
        source_ranges_annotation_path()
    } else {
        return Vec::new();
    };

    let mut errors = Vec::new();
    if !is_load_balancer(spec.value) {
        errors.push(FieldError::forbidden(path, ONLY_LOAD_BALANCER));
    }
    errors.extend(range_errors);
    errors
}

fn validate_load_balancer(spec: &Field<'_>) -> Vec<FieldError> {
    let allocate = spec.get("allocateLoadBalancerNodePorts");
    let class = spec.get("loadBalancerClass");
    let mut errors = Vec::new();

    if is_load_balancer(spec.value) {
        if !allocate.is_set() {
            errors.push(FieldError::required(
                FieldPath::new("allocateLoadBalancerNodePorts"),
                "",
            ));
        }
        errors.extend(class.check_if_set(names::qualified_name));
    } else {
        for field in [allocate, class] {
            if field.is_set() {
                errors.push(field.forbidden(ONLY_LOAD_BALANCER));
            }
        }
    }

    errors
}

fn validate_traffic_policies(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let policies = ["Cluster", "Local"];
    let external = spec.get("externalTrafficPolicy");
    if is_externally_accessible(spec.value) {
        errors.extend(external.check_required_one_of(&policies));
    } else if !external.is_empty() {
        errors.push(external.invalid("may only be set for externally-accessible services"));
    }

    let port = spec.get("healthCheckNodePort");
    match (needs_health_check(spec.value), port.number()) {
        (false, 0) => {}
        (false, _) => {
            let detail =
                "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            errors.push(port.invalid(detail));
        }
        (true, 0) => errors.push(port.required("")),
        (true, _) => errors.extend(port.check_port()),
    }

    let internal = spec.get("internalTrafficPolicy");
    let has_cluster_ip = ServiceType::of(spec.value).is_some_and(ServiceType::has_cluster_ip);
    if has_cluster_ip || !internal.is_empty() {
        errors.extend(internal.check_required_one_of(&policies));
    }

    let known = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    errors.extend(spec.get("trafficDistribution").check_optional_one_of(&known));

    errors
}
