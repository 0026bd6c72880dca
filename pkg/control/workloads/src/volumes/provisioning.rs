//! Provisions a volume for a claim that no existing volume matches: a directory on one node, or a volume of
//! an external provisioner.

use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::read::volume::{
    ANNOTATION_DIRECTORY, ANNOTATION_PROVISIONED_BY, BUILT_IN_CLASS, BUILT_IN_PROVISIONER, Class,
    DIRECTORY_PENDING, LABEL_HOSTNAME,
};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{ANNOTATION_SELECTED_NODE, CLAIMS_DIR};
use svcnet_runtime::create;

use super::{consumer_node, users};
use crate::kind::Kind;
use crate::object::volume::Claim;
use crate::operation::{Operation, Outcome};
use crate::view::View;

pub(super) const WAITING: &str = "waiting for first consumer to be created before binding";
/// An external provisioner acts on the claims that have its name in one of these annotations.
const ANNOTATION_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const ANNOTATION_PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// Starts the names of the provisioners that are built into Kubernetes.
const IN_TREE_PREFIX: &str = "kubernetes.io/";
/// `NAME_MAX` of Linux. The name of a claim alone may have 253 bytes.
const FILE_NAME_BYTES_MAX: usize = 255;
/// The maximum number of pods that an Event names.
const REPORTED_PODS_MAX: usize = 10;

/// Creates the default StorageClass, unless it exists.
pub(crate) async fn create_class(client: &kube::Client) {
    let class = json!({
        "metadata": {
            "name": BUILT_IN_CLASS,
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        },
        "provisioner": BUILT_IN_PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });
    match create::<StorageClass>(client, class).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        Err(error) => tracing::debug!(%error, "cannot create the StorageClass"),
    }
}

pub(super) fn plan(view: &View, claim: &Claim, class: &Class, outcome: &mut Outcome) {
    let is_built_in = class.provisioner == BUILT_IN_PROVISIONER;
    if is_built_in && let Some(reason) = unsupported_reason(claim) {
        let message = format!("the class {} provisions empty directories: {reason}", class.name);
        return outcome.add(Operation::warning("ProvisioningFailed", message));
    }

    if class.provisioner.starts_with(IN_TREE_PREFIX) {
        let message = format!(
            "svcnet has no in-tree provisioner {:?}: use a class whose provisioner is a CSI driver",
            class.provisioner
        );
        return outcome.add(Operation::warning("ProvisioningFailed", message));
    }

    // An external provisioner removes a node that it cannot serve. Selecting it again would be a busy loop.
    let is_delegated = claim.meta.annotation(ANNOTATION_PROVISIONER).is_some();
    let follows_consumer = is_built_in || (class.waits_for_consumer && !is_delegated);

    // The node is stored in the claim first, so that the scheduler and this controller cannot choose
    // different ones.
    let consumer = consumer_node(view, &claim.spec.key);
    let operation = match claim.spec.selected_node.as_deref() {
        Some(node) if is_built_in => {
            let exists = consumer == Some(node) || view.nodes.get(&ObjectKey::new("", node)).is_some();
            if exists {
                new_volume(view, claim, class, node)
            } else {
                select_node(claim, None)
            }
        }
        None if consumer.is_some() && follows_consumer => select_node(claim, consumer),
        None if class.waits_for_consumer => waiting_event(view, claim),
        None if is_built_in => match least_used_node(view, class) {
            Some(node) => select_node(claim, Some(node)),
            None => {
                let message = format!(
                    "no untainted node with a kubelet matches allowedTopologies of the class {}",
                    class.name
                );
                Operation::warning("ProvisioningFailed", message)
            }
        },
        _ => delegate(claim, &class.provisioner),
    };
    outcome.add(operation);
}

fn waiting_event(view: &View, claim: &Claim) -> Operation {
    let unscheduled: Vec<&str> = users(view, &claim.spec.key)
        .into_iter()
        .filter(|pod| pod.node.is_empty())
        .take(REPORTED_PODS_MAX)
        .map(|pod| pod.meta.key.name.as_str())
        .collect();

    let pods = match unscheduled.as_slice() {
        [] => return Operation::normal("WaitForFirstConsumer", WAITING.to_string()),
        [name] => format!("pod {name}"),
        names => format!("pods {}", names.join(",")),
    };
    Operation::normal(
        "WaitForPodScheduled",
        format!("waiting for {pods} to be scheduled"),
    )
}

