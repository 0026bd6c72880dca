use std::os::unix::fs::{MetadataExt as _, symlink};

use svcnet_node::volumes::{prepare, record_policy};
use tempfile::TempDir;

use super::cluster::Policy;
use super::*;

/// A host with the data directory `data`, which involves none of this machine's.
struct Host {
    root: TempDir,
    data: Data,
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let data = Data {
            dir: root.path().join("data"),
            kubeconfigs: BTreeSet::new(),
            snapshot_dir: None,
            others: BTreeSet::new(),
            index_dir: None,
            keys_dir: root.path().join("keys"),
            has_images: true,
            cluster: Cluster::default(),
        };
        Self { root, data }
    }

    fn started() -> Self {
        let host = Self::new();
        host.start();
        host
    }

    fn start(&self) {
        let record = HostRecord {
            data_dirs: [self.data.dir.clone()].into(),
            ..HostRecord::default()
        };
        HostRecord::add_to(&self.data.dir, record).unwrap();
        self.write("data/store/FORMAT data/encryption.key data/pki/ca.key");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn write(&self, names: &str) {
        for name in names.split_whitespace() {
            fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
            fs::write(self.path(name), name).unwrap();
        }
    }

    /// Creates a volume whose policy is Delete, by the node's record and by the cluster.
    fn add_volume(&mut self, name: &str) -> PathBuf {
        let path = self.path(name);
        prepare(&self.data.dir, &path).unwrap();
        record_policy(&self.data.dir, &path, true).unwrap();
        self.write(&format!("{name}/db"));
        self.data.cluster.policies.insert(path.clone(), Policy::Delete);
        path
    }

    /// Returns the lines about what is kept.
    fn remove(&self) -> String {
        let kept = self.data.plan().unwrap().apply(&mut |_| {}).unwrap();
        let again = self.data.plan().unwrap();
        assert!(again.is_empty(), "{again}");
        kept.join("\n")
    }

    fn assert_kept(&self, names: &str) {
        for name in names.split_whitespace() {
            assert_eq!(fs::read_to_string(self.path(name)).ok().as_deref(), Some(name));
        }
    }

    fn names_in(&self, dir: &str) -> Vec<String> {
        let paths = entries(&self.path(dir)).unwrap();
        paths.iter().map(|path| name_of(path).to_string()).collect()
    }
}

#[test]
fn nothing_of_svcnet_remains() {
    let mut host = Host::started();
    host.add_volume("volumes/pvc-1_a_b");
    host.write(
        "data/store.before-1/db data/.token.tmp data/before-upgrade-svcnet-1-2.snapshot data/etcd/service \
         data/etcd/data/db data/containerd/root/a data/containerd/config.toml data/kubelet/serving.pem \
         data/containerd/working-settings.json data/kubelet/working-settings.json",
    );
    for folder in ["data/images", "data/manifests", "data/snapshots"] {
        fs::create_dir(host.path(folder)).unwrap();
    }

    host.remove();
    assert_eq!(host.names_in(""), [""; 0]);
}

#[test]
fn files_of_users_stay() {
    let files = "data/notes data/images/a.tar data/manifests/a.yaml data/releases/1/svcnet data/kubelet/mine \
        data/snapshots/mine data/store.before-my-test/db data/before-upgrade-notes data/etcd/member/db \
        data/containerd/mine outside/a";
    let host = Host::new();
    host.write("data/cache/thumbnail");
    host.start();
    host.write(files);
    symlink("../outside", host.path("data/cni")).unwrap();

    let kept = host.remove();
    host.assert_kept(files);
    host.assert_kept("data/cache/thumbnail");
    assert!(kept.contains("data/manifests: "), "{kept}");
    assert!(!host.path("data/store").exists());
}

#[test]
fn a_mistyped_directory_loses_nothing() {
    let files = "data/cache/apt data/store/a data/token";
    let host = Host::new();
    host.write(files);
    let marker = svcnet_files::identity::Marker::ensure(&host.data.dir, None);

    assert!(marker.is_ok() && host.data.plan().unwrap().is_empty());
    host.remove();
    host.assert_kept(files);
}

#[test]
fn only_own_volumes_with_a_confirmed_policy_of_delete_are_deleted() {
    let mut host = Host::started();
    let deleted = host.add_volume("disk/pvc-1_a_b");
    let retained = host.add_volume("disk/pvc-2_a_b");
    let unknown = host.add_volume("disk/pvc-3_a_b");
    host.data.cluster.policies.insert(retained, Policy::Retain);
    host.data.cluster.policies.remove(&unknown);
    host.write("disk/photos/a disk/pvc-9_other_cluster/db");
    symlink("../photos", deleted.join("link")).unwrap();

    let kept = host.remove();
    assert!(!deleted.exists());
    host.assert_kept("disk/pvc-2_a_b/db disk/pvc-3_a_b/db disk/photos/a disk/pvc-9_other_cluster/db");
    assert!(
        kept.contains("pvc-2_a_b: a volume with the policy Retain"),
        "{kept}"
    );
}

