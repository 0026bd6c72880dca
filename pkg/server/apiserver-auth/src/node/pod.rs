//! NodeRestriction for Pods.
//!
//! Besides the mirror pods of its kubelet, a node registers Pods for workloads that run without a kubelet:
//! podman containers, the processes of `svcnet pod run`, and the ingress. Like mirror pods, these refer to no
//! other object and have no ServiceAccount identity.

use anyhow::bail;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::wellknown::{ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS, LABEL_CREATED_BY};

use super::references;

/// Either annotation marks a Pod that represents a workload started locally on a node.
pub(crate) const MARKERS: [&str; 2] = [ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS];

/// Volume sources that refer to an object of the API, other than by the name of a Secret or ConfigMap.
const REFERRING_VOLUMES: [(&str, &str); 4] = [
    ("csi", "csidrivers (via CSI volumes)"),
    ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
];
const REFERRING_PROJECTIONS: [(&str, &str); 3] = [
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
    ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
];

/// Whether the pod runs as its ServiceAccount. ServiceAccount admission sets `spec.serviceAccount`, and in
/// every release has skipped the pods that nodes create.
pub fn has_identity(pod: &Value) -> bool {
    !pod["spec"].text("serviceAccount").is_empty()
        && !MARKERS.iter().any(|marker| annotations(pod).has(marker))
}

/// Whether the spec of a pod names a Secret in any of its fields.
pub fn refers_to_secrets(spec: &Value) -> bool {
    !references::secrets(spec).is_empty() || !references::volume_secrets(spec).is_empty()
}

fn annotations(pod: &Value) -> &Value {
    &pod["metadata"]["annotations"]
}

/// Whether an agent registered the pod. Agents of the first release set no annotation.
fn is_registered(pod: &Value) -> bool {
    let containers = pod["spec"].list("containers");
    let is_process = match containers {
        [only] => only["name"] == "main" && only.text("image").starts_with("process/"),
        _ => false,
    };
    let is_from_first_release = is_process || pod["metadata"]["labels"][LABEL_CREATED_BY] == "cni";

    annotations(pod).has(ANNOTATION_NOT_FOR_KUBELETS) || is_from_first_release
}

/// Checks a pod that a node creates. `node_uid` is the UID of the stored Node.
pub(super) fn check_create(node: &str, node_uid: Option<&str>, pod: &Value) -> anyhow::Result<()> {
    let is_registered = is_registered(pod);
    if !is_registered && !annotations(pod).has(ANNOTATION_MIRROR) {
        bail!(
            "pod does not have \"{ANNOTATION_MIRROR}\" annotation, node \"{node}\" can only create mirror \
             pods"
        );
    }
    if pod["spec"].text("nodeName") != node {
        bail!("node \"{node}\" can only create pods with spec.nodeName set to itself");
    }

    match pod["metadata"].list("ownerReferences") {
        [] if is_registered => {}
        [owner] => check_owner(node, node_uid, owner)?,
        [] => {
            bail!("node \"{node}\" can only create pods with an owner reference set to itself");
        }
        _ => {
            bail!("node \"{node}\" can only create pods with a single owner reference set to itself");
        }
    }

    match referenced_resource(&pod["spec"]) {
        Some(resource) => bail!("node \"{node}\" can not create pods that reference {resource}"),
        None => Ok(()),
    }
}

fn check_owner(node: &str, node_uid: Option<&str>, owner: &Value) -> anyhow::Result<()> {
    if owner.text("apiVersion") != "v1" || owner.text("kind") != "Node" || owner.text("name") != node {
        bail!("node \"{node}\" can only create pods with an owner reference set to itself");
    }
    if !owner.flag("controller") {
        bail!("node \"{node}\" can only create pods with a controller owner reference set to itself");
    }
    if owner.flag("blockOwnerDeletion") {
        bail!("node \"{node}\" must not set blockOwnerDeletion on an owner reference");
    }

    match node_uid {
        None => bail!("nodes \"{node}\" not found"),
        Some(uid) if uid == owner.text("uid") => Ok(()),
        Some(uid) => bail!(
            "node {node} UID mismatch: expected {} got {uid}",
            owner.text("uid")
        ),
    }
}

