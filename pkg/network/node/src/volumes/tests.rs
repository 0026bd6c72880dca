//! The life of a volume on its disk.

use std::fs;
use std::path::PathBuf;

use jiff::SignedDuration;
use serde_json::json;
use svcnet_files::identity::Marker;

use super::api::{Needed, Observed};
use super::expiry::Pass;
use super::parent::Parent;
use super::release::Action;
use super::requests::{RecoverRequest, recover};
use super::trash::{Entry, Trash};
use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The node `n1` of the cluster `a`.
struct Node {
    root: tempfile::TempDir,
    data_dir: PathBuf,
    parent: PathBuf,
}

impl Node {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut node = Self {
            data_dir: PathBuf::new(),
            parent: root.path().join("volumes"),
            root,
        };
        node.reinstall("a");
        node
    }

    fn reinstall(&mut self, cluster: &str) {
        self.data_dir = tempfile::tempdir_in(&self.root).unwrap().keep();
        Record::identify(&self.data_dir, cluster, "n1").unwrap();
    }

    fn provide(&self, path: &Path, is_new: bool) -> Result<(), String> {
        let needed = Needed {
            path: path.into(),
            observed: observed(path, "Bound", "Delete"),
            claim: Default::default(),
        };
        directory::provide(&self.data_dir, &needed, is_new)
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Creates a volume with the file `data`.
    fn volume(&self, number: u8) -> PathBuf {
        let path = self.parent.join(format!("pvc-{number}_shop_db"));
        self.provide(&path, true).unwrap();
        fs::write(path.join("data"), "orders").unwrap();
        path
    }

    fn see(&self, path: &Path, observed: &Observed) -> Action {
        release::apply(&self.data_dir, path, Some(observed), &|| false).unwrap()
    }

    fn release(&self, path: &Path) -> Action {
        self.see(path, &observed(path, "Released", "Delete"))
    }

    fn trash(&self) -> Trash {
        Trash::of(&Parent::new(&self.data_dir, &self.parent)).unwrap()
    }

    fn entries(&self) -> Vec<Entry> {
        self.trash().entries().unwrap()
    }

    /// Runs a pass on a disk that has room for `entries_max` entries.
    fn expire(&self, retention: Duration, elapsed: Duration, entries_max: usize) {
        let pass = Pass {
            data_dir: &self.data_dir,
            retention,
            elapsed,
            is_short: &|_| Ok(self.entries().len() > entries_max),
            must_stop: &|| false,
        };
        assert!(pass.run().errors.is_empty());
    }

    fn recover(&self, entry: &Entry) -> anyhow::Result<()> {
        let request = RecoverRequest {
            path: entry.origin.clone(),
            entry: Some(entry.id.clone()),
            claim_uid: Some("u-1".to_string()),
        };
        recover(&self.data_dir, &request)
    }

    /// Leaves an empty mount point.
    fn unmount(&self) {
        fs::rename(&self.parent, self.root.path().join("disk")).unwrap();
        fs::create_dir(&self.parent).unwrap();
    }

    /// Fails if something was written to the mount point.
    fn mount(&self) {
        fs::rename(self.root.path().join("disk"), &self.parent).unwrap();
    }
}

pub(super) fn observed(path: &Path, phase: &str, policy: &str) -> Observed {
    let annotations = json!({
        "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
        "volume.kubernetes.io/selected-node": "n1",
    });
    let volume = json!({
        "metadata": {
            "name": storage_path::volume_name(path),
            "annotations": annotations,
            "creationTimestamp": "2026-01-01T00:00:00Z",
        },
        "spec": {
            "persistentVolumeReclaimPolicy": policy,
            "hostPath": {"path": path},
            "claimRef": {"namespace": "shop", "name": "db", "uid": "u-1"},
        },
        "status": {"phase": phase, "lastPhaseTransitionTime": "2026-02-01T00:00:00Z"},
    });
    Observed::of(serde_json::from_value(volume).unwrap())
}

