//! The objects that kubelets and a typical web application write.

use std::net::Ipv4Addr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

const IMAGE: &str = "registry.example.com/shop/web:1.4.2";
const DIGEST: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodState {
    Creating,
    Running,
    Terminated,
}

pub(super) fn micro_time() -> MicroTime {
    MicroTime(Timestamp::now())
}

pub(super) fn node(name: &str, address: Ipv4Addr) -> Value {
    let now = Time(Timestamp::now());
    let conditions = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID"),
        ("Ready", "True", "KubeletReady"),
    ];
    let conditions = conditions.map(|(kind, status, reason)| {
        json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        })
    });

    let resources = json!({
        "cpu": "8",
        "memory": "32Gi",
        "ephemeral-storage": "100Gi",
        "pods": "110",
    });

    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": name,
            "labels": {
                "kubernetes.io/hostname": name,
                "kubernetes.io/os": "linux",
                "kubernetes.io/arch": "amd64",
            },
        },
        "status": {
            "capacity": resources,
            "allocatable": resources,
            "conditions": conditions,
            "addresses": [
                {"type": "InternalIP", "address": address},
                {"type": "Hostname", "address": name},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "nodeInfo": {
                "kubeletVersion": "v1.34.0",
                "containerRuntimeVersion": "containerd://2.1.4",
                "operatingSystem": "linux",
                "architecture": "amd64",
                "kernelVersion": "6.12.0",
            },
        },
    })
}

pub(super) fn lease(node: &str) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": node},
        "spec": {"holderIdentity": node, "leaseDurationSeconds": 40, "renewTime": micro_time()},
    })
}

pub(super) fn deployment(name: &str, replicas: usize) -> Value {
    let container = json!({
        "name": "web",
        "image": IMAGE,
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [
            {"name": "LOG_LEVEL", "value": "info"},
            {"name": "SERVICE_NAME", "value": name},
        ],
        "resources": {
            "requests": {"cpu": "50m", "memory": "64Mi"},
            "limits": {"memory": "128Mi"},
        },
        "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}},
    });
    let labels = json!({"app.kubernetes.io/name": name, "app.kubernetes.io/part-of": "shop"});

    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app.kubernetes.io/name": name}},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    })
}

pub(super) fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {
            "selector": {"app.kubernetes.io/name": name},
            "ports": [{"name": "http", "port": 80, "targetPort": "http"}],
        },
    })
}

pub(super) fn pod_status(state: PodState, uid: &str, host: Ipv4Addr, address: Ipv4Addr) -> Value {
    let now = Time(Timestamp::now());
    let is_running = state == PodState::Running;
    let ready = if is_running { "True" } else { "False" };
    let conditions = [
        ("PodReadyToStartContainers", ready),
        ("Initialized", "True"),
        ("Ready", ready),
        ("ContainersReady", ready),
    ];
    let conditions =
        conditions.map(|(kind, status)| json!({"type": kind, "status": status, "lastTransitionTime": now}));

    let (phase, container_state) = match state {
        PodState::Creating => ("Pending", json!({"waiting": {"reason": "ContainerCreating"}})),
        PodState::Running => ("Running", json!({"running": {"startedAt": now}})),
        PodState::Terminated => (
            "Succeeded",
            json!({"terminated": {"exitCode": 0, "reason": "Completed", "finishedAt": now}}),
        ),
    };

    let mut status = json!({
        "phase": phase,
        "conditions": conditions,
        "hostIP": host,
        "hostIPs": [{"ip": host}],
        "containerStatuses": [{
            "name": "web",
            "image": IMAGE,
            "imageID": "",
            "restartCount": 0,
            "ready": is_running,
            "started": is_running,
            "state": container_state,
        }],
    });
    if state == PodState::Creating {
        status["startTime"] = json!(now);
        return status;
    }

    status["podIP"] = json!(address);
    status["podIPs"] = json!([{"ip": address}]);
    let container = &mut status["containerStatuses"][0];
    container["imageID"] = format!("registry.example.com/shop/web@sha256:{DIGEST}").into();
    container["containerID"] = format!("containerd://{}", uid.replace('-', "").repeat(2)).into();
    status
}
