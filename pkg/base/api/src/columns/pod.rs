//! Columns of Pods.

use serde_json::{Value, json};

use super::{AGE, NAME, age_since, column, or_none, wide};
use crate::kind::Column;
use crate::rules::Fields;
use crate::types::is_sidecar;

pub(crate) const POD: [Column; 9] = [
    NAME,
    column(
        "Ready",
        "The aggregate readiness state of this pod for accepting traffic.",
        |pod, _| json!(ready(pod)),
    ),
    column(
        "Status",
        "The aggregate status of the containers in this pod.",
        |pod, _| json!(status(pod)),
    ),
    column(
        "Restarts",
        "The number of times the containers in this pod have been restarted and when the last container in \
         this pod has restarted.",
        |pod, now| json!(restarts(pod, now)),
    ),
    AGE,
    wide(column("IP", "podIP address allocated to the pod.", |pod, _| {
        let first = pod["status"]
            .list("podIPs")
            .first()
            .map_or("", |ip| ip.text("ip"));
        match first {
            "" => or_none(pod["status"].text("podIP")),
            ip => or_none(ip),
        }
    })),
    wide(column(
        "Node",
        "nodeName indicates in which node this pod is scheduled.",
        |pod, _| or_none(pod["spec"].text("nodeName")),
    )),
    wide(column(
        "Nominated Node",
        "nominatedNodeName is set only when this pod preempts other pods on the node.",
        |pod, _| or_none(pod["status"].text("nominatedNodeName")),
    )),
    wide(column(
        "Readiness Gates",
        "If specified, all readiness gates will be evaluated for pod readiness.",
        |pod, _| or_none(&readiness_gates(pod)),
    )),
];

fn ready(pod: &Value) -> String {
    let statuses = pod["status"].list("containerStatuses");
    let total = pod["spec"].list("containers").len() + sidecars(pod).count();
    let ready = if statuses.is_empty() && condition(pod, "Ready") == Some("True") {
        // Pods that svcnet runs report no container statuses.
        total
    } else {
        statuses
            .iter()
            .chain(sidecar_statuses(pod).filter(|status| status.flag("started")))
            .filter(|status| status.flag("ready"))
            .count()
    };
    format!("{ready}/{total}")
}

/// The sidecars: init containers that keep running alongside the regular containers.
fn sidecars(pod: &Value) -> impl Iterator<Item = &Value> + Clone {
    pod["spec"]
        .list("initContainers")
        .iter()
        .filter(|container| is_sidecar(container))
}

/// The statuses of the init containers, up to and including the one that blocks the startup.
fn reached_init_statuses(pod: &Value) -> &[Value] {
    let statuses = pod["status"].list("initContainerStatuses");
    match blocking_init_container(pod) {
        Some((index, _)) => &statuses[..=index],
        None => statuses,
    }
}

fn sidecar_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    reached_init_statuses(pod)
        .iter()
        .filter(|status| is_sidecar_status(pod, status))
}

fn is_sidecar_status(pod: &Value, status: &Value) -> bool {
    sidecars(pod).any(|container| container["name"] == status["name"])
}

/// A sidecar that exits after the pod was initialized does not make it initialize again.
fn is_initializing(pod: &Value) -> bool {
    condition(pod, "Initialized") != Some("True") && blocking_init_container(pod).is_some()
}

fn is_gated(pod: &Value) -> bool {
    pod["status"]
        .list("conditions")
        .iter()
        .any(|c| c.text("type") == "PodScheduled" && c.text("reason") == "SchedulingGated")
}

fn condition<'a>(pod: &'a Value, type_: &str) -> Option<&'a str> {
    pod["status"]
        .list("conditions")
        .iter()
        .find(|c| c.text("type") == type_)
        .map(|c| c.text("status"))
}

