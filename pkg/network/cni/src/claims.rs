//! Directories of PersistentVolumeClaims on this node (`svcnet_api::wellknown::CLAIMS_DIR`). A kubelet
//! creates them writable only by root, and never deletes them.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use kube::api::{DeleteParams, GetParams, Preconditions};
use kube::core::Request;
use svcnet_api::read::volume::{Phase, Volume};
use svcnet_api::wellknown::CLAIMS_DIR;
use svcnet_runtime::WholeObject;

const VOLUMES: &str = "/api/v1/persistentvolumes";
/// The root of a lab node's file system, below its data directory.
const LAB_ROOT: &str = "node-files";
/// The mode that a kubelet gives a new directory (`hostPath` with `DirectoryOrCreate`).
const MODE_NEW: u32 = 0o755;
/// A world-writable mode, because containers may run as any user.
const MODE_OPEN: u32 = 0o777;

/// Lets all users write to new directories. Kubelets create them before a pod has its network, and start
/// containers after that.
pub(crate) fn open_new(dir: &Path) {
    for path in directories(dir) {
        let is_new = fs::metadata(&path)
            .is_ok_and(|known| known.mode() & 0o7777 == MODE_NEW && known.uid() == 0)
            && fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
        if is_new && let Err(error) = fs::set_permissions(&path, Permissions::from_mode(MODE_OPEN)) {
            tracing::warn!(path = %path.display(), %error, "containers cannot write to the directory of a claim");
        }
    }
}

fn directories(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path()).collect()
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

/// Where this host keeps the directories that volumes name below `CLAIMS_DIR`.
fn location(data_dir: &Path) -> PathBuf {
    let lab_root = data_dir.join(LAB_ROOT);
    if lab_root.is_dir() {
        lab_root.join(CLAIMS_DIR.trim_start_matches('/'))
    } else {
        PathBuf::from(CLAIMS_DIR)
    }
}

/// Deletes the directories whose claims were deleted, and then their volumes.
pub(crate) async fn delete_released(client: kube::Client, node: String, data_dir: PathBuf) {
    for path in directories(&location(&data_dir)) {
        let directory = path.file_name().unwrap_or_default();
        let Some((name, _)) = directory.to_str().unwrap_or_default().split_once('_') else {
            continue;
        };
        let Ok(request) = Request::new(VOLUMES).get(name, &GetParams::default()) else {
            continue;
        };
        let Ok(volume) = client.request::<WholeObject>(request).await else {
            continue;
        };
        if !can_delete(&volume, &node, &Path::new(CLAIMS_DIR).join(directory)) {
            continue;
        }

        let shown = path.display().to_string();
        match svcnet_runtime::task::spawn_blocking(move || fs::remove_dir_all(path)).await {
            Ok(Ok(())) => {
                tracing::info!(path = shown, "deleted the directory of a deleted claim");
                // An older server refuses this, and deletes the volume itself after a delay.
                if let Err(error) = delete_volume(&client, volume).await {
                    tracing::debug!(path = shown, %error, "cannot delete the volume of a deleted directory");
                }
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(Err(error)) => {
                tracing::warn!(path = shown, %error, "cannot delete the directory of a deleted claim")
            }
            Err(_) => return,
        }
    }
}

async fn delete_volume(client: &kube::Client, volume: WholeObject) -> Result<(), kube::Error> {
    let params = DeleteParams::default().preconditions(Preconditions {
        uid: volume.metadata.uid,
        resource_version: None,
    });
    let request = Request::new(VOLUMES).delete(&volume.metadata.name.unwrap_or_default(), &params);
    client
        .request_text(request.map_err(kube::Error::BuildRequest)?)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_new_directories_are_opened() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().mode() & 0o7777;
        for (name, mode) in [("new", 0o755), ("private", 0o700), ("used", 0o755)] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode)).unwrap();
        }
        fs::write(dir.path().join("used/file"), "").unwrap();
        open_new(dir.path());
        // Without root, the directories belong to another user.
        let opened = if fs::metadata(dir.path()).unwrap().uid() == 0 {
            0o777
        } else {
            0o755
        };
        assert_eq!(
            (mode("new"), mode("private"), mode("used")),
            (opened, 0o700, 0o755)
        );
        open_new(&dir.path().join("missing"));
    }

    #[test]
    fn a_lab_node_has_its_own_directories() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(location(data.path()), Path::new(CLAIMS_DIR));

        fs::create_dir(data.path().join(LAB_ROOT)).unwrap();
        assert_eq!(
            location(data.path()),
            data.path().join("node-files/var/lib/svcnet-volumes")
        );
    }

    /// An API whose volumes are named after their phases, and the paths that were deleted.
    fn api() -> (kube::Client, Arc<Mutex<Vec<String>>>) {
        let deleted = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&deleted);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let path = request.uri().path();
            if request.method() == http::Method::DELETE {
                seen.lock().unwrap().push(path.to_string());
            }

            let name = path.rsplit('/').next().unwrap();
            let annotations = json!({
                "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path", "volume.kubernetes.io/selected-node": "n1",
            });
            let directory = format!("{CLAIMS_DIR}/{name}_a_b");
            let volume = json!({
                "metadata": {"name": name, "annotations": annotations}, "status": {"phase": name},
                "spec": {"persistentVolumeReclaimPolicy": "Delete", "hostPath": {"path": directory}},
            });
            let response = http::Response::new(Body::from(volume.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response))
        });
        (kube::Client::new(service, "default"), deleted)
    }

    #[tokio::test]
    async fn a_released_volume_is_deleted_with_its_directory() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join(LAB_ROOT)).unwrap();
        let root = location(data.path());
        for name in ["Bound_a_b", "Released_a_b"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }

        let (client, deleted) = api();
        delete_released(client, "n1".to_string(), data.path().to_path_buf()).await;
        assert_eq!(directories(&root), [root.join("Bound_a_b")]);
        assert_eq!(*deleted.lock().unwrap(), [format!("{VOLUMES}/Released")]);
    }

    #[test]
    fn a_directory_goes_with_its_released_volume_alone() {
        let volume = |phase: &str, policy: &str| -> WholeObject {
            let annotations = json!({
                "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path", "volume.kubernetes.io/selected-node": "n1",
            });
            serde_json::from_value(json!({
                "metadata": {"annotations": annotations}, "status": {"phase": phase},
                "spec": {"persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/d/pvc-1_a_b"}},
            }))
            .unwrap()
        };
        let (released, path) = (volume("Released", "Delete"), Path::new("/d/pvc-1_a_b"));

        assert!(can_delete(&released, "n1", path));
        assert!(!can_delete(&released, "n2", path), "a copy of a split claim");
        assert!(!can_delete(&released, "n1", Path::new("/d/pvc-1_a_c")));
        assert!(!can_delete(&volume("Released", "Retain"), "n1", path));
        assert!(!can_delete(&volume("Bound", "Delete"), "n1", path));
        assert!(!can_delete(&WholeObject::default(), "n1", path));
    }
}
