//! Fields of Pods whose feature gates are off by default. Like kube-apiserver, svcnet drops them without an
//! error (pkg/api/pod, dropDisabledFields).
//!
//! Gated fields that an earlier release stored, such as `clusterTrustBundle` and `stopSignal`, are kept.

use serde_json::{Map, Value};

use crate::rules::objects;

const STATUS_LISTS: [&str; 3] = [
    "containerStatuses",
    "ephemeralContainerStatuses",
    "initContainerStatuses",
];

pub(super) fn drop_from_spec(spec: &mut Map<String, Value>) {
    // GenericWorkload
    spec.remove("schedulingGroup");

    // PodCertificateRequest
    for volume in objects(spec.get_mut("volumes")) {
        let projected = volume.get_mut("projected");
        for source in objects(projected.and_then(|projected| projected.get_mut("sources"))) {
            source.remove("podCertificate");
        }
    }
}

pub(super) fn drop_from_status(status: &mut Map<String, Value>) {
    // DRANodeAllocatableResources
    status.remove("nodeAllocatableResourceClaimStatuses");

    // ImageVolumeWithDigest
    for list in STATUS_LISTS {
        for container in objects(status.get_mut(list)) {
            for mount in objects(container.get_mut("volumeMounts")) {
                mount.remove("volumeStatus");
            }
        }
    }
}
