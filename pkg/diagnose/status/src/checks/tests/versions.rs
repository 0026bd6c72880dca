//! Version skew of agents and kubelets.

use serde_json::{Value, json};

use super::world::{NODES, World};
use crate::catalogue::FindingId::*;

/// n1 is the server, and all nodes run the same build.
pub(super) fn with_builds() -> World {
    let mut world = World::healthy().with(
        "/nodes/0/metadata/annotations",
        json!({"svcnet.io/roles": "server,announcer"}),
    );

    for node in NODES {
        let build = build("bbbbbbbbbb", "2026-02-01T00:00:00Z");
        world = world
            .with(&format!("/{node}/roles/build"), build)
            .with(&format!("/{node}/roles/cni"), json!({"ready": true}));
    }
    world
}

fn build(commit: &str, date: &str) -> Value {
    json!({"ready": true, "facts": crate::Build::new("0.2.0", Some(commit), Some(date))})
}

fn with_agent(build: Value) -> World {
    with_builds().with("/n2/roles/build", build)
}

#[test]
fn version_skew_is_reported_with_the_host_to_upgrade() {
    with_builds().assert_findings(&[], "");
    with_agent(build("aaaaaaaaaa", "2026-01-01T00:00:00Z")).assert_findings(
        &[VersionSkew],
        "n2: runs svcnet 0.2.0 (commit aaaaaaaa), but the server n1 runs svcnet 0.2.0 (commit bbbbbbbb); \
         run `svcnet upgrade` on n2",
    );
    with_agent(build("cccccccccc", "2026-03-01T00:00:00Z"))
        .assert_findings(&[VersionSkew], "`install.sh server` on n1");

    let mut released = with_builds();
    released.json["n2"]["roles"]
        .as_object_mut()
        .unwrap()
        .remove("build");
    released.assert_findings(&[VersionSkew], "`install.sh agent` on n2");

    let mut info = json!(k8s_openapi::api::core::v1::NodeSystemInfo::default());
    info["kubeletVersion"] = json!("v1.28.2");
    let old_kubelet = with_builds().with("/nodes/2/status/nodeInfo", info);
    old_kubelet.assert_findings(&[KubeletVersionUnsupported], "n3: its kubelet is v1.28.2");
}
