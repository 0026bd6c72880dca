//! Plans the writes that bind a directory to a claim, one at a time, from any state of both objects.
//!
//! The volume has the policy `Retain` until it is bound, and a volume that it replaces keeps that policy. So
//! neither an interruption nor a race with a controller releases data.

use std::path::PathBuf;

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use svcnet_model::read::volume::{
    ANNOTATION_DIRECTORY, ANNOTATION_PROVISIONED_BY, BUILT_IN_CLASS, BUILT_IN_PROVISIONER, Claim,
    DIRECTORY_CREATED, LABEL_HOSTNAME, Phase, Volume,
};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;
use svcnet_runtime::WholeObject;

use crate::volumes::description::Description;

/// The size of a volume without a description. Sizes are not enforced, and can only grow.
const SIZE_UNKNOWN: &str = "1Mi";

pub(super) struct Desired {
    pub(super) volume: String,
    pub(super) node: String,
    pub(super) hostname: String,
    pub(super) path: PathBuf,
    pub(super) claim: ObjectKey,
    pub(super) description: Description,
    pub(super) may_replace: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    CreateVolume(Value),
    PatchVolume(Value),
    DeleteVolume,
    CreateClaim,
    PatchClaim(Value),
    /// Retains the claim's volume, and deletes the claim and its pods.
    DeleteClaim,
    AwaitBinding,
    Done,
}

impl Desired {
    pub(super) fn plan(&self, volume: Option<&Volume>, claim: Option<&Claim>) -> anyhow::Result<Step> {
        self.check(volume, claim)?;
        let Some(volume) = volume else {
            return Ok(Step::CreateVolume(self.new_volume(claim)));
        };

        // The node and the path of a volume are immutable.
        if volume.is_terminating {
            return Ok(Step::PatchVolume(json!({"metadata": {"finalizers": null}})));
        }
        if volume.provisioned_on.as_ref() != Some(&self.node) || volume.path.as_deref() != self.path.to_str()
        {
            return Ok(Step::DeleteVolume);
        }

        let usable = claim.filter(|claim| !self.must_replace(claim));
        let is_reserved = volume.claim.as_ref().is_some_and(|reference| {
            reference.key == self.claim
                && (reference.uid.is_empty() || usable.is_some_and(|claim| claim.uid == reference.uid))
        });
        if !is_reserved {
            let mut patch = policy_patch(false);
            patch["spec"]["claimRef"] = self.reference();
            patch["spec"]["claimRef"]["uid"] = Value::Null;
            return Ok(Step::PatchVolume(patch));
        }

        let is_deleted_on_release = self.description.is_deleted_on_release;
        Ok(match usable {
            None if claim.is_some() => Step::DeleteClaim,
            None => Step::CreateClaim,
            Some(claim)
                if claim.volume_name.is_empty() || claim.selected_node.as_ref() != Some(&self.node) =>
            {
                Step::PatchClaim(json!({
                    "metadata": {"annotations": {ANNOTATION_SELECTED_NODE: self.node}},
                    "spec": {"volumeName": self.volume},
                }))
            }
            Some(claim) if claim.phase != Phase::Bound || volume.phase != Phase::Bound => Step::AwaitBinding,
            Some(_) if volume.is_deleted_on_release != is_deleted_on_release => {
                Step::PatchVolume(policy_patch(is_deleted_on_release))
            }
            Some(_) => Step::Done,
        })
    }

    fn check(&self, volume: Option<&Volume>, claim: Option<&Claim>) -> anyhow::Result<()> {
        if let Some(volume) = volume {
            ensure!(
                volume.provisioned_on.is_some(),
                "the PersistentVolume {} is not a local-path volume",
                volume.name
            );
            if let Some(holder) = &volume.claim
                && volume.phase == Phase::Bound
                && !holder.uid.is_empty()
                && holder.key != self.claim
            {
                bail!("the volume is bound to the claim {}", holder.key);
            }
        }

        let Some(claim) = claim else { return Ok(()) };
        let key = &claim.key;
        ensure!(
            !claim.storage.is_block,
            "the claim {key} requests a block device: choose another with --to"
        );
        if self.must_replace(claim) && !self.may_replace {
            let state = if claim.is_terminating {
                "is being deleted"
            } else {
                "has another volume"
            };
            bail!(
                "the claim {key} {state}. Add --replace to delete its pods and create it again, which keeps \
                 its data, or choose another claim with `svcnet volume restore --to`"
            );
        }
        Ok(())
    }

    fn must_replace(&self, claim: &Claim) -> bool {
        claim.is_terminating || !["", self.volume.as_str()].contains(&claim.volume_name.as_str())
    }

    fn reference(&self) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": self.claim.namespace,
            "name": self.claim.name,
        })
    }

    /// The fields that the specs of the volume and the claim share, and their size.
    fn storage(&self) -> (Value, &str) {
        let Description {
            class,
            size,
            access_modes,
            ..
        } = &self.description;
        if size.is_empty() {
            let spec = json!({"storageClassName": BUILT_IN_CLASS, "accessModes": ["ReadWriteOnce"]});
            return (spec, SIZE_UNKNOWN);
        }
        (
            json!({"storageClassName": class, "accessModes": access_modes}),
            size,
        )
    }

    fn new_volume(&self, claim: Option<&Claim>) -> Value {
        let (mut spec, size) = self.storage();
        let affinity = json!({"key": LABEL_HOSTNAME, "operator": "In", "values": [self.hostname]});
        spec["capacity"] = json!({"storage": claim.map_or(size, |claim| &claim.storage.size)});
        spec["persistentVolumeReclaimPolicy"] = json!("Retain");
        spec["claimRef"] = self.reference();
        spec["hostPath"] = json!({"path": self.path, "type": "Directory"});
        spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [affinity]}]}});

        let annotations = json!({
            ANNOTATION_PROVISIONED_BY: BUILT_IN_PROVISIONER,
            ANNOTATION_SELECTED_NODE: self.node,
            ANNOTATION_DIRECTORY: DIRECTORY_CREATED,
        });
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": self.volume, "annotations": annotations},
            "spec": spec,
        })
    }

    /// Returns the claim to create. It is a copy of `replaced`, so that its chart or manifest still applies.
    pub(super) fn new_claim(&self, replaced: Option<&WholeObject>) -> Value {
        let (mut spec, size) = self.storage();
        spec["resources"] = json!({"requests": {"storage": size}});
        let mut metadata = json!({"name": self.claim.name});

        if let Some(replaced) = replaced {
            let mut annotations = replaced.metadata.annotations.clone().unwrap_or_default();
            annotations
                .retain(|key, _| !key.starts_with("pv.kubernetes.io/") && key != ANNOTATION_SELECTED_NODE);
            metadata["annotations"] = json!(annotations);
            metadata["labels"] = json!(replaced.metadata.labels);
            spec = replaced.fields.get("spec").cloned().unwrap_or(spec);
        } else if self.description.claim == self.claim.to_string() {
            metadata["annotations"] = json!(self.description.claim_annotations);
            metadata["labels"] = json!(self.description.claim_labels);
        }

        spec["volumeName"] = json!(self.volume);
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
    }
}

pub(super) fn policy_patch(is_deleted_on_release: bool) -> Value {
    let policy = if is_deleted_on_release { "Delete" } else { "Retain" };
    json!({"spec": {"persistentVolumeReclaimPolicy": policy}})
}
