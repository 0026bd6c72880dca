//! NodeRestriction: limits a node's writes to its own objects, even where a binding grants it more. Messages
//! are those of kube-apiserver (plugin/pkg/admission/noderestriction).

use anyhow::bail;
use serde_json::Value;
use svcnet_api::read::volume::{
    ANNOTATION_DIRECTORY, ANNOTATION_PROVISIONED_BY, BUILT_IN_PROVISIONER, DIRECTORY_CREATED,
};
use svcnet_api::wellknown::{ANNOTATION_SELECTED_NODE, LABEL_L2_STATUS_NODE, NAMESPACE_NODE_LEASE};
use svcnet_api::{Fields as _, metallb};
use svcnet_apiserver_object::{self as object, Subresource, Verb, meta_text, text};

use super::{LEASES, NodeAuthorizer, STORAGE, node_object, pod};
use crate::Attributes;

pub(super) const OWN_CSI_NODE: &str = "can only access CSINode with the same name as the requesting node";
pub(super) const OWN_LEASE: &str = "can only access node lease with the same name as the requesting node";
pub(super) const OWN_LEASE_NAMESPACE: &str =
    "can only access leases in the \"kube-node-lease\" system namespace";

/// The fields of a claim's status that a kubelet sets when it expands the volume.
const EXPANSION_FIELDS: [&str; 4] = [
    "allocatedResourceStatuses",
    "allocatedResources",
    "capacity",
    "conditions",
];

/// Checks a write by a node: `old` is the stored object, `new` the one to store. The error says why the write
/// is forbidden.
pub(crate) fn restrict(
    nodes: &NodeAuthorizer,
    node: &str,
    attributes: &Attributes<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
) -> anyhow::Result<()> {
    let Attributes { verb, name, .. } = *attributes;
    let subresource = Subresource::from_name(attributes.subresource);
    let mut objects = old.into_iter().chain(new);

    match (attributes.group, attributes.resource) {
        ("", "pods") => restrict_pod(nodes, node, &subresource, old, new),
        ("", "persistentvolumeclaims") => restrict_claim(node, &subresource, old, new),
        ("", "persistentvolumes")
            if Verb::from_name(verb) == Some(Verb::Delete)
                && !objects.all(|volume| is_released_on(volume, node)) =>
        {
            bail!("node \"{node}\" can only delete the released volumes of its own directories")
        }
        ("", "persistentvolumes") if new.is_some_and(|new| !confirms_directory(node, old, new)) => {
            bail!("node \"{node}\" can only record that it has created the directory of a volume")
        }
        ("", "nodes") if name == node => match node_object::denial_reason(node, old, new) {
            Some(reason) => bail!(reason),
            None => Ok(()),
        },
        ("", "nodes") => bail!("node \"{node}\" is not allowed to modify node \"{name}\""),
        (STORAGE, "csinodes") if name != node => bail!(OWN_CSI_NODE),
        (LEASES, "leases") if attributes.namespace != NAMESPACE_NODE_LEASE => bail!(OWN_LEASE_NAMESPACE),
        (LEASES, "leases") if name != node => bail!(OWN_LEASE),
        ("", "events") if !objects.all(|event| is_source(event, node)) => {
            bail!("node \"{node}\" can only {verb} events whose source.host or reportingInstance is itself")
        }
        (metallb::GROUP, "servicel2statuses") if !objects.all(|status| is_announcer(status, node)) => {
            bail!("node \"{node}\" can only {verb} statuses of its own announcements")
        }
        _ => Ok(()),
    }
}

/// Whether the built-in provisioner has placed a volume on the node.
pub(super) fn is_provisioned_on(volume: &Value, node: &str) -> bool {
    let annotations = &volume["metadata"]["annotations"];
    annotations[ANNOTATION_PROVISIONED_BY] == BUILT_IN_PROVISIONER
        && annotations[ANNOTATION_SELECTED_NODE] == node
}

/// Whether a volume of the built-in provisioner only waits for a node to delete its directory.
pub(super) fn is_released_on(volume: &Value, node: &str) -> bool {
    is_provisioned_on(volume, node)
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && volume["status"]["phase"] == "Released"
}

/// Whether an update only records that the node has created the directory of its volume.
fn confirms_directory(node: &str, old: Option<&Value>, new: &Value) -> bool {
    let Some(mut expected) = old.filter(|old| is_provisioned_on(old, node)).cloned() else {
        return false;
    };
    expected["metadata"]["annotations"][ANNOTATION_DIRECTORY] = DIRECTORY_CREATED.into();
    object::metadata(&mut expected).remove("managedFields");

    let mut new = new.clone();
    object::metadata(&mut new).remove("managedFields");
    new == expected
}

fn restrict_pod(
    nodes: &NodeAuthorizer,
    node: &str,
    subresource: &Subresource,
    old: Option<&Value>,
    new: Option<&Value>,
) -> anyhow::Result<()> {
    match (subresource, old, new) {
        (Subresource::None, None, Some(new)) => {
            let stored = nodes.object("nodes", "", node);
            pod::check_create(node, stored.as_ref().map(|stored| meta_text(stored, "uid")), new)
        }
        (Subresource::None, Some(old), Some(new)) => pod::check_update(node, old, new),
        (Subresource::Status, Some(old), Some(new)) => pod::check_status(node, old, new),
        (Subresource::None, Some(old), None) if old["spec"].text("nodeName") != node => {
            bail!("node \"{node}\" can only delete pods with spec.nodeName set to itself")
        }
        (Subresource::Eviction, Some(old), _) if old["spec"].text("nodeName") != node => {
            bail!("node {node} can only evict pods with spec.nodeName set to itself")
        }
        (Subresource::None | Subresource::Eviction | Subresource::Status, ..) => Ok(()),
        _ => bail!("unexpected pod subresource \"{subresource}\", only 'status' and 'eviction' are allowed"),
    }
}

fn restrict_claim(
    node: &str,
    subresource: &Subresource,
    old: Option<&Value>,
    new: Option<&Value>,
) -> anyhow::Result<()> {
    if *subresource != Subresource::Status {
        bail!("may only update PVC status");
    }

    if let Some(old) = old
        && let Some(new) = new
        && protected_fields(old) != protected_fields(new)
    {
        bail!(
            "node \"{node}\" is not allowed to update fields other than status.quantity and status.conditions"
        );
    }
    Ok(())
}

/// A claim without the fields that a kubelet may change.
fn protected_fields(claim: &Value) -> Value {
    let mut claim = claim.clone();
    object::metadata(&mut claim).remove("managedFields");
    if let Some(status) = claim["status"].as_object_mut() {
        status.retain(|field, _| !EXPANSION_FIELDS.contains(&field.as_str()));
    }
    claim
}

/// Whether the node is the source of an Event.
fn is_source(event: &Value, node: &str) -> bool {
    let host = event["source"].text("host");
    host == node || (host.is_empty() && event.text("reportingInstance") == node)
}

/// Whether a ServiceL2Status is about the node.
fn is_announcer(status: &Value, node: &str) -> bool {
    status["metadata"]["labels"][LABEL_L2_STATUS_NODE] == node
        && ["", node].contains(&text(status, "/status/node"))
}
