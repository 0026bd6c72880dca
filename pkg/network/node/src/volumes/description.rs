//! What a volume's disk knows about it: enough to create its objects again in another cluster.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use svcnet_model::read::volume::Phase;

use super::api::Observed;

/// Helm refuses to install a chart over a claim that lacks these annotations.
const HELM_PREFIX: &str = "meta.helm.sh/";

/// The last known state of a PersistentVolume. An empty field is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Description {
    pub(super) cluster: String,
    pub(super) node: String,
    /// `NAMESPACE/NAME`
    pub(super) claim: String,
    pub(super) claim_labels: BTreeMap<String, String>,
    pub(super) claim_annotations: BTreeMap<String, String>,
    pub(super) class: String,
    pub(super) size: String,
    pub(super) access_modes: Vec<String>,
    pub(super) is_deleted_on_release: bool,
    pub(super) retained: Option<Retained>,
}

/// The deletion of a claim that the volume was meant to outlive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Retained {
    pub(super) claim_uid: String,
    /// The time of the release, which only identifies it. `None` if a user has restored the volume.
    pub(super) released_at: Option<String>,
}

impl Description {
    /// Whether a volume's reclaim policy is older than this description. A claim is deleted only once, so a
    /// second release means that the store was rolled back.
    pub(super) fn overrides(&self, observed: &Observed) -> bool {
        observed.volume.is_deleted_on_release
            && self.retained.as_ref().is_some_and(|retained| {
                retained.claim_uid == observed.claim_uid()
                    && retained.released_at.as_deref() != Some(observed.phase_since.as_str())
            })
    }

    pub(super) fn update(&mut self, cluster: &str, observed: &Observed) {
        let volume = &observed.volume;
        self.cluster = cluster.to_string();
        self.node = volume.provisioned_on.clone().unwrap_or_default();
        self.class.clone_from(&volume.class);
        self.size.clone_from(&volume.storage.size);
        self.access_modes.clone_from(&volume.storage.access_modes);
        if let Some(claim) = &volume.claim {
            self.claim = claim.key.to_string();
        }

        if !self.overrides(observed) {
            self.is_deleted_on_release = volume.is_deleted_on_release;
        }
        if volume.phase == Phase::Released && !volume.is_deleted_on_release {
            self.retained = Some(Retained {
                claim_uid: observed.claim_uid().to_string(),
                released_at: Some(observed.phase_since.clone()),
            });
        }
    }

    pub(super) fn update_claim(&mut self, claim: &ObjectMeta) {
        self.claim_labels = claim.labels.clone().unwrap_or_default();
        self.claim_annotations = claim.annotations.clone().unwrap_or_default();
        self.claim_annotations
            .retain(|key, _| key.starts_with(HELM_PREFIX));
    }

    pub(super) fn is_of_other_cluster(&self, cluster: &str) -> bool {
        !self.cluster.is_empty() && self.cluster != cluster
    }
}
