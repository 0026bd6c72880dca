//! Faults of hosts, and their consequences.

mod pod_starts;

use serde_json::{Value, json};

use super::world::{MINUTES_AGO, NODES, NOW, World, metadata};
use crate::cluster_findings::ClusterFindings;

const GIB: u64 = 1 << 30;
const SERVICE_DOWN: &str = "ServiceNoEndpoints < RouteNoEndpoints";

fn installed() -> World {
    let health =
        json!({"time": NOW, "receivedAt": NOW, "caExpiry": "2046-01-01T00:00:00Z", "installation": {}});
    let world = World::healthy().with("/pods/0/metadata/labels", json!({"app": "web"}));
    NODES.iter().fold(world, |world, node| {
        world.with(&format!("/{node}/health"), health.clone())
    })
}

impl World {
    fn on_n2(self, field: &str, value: Value) -> Self {
        self.with(&format!("/n2/health/installation/{field}"), value)
    }

    fn with_n2_not_ready(self) -> Self {
        self.with("/nodes/1/status/conditions/0/status", json!("Unknown"))
            .without_endpoints()
    }

    fn without_endpoints(self) -> Self {
        self.with("/slices/0/endpoints", json!([]))
    }

    fn with_condition(self, type_: &str) -> Self {
        self.with(
            "/nodes/1/status/conditions/-",
            json!({"type": type_, "status": "True"}),
        )
    }

    fn with_waiting_pod(self, reason: &str, message: &str) -> Self {
        let state = json!({"waiting": {"reason": reason, "message": message}});
        let container = json!({"name": "web", "image": "nginx", "state": state});
        self.with("/pods/0/status/containerStatuses", json!([container]))
            .without_endpoints()
    }

    fn with_disk(self, free_bytes: u64, free_inodes: u64) -> Self {
        let bytes = json!({"total": 1000 * GIB, "free": free_bytes, "evictionThreshold": 50 * GIB});
        let inodes = json!({"total": 1000, "free": free_inodes, "evictionThreshold": 50});
        let state = json!({"Writable": {"bytes": bytes, "inodes": inodes}});
        self.on_n2(
            "disks",
            json!([{"path": "/", "uses": ["Data", "Pods"], "state": state}]),
        )
    }

    /// Lists the findings as `Cause < Consequence < Consequence, OtherCause`.
    fn groups(&self) -> String {
        let mut text = String::new();
        for finding in ClusterFindings::of(&self.view()).findings {
            text += if finding.caused_by.is_some() { " < " } else { ", " };
            text += finding.id.as_str();
        }
        text.trim_start_matches(", ").to_string()
    }

    fn text(&self) -> String {
        ClusterFindings::of(&self.view()).to_string()
    }
}

fn service(program: &str, failure: &str, error: &str) -> Value {
    json!({"program": program, "name": program, "failure": failure, "lastError": error, "command": "run"})
}

#[test]
fn a_kubelet_that_crashes_without_containerd_is_a_consequence() {
    let with_kubelet = |failure| {
        let services = [
            service("Kubelet", failure, "no CRI"),
            service("Containerd", "Stopped", ""),
        ];
        installed().on_n2("services", json!(services))
    };
    assert_eq!(with_kubelet("Stopped").groups(), "ContainerdDown, KubeletDown");
    assert_eq!(with_kubelet("Hung").groups(), "ContainerdDown, KubeletDown");

    let world = with_kubelet("Crashing").with_n2_not_ready();
    assert_eq!(
        world.groups(),
        format!("ContainerdDown < KubeletDown < NodeNotReady < {SERVICE_DOWN} < PodsDisrupted")
    );

    let text = world.text();
    assert!(text.starts_with("Causes:\n  [ContainerdDown] n2: "), "{text}");
    assert!(
        text.contains("    -> [KubeletDown] n2: Kubelet is crashing (last error: no CRI)\n"),
        "{text}"
    );
    assert_eq!(text.matches("[NodeNotReady]").count(), 1);

    let findings = json!(ClusterFindings::of(&world.view()).findings);
    assert_eq!(
        findings[4]["causedBy"],
        json!({"id": "ContainerdDown", "object": {"kind": "Node", "name": "n2"}})
    );
}