/// Combines the phase, the pod's own reason, and the state of its containers (`printPod`).
fn status(pod: &Value) -> String {
    let status = &pod["status"];
    let mut text = match status.text("reason") {
        _ if is_gated(pod) => "SchedulingGated".to_string(),
        "" => status.text("phase").to_string(),
        reason => reason.to_string(),
    };

    if let Some(init) = init_status(pod) {
        text = init;
    }
    if !is_initializing(pod) {
        let mut running = false;
        for container in status.list("containerStatuses").iter().rev() {
            match container_reason(container) {
                Some(reason) => text = reason,
                None if container.flag("ready") && container["state"].has("running") => running = true,
                None => {}
            }
        }

        if text == "Completed" {
            let failed = status
                .list("containerStatuses")
                .iter()
                .find(|container| container["state"]["terminated"].number("exitCode") != 0);
            if running && condition(pod, "Ready") == Some("True") {
                text = "Running".to_string();
            } else if let Some(reason) = failed.and_then(container_reason) {
                text = reason;
            } else if running {
                text = "NotReady".to_string();
            }
        }
    }

    if pod["metadata"].has("deletionTimestamp") {
        if status.text("reason") == "NodeLost" {
            text = "Unknown".to_string();
        } else if !matches!(status.text("phase"), "Succeeded" | "Failed") {
            text = "Terminating".to_string();
        }
    }

    text
}

/// The init container that blocks the pod's startup, and its index.
fn blocking_init_container(pod: &Value) -> Option<(usize, &Value)> {
    let statuses = pod["status"].list("initContainerStatuses");
    statuses.iter().enumerate().find(|(_, c)| {
        let terminated = &c["state"]["terminated"];
        let is_started_sidecar = c.flag("started") && is_sidecar_status(pod, c);
        (terminated.is_null() || terminated.number("exitCode") != 0) && !is_started_sidecar
    })
}

fn init_status(pod: &Value) -> Option<String> {
    let total = pod["spec"].list("initContainers").len();
    let (index, container) = blocking_init_container(pod)?;

    let waiting = container["state"]["waiting"].text("reason");
    Some(match container_reason(container) {
        Some(reason) if container["state"].has("terminated") => format!("Init:{reason}"),
        _ if !waiting.is_empty() && waiting != "PodInitializing" => format!("Init:{waiting}"),
        _ => format!("Init:{index}/{total}"),
    })
}

/// The reason why a container is waiting or has terminated.
fn container_reason(container: &Value) -> Option<String> {
    let state = &container["state"];
    let waiting = state["waiting"].text("reason");
    if !waiting.is_empty() {
        return Some(waiting.to_string());
    }

    let terminated = &state["terminated"];
    if terminated.is_null() {
        return None;
    }

    Some(match (terminated.text("reason"), terminated.number("signal")) {
        ("", 0) => format!("ExitCode:{}", terminated.number("exitCode")),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_string(),
    })
}

fn restarts(pod: &Value, now: i64) -> String {
    let containers: Vec<&Value> = if is_initializing(pod) {
        reached_init_statuses(pod).iter().collect()
    } else {
        let statuses = pod["status"].list("containerStatuses");
        statuses.iter().chain(sidecar_statuses(pod)).collect()
    };

    let count: i64 = containers.iter().map(|c| c.number("restartCount")).sum();
    let last_restart = containers
        .iter()
        .map(|c| c["lastState"]["terminated"].text("finishedAt"))
        .filter(|time| !time.is_empty())
        .max();

    match last_restart {
        Some(last) if count > 0 => format!("{count} ({} ago)", age_since(last, now)),
        _ => count.to_string(),
    }
}