#[test]
fn pods_wait_for_a_late_disk_even_on_a_reinstalled_host() {
    for is_reinstalled in [false, true] {
        let mut node = Node::new();
        let volume = node.volume(1);
        node.unmount();
        if is_reinstalled {
            node.reinstall("a");
        }

        for (path, is_new) in [(&volume, false), (&node.parent.join("pvc-2_shop_new"), true)] {
            let error = node.provide(path, is_new).unwrap_err();
            assert!(error.contains("Mount its disk"), "{error}");
            assert!(error.contains("`svcnet stop`, `svcnet restore"), "{error}");
        }
        assert_eq!(
            node.see(&volume, &observed(&volume, "Bound", "Delete")),
            Action::Leave
        );
        assert_eq!(
            Inventory::read(&node.data_dir).unwrap().missing[0].path,
            node.parent
        );

        node.mount();
        node.provide(&volume, false).unwrap();
        assert_eq!(Inventory::read(&node.data_dir).unwrap().missing, []);
    }
}

#[test]
fn a_retained_volume_without_a_claim_is_missing_while_its_disk_is() {
    let node = Node::new();
    let volume = node.volume(1);
    node.unmount();

    node.see(&volume, &observed(&volume, "Released", "Retain"));
    assert_eq!(Inventory::read(&node.data_dir).unwrap().missing.len(), 1);

    release::apply(&node.data_dir, &volume, None, &|| false).unwrap();
    assert_eq!(Inventory::read(&node.data_dir).unwrap().missing, []);
}

#[test]
fn a_renamed_node_does_not_forget_the_volumes_of_a_missing_disk() {
    let node = Node::new();
    let volume = node.volume(1);
    node.unmount();
    Record::identify(&node.data_dir, "a", "n2").unwrap();

    release::apply(&node.data_dir, &volume, None, &|| false).unwrap();
    assert_eq!(Inventory::read(&node.data_dir).unwrap().missing.len(), 1);

    start_empty(&node.data_dir, &node.parent).unwrap();
    assert_eq!(Inventory::read(&node.data_dir).unwrap().missing, []);
}

/// Mounts the disk of [`Node::unmount`] elsewhere, and adopts one of its volumes.
fn adopt_elsewhere(node: &Node, volume: &Path) {
    let parent = node.root.path().join("elsewhere");
    fs::rename(node.root.path().join("disk"), &parent).unwrap();

    let request = RecoverRequest {
        path: parent.join(volume.file_name().unwrap()),
        entry: None,
        claim_uid: None,
    };
    recover(&node.data_dir, &request).unwrap();
    node.see(volume, &observed(&request.path, "Bound", "Retain"));
}

fn missing(node: &Node) -> Vec<PathBuf> {
    let inventory = Inventory::read(&node.data_dir).unwrap();
    inventory.missing.into_iter().map(|absent| absent.path).collect()
}

#[test]
fn a_disk_stays_missing_until_each_of_its_volumes_is_adopted_or_deleted() {
    for phase in ["Bound", "Released"] {
        let node = Node::new();
        let adopted = node.volume(1);
        let other = node.volume(2);
        node.unmount();

        // The other directory may be an outdated copy, so its volumes are not used without an adoption.
        adopt_elsewhere(&node, &adopted);
        assert_eq!(
            node.see(&other, &observed(&other, phase, "Retain")),
            Action::Leave
        );
        assert_eq!(missing(&node), std::slice::from_ref(&node.parent));

        release::apply(&node.data_dir, &other, None, &|| false).unwrap();
        assert!(missing(&node).is_empty(), "{:?}", missing(&node));
    }
}

#[test]
fn an_upgrade_marks_the_parent_only_once_its_disk_is_there() {
    let node = Node::new();
    let volume = node.parent.join("pvc-1_shop_db");
    fs::create_dir_all(&volume).unwrap();
    fs::write(
        node.data_dir.join(RECORD_FILE),
        json!({"volumes": [volume]}).to_string(),
    )
    .unwrap();
    let parent = Parent::new(&node.data_dir, &node.parent);
    let record = Record::read(&node.data_dir).unwrap();

    node.unmount();
    directory::correct_if_present(&parent, &record).unwrap();
    node.mount();
    directory::correct_if_present(&parent, &record).unwrap();

    assert!(Marker::read(&node.parent).unwrap().is_some());
    assert!(remove(&node.data_dir, &volume).is_err(), "its policy is unknown");
}

