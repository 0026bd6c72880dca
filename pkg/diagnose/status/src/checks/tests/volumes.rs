//! Volumes and their directories.

use serde_json::json;

use super::versions::with_builds;
use super::world::metadata;
use crate::Finding;
use crate::catalogue::FindingId::*;
use crate::cluster_findings::ClusterFindings;
use crate::cluster_view::ClusterView;

/// The claim `shop/data` has a volume in `/v/pvc-1_shop_data` on n2, and n2 reports this directory.
fn with_directory(directory: &str) -> ClusterView {
    let volume = json!({
        "metadata": {
            "annotations": {
                "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
                "volume.kubernetes.io/selected-node": "n2",
            },
        },
        "spec": {"hostPath": {"path": "/v/pvc-1_shop_data"}, "claimRef": metadata("shop", "data")},
        "status": {"phase": "Bound"},
    });

    let mut view = with_builds()
        .with("/volumes/-", volume)
        .with("/n2/roles/cni/facts", json!({"claimDirectories": [directory]}))
        .view();
    view.inventory.has_volumes = true;
    view
}

fn findings(view: &ClusterView) -> Vec<Finding> {
    ClusterFindings::of(view).findings
}

#[test]
fn volumes_are_compared_with_their_directories() {
    assert_eq!(findings(&with_directory("/v/pvc-1_shop_data")), []);

    let mut view = with_directory("/v/pvc-2_shop_new");
    let found = findings(&view);
    let [orphaned, missing] = &found[..] else {
        panic!("{found:#?}");
    };
    assert_eq!(orphaned.id, ClaimDirectoryOrphaned);
    assert_eq!(orphaned.object.name, "shop/new");
    assert_eq!(missing.id, ClaimDirectoryMissing);
    assert_eq!(missing.object.name, "shop/data");

    view.inventory.has_volumes = false;
    assert_eq!(findings(&view), []);
}

#[test]
fn the_volume_of_a_renamed_node_is_to_be_adopted_and_is_no_copy() {
    let mut view = with_directory("/v/pvc-1_shop_data");
    view.inventory.volumes[0].provisioned_on = Some("former".to_string());

    let ids: Vec<_> = findings(&view).iter().map(|finding| finding.id).collect();
    assert_eq!(ids, [VolumeNodeGone]);
}
