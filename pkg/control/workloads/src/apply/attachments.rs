//! Performs the steps of attaching and detaching.
//!
//! A kubelet adds a volume to its Node's `volumesInUse`, then reads `volumesAttached`, and mounts the volume
//! only if it is listed there. A volume is removed from that list by a write that is conditional on a Node
//! without it in `volumesInUse`. So either the controller sees the kubelet's entry, or the kubelet sees the
//! removal.

use kube::api::{ListParams, Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use svcnet_model::meta;
use svcnet_model::read::attachment::{NodeVolumes, VolumeId};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::Writer;
use svcnet_runtime::lenient;

use super::{collection, create, decode, execute, get, pod_reference};
use crate::kind::{Kind, NODE};
use crate::object::attachment::{LABEL_VOLUME, allows_detach, label_value};
use crate::operation::{AttachmentStep, Operation, PodRef};
use crate::scale::error_message;
use crate::view::Event;

/// The attempts to write a Node. Up to 16 plans run concurrently, and one of them wins each round.
const NODE_ATTEMPTS_MAX: u32 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeEdit {
    Publish,
    Unpublish,
    /// Unpublishes the volume only if the Node allows detaching it.
    PrepareDetach {
        is_overdue: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeResult {
    Changed,
    Unchanged,
    InUse,
    Missing,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AttachmentList {
    items: Vec<ListedAttachment>,
}

#[derive(Deserialize)]
struct ListedAttachment {
    metadata: AttachmentMeta,
    spec: AttachmentSpec,
}

#[derive(Deserialize)]
struct AttachmentMeta {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttachmentSpec {
    node_name: String,
}

pub(super) async fn apply(
    id: &VolumeId,
    node: &str,
    step: &AttachmentStep,
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let result = match step {
        AttachmentStep::Create {
            volume,
            pods,
            is_exclusive,
        } => {
            if *is_exclusive && let Some(other) = other_node(&writer.client, id, node).await? {
                writer.stored.push(Event::FoundAttachment(id.clone(), other));
                return Ok(());
            }
            attach(id, node, volume, pods, writer).await
        }
        AttachmentStep::Publish { volume, pods } => publish(id, node, volume, pods, writer).await,
        AttachmentStep::Unpublish => edit_node(&writer.client, id, node, NodeEdit::Unpublish)
            .await
            .map(drop),
        AttachmentStep::Detach {
            uid,
            is_overdue,
            allows_missing_node,
        } => {
            let edit = NodeEdit::PrepareDetach {
                is_overdue: *is_overdue,
            };
            match edit_node(&writer.client, id, node, edit).await {
                Ok(NodeResult::InUse) => Ok(()),
                Ok(NodeResult::Missing) if !allows_missing_node => Ok(()),
                Ok(_) => detach(id, node, uid, writer).await,
                Err(error) => Err(error),
            }
        }
        AttachmentStep::ConfirmDetached => confirm_detached(id, node, writer).await,
    };

    // Only a refusal shows that a write was not stored.
    if let Err(error) = &result
        && !matches!(error, kube::Error::Api(status) if status.code < 500)
    {
        writer.stored.push(Event::UnknownOutcome(id.clone()));
    }
    result
}

/// Finds another node to which this controller or an earlier leader has attached the volume.
async fn other_node(client: &kube::Client, id: &VolumeId, node: &str) -> Result<Option<String>, kube::Error> {
    let params = ListParams::default().labels(&format!("{LABEL_VOLUME}={}", label_value(id)));
    let request = collection(Kind::VolumeAttachment.resource(), "").list(&params);
    let list: AttachmentList = lenient::request(client, request).await?;

    for attachment in list.items {
        let other = attachment.spec.node_name;
        if other != node && attachment.metadata.name == id.attachment_name(&other) {
            return Ok(Some(other));
        }
    }
    Ok(None)
}

async fn attach(
    id: &VolumeId,
    node: &str,
    volume: &str,
    pods: &[PodRef],
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let attachment = json!({
        "metadata": {
            "name": id.attachment_name(node),
            "labels": {LABEL_VOLUME: label_value(id)},
        },
        "spec": {
            "attacher": id.driver,
            "nodeName": node,
            "source": {"persistentVolumeName": volume},
        },
    });

    match create(&writer.client, Kind::VolumeAttachment.resource(), attachment).await {
        Ok(stored) => {
            writer.stored.extend(stored);
            Ok(())
        }
        Err(error) => {
            let message = format!(
                "AttachVolume.Attach failed for volume {volume:?} : {}",
                error_message(&error)
            );
            for pod in pods {
                writer
                    .recorder
                    .warning(pod_reference(pod), "FailedAttachVolume", message.clone());
            }
            Err(error)
        }
    }
}

async fn publish(
    id: &VolumeId,
    node: &str,
    volume: &str,
    pods: &[PodRef],
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let result = edit_node(&writer.client, id, node, NodeEdit::Publish).await?;
    if result == NodeResult::Changed {
        let message = format!("AttachVolume.Attach succeeded for volume {volume:?} ");
        for pod in pods {
            writer
                .recorder
                .normal(pod_reference(pod), "SuccessfulAttachVolume", message.clone());
        }
    }
    Ok(())
}

async fn detach(id: &VolumeId, node: &str, uid: &str, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let deletion = Operation::Delete {
        resource: Kind::VolumeAttachment.resource(),
        key: ObjectKey::new("", id.attachment_name(node)),
        uid: uid.to_string(),
        event: None,
    };
    let stored = execute(&writer.client, &deletion).await?;

    writer.stored.extend(stored);
    tracing::info!(driver = id.driver, volume = id.handle, node, "detaching a volume");
    Ok(())
}

async fn confirm_detached(id: &VolumeId, node: &str, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let resource = Kind::VolumeAttachment.resource();
    let key = ObjectKey::new("", id.attachment_name(node));
    let event = match get(&writer.client, resource, &key).await? {
        Some(attachment) => decode(resource, &attachment.to_string())?,
        None => {
            edit_node(&writer.client, id, node, NodeEdit::Unpublish).await?;
            Event::Detached(id.clone(), node.to_string())
        }
    };

    writer.stored.push(event);
    Ok(())
}

/// Adds a volume to the `volumesAttached` of the Node as it is stored, or removes it.
async fn edit_node(
    client: &kube::Client,
    id: &VolumeId,
    node: &str,
    edit: NodeEdit,
) -> Result<NodeResult, kube::Error> {
    let mut attempts = 1;
    loop {
        match try_edit_node(client, id, node, edit).await {
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(NodeResult::Missing),
            Err(kube::Error::Api(status)) if status.code == 409 && attempts < NODE_ATTEMPTS_MAX => {
                attempts += 1
            }
            result => return result,
        }
    }
}

async fn try_edit_node(
    client: &kube::Client,
    id: &VolumeId,
    node: &str,
    edit: NodeEdit,
) -> Result<NodeResult, kube::Error> {
    let key = ObjectKey::new("", node);
    let Some(stored) = get(client, NODE, &key).await? else {
        return Ok(NodeResult::Missing);
    };

    let volumes = NodeVolumes::from_json(&stored);
    if let NodeEdit::PrepareDetach { is_overdue } = edit
        && !allows_detach(&volumes, id, is_overdue)
    {
        return Ok(NodeResult::InUse);
    }

    let is_published = edit == NodeEdit::Publish;
    if volumes.is_published(id) == is_published {
        return Ok(NodeResult::Unchanged);
    }

    let patch = json!({
        "metadata": {"resourceVersion": meta::resource_version(&stored)},
        "status": volumes.status_patch(id, is_published),
    });
    let request = collection(NODE, "")
        .patch_subresource("status", node, &PatchParams::default(), &Patch::Merge(&patch))
        .map_err(kube::Error::BuildRequest)?;
    client.request_text(request).await?;

    if !is_published && volumes.is_in_use(id) {
        tracing::warn!(
            driver = id.driver,
            volume = id.handle,
            node,
            "a node loses a volume that it has not unmounted"
        );
    }
    Ok(NodeResult::Changed)
}