fn readiness_gates(pod: &Value) -> String {
    let gates = pod["spec"].list("readinessGates");
    if gates.is_empty() {
        return String::new();
    }

    let passed = gates
        .iter()
        .filter(|gate| condition(pod, gate.text("conditionType")) == Some("True"))
        .count();
    format!("{passed}/{}", gates.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells(pod: &Value) -> Vec<Value> {
        POD.iter().map(|c| (c.cell)(pod, 100)).collect()
    }

    #[test]
    fn a_running_pod_prints_in_full() {
        let pod = json!({
            "metadata": {"name": "web-1", "creationTimestamp": "1970-01-01T00:00:40Z"},
            "spec": {"nodeName": "n2", "containers": [{}]},
            "status": {
                "phase": "Running",
                "podIP": "10.244.1.2",
                "podIPs": [{"ip": "10.244.1.2"}],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        let expected = [
            "web-1",
            "1/1",
            "Running",
            "0",
            "60s",
            "10.244.1.2",
            "n2",
            "<none>",
            "<none>",
        ];

        assert_eq!(cells(&pod), expected);

        let mut not_ready = pod;
        not_ready["status"]["conditions"][0]["status"] = json!("False");
        assert_eq!(cells(&not_ready)[1], "0/1");
    }

    fn pod_with_state(state: Value) -> Value {
        let last = json!({"terminated": {"finishedAt": "1970-01-01T00:00:10Z"}});
        json!({
            "spec": {"containers": [{}, {}]},
            "status": {
                "phase": "Running",
                "containerStatuses": [
                    {"state": state, "restartCount": 2, "lastState": last},
                    {"ready": true, "state": {"running": {}}},
                ],
            },
        })
    }

    #[test]
    fn containers_have_the_last_word() {
        for (state, text) in [
            (json!({"running": {}}), "Running"),
            (
                json!({"waiting": {"reason": "CrashLoopBackOff"}}),
                "CrashLoopBackOff",
            ),
            (json!({"terminated": {"exitCode": 3}}), "ExitCode:3"),
            (json!({"terminated": {"signal": 9}}), "Signal:9"),
            (json!({"terminated": {"reason": "Completed"}}), "NotReady"),
        ] {
            assert_eq!(cells(&pod_with_state(state))[2], text);
        }

        assert_eq!(
            cells(&pod_with_state(Value::Null))[1..4],
            ["1/2", "Running", "2 (90s ago)"]
        );
    }

    #[test]
    fn sidecars_count_as_containers() {
        let mut pod = json!({
            "metadata": {},
            "spec": {
                "containers": [{"name": "a"}],
                "initContainers": [{"name": "s", "restartPolicy": "Always"}],
            },
            "status": {
                "phase": "Running",
                "containerStatuses": [{"name": "a", "ready": true, "state": {"running": {}}}],
                "initContainerStatuses": [{
                    "name": "s",
                    "started": true,
                    "ready": true,
                    "state": {"running": {}},
                    "restartCount": 1,
                }],
            },
        });

        assert_eq!(cells(&pod)[1..4], ["2/2", "Running", "1"]);

        pod["status"]["initContainerStatuses"][0]["started"] = json!(false);
        assert_eq!(cells(&pod)[1..3], ["1/2", "Init:0/1"]);
    }

    #[test]
    fn restarts_of_init_containers_count_until_the_others_run() {
        let init = json!([
            {"name": "a", "restartCount": 1, "state": {"terminated": {"exitCode": 0}}},
            {"name": "b", "restartCount": 2, "state": {"waiting": {"reason": "CrashLoopBackOff"}}},
            {"name": "c", "restartCount": 0, "state": {"waiting": {"reason": "PodInitializing"}}},
        ]);
        let pod = json!({"status": {"phase": "Pending", "initContainerStatuses": init}});

        assert_eq!(restarts(&pod, 100), "3");
    }

    #[test]
    fn beginning_and_end() {
        let mut pod = json!({
            "metadata": {},
            "spec": {"initContainers": [{}, {}]},
            "status": {
                "phase": "Pending",
                "initContainerStatuses": [{"state": {"terminated": {"exitCode": 0}}}, {}],
            },
        });

        assert_eq!(status(&pod), "Init:1/2");

        pod["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:10Z");
        assert_eq!(status(&pod), "Terminating");
    }

    fn terminated(reason: &str, code: i32) -> Value {
        json!({"state": {"terminated": {"reason": reason, "exitCode": code}}})
    }

    #[test]
    fn a_completed_container_does_not_hide_a_failed_one() {
        let pod = json!({
            "status": {
                "phase": "Failed",
                "containerStatuses": [terminated("Completed", 0), terminated("Error", 1)],
            },
        });
        assert_eq!(status(&pod), "Error");
    }

    #[test]
    fn a_finished_pod_shows_its_result_however_its_sidecar_exited() {
        let mut sidecar = terminated("Error", 143);
        sidecar["name"] = json!("s");
        sidecar["restartCount"] = json!(2);
        let mut pod = json!({
            "spec": {"containers": [{}], "initContainers": [{"name": "s", "restartPolicy": "Always"}]},
            "status": {
                "phase": "Succeeded",
                "conditions": [{"type": "Initialized", "status": "True"}],
                "initContainerStatuses": [sidecar],
                "containerStatuses": [terminated("Completed", 0)],
            },
        });
        assert_eq!(cells(&pod)[1..4], ["0/2", "Completed", "2"]);

        pod["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:10Z");
        assert_eq!(status(&pod), "Completed");

        pod["status"]["conditions"][0]["status"] = json!("False");
        assert_eq!(status(&pod), "Init:Error");
    }

    #[test]
    fn a_gated_pod_shows_why_it_is_pending() {
        let gated = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"});
        let pod = json!({"status": {"phase": "Pending", "conditions": [gated]}});
        assert_eq!(status(&pod), "SchedulingGated");
    }
}
