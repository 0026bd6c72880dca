//! Failing sandboxes and rejected pods.

use super::*;

const UNEXPLAINED: &str = "ServiceNoEndpoints, RouteNoEndpoints";

fn with_warning(reason: &str, message: &str) -> World {
    let event = json!({
        "metadata": {},
        "involvedObject": {"uid": "1"},
        "reason": reason,
        "message": message,
        "count": 3,
        "lastTimestamp": NOW,
    });
    installed()
        .without_endpoints()
        .with("/pods/0/metadata/uid", json!("1"))
        .with("/events/-", event)
}

fn with_failing_sandbox(error: &str) -> World {
    let condition =
        json!({"type": "PodReadyToStartContainers", "status": "False", "lastTransitionTime": MINUTES_AGO});
    with_warning(
        "FailedCreatePodSandBox",
        &format!("rpc error: code = Unknown desc = {error}"),
    )
    .with("/pods/0/status/conditions", json!([condition]))
}

#[test]
fn only_a_sandbox_that_still_fails_is_a_cause() {
    let world = with_failing_sandbox("bad cgroup");
    assert!(world.text().contains("1 pod (default/web): bad cgroup; "));

    let old = world.clone().with("/events/0/lastTimestamp", json!(MINUTES_AGO));
    let throttled = old.clone().with("/events/0/count", json!(25));
    let slow_clock = old.clone().with("/n2/health/time", json!(MINUTES_AGO));
    for current in [&world, &throttled, &slow_clock] {
        assert!(
            current
                .groups()
                .starts_with(&format!("PodSandboxFailed < {SERVICE_DOWN}"))
        );
    }

    let lost_at = "/pods/0/status/conditions/0/lastTransitionTime";
    for stale in [
        old,
        throttled.with(lost_at, json!(NOW)),
        world
            .clone()
            .with(lost_at, json!(NOW))
            .with("/events/0/firstTimestamp", json!(MINUTES_AGO)),
        world.clone().with("/events/0/count", json!(2)),
        world.clone().with("/pods/0/metadata/uid", json!("2")),
        world.with("/pods/0/status/conditions/0/status", json!("True")),
    ] {
        assert_eq!(stale.groups(), UNEXPLAINED);
    }
}

#[test]
fn a_failing_sandbox_follows_the_cause_of_its_error() {
    let stopped = |program, error| {
        with_failing_sandbox(error).on_n2("services", json!([service(program, "Stopped", "")]))
    };
    let full = |error| with_failing_sandbox(error).with_disk(0, 500);
    for (world, cause) in [
        (stopped("Containerd", "EOF"), "ContainerdDown <"),
        (stopped("Svcnet", "failed to setup network"), "AgentDown <"),
        (stopped("Svcnet", "bad cgroup"), "AgentDown,"),
        (full("no space left on device"), "DiskFull <"),
    ] {
        assert_eq!(
            world.groups(),
            format!("{cause} PodSandboxFailed < {SERVICE_DOWN}")
        );
    }
    assert!(!full("bad cgroup").groups().contains("< PodSandboxFailed"));
}

#[test]
fn a_rejection_is_a_cause_until_the_pod_is_replaced() {
    let explained = format!("PodsRejected < {SERVICE_DOWN}");
    let aged = |world: &World| world.clone().with("/events/0/lastTimestamp", json!(MINUTES_AGO));
    let bare = with_warning("OutOfpods", "capacity: 2").with("/pods/0/status", json!({"phase": "Failed"}));
    assert_eq!(aged(&bare).groups(), explained);
    assert!(bare.text().contains("capacity: 2; raise maxPods"));
    assert_eq!(
        bare.clone().with("/events/0/reason", json!("Evicted")).groups(),
        UNEXPLAINED
    );

    let owner = json!({"kind": "ReplicaSet", "name": "web", "uid": "9", "controller": true});
    let owned = bare.with("/pods/0/metadata/ownerReferences", json!([owner]));
    assert_eq!(owned.groups(), explained);
    assert_eq!(aged(&owned).groups(), UNEXPLAINED);

    let with_replacement = |status: Value| {
        let pod = json!({"metadata": owned.json["pods"][0]["metadata"], "status": status});
        owned
            .clone()
            .with("/pods/-", pod)
            .with("/pods/2/metadata/name", json!("next"))
            .with("/pods/2/metadata/uid", json!("2"))
    };
    let admitted = with_replacement(json!({"containerStatuses": [{"name": "web"}]}));
    assert_eq!(admitted.groups(), UNEXPLAINED);
    for (message, expected) in [
        ("1 Too many pods", explained.as_str()),
        ("1 Insufficient cpu", UNEXPLAINED),
    ] {
        let waiting = with_replacement(json!({"conditions": [{"type": "PodScheduled", "message": message}]}));
        assert_eq!(aged(&waiting).groups(), expected);
    }
}