fn select_node(claim: &Claim, node: Option<&str>) -> Operation {
    annotate(claim, json!({ANNOTATION_SELECTED_NODE: node}))
}

fn unsupported_reason(claim: &Claim) -> Option<&'static str> {
    if claim.spec.storage.is_block {
        Some("use volumeMode Filesystem")
    } else if claim.spec.selector.is_some() {
        Some("remove spec.selector, or create a PersistentVolume that matches it")
    } else if claim.spec.has_data_source {
        Some("remove spec.dataSource and spec.dataSourceRef")
    } else if claim.spec.storage.attributes_class().is_some() {
        Some("remove spec.volumeAttributesClassName")
    } else {
        None
    }
}

/// For `volumeBindingMode: Immediate`: of the nodes that any pod may use, the one with the fewest claims.
fn least_used_node<'a>(view: &'a View, class: &Class) -> Option<&'a str> {
    view.nodes
        .iter()
        .filter(|(key, node)| {
            node.taints
                .iter()
                .all(|taint| TaintEffect::of(taint) == Some(TaintEffect::PreferNoSchedule))
                && class.provisions_on(&key.name, &node.labels)
        })
        .map(|(key, _)| key.name.as_str())
        .min_by_key(|node| claims_on(view, node))
}

fn claims_on(view: &View, node: &str) -> usize {
    view.claims
        .iter()
        .filter(|(_, claim)| claim.spec.selected_node.as_deref() == Some(node))
        .count()
}

fn delegate(claim: &Claim, provisioner: &str) -> Operation {
    if claim.meta.annotation(ANNOTATION_PROVISIONER) != Some(provisioner) {
        return annotate(
            claim,
            json!({ANNOTATION_PROVISIONER: provisioner, ANNOTATION_PROVISIONER_BETA: provisioner}),
        );
    }

    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually \
         by the system administrator. If volume creation is delayed, please verify that the provisioner is \
         running and correctly registered."
    );
    Operation::normal("ExternalProvisioning", message)
}

fn annotate(claim: &Claim, annotations: Value) -> Operation {
    let patch = json!({"metadata": {"annotations": annotations}});
    Operation::patch(Kind::PersistentVolumeClaim.resource(), &claim.meta, patch)
}

/// Creates a volume. Its name is derived from the claim's uid, so a claim never gets two.
fn new_volume(view: &View, claim: &Claim, class: &Class, node: &str) -> Operation {
    let meta = &claim.meta;
    let name = format!("pvc-{}", meta.uid);
    if view.volumes.get(&ObjectKey::new("", &name)).is_some() {
        let message =
            format!("volume {name:?} already exists, but is being deleted or no longer refers to this claim");
        return Operation::warning("ProvisioningFailed", message);
    }

    let directory = format!("{name}_{}_{}", meta.key.namespace, meta.key.name);
    let directory = directory.get(..FILE_NAME_BYTES_MAX).unwrap_or(&directory);
    let path = format!(
        "{}/{directory}",
        view.storage_path.as_deref().unwrap_or(CLAIMS_DIR)
    );

    // A kubelet would create the directory writable only by root, so it must wait for the agent.
    let node_view = view.nodes.get(&ObjectKey::new("", node));
    let path_type = if node_view.is_some_and(|node_view| node_view.creates_volumes) {
        "Directory"
    } else {
        "DirectoryOrCreate"
    };

    let hostname = node_view.and_then(|node_view| node_view.labels.get(LABEL_HOSTNAME));
    let affinity =
        json!({"key": LABEL_HOSTNAME, "operator": "In", "values": [hostname.map_or(node, String::as_str)]});
    let storage = &claim.spec.storage;

    let volume = json!({
        "metadata": {
            "name": name,
            "annotations": {
                ANNOTATION_PROVISIONED_BY: BUILT_IN_PROVISIONER,
                ANNOTATION_SELECTED_NODE: node,
                ANNOTATION_DIRECTORY: DIRECTORY_PENDING,
            },
        },
        "spec": {
            "capacity": {"storage": storage.size},
            "accessModes": storage.access_modes,
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "storageClassName": class.name,
            "claimRef": claim.spec.reference(),
            "hostPath": {"path": path, "type": path_type},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [affinity]}]}},
        },
    });
    Operation::create(Kind::PersistentVolume, volume)
}
