//! Claims that wait for a provisioner or for an expansion.

use serde_json::{Value, json};

use super::world::{MINUTES_AGO, SECONDS_AGO, World};
use crate::catalogue::FindingId::*;

/// The claim `default/data` requests 2Gi, and was last written at `changed`.
fn with_claim(changed: &str, status: Value) -> World {
    let claim = json!({
        "metadata": {
            "namespace": "default",
            "name": "data",
            "creationTimestamp": MINUTES_AGO,
            "managedFields": [{"time": changed}],
        },
        "spec": {"resources": {"requests": {"storage": "2Gi"}}},
        "status": status,
    });
    World::healthy().with_csi_volume().with("/claims/-", claim)
}

fn with_provisioner(changed: &str, provisioner: &str) -> World {
    let annotations = json!({"volume.kubernetes.io/storage-provisioner": provisioner});
    with_claim(changed, json!({"phase": "Pending"})).with("/claims/0/metadata/annotations", annotations)
}

fn with_capacity(changed: &str, capacity: &str) -> World {
    with_claim(
        changed,
        json!({"phase": "Bound", "capacity": {"storage": capacity}}),
    )
    .with("/claims/0/spec/volumeName", json!("pv"))
}

fn with_condition(kind: &str, since: &str) -> World {
    let conditions = json!([
        {"type": "Unused", "status": "True"},
        {"type": kind, "status": "True", "lastTransitionTime": since, "message": "pool is full"},
    ]);
    with_capacity(SECONDS_AGO, "1Gi").with("/claims/0/status/conditions", conditions)
}

#[test]
fn a_claim_waits_for_an_external_provisioner() {
    with_provisioner(MINUTES_AGO, "disk.test").assert_findings(
        &[ClaimNotProvisioned],
        "default/data has been waiting for the provisioner disk.test",
    );
    with_provisioner(SECONDS_AGO, "disk.test").assert_findings(&[], "");
    with_provisioner(MINUTES_AGO, "kubernetes.io/no-provisioner").assert_findings(&[], "");

    // It waits for its first consumer.
    with_claim(MINUTES_AGO, json!({"phase": "Pending"})).assert_findings(&[], "");
}

#[test]
fn a_requested_size_needs_a_resizer() {
    with_capacity(MINUTES_AGO, "2048Mi").assert_findings(&[], "");
    with_capacity(SECONDS_AGO, "1Gi").assert_findings(&[], "");
    with_capacity(MINUTES_AGO, "1Gi").assert_findings(
        &[ClaimNotResized],
        "has 1Gi instead of 2Gi: no resizer of disk.test",
    );
    with_capacity(MINUTES_AGO, "1Gi")
        .with("/volumes/0/spec/csi", Value::Null)
        .assert_findings(&[], "");
}

#[test]
fn an_expansion_is_reported_at_its_stage() {
    with_condition("ControllerResizeError", SECONDS_AGO).assert_findings(&[ClaimNotResized], "pool is full");
    with_condition("Resizing", SECONDS_AGO).assert_findings(&[], "");
    with_condition("Resizing", MINUTES_AGO).assert_findings(&[ClaimNotResized], "has been expanding");
    with_condition("FileSystemResizePending", MINUTES_AGO)
        .assert_findings(&[ClaimNotResized], "kubelet of n2");

    // The next pod completes it.
    with_condition("FileSystemResizePending", MINUTES_AGO)
        .with("/pods/0/spec/volumes", json!([]))
        .assert_findings(&[], "");
}
