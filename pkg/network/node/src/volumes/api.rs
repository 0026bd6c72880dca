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

/// `owner_uid` is the pod that must control the claim of a generic ephemeral volume.
pub(super) async fn backing(
    client: &kube::Client,
    node: &str,
    key: &ObjectKey,
    owner_uid: Option<&str>,
) -> Result<Backing, kube::Error> {
    let claims = format!("/api/v1/namespaces/{}/persistentvolumeclaims", key.namespace);
    let claim = match get(client, &claims, &key.name).await {
        Ok(object) => Claim::of(&object.metadata, &object.fields),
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
    let request = Request::new(collection)
        .get(name, &GetParams::default())
        .map_err(kube::Error::BuildRequest)?;
    client.request(request).await
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::{Value, json};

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
            ("web-scratch", Some("u-1"), Backing::Directory("/d".into())),
            ("web-scratch", None, Backing::Directory("/d".into())),
            ("web-scratch", Some("u-2"), Backing::Pending),
            ("web-later", Some("u-1"), Backing::Pending),
        ] {
            let key = ObjectKey::new("default", claim);
            let found = backing(&client, "n1", &key, owner_uid).await.unwrap();
            assert_eq!(found, expected, "{claim} {owner_uid:?}");
        }
    }
}
