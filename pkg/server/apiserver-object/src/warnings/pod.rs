//! Warnings about Pods (kubernetes, pkg/api/pod/warnings.go), except those that concern only
//! schedulers, or annotations that fields replaced long ago.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use svcnet_api::{FieldPath, Fields as _};

use super::{node_labels, storage};

/// A port is compared with this many earlier ones of the same number. More warnings would not fit into a
/// response.
const COMPARED_PORTS_MAX: usize = 16;

pub(super) fn of_pod(pod: &Value, _is_new: bool) -> Vec<String> {
    let spec = &pod["spec"];
    let path = FieldPath::new("spec");
    let mut warnings = Vec::new();

    let selector = path.child("nodeSelector");
    for (label, warning) in node_labels::DEPRECATED {
        if spec["nodeSelector"].get(label).is_some() {
            warnings.push(format!("{}: {warning}", selector.key(label)));
        }
    }

    warnings.extend(duplicates(spec, &path, "hostAliases", "ip"));
    warnings.extend(duplicates(spec, &path, "imagePullSecrets", "name"));

    for (index, volume) in spec.list("volumes").iter().enumerate() {
        if let Some(claim) = volume["ephemeral"]["volumeClaimTemplate"].get("spec") {
            let ephemeral = path.child("volumes").index(index).child("ephemeral");
            let claim_path = ephemeral.child("volumeClaimTemplate").child("spec");
            warnings.extend(storage::of_claim_spec(claim, &claim_path));
        }
    }

    let containers = containers(spec, &path);
    for (field_path, container) in &containers {
        warnings.extend(environment(container, field_path));
    }
    warnings.extend(ports(&containers));
    warnings.extend(port_names(&containers));

    if spec.number("terminationGracePeriodSeconds") < 0 {
        let field_path = path.child("terminationGracePeriodSeconds");
        warnings.push(format!(
            "{field_path}: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }

    warnings
}

/// List items with the key of an earlier one, which `kubectl apply` would merge.
fn duplicates(spec: &Value, path: &FieldPath, field: &str, key: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut warnings = Vec::new();
    for (index, item) in spec.list(field).iter().enumerate() {
        let value = item.text(key);
        if !seen.insert(value) {
            let field_path = path.child(field).index(index).child(key);
            warnings.push(format!("{field_path}: duplicate {key} {value:?}"));
        }
    }
    warnings
}

/// Every container with its path.
fn containers<'a>(spec: &'a Value, path: &FieldPath) -> Vec<(FieldPath, &'a Value)> {
    let mut containers = Vec::new();
    for field in ["initContainers", "containers", "ephemeralContainers"] {
        let field_path = path.child(field);
        for (index, container) in spec.list(field).iter().enumerate() {
            containers.push((field_path.index(index), container));
        }
    }
    containers
}

fn environment(container: &Value, path: &FieldPath) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut warnings = Vec::new();
    for (index, variable) in container.list("env").iter().enumerate() {
        let name = variable.text("name");
        let value = variable.text("value");
        if seen.insert(name) {
            continue;
        }

        // `X=$(X)123` extends the earlier value, anything else hides it.
        let previous = format!("$({name})");
        if !variable["valueFrom"].is_null() || value == previous || !value.contains(&previous) {
            let field_path = path.child("env").index(index);
            warnings.push(format!(
                "{field_path}: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
    warnings
}

fn ports(containers: &[(FieldPath, &Value)]) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut seen: BTreeMap<_, Vec<(FieldPath, &Value)>> = BTreeMap::new();
    for (path, container) in containers {
        for (index, port) in container.list("ports").iter().enumerate() {
            let field_path = path.child("ports").index(index);
            let ip = port.text("hostIP");
            let host_port = port.number("hostPort");
            let container_port = port.number("containerPort");
            let protocol = port.text("protocol");

            if !ip.is_empty() && host_port == 0 {
                let name = port.text("name");
                warnings.push(format!(
                    "{field_path}: hostIP set without hostPort: {{Name:{name} HostPort:0 \
                     ContainerPort:{container_port} Protocol:{protocol} HostIP:{ip}}}"
                ));
            }

            let earlier = seen.entry((container_port, protocol)).or_default();
            for (other_path, other) in earlier.iter().take(COMPARED_PORTS_MAX) {
                let other_ip = other.text("hostIP");
                let other_host_port = other.number("hostPort");
                let adjective = if ip == other_ip && host_port == other_host_port {
                    "duplicate"
                } else if host_port == 0 || other_host_port == 0 {
                    "overlapping"
                } else if host_port == other_host_port && ip.is_empty() != other_ip.is_empty() {
                    "dangerously ambiguous"
                } else {
                    continue;
                };
                warnings.push(format!(
                    "{field_path}: {adjective} port definition with {other_path}"
                ));
            }
            earlier.push((field_path, port));
        }
    }
    warnings
}

fn port_names(containers: &[(FieldPath, &Value)]) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut seen: BTreeMap<&str, FieldPath> = BTreeMap::new();
    for (path, container) in containers {
        for (index, port) in container.list("ports").iter().enumerate() {
            let name = port.text("name");
            if name.is_empty() {
                continue;
            }

            let field_path = path.child("ports").index(index);
            if let Some(other) = seen.get(name) {
                warnings.push(format!(
                    "{field_path}: duplicate port name {name:?} with {other}, services and probes that \
                     select ports by name will use {other}"
                ));
            } else {
                seen.insert(name, field_path);
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_get_the_warnings_of_kubernetes() {
        let pod = json!({
            "metadata": {},
            "spec": {
                "nodeSelector": {"beta.kubernetes.io/os": "linux", "x": "y"},
                "terminationGracePeriodSeconds": -1,
                "hostAliases": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.1"}],
                "imagePullSecrets": [{"name": "a"}, {"name": "a"}, {"name": "b"}],
                "initContainers": [{
                    "name": "i",
                    "ports": [{"containerPort": 80, "protocol": "TCP", "name": "web"}],
                }],
                "containers": [{
                    "name": "a",
                    "env": [
                        {"name": "X", "value": "1"},
                        {"name": "X", "value": "$(X)2"},
                        {"name": "X", "value": "3"},
                    ],
                    "ports": [
                        {"containerPort": 80, "protocol": "TCP", "name": "web"},
                        {"containerPort": 80, "protocol": "TCP", "hostPort": 8080},
                        {"containerPort": 80, "protocol": "TCP", "hostPort": 8080, "hostIP": "10.0.0.1"},
                        {"containerPort": 80, "protocol": "UDP", "hostIP": "10.0.0.1"},
                    ],
                }],
            },
        });

        assert_eq!(
            of_pod(&pod, false),
            [
                "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" \
                 instead",
                "spec.hostAliases[1].ip: duplicate ip \"10.0.0.1\"",
                "spec.imagePullSecrets[1].name: duplicate name \"a\"",
                "spec.containers[0].env[2]: hides previous definition of \"X\", which may be dropped when \
                 using apply",
                "spec.containers[0].ports[0]: duplicate port definition with spec.initContainers[0].ports[0]",
                "spec.containers[0].ports[1]: overlapping port definition with \
                 spec.initContainers[0].ports[0]",
                "spec.containers[0].ports[1]: overlapping port definition with spec.containers[0].ports[0]",
                "spec.containers[0].ports[2]: overlapping port definition with \
                 spec.initContainers[0].ports[0]",
                "spec.containers[0].ports[2]: overlapping port definition with spec.containers[0].ports[0]",
                "spec.containers[0].ports[2]: dangerously ambiguous port definition with \
                 spec.containers[0].ports[1]",
                "spec.containers[0].ports[3]: hostIP set without hostPort: {Name: HostPort:0 \
                 ContainerPort:80 Protocol:UDP HostIP:10.0.0.1}",
                "spec.containers[0].ports[0]: duplicate port name \"web\" with \
                 spec.initContainers[0].ports[0], services and probes that select ports by name will use \
                 spec.initContainers[0].ports[0]",
                "spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be \
                 treated as 1",
            ]
        );

        let plain = json!({"metadata": {}, "spec": {"containers": [{"name": "a", "image": "x"}]}});
        assert!(of_pod(&plain, false).is_empty());
    }

    #[test]
    fn an_ephemeral_volume_gets_the_warnings_of_a_claim() {
        let claim = json!({"spec": {"resources": {"requests": {"storage": "200m"}}}});
        let volumes = json!([
            {"name": "a", "emptyDir": {}},
            {"name": "b", "ephemeral": {"volumeClaimTemplate": claim}},
        ]);

        assert_eq!(
            of_pod(&json!({"spec": {"volumes": volumes}}), true),
            [
                "spec.volumes[1].ephemeral.volumeClaimTemplate.spec.resources.requests[storage]: fractional \
                 byte value \"200m\" is invalid, must be an integer"
            ]
        );
    }
}
