//! Deletes the directories of released volumes, which a kubelet never does.

use std::io;
use std::path::Path;

use kube::api::{DeleteParams, Preconditions};
use kube::core::Request;
use svcnet_model::read::volume::{Phase, Volume};
use svcnet_runtime::WholeObject;
use svcnet_runtime::task::spawn_blocking;

use super::api::{VOLUMES, get};
use super::record::{self, Record};
use super::removal::remove_tree;
use super::storage_path::volume_name;

/// Deletes the directories whose claims were deleted, and then their volumes. A large directory would delay a
/// restart, so `must_stop` leaves the rest to the next process.
pub(super) async fn delete_released(
    client: &kube::Client,
    node: &str,
    data_dir: &Path,
    must_stop: impl Fn() -> bool + Clone + Send + 'static,
) {
    let dir = data_dir.to_path_buf();
    // An unreadable record is reported when a volume is prepared.
    let listed = spawn_blocking(move || Record::read(&dir).unwrap_or_default().list(&dir)).await;
    for path in listed.unwrap_or_default() {
        let name = volume_name(&path).unwrap_or_default();
        let Ok(volume) = get(client, VOLUMES, name).await else {
            continue;
        };
        if !can_delete(&volume, node, &path) {
            continue;
        }

        let display_path = path.display().to_string();
        let dir = data_dir.to_path_buf();
        let must_stop = must_stop.clone();
        match spawn_blocking(move || delete_directory(&dir, &path, must_stop)).await {
            Ok(Ok(())) => {
                tracing::info!(path = display_path, "deleted the directory of a deleted claim");
                // An older server refuses this, and deletes the volume itself after a delay.
                if let Err(error) = delete_volume(client, volume).await {
                    tracing::debug!(
                        path = display_path,
                        %error,
                        "cannot delete the volume of a deleted directory"
                    );
                }
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => return,
            Ok(Err(error)) => {
                tracing::warn!(path = display_path, %error, "cannot delete the directory of a deleted claim")
            }
            Err(_) => return,
        }
    }
}

/// Whether a volume marks its directory on this node as no longer needed.
///
/// The volume must state this explicitly, so that a server that lost it, or was restored from an older
/// backup, deletes nothing. A directory of that name on any other node contains different data, and is kept.
fn can_delete(volume: &WholeObject, node: &str, path: &Path) -> bool {
    let volume = Volume::of(&volume.metadata, &volume.fields);
    volume.phase == Phase::Released
        && volume.is_deleted_on_release
        && volume.provisioned_on.as_deref() == Some(node)
        && volume.path.is_some_and(|own| Path::new(&own) == path)
}

fn delete_directory(data_dir: &Path, path: &Path, must_stop: impl Fn() -> bool) -> io::Result<()> {
    remove_tree(&record::location(data_dir, path), must_stop)?;
    Record::update(data_dir, |record| {
        record.volumes.remove(path);
    })
}

async fn delete_volume(client: &kube::Client, volume: WholeObject) -> Result<(), kube::Error> {
    let params = DeleteParams::default().preconditions(Preconditions {
        uid: volume.metadata.uid,
        resource_version: None,
    });
    let name = volume.metadata.name.unwrap_or_default();
    let request = Request::new(VOLUMES)
        .delete(&name, &params)
        .map_err(kube::Error::BuildRequest)?;

    client.request_text(request).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::fs;
    use std::sync::{Arc, Mutex};

    use kube::client::Body;
    use serde_json::{Value, json};
    use svcnet_model::wellknown::CLAIMS_DIR;

    use super::*;
    use crate::volumes::directory;

    fn volume(name: &str, phase: &str, policy: &str, path: &str) -> Value {
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
            "volume.kubernetes.io/selected-node": "n1",
        });
        json!({
            "metadata": {"name": name, "annotations": annotations},
            "status": {"phase": phase},
            "spec": {"persistentVolumeReclaimPolicy": policy, "hostPath": {"path": path}},
        })
    }

    fn volume_object(phase: &str, policy: &str) -> WholeObject {
        serde_json::from_value(volume("pvc-1", phase, policy, "/d/pvc-1_a_b")).unwrap()
    }

    /// An API whose volumes are named after their phases, and the paths that were deleted.
    fn api(parent: &'static str) -> (kube::Client, Arc<Mutex<Vec<String>>>) {
        let deleted = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&deleted);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let path = request.uri().path();
            if request.method() == http::Method::DELETE {
                seen.lock().unwrap().push(path.to_string());
            }

            let name = path.rsplit('/').next().unwrap();
            let volume = volume(name, &name[4..], "Delete", &format!("{parent}/{name}_a_b"));
            let response = http::Response::new(Body::from(volume.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response))
        });
        (kube::Client::new(service, "default"), deleted)
    }

    #[tokio::test]
    async fn a_released_volume_is_deleted_with_its_directory() {
        for parent in [CLAIMS_DIR, "/mnt/disk"] {
            let data = tempfile::tempdir().unwrap();
            let root = data.path().join(format!("node-files{parent}"));
            for name in ["pvc-Bound_a_b", "pvc-Released_a_b"] {
                fs::create_dir_all(root.join(name)).unwrap();
                if parent != CLAIMS_DIR {
                    directory::record(data.path(), &Path::new(parent).join(name)).unwrap();
                }
            }

            let (client, deleted) = api(parent);
            delete_released(&client, "n1", data.path(), || true).await;
            assert_eq!(record::directories(data.path()).len(), 2);
            assert!(deleted.lock().unwrap().is_empty());

            delete_released(&client, "n1", data.path(), || false).await;

            assert_eq!(record::directories(data.path()), [root.join("pvc-Bound_a_b")]);
            assert_eq!(*deleted.lock().unwrap(), [format!("{VOLUMES}/pvc-Released")]);
        }
    }

    #[test]
    fn a_directory_goes_with_its_released_volume_alone() {
        let path = Path::new("/d/pvc-1_a_b");
        let released = volume_object("Released", "Delete");

        assert!(can_delete(&released, "n1", path));
        assert!(!can_delete(&released, "n2", path), "a copy of a split claim");
        assert!(!can_delete(&released, "n1", Path::new("/d/pvc-1_a_c")));
        assert!(!can_delete(&volume_object("Released", "Retain"), "n1", path));
        assert!(!can_delete(&volume_object("Bound", "Delete"), "n1", path));
        assert!(!can_delete(&WholeObject::default(), "n1", path));
    }
}