#[test]
fn a_volume_of_an_earlier_server_is_new_only_if_it_is_younger_than_the_agent() {
    let volume = observed(Path::new("/d/pvc-1_shop_db"), "Bound", "Delete");
    for (now, is_new) in [
        ("2026-01-01T00:30:00Z", true),
        ("2026-01-02T00:00:00Z", false),
        ("1970-01-01T00:00:00Z", false),
    ] {
        assert_eq!(
            volume.is_new(now.parse().unwrap(), SignedDuration::from_hours(1)),
            is_new,
            "{now}"
        );
    }
}

#[test]
fn only_a_command_replaces_a_lost_volume_or_disk() {
    let node = Node::new();
    let volumes = [node.volume(1), node.volume(2)];
    fs::rename(&volumes[0], node.root.path().join("lost")).unwrap();
    assert!(
        node.provide(&volumes[0], true)
            .unwrap_err()
            .contains("start-empty")
    );
    start_empty(&node.data_dir, &volumes[0]).unwrap().unwrap();
    node.provide(&volumes[0], false).unwrap();

    node.unmount();
    assert_eq!(
        start_empty(&node.data_dir, &node.parent).unwrap().unwrap(),
        volumes
    );
    node.provide(&volumes[1], false).unwrap();
    assert_eq!(start_empty(&node.data_dir, &node.data_dir).unwrap(), None);
}

#[test]
fn volumes_move_to_another_disk_without_their_marker() {
    let node = Node::new();
    let volume = node.volume(1);
    node.unmount();
    fs::rename(node.root.path().join("disk/pvc-1_shop_db"), &volume).unwrap();

    node.provide(&volume, false).unwrap();
    node.volume(2);
}

#[test]
fn a_directory_goes_with_its_released_volume_alone() {
    let mut node = Node::new();
    let volume = node.volume(1);
    let mut split = observed(&volume, "Released", "Delete");
    split.volume.provisioned_on = Some("n2".to_string());
    for other in [
        split,
        observed(Path::new("/d/pvc-1_shop_db"), "Released", "Delete"),
        observed(&volume, "Released", "Retain"),
        observed(&volume, "Bound", "Delete"),
    ] {
        node.see(&volume, &other);
    }
    release::apply(&node.data_dir, &volume, None, &|| false).unwrap();

    // An export is applied to a new cluster.
    node.reinstall("b");
    assert_eq!(node.release(&volume), Action::Leave);

    node.see(&volume, &observed(&volume, "Bound", "Delete"));
    assert_eq!(node.release(&volume), Action::Trash);
    assert!(node.trash().data(&node.entries()[0].id).join("data").exists());
}

#[test]
fn a_restored_snapshot_does_not_undo_retain() {
    let node = Node::new();
    let volume = node.volume(1);
    node.see(&volume, &observed(&volume, "Released", "Retain"));

    for phase in ["Bound", "Released"] {
        let mut rolled_back = observed(&volume, phase, "Delete");
        rolled_back.phase_since = "2026-03-01T00:00:00Z".to_string();
        assert_eq!(node.see(&volume, &rolled_back), Action::Describe);
        assert!(remove(&node.data_dir, &volume).is_err());
    }
    assert_eq!(
        node.release(&volume),
        Action::Trash,
        "a user has set Delete on the released volume"
    );
}

#[test]
fn a_restore_overwrites_nothing_and_outlasts_the_agents_stale_decisions() {
    let node = Node::new();
    let volume = node.volume(1);
    node.release(&volume);
    let entry = &node.entries()[0];
    assert!(node.provide(&volume, true).unwrap_err().contains(&entry.id));

    fs::create_dir(&volume).unwrap();
    assert!(node.recover(entry).is_err());
    fs::remove_dir(&volume).unwrap();
    node.recover(entry).unwrap();

    node.release(&volume);
    node.trash()
        .purge(&entry.id, &|| false)
        .unwrap()
        .complete()
        .unwrap();
    assert!(volume.join("data").exists());
}

