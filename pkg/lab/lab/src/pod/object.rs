//! The Pod object.

use serde_json::{Value, json};
use svcnet_model::wellknown::{ANNOTATION_NOT_FOR_KUBELETS, PROCESS_IMAGE_PREFIX};

use super::spec::{ContainerPort, PodSpec};

#[expect(deprecated, reason = "keeps the old paths")]
pub use super::legacy_status::{ProcessState, Readiness, Status, status_patch};

pub fn pod(spec: &PodSpec) -> Value {
    let ports: Vec<Value> = spec.ports.iter().map(container_port).collect();

    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": spec.name,
            "namespace": spec.namespace,
            "labels": spec.labels,
            "annotations": {ANNOTATION_NOT_FOR_KUBELETS: "true"},
        },
        "spec": {
            "nodeName": spec.node,
            "restartPolicy": "Always",
            "containers": [{
                "name": "main",
                // Shows what runs. No image can have this name, so no kubelet pulls it.
                "image": image(spec),
                "command": spec.command,
                "ports": ports,
            }],
        },
    })
}

fn container_port(port: &ContainerPort) -> Value {
    let protocol = port.protocol.to_string().to_uppercase();
    match &port.name {
        Some(name) => json!({"containerPort": port.number, "protocol": protocol, "name": name}),
        None => json!({"containerPort": port.number, "protocol": protocol}),
    }
}

pub(super) fn image(spec: &PodSpec) -> String {
    let program = spec
        .command
        .first()
        .map(|program| program.rsplit('/').next().unwrap_or(program));
    format!("{PROCESS_IMAGE_PREFIX}{})", program.unwrap_or("svcnet-responder"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(command: &[&str]) -> PodSpec {
        PodSpec {
            name: "web1".to_string(),
            namespace: "default".to_string(),
            labels: [("app".to_string(), "nginx".to_string())].into(),
            ports: vec!["80=http".parse().unwrap(), "53/udp".parse().unwrap()],
            netns: "lab-web1".to_string(),
            command: command.iter().map(ToString::to_string).collect(),
            node: "n2".to_string(),
            host_ips: Some("172.30.0.12,fd00:172:30::12".parse().unwrap()),
            run_dir: "/run/svcnet".into(),
        }
    }

    #[test]
    fn the_pod_names_its_ports_and_its_program() {
        let value = pod(&spec(&["/usr/bin/python3", "-m", "http.server"]));
        assert_eq!(value["spec"]["containers"][0]["image"], "(process python3)");
        assert_eq!(
            value["spec"]["containers"][0]["ports"],
            json!([
                {"containerPort": 80, "protocol": "TCP", "name": "http"},
                {"containerPort": 53, "protocol": "UDP"},
            ])
        );

        let typed: Result<k8s_openapi::api::core::v1::Pod, _> = serde_json::from_value(value);
        assert!(typed.is_ok(), "{typed:?}");
    }

    #[test]
    #[expect(deprecated, reason = "tests the deprecated function")]
    fn the_status_says_why_a_pod_is_not_ready() {
        let at = jiff::Timestamp::UNIX_EPOCH;
        let status = Status {
            readiness: Readiness::NotListening("80/tcp=http".to_string()),
            since: at,
            process: ProcessState::Running(at),
            restarts: 2,
            begun: at,
        };

        let patch = status_patch(&spec(&[]), &status);
        let ready = &patch["status"]["conditions"][1];
        assert_eq!(ready["status"], "False");
        assert_eq!(ready["message"], "nothing listens on 80/tcp=http");
        assert_eq!(ready["lastTransitionTime"], "1970-01-01T00:00:00Z");
        assert_eq!(patch["status"]["containerStatuses"][0]["restartCount"], 2);
        assert_eq!(patch["status"]["hostIP"], "172.30.0.12");
        assert_eq!(patch["status"]["hostIPs"][1]["ip"], "fd00:172:30::12");
    }
}
