//! Reads and writes claims and volumes. A node may only get them by name, so they cannot be watched.

use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{ObjectList, Request};
use serde_json::{Value, json};
use svcnet_model::read::volume::{
    ANNOTATION_DIRECTORY, Claim, DIRECTORY_CREATED, DIRECTORY_PENDING, Phase, Volume,
};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::WholeObject;

use super::storage_path::volume_name;

pub(super) const NAMESPACES: &str = "/api/v1/namespaces";
pub(super) const NODES: &str = "/api/v1/nodes";
pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";

/// Allows for the restart of an agent, and for a difference between its clock and the server's.
const AGE_TOLERANCE: SignedDuration = SignedDuration::from_secs(30);

/// A PersistentVolume.
#[derive(Debug, Clone)]
pub(super) struct Observed {
    pub(super) metadata: ObjectMeta,
    pub(super) volume: Volume,
    /// `status.lastPhaseTransitionTime`
    pub(super) phase_since: String,
}

/// A directory that a pod of this node needs.
#[derive(Debug, Clone)]
pub(super) struct Needed {
    pub(super) path: PathBuf,
    pub(super) observed: Observed,
    pub(super) claim: ObjectMeta,
}

/// The storage of a claim, as seen from one node.
#[derive(Debug)]
pub(super) enum Backing {
    /// The claim has no volume yet.
    Pending,
    /// A directory of the built-in provisioner on this node.
    Directory(Box<Needed>),
    Other,
}

impl Observed {
    pub(super) fn of(object: WholeObject) -> Self {
        let status = object.fields.get("status");
        let phase_since = status.and_then(|status| status["lastPhaseTransitionTime"].as_str());
        Self {
            volume: Volume::of(&object.metadata, &object.fields),
            phase_since: phase_since.unwrap_or_default().to_string(),
            metadata: object.metadata,
        }
    }

    pub(super) fn claim_uid(&self) -> &str {
        self.volume.claim.as_ref().map_or("", |claim| &claim.uid)
    }

    /// Whether the volume has never had a directory. An earlier server does not state that, so its volumes
    /// are new only if they are younger than this process, which has recorded all that it created.
    pub(super) fn is_new(&self, now: Timestamp, uptime: SignedDuration) -> bool {
        match (self.directory(), &self.metadata.creation_timestamp) {
            (Some(state), _) => state == DIRECTORY_PENDING,
            (None, Some(created)) => {
                now.duration_since(created.0).abs() <= uptime.saturating_add(AGE_TOLERANCE)
            }
            (None, None) => false,
        }
    }

    fn directory(&self) -> Option<&str> {
        Some(self.metadata.annotations.as_ref()?.get(ANNOTATION_DIRECTORY)?)
    }
}

/// `owner_uid` is the pod that must control the claim of a generic ephemeral volume.
pub(super) async fn backing(
    client: &kube::Client,
    node: &str,
    key: &ObjectKey,
    owner_uid: Option<&str>,
) -> Result<Backing, kube::Error> {
    let (claim, metadata) = match get(client, &claims(&key.namespace), &key.name).await {
        Ok(object) => (Claim::of(&object.metadata, &object.fields), object.metadata),
        // The claim of an ephemeral volume is created after its pod.
        Err(kube::Error::Api(status)) if status.code == 404 && owner_uid.is_some() => {
            return Ok(Backing::Pending);
        }
        Err(error) => return Err(error),
    };
    if owner_uid.is_some() && claim.controller_uid.as_deref() != owner_uid {
        return Ok(Backing::Pending);
    }

    // The provisioner creates the volume before it binds the claim, which the kubelet waits for.
    let is_bound = !claim.volume_name.is_empty();
    let name = if is_bound {
        claim.volume_name.clone()
    } else {
        format!("pvc-{}", claim.uid)
    };
    let observed = match get(client, VOLUMES, &name).await {
        Ok(object) => Observed::of(object),
        Err(kube::Error::Api(_)) if !is_bound => return Ok(Backing::Pending),
        Err(error) => return Err(error),
    };

    // Any claim can reference any volume, so the volume must refer back to the claim.
    let volume = &observed.volume;
    if !volume.is_for(&claim) {
        return Ok(Backing::Pending);
    }

    let is_here = volume.provisioned_on.as_deref() == Some(node) && volume.phase != Phase::Released;
    Ok(match volume.path.as_ref().map(PathBuf::from) {
        Some(path) if is_here => Backing::Directory(Box::new(Needed {
            path,
            observed,
            claim: metadata,
        })),
        _ => Backing::Other,
    })
}

/// Returns the volume that a directory is named after. A node is forbidden to get one that does not exist.
pub(super) async fn volume_of(client: &kube::Client, path: &Path) -> Result<Option<Observed>, kube::Error> {
    match get(client, VOLUMES, volume_name(path).unwrap_or_default()).await {
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Ok(None),
        object => Ok(Some(Observed::of(object?))),
    }
}