#[test]
fn a_stopped_installation_is_one_cause() {
    let services = ["Svcnet", "Etcd", "Containerd", "Kubelet"].map(|name| service(name, "Stopped", ""));
    let world = installed().on_n2("services", json!(services));
    assert_eq!(
        world.groups(),
        "AgentDown < EtcdDown < ContainerdDown < KubeletDown"
    );

    let foreign = world
        .clone()
        .on_n2("services/2/command", json!("systemctl start containerd"));
    assert_eq!(
        foreign.groups(),
        "ContainerdDown, AgentDown < EtcdDown < KubeletDown"
    );
    let crashing = world.on_n2("services/0/failure", json!("Crashing"));
    assert_eq!(
        crashing.groups(),
        "EtcdDown, ContainerdDown, KubeletDown, AgentDown"
    );
}

#[test]
fn failed_pings_mention_an_agent_that_has_just_started() {
    let world = installed().on_n2("hasJustStarted", json!(true));
    for (peer, is_mentioned) in [("n2", true), ("n3", false)] {
        let world = world.clone().with_failed_pings("n1", &[peer]);
        assert_eq!(world.groups(), "NodePathBroken");
        assert_eq!(world.text().contains("has just started on n2"), is_mentioned);
    }
}

#[test]
fn a_webhook_follows_its_service() {
    let rule = json!({"apiGroups": ["*"], "operations": ["*"], "resources": ["pods"]});
    let webhook = json!({"name": "check.test", "rules": [rule], "clientConfig": {"service": metadata("default", "web")}});
    let world = installed()
        .with("/configuration", json!({"webhooks": [webhook]}))
        .with_n2_not_ready();
    assert_eq!(
        world.groups(),
        format!("NodeNotReady < {SERVICE_DOWN} < WebhookDown")
    );
}

#[test]
fn unrelated_findings_stay_on_their_own() {
    let idle = json!({"metadata": metadata("default", "idle"), "spec": {"selector": {"app": "idle"}}});
    let world = installed()
        .on_n2("services", json!([service("Kubelet", "Stopped", "")]))
        .with_n2_not_ready()
        .with_waiting_pod("CrashLoopBackOff", "")
        .with("/nodes/2/status/conditions/0/status", json!("False"))
        .with("/services/-", idle);
    assert_eq!(
        world.groups(),
        "KubeletDown < NodeNotReady, NodeNotReady, ServiceNoEndpoints, ServiceNoEndpoints, RouteNoEndpoints"
    );
}

#[test]
fn the_last_error_decides_what_explains_a_crash() {
    let file = json!({"program": "Kubelet", "file": "kubelet.yaml", "reason": "bad", "hasFallback": true});
    for (error, expected) in [
        (
            "kubelet.yaml: bad",
            "KubeletSettingsInvalid < KubeletDown, DiskFull",
        ),
        (
            "no space left on device",
            "KubeletSettingsInvalid, DiskFull < KubeletDown",
        ),
        ("port in use", "KubeletSettingsInvalid, KubeletDown, DiskFull"),
    ] {
        let world = installed()
            .with_disk(0, 500)
            .on_n2("settings", json!([file]))
            .on_n2("services", json!([service("Kubelet", "Crashing", error)]));
        assert_eq!(world.groups(), expected);
    }
}

#[test]
fn a_warning_precedes_eviction() {
    for (bytes, inodes, expected) in [
        (120 * GIB, 500, ""),
        (60 * GIB, 500, "DiskNearlyFull"),
        (120 * GIB, 99, "DiskNearlyFull"),
        (60 * GIB, 49, "DiskPressure"),
        (49 * GIB, 500, "DiskPressure"),
        (120 * GIB, 0, "DiskFull"),
    ] {
        assert_eq!(installed().with_disk(bytes, inodes).groups(), expected);
    }

    let memory = json!({"total": 4 * GIB, "free": 200 << 20, "evictionThreshold": 100 << 20});
    let world = installed().on_n2("memory", memory);
    assert_eq!(world.groups(), "MemoryLow");
    assert_eq!(world.with_condition("MemoryPressure").groups(), "MemoryPressure");
    assert_eq!(installed().with_condition("PIDPressure").groups(), "PidPressure");
}

