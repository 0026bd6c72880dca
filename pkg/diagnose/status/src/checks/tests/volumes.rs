//! Volumes and their directories.

use serde_json::{Value, json};

use super::versions::with_builds;
use super::world::{metadata, parse};
use crate::cluster_findings::ClusterFindings;

#[test]
fn volumes_are_compared_with_their_directories() {
    let volume: svcnet_runtime::WholeObject = parse(&json!({
        "metadata": {"annotations": {
            "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path", "volume.kubernetes.io/selected-node": "n2",
        }},
        "spec": {"hostPath": {"path": "/v/pvc-1_shop_data"}, "claimRef": metadata("shop", "data")},
        "status": {"phase": "Bound"},
    }));
    let findings_for = |directories: Value, has_volumes| {
        let facts = json!({"claimDirectories": directories});
        let mut view = with_builds().with("/n2/roles/cni/facts", facts).view();
        view.inventory.volumes = vec![svcnet_model::read::volume::Volume::of(
            &volume.metadata,
            &volume.fields,
        )];
        view.inventory.has_volumes = has_volumes;
        let findings = ClusterFindings::of(&view).findings;
        Vec::from_iter(
            findings
                .iter()
                .map(|finding| format!("{} {}", finding.id, finding.object.name)),
        )
    };

    assert_eq!(findings_for(json!(["/v/pvc-1_shop_data"]), true), [""; 0]);
    assert_eq!(findings_for(json!(["/v/pvc-2_shop_new"]), false), [""; 0]);
    assert_eq!(
        findings_for(json!(["/v/pvc-2_shop_new"]), true),
        [
            "ClaimDirectoryOrphaned shop/new",
            "ClaimDirectoryMissing shop/data"
        ]
    );
}