#[test]
fn an_interrupted_purge_is_completed_and_never_restored() {
    let node = Node::new();
    node.release(&node.volume(1));
    let entry = &node.entries()[0];
    assert!(node.trash().purge(&entry.id, &|| true).is_err());

    assert!(node.recover(entry).is_err());
    node.expire(DAY, Duration::ZERO, 9);
    unregister(&node.data_dir, &node.parent).unwrap();
    fs::remove_dir(&node.parent).unwrap();
}

#[test]
fn a_volume_that_is_just_arriving_in_the_trash_is_not_purged() {
    let node = Node::new();
    let volume = node.volume(1);
    node.release(&volume);
    let data = node.trash().data(&node.entries()[0].id);

    std::thread::scope(|scope| {
        // This is the state between the two steps of `Trash::put`.
        let _lock = node.trash().parent.lock().unwrap();
        fs::rename(&data, &volume).unwrap();
        scope.spawn(|| node.expire(DAY, Duration::ZERO, 9));
        std::thread::sleep(Duration::from_millis(200));
        fs::rename(&volume, &data).unwrap();
    });

    assert!(data.join("data").exists());
}

#[test]
fn a_volume_that_another_host_is_moving_to_a_shared_trash_is_not_purged() {
    let node = Node::new();
    let volume = node.volume(1);
    node.release(&volume);
    let id = node.entries()[0].id.clone();
    Record::update(&node.data_dir, |record| record.nodes.clear()).unwrap();

    fs::rename(node.trash().data(&id), &volume).unwrap();
    node.expire(DAY, Duration::ZERO, 0);
    assert_eq!(node.entries().len(), 1);

    fs::rename(&volume, node.trash().purging_data(&id)).unwrap();
    node.expire(DAY, Duration::ZERO, 9);
    assert!(node.entries().is_empty());
}

/// Gives an entry the number that it would have got at another time.
fn renumber(node: &Node, entry: &Entry, id: &str) {
    for suffix in ["", ".json"] {
        let trash = node.trash();
        fs::rename(
            trash.data(&format!("{}{suffix}", entry.id)),
            trash.data(&format!("{id}{suffix}")),
        )
        .unwrap();
    }
}

#[test]
fn the_trash_expires_by_running_time_whatever_the_clock_said() {
    let node = Node::new();
    node.release(&node.volume(1));
    renumber(&node, &node.entries()[0], "pvc-1.1");

    for _ in 0..7 {
        node.expire(7 * DAY, DAY, 9);
        assert_eq!(node.entries().len(), 1);
    }
    node.release(&node.volume(2));
    node.expire(7 * DAY, DAY, 9);
    assert!(node.entries()[0].id.starts_with("pvc-2."));

    node.expire(Duration::ZERO, Duration::ZERO, 9);
    assert!(node.entries().is_empty());
}

#[test]
fn the_oldest_entries_go_first_even_after_the_clock_was_set_back() {
    let node = Node::new();
    node.release(&node.volume(3));
    renumber(&node, &node.entries()[0], "pvc-3.99999999999");
    node.release(&node.volume(2));
    let newest = node.volume(1);
    node.release(&newest);

    node.expire(DAY, Duration::ZERO, 1);
    assert_eq!(node.entries()[0].origin, newest);
}

#[test]
fn only_own_volumes_with_the_policy_delete_are_removed() {
    let mut node = Node::new();
    let foreign = node.volume(1);
    node.release(&node.volume(2));
    node.reinstall("b");
    let retained = node.volume(3);
    let disposable = node.volume(4);
    record_policy(&node.data_dir, &retained, false).unwrap();
    node.expire(Duration::ZERO, DAY, 9);

    for kept in [foreign, retained, node.trash().data(&node.entries()[0].id)] {
        assert!(remove(&node.data_dir, &kept).is_err());
    }
    remove(&node.data_dir, &disposable).unwrap().complete().unwrap();
    assert!(!disposable.exists());
}