#[test]
fn pressure_explains_only_pods_that_could_run_on_the_node() {
    let taint = |key| json!({"key": key, "effect": "NoSchedule"});
    let unscheduled = json!({"type": "PodScheduled", "status": "False", "message": "untolerated taint(s)"});
    let world = installed()
        .with_disk(GIB, 500)
        .with_condition("DiskPressure")
        .with(
            "/nodes/1/spec/taints",
            json!([taint("node.kubernetes.io/disk-pressure")]),
        )
        .with("/pods/0/spec", json!({}))
        .with(
            "/pods/0/status",
            json!({"phase": "Pending", "conditions": [unscheduled]}),
        )
        .without_endpoints();
    assert_eq!(
        world.groups(),
        format!("DiskPressure < {SERVICE_DOWN} < PodsDisrupted")
    );

    let with_affinity = |labels: Value| {
        let terms = json!([{"labelSelector": {"matchLabels": labels}}]);
        let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
        let message = "1 node(s) had untolerated taint(s), 1 node(s) didn't match pod affinity rules";
        world
            .clone()
            .with("/pods/0/spec/affinity", affinity)
            .with("/pods/0/status/conditions/0/message", json!(message))
    };
    assert_eq!(with_affinity(json!({})).groups(), world.groups());

    for other in [
        with_affinity(json!({"app": "absent"})),
        world.clone().with("/nodes/1/spec/taints/-", taint("gpu")),
        world.with("/pods/0/spec/nodeSelector", json!({"gpu": "yes"})),
    ] {
        assert_eq!(
            other.groups(),
            "DiskPressure, ServiceNoEndpoints, RouteNoEndpoints"
        );
    }
}

#[test]
fn pressure_does_not_explain_earlier_evictions() {
    for (time, expected) in [
        (NOW, "MemoryPressure < PodsDisrupted"),
        (MINUTES_AGO, "MemoryPressure"),
    ] {
        let message = "The node was low on resource: memory.";
        let evicted = json!({"type": "DisruptionTarget", "message": message, "lastTransitionTime": time});
        let world = installed()
            .with_condition("MemoryPressure")
            .with("/nodes/1/status/conditions/1/lastTransitionTime", json!(NOW))
            .with(
                "/pods/0/status",
                json!({"phase": "Failed", "conditions": [evicted]}),
            );
        assert_eq!(world.groups(), expected);
    }
}

#[test]
fn an_unknown_proxy_is_not_an_unknown_registry() {
    let message = "proxyconnect tcp: dial tcp: lookup proxy.test: no such host";
    let text = installed().with_waiting_pod("ErrImagePull", message).text();
    assert!(text.contains("proxy.env"), "{text}");
}

#[test]
fn a_resolver_explains_only_pulls_whose_lookups_fail() {
    let with_resolver = |responds| {
        let fault = json!({"servers": ["192.0.2.1:53"], "isOfHost": true, "responds": responds});
        installed().on_n2("resolvers", json!([fault]))
    };
    assert_eq!(with_resolver(true).groups(), "");

    let lookup = r#"Head "https://r.test": dial tcp: lookup r.test: i/o timeout"#;
    let world = with_resolver(true).with_waiting_pod("ImagePullBackOff", lookup);
    assert_eq!(
        world.groups(),
        format!("UpstreamDnsDown < ImagePullFailed < {SERVICE_DOWN}")
    );

    let world = with_resolver(false).with_waiting_pod("ErrImagePull", r#"resolve "nginx": nginx: not found"#);
    assert_eq!(
        world.groups(),
        format!("ImagePullFailed < {SERVICE_DOWN}, UpstreamDnsDown")
    );
    assert!(
        world
            .text()
            .contains("1 pod on n2 cannot pull nginx from docker.io: not found")
    );
}

#[test]
fn the_clock_that_differs_from_the_others_is_reported() {
    for (time, id, text) in [
        ("2026-01-01T12:00:20Z", "", ""),
        (
            "2026-01-02T12:00:00Z",
            "ClockSkew",
            "n1: its clock is about 24 hours ahead of that of n2",
        ),
        ("2026-01-01T11:55:00Z", "ClockSkew", "5 minutes behind"),
        ("2050-01-01T00:00:00Z", "ClockSkew", "n1: "),
        (
            "1970-01-01T00:00:00Z",
            "ClockWrong",
            "n1: its clock says 1970-01-01",
        ),
    ] {
        let world = installed().with("/n1/health/time", json!(time));
        assert_eq!(world.groups(), id);
        assert!(world.text().contains(text), "{}", world.text());
    }

    for (expiry, id) in [
        ("2026-03-01T00:00:00Z", "CaExpiring"),
        ("2026-01-01T00:00:00Z", "CaExpired"),
    ] {
        assert_eq!(
            installed().with("/n1/health/caExpiry", json!(expiry)).groups(),
            id
        );
    }
}

#[test]
fn a_guest_does_not_report_the_kubelets() {
    let mut world = World::healthy().with_condition("DiskPressure");
    assert_eq!(world.groups(), "DiskPressure");

    for node in 0..NODES.len() {
        let info = json!({"kubeletVersion": "v1.36.0", "containerRuntimeVersion": "containerd://2.0"});
        world = world.with(&format!("/nodes/{node}/status/nodeInfo"), info);
    }
    assert_eq!(world.groups(), "");
}
