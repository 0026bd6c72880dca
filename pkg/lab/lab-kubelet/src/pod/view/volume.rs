//! The volumes of a pod.

use serde::Deserialize;
use serde_json::Value;

use super::container::{FieldRef, ResourceFieldRef};

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Volume {
    pub(crate) config_map: Option<ObjectFiles>,
    #[serde(rename = "downwardAPI")]
    pub(crate) downward_api: Option<DownwardApi>,
    pub(crate) empty_dir: Option<Value>,
    pub(crate) ephemeral: Option<Value>,
    pub(crate) host_path: Option<HostPath>,
    pub(crate) name: String,
    pub(crate) persistent_volume_claim: Option<ClaimVolume>,
    pub(crate) projected: Option<Projected>,
    pub(crate) secret: Option<ObjectFiles>,
}

impl Volume {
    /// Whether the volume is a PersistentVolumeClaim, including that of a generic ephemeral volume.
    pub(crate) fn has_claim(&self) -> bool {
        self.persistent_volume_claim.is_some() || self.ephemeral.is_some()
    }
}

/// Files from a ConfigMap or a Secret.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectFiles {
    pub(crate) default_mode: Option<u32>,
    /// Empty for all keys.
    pub(crate) items: Vec<KeyToPath>,
    #[serde(alias = "secretName")]
    pub(crate) name: String,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct KeyToPath {
    pub(crate) key: String,
    pub(crate) mode: Option<u32>,
    pub(crate) path: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DownwardApi {
    pub(crate) default_mode: Option<u32>,
    pub(crate) items: Vec<DownwardFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DownwardFile {
    pub(crate) field_ref: Option<FieldRef>,
    pub(crate) mode: Option<u32>,
    pub(crate) path: String,
    pub(crate) resource_field_ref: Option<ResourceFieldRef>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct HostPath {
    pub(crate) path: String,
    #[serde(rename = "type")]
    pub(crate) type_: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimVolume {
    pub(crate) claim_name: String,
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Projected {
    pub(crate) default_mode: Option<u32>,
    pub(crate) sources: Vec<Projection>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Projection {
    pub(crate) config_map: Option<ObjectFiles>,
    #[serde(rename = "downwardAPI")]
    pub(crate) downward_api: Option<DownwardApi>,
    pub(crate) secret: Option<ObjectFiles>,
    pub(crate) service_account_token: Option<TokenFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TokenFile {
    pub(crate) audience: String,
    pub(crate) expiration_seconds: i64,
    pub(crate) path: String,
}
