//! Reads claims and volumes. A node may only get them by name, so they cannot be watched.

use std::path::PathBuf;

use kube::api::GetParams;
use kube::core::Request;
use svcnet_model::read::volume::{Claim, Phase, Volume};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::WholeObject;

pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";

/// The storage of a claim, as seen from one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Backing {
    /// The claim has no volume yet.
    Pending,
    /// A directory of the built-in provisioner on this node.
    Directory(PathBuf),
    Other,
}

pub(super) async fn backing(
    client: &kube::Client,
    node: &str,
    key: &ObjectKey,
) -> Result<Backing, kube::Error> {
    let claims = format!("/api/v1/namespaces/{}/persistentvolumeclaims", key.namespace);
    let object = get(client, &claims, &key.name).await?;
    let claim = Claim::of(&object.metadata, &object.fields);

    // The provisioner creates the volume before it binds the claim, which the kubelet waits for.
    let is_bound = !claim.volume_name.is_empty();
    let name = if is_bound {
        claim.volume_name.clone()
    } else {
        format!("pvc-{}", claim.uid)
    };
    let volume = match get(client, VOLUMES, &name).await {
        Ok(object) => Volume::of(&object.metadata, &object.fields),
        Err(kube::Error::Api(_)) if !is_bound => return Ok(Backing::Pending),
        Err(error) => return Err(error),
    };

    // Any claim can reference any volume, so the volume must refer back to the claim.
    if !volume.is_for(&claim) {
        return Ok(Backing::Pending);
    }
    let is_here = volume.provisioned_on.as_deref() == Some(node) && volume.phase != Phase::Released;
    Ok(match volume.path {
        Some(path) if is_here => Backing::Directory(path.into()),
        _ => Backing::Other,
    })
}

pub(super) async fn get(
    client: &kube::Client,
    collection: &str,
    name: &str,
) -> Result<WholeObject, kube::Error> {
    let request = Request::new(collection).get(name, &GetParams::default());
    client.request(request.map_err(kube::Error::BuildRequest)?).await
}