#[test]
fn a_policy_of_retain_that_the_node_has_not_seen_stays_with_the_volume() {
    let mut host = Host::started();
    let retained = host.add_volume("disk/pvc-1_a_b");
    host.data.cluster.policies.insert(retained, Policy::Retain);

    host.remove();
    let description = fs::read_to_string(host.path("disk/.svcnet-volumes/pvc-1.json")).unwrap();
    assert!(
        description.contains(r#""isDeletedOnRelease":false"#),
        "{description}"
    );
}

#[test]
fn an_emptied_disk_gets_its_mode_back() {
    let mut host = Host::started();
    fs::create_dir(host.path("disk")).unwrap();
    let mode = host.path("disk").metadata().unwrap().mode();
    host.add_volume("disk/pvc-1_a_b");

    host.remove();
    assert_eq!(host.path("disk").metadata().unwrap().mode(), mode);
}

#[test]
fn a_linked_volume_directory_is_emptied_once_its_disk_is_present() {
    let mut host = Host::started();
    host.add_volume("volumes/pvc-1_a_b");
    fs::rename(host.path("volumes"), host.path("away")).unwrap();
    symlink("disk", host.path("volumes")).unwrap();

    let error = host.data.plan().unwrap_err().to_string();
    assert!(error.contains("svcnet start-empty"), "{error}");

    fs::rename(host.path("away"), host.path("disk")).unwrap();
    host.remove();
    assert_eq!(host.names_in(""), ["disk", "volumes"]);
    assert_eq!(host.names_in("disk"), [""; 0]);
}

#[test]
fn a_copy_of_a_data_directory_leaves_the_original_its_volumes() {
    let mut host = Host::started();
    host.add_volume("volumes/pvc-1_a_b");
    host.write("real/store/FORMAT");
    fs::copy(host.path("data/volumes.json"), host.path("real/volumes.json")).unwrap();
    host.data.others.insert(host.path("real"));

    host.remove();
    host.assert_kept("real/store/FORMAT volumes/pvc-1_a_b/db");
    assert!(!host.data.dir.exists());
}

#[test]
fn kept_snapshots_keep_their_keys_even_if_their_disk_is_absent() {
    for place in ["nas", "away"] {
        let host = Host::started();
        host.write("nas/a.snapshot");
        host.data.registry().register(&host.path("nas"), None).unwrap();
        fs::rename(host.path("nas"), host.path(place)).unwrap();

        let kept = host.remove();
        let keys = entries(&host.data.keys_dir).unwrap().pop_first().unwrap();
        assert!(kept.contains(keys.to_str().unwrap()), "{kept}");
        assert_eq!(keys.metadata().unwrap().mode() & 0o777, 0o700);
        for file in ["encryption.key", "pki/ca.key"] {
            assert_eq!(
                fs::read_to_string(keys.join(file)).unwrap(),
                format!("data/{file}")
            );
        }
        assert_eq!(host.names_in(place), [".svcnet-id", "a.snapshot"]);
        assert!(!host.data.dir.exists());
    }
}

#[test]
fn a_removal_can_be_interrupted_after_each_step() {
    for steps in 0.. {
        let mut host = Host::started();
        host.add_volume("volumes/pvc-1_a_b");
        host.write("data/etcd/service data/etcd/data/db");
        let mut plan = host.data.plan().unwrap();
        if steps == plan.operations.len() {
            return;
        }

        plan.operations.truncate(steps);
        plan.apply(&mut |_| {}).unwrap();
        host.remove();
        for dir in ["data", "volumes"] {
            assert_eq!(host.names_in(dir), [""; 0], "after {steps} steps");
        }
    }
}

#[test]
fn a_policy_that_changes_during_the_question_only_keeps_more() {
    let cluster = |policies: [Policy; 2]| Cluster {
        id: None,
        policies: ["a", "b"].map(PathBuf::from).into_iter().zip(policies).collect(),
    };
    let mut listed = cluster([Policy::Delete, Policy::Retain]);

    listed.restrict_to(&cluster([Policy::Retain, Policy::Delete]));
    assert!(listed.policies.values().all(|policy| *policy == Policy::Retain));
}

#[test]
fn volumes_stay_if_another_data_directory_cannot_be_read() {
    let mut host = Host::started();
    host.add_volume("volumes/pvc-1_a_b");
    fs::create_dir_all(host.path("real/volumes.json")).unwrap();
    host.data.others.insert(host.path("real"));

    host.remove();
    host.assert_kept("volumes/pvc-1_a_b/db");
}

#[test]
fn an_unreadable_key_of_kept_snapshots_stops_the_removal() {
    let host = Host::started();
    host.write("data/mine.snapshot");
    symlink("other.key", host.path("data/pki/other.key")).unwrap();

    let error = host.data.plan().unwrap_err().to_string();
    assert!(error.contains("other.key"), "{error}");
}

#[test]
fn a_volume_disk_without_its_marker_is_reported_and_left_alone() {
    let mut host = Host::started();
    host.add_volume("volumes/pvc-1_a_b");
    fs::rename(host.path("volumes"), host.path("away")).unwrap();
    fs::create_dir(host.path("volumes")).unwrap();

    let kept = host.remove();
    assert!(kept.contains("volumes: not found"), "{kept}");
    assert_eq!(host.names_in(""), ["away", "volumes"]);
}