/// Records in a volume that its directory exists. The next check repeats a failed attempt.
pub(super) async fn confirm_directory(client: &kube::Client, observed: &Observed) {
    if observed.directory() == Some(DIRECTORY_CREATED) {
        return;
    }

    // The binder writes the volume at the same time.
    let any_version = ObjectMeta {
        resource_version: None,
        ..observed.metadata.clone()
    };
    let change = json!({"metadata": {"annotations": {ANNOTATION_DIRECTORY: DIRECTORY_CREATED}}});
    // An older server refuses this.
    if let Err(error) = patch(client, VOLUMES, &any_version, change).await {
        tracing::debug!(%error, "cannot annotate a volume");
    }
}

pub(super) fn claims(namespace: &str) -> String {
    format!("{NAMESPACES}/{namespace}/persistentvolumeclaims")
}

pub(super) async fn find(
    client: &kube::Client,
    collection: &str,
    name: &str,
) -> Result<Option<WholeObject>, kube::Error> {
    match get(client, collection, name).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        object => object.map(Some),
    }
}

pub(super) async fn list(client: &kube::Client, collection: &str) -> Result<Vec<WholeObject>, kube::Error> {
    let request = Request::new(collection)
        .list(&ListParams::default())
        .map_err(kube::Error::BuildRequest)?;
    Ok(client.request::<ObjectList<WholeObject>>(request).await?.items)
}

pub(super) async fn create(
    client: &kube::Client,
    collection: &str,
    object: &Value,
) -> Result<(), kube::Error> {
    let request = Request::new(collection)
        .create(&PostParams::default(), object.to_string().into_bytes())
        .map_err(kube::Error::BuildRequest)?;
    client.request_text(request).await.map(drop)
}

/// Patches an object, unless it has changed since it was read.
pub(super) async fn patch(
    client: &kube::Client,
    collection: &str,
    object: &ObjectMeta,
    mut change: Value,
) -> Result<(), kube::Error> {
    if let Some(version) = &object.resource_version {
        change["metadata"]["resourceVersion"] = json!(version);
    }
    let name = object.name.as_deref().unwrap_or_default();
    let request = Request::new(collection)
        .patch(name, &PatchParams::default(), &Patch::Merge(change))
        .map_err(kube::Error::BuildRequest)?;
    client.request_text(request).await.map(drop)
}

/// Deletes an object, unless it has changed since it was read.
pub(super) async fn delete(
    client: &kube::Client,
    collection: &str,
    object: &ObjectMeta,
) -> Result<(), kube::Error> {
    let params = DeleteParams::default().preconditions(Preconditions {
        uid: object.uid.clone(),
        resource_version: object.resource_version.clone(),
    });
    let request = Request::new(collection)
        .delete(object.name.as_deref().unwrap_or_default(), &params)
        .map_err(kube::Error::BuildRequest)?;
    client.request_text(request).await.map(drop)
}

pub(super) async fn get(
    client: &kube::Client,
    collection: &str,
    name: &str,
) -> Result<WholeObject, kube::Error> {
    let request = Request::new(collection)
        .get(name, &GetParams::default())
        .map_err(kube::Error::BuildRequest)?;
    client.request(request).await
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    fn claim() -> Value {
        json!({
            "metadata": {
                "namespace": "default",
                "name": "web-scratch",
                "ownerReferences": [{
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "name": "web",
                    "uid": "u-1",
                    "controller": true,
                }],
            },
            "spec": {"volumeName": "pvc-1"},
        })
    }

    fn volume() -> Value {
        json!({
            "metadata": {
                "name": "pvc-1",
                "annotations": {
                    "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
                    "volume.kubernetes.io/selected-node": "n1",
                },
            },
            "spec": {
                "claimRef": {"namespace": "default", "name": "web-scratch"},
                "hostPath": {"path": "/d"},
            },
        })
    }

    /// An API with the claim `web-scratch` of the pod `u-1`, and its volume on the node `n1`.
    fn api() -> kube::Client {
        let service = tower::service_fn(|request: http::Request<Body>| {
            let (code, object): (u16, _) = match request.uri().path().rsplit('/').next().unwrap() {
                "web-scratch" => (200, claim()),
                "pvc-1" => (200, volume()),
                _ => (404, json!({"kind": "Status", "status": "Failure", "code": 404})),
            };

            let body = Body::from(object.to_string().into_bytes());
            let response = http::Response::builder().status(code).body(body).unwrap();
            std::future::ready(Ok::<_, Infallible>(response))
        });
        kube::Client::new(service, "default")
    }

    #[tokio::test]
    async fn an_ephemeral_volume_has_a_directory_only_for_the_owner_of_its_claim() {
        let client = api();
        for (claim, owner_uid, expected) in [
            ("web-scratch", Some("u-1"), Some(PathBuf::from("/d"))),
            ("web-scratch", None, Some(PathBuf::from("/d"))),
            ("web-scratch", Some("u-2"), None),
            ("web-later", Some("u-1"), None),
        ] {
            let key = ObjectKey::new("default", claim);
            let found = match backing(&client, "n1", &key, owner_uid).await.unwrap() {
                Backing::Directory(needed) => Some(needed.path),
                Backing::Pending => None,
                Backing::Other => panic!("{claim} has no local volume"),
            };
            assert_eq!(found, expected, "{claim} {owner_uid:?}");
        }
    }
}