/// A resource that the pod refers to, worded as in kube-apiserver's message.
fn referenced_resource(spec: &Value) -> Option<&'static str> {
    if !spec.text("serviceAccountName").is_empty() || !spec.text("serviceAccount").is_empty() {
        return Some("serviceaccounts");
    }
    if refers_to_secrets(spec) {
        return Some("secrets");
    }
    if !references::config_maps(spec).is_empty() {
        return Some("configmaps");
    }
    if !spec.list("resourceClaims").is_empty() {
        return Some("resourceclaims");
    }

    spec.list("volumes").iter().find_map(|volume| {
        first_resource(volume, &REFERRING_VOLUMES).or_else(|| {
            volume["projected"]
                .list("sources")
                .iter()
                .find_map(|source| first_resource(source, &REFERRING_PROJECTIONS))
        })
    })
}

/// The resource of the first of these fields that the source has.
fn first_resource(source: &Value, fields: &[(&str, &'static str)]) -> Option<&'static str> {
    fields
        .iter()
        .find(|(field, _)| source.has(field))
        .map(|(_, resource)| *resource)
}

/// A node may only change the labels and annotations of a pod that it has registered.
pub(super) fn check_update(node: &str, old: &Value, new: &Value) -> anyhow::Result<()> {
    let is_own =
        old["spec"].text("nodeName") == node && is_registered(old) && !old["spec"].has("serviceAccount");
    let keeps_ownership = ["ownerReferences", "finalizers"]
        .iter()
        .all(|field| old["metadata"].list(field) == new["metadata"].list(field));
    if !is_own || old["spec"] != new["spec"] || !keeps_ownership {
        bail!("unexpected operation \"UPDATE\", node \"{node}\" can only create and delete mirror pods");
    }

    check_markers(node, old, new)
}

pub(super) fn check_status(node: &str, old: &Value, new: &Value) -> anyhow::Result<()> {
    if old["spec"].text("nodeName") != node {
        bail!("node \"{node}\" can only update pod status for pods with spec.nodeName set to itself");
    }
    if !old["metadata"]
        .entries("labels")
        .eq(new["metadata"].entries("labels"))
    {
        bail!("node \"{node}\" cannot update labels through pod status");
    }

    let old_status = &old["status"];
    let new_status = &new["status"];
    if old_status.list("resourceClaimStatuses") != new_status.list("resourceClaimStatuses")
        || old_status["extendedResourceClaimStatus"] != new_status["extendedResourceClaimStatus"]
    {
        bail!("node \"{node}\" cannot update resource claim statuses");
    }

    check_markers(node, old, new)
}

/// The markers decide whether a pod has an identity, and whether its node may relabel it.
fn check_markers(node: &str, old: &Value, new: &Value) -> anyhow::Result<()> {
    for marker in MARKERS {
        let was_set = annotations(old).has(marker);
        let is_set = annotations(new).has(marker);
        // Agents add their annotation to the pods of the first release.
        let is_migration = is_set && marker == ANNOTATION_NOT_FOR_KUBELETS && is_registered(old);
        if was_set != is_set && !is_migration {
            bail!("node \"{node}\" cannot add or remove the annotation {marker}");
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(mut pod: Value, patch: Value) -> Value {
        json_patch::merge(&mut pod, &patch);
        pod
    }

    fn registered_pod() -> Value {
        json!({
            "metadata": {"annotations": {ANNOTATION_NOT_FOR_KUBELETS: "true"}},
            "spec": {"nodeName": "n1"},
        })
    }

    fn scheduled_pod() -> Value {
        json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"nodeName": "n1", "serviceAccount": "default"},
        })
    }

    fn spec_with_volume(source: Value) -> Value {
        json!({"volumes": [source]})
    }

    fn create(pod: &Value) -> anyhow::Result<()> {
        check_create("n1", Some("u1"), pod)
    }

    #[test]
    fn a_node_creates_only_pods_that_refer_to_nothing() {
        create(&registered_pod()).unwrap();

        for (spec, expected) in [
            (json!({"nodeName": "n2"}), "spec.nodeName set to itself"),
            (
                json!({"serviceAccountName": "default"}),
                "reference serviceaccounts",
            ),
            (json!({"serviceAccount": "default"}), "reference serviceaccounts"),
            (json!({"imagePullSecrets": [{"name": "s"}]}), "reference secrets"),
            (
                spec_with_volume(json!({"rbd": {"secretRef": {"name": "s"}}})),
                "reference secrets",
            ),
            (
                spec_with_volume(json!({"configMap": {"name": "c"}})),
                "reference configmaps",
            ),
            (
                spec_with_volume(json!({"csi": {"driver": "d"}})),
                "reference csidrivers",
            ),
            (
                spec_with_volume(json!({"persistentVolumeClaim": {"claimName": "c"}})),
                "reference persistentvolumeclaims",
            ),
            (
                spec_with_volume(json!({"projected": {"sources": [{"serviceAccountToken": {}}]}})),
                "via projected volumes",
            ),
        ] {
            let message = create(&patched(registered_pod(), json!({"spec": spec})))
                .unwrap_err()
                .to_string();
            assert!(message.contains(expected), "{message}");
        }
    }

    fn create_mirror_pod(owners: Value) -> anyhow::Result<()> {
        let metadata = json!({"annotations": {ANNOTATION_MIRROR: "x"}, "ownerReferences": owners});
        check_create(
            "n1",
            Some("u1"),
            &json!({"metadata": metadata, "spec": {"nodeName": "n1"}}),
        )
    }

    #[test]
    fn a_mirror_pod_is_owned_by_its_node() {
        let owner =
            json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u1", "controller": true});
        create_mirror_pod(json!([owner])).unwrap();
        assert!(create_mirror_pod(json!([])).is_err());
        assert!(create_mirror_pod(json!([owner, owner])).is_err());

        for invalid in [
            json!({"kind": "ReplicaSet"}),
            json!({"name": "n2"}),
            json!({"uid": "u2"}),
            json!({"controller": false}),
            json!({"blockOwnerDeletion": true}),
        ] {
            assert!(
                create_mirror_pod(json!([patched(owner.clone(), invalid.clone())])).is_err(),
                "{invalid}"
            );
        }

        let plain = json!({"metadata": {}, "spec": {"nodeName": "n1"}});
        assert!(
            check_create("n1", Some("u1"), &plain)
                .unwrap_err()
                .to_string()
                .contains("only create mirror pods")
        );
    }

    fn update_status(patch: &Value) -> anyhow::Result<()> {
        check_status("n1", &scheduled_pod(), &patched(scheduled_pod(), patch.clone()))
    }

    fn update(pod: Value, patch: &Value) -> anyhow::Result<()> {
        check_update("n1", &pod, &patched(pod.clone(), patch.clone()))
    }

    #[test]
    fn a_node_relabels_only_pods_that_it_has_registered() {
        let label_patch = json!({"metadata": {"labels": {"app": "bank"}}});
        update(registered_pod(), &label_patch).unwrap();
        assert!(update(scheduled_pod(), &label_patch).is_err());
        assert!(update(registered_pod(), &json!({"spec": {"serviceAccount": "x"}})).is_err());
        assert!(update(registered_pod(), &json!({"metadata": {"annotations": null}})).is_err());

        update_status(&json!({"status": {"phase": "Running"}})).unwrap();
        assert!(update_status(&label_patch).is_err());
        assert!(update_status(&json!({"metadata": registered_pod()["metadata"]})).is_err());
        assert!(check_status("n2", &scheduled_pod(), &scheduled_pod()).is_err());
    }
}
