//! Backs up the files of an agent in one directory, and restores them below another.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ring::digest::{SHA256, digest};
use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use serde_json::json;

use crate::archive::{Entry, Kind, Tag, Writer};
use crate::contents::{Class, Contents, ETCD_STATE, Item};
use crate::{Host, Plan, RestoreOptions, Role, create};

const CONFIG: &str = "node-ip: 192.0.2.99\n";

struct Fixture {
    dir: tempfile::TempDir,
    contents: Contents,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");

        let mut items = Vec::new();
        for (path, file, class) in [
            ("data/agent", "data/agent/kubeconfig.yaml", Class::Identity),
            ("config.yaml", "config.yaml", Class::Settings),
            ("ssl/ca.crt", "ssl/ca.crt", Class::Referenced),
            ("volumes/pvc-1_a_b", "volumes/pvc-1_a_b/db", Class::Volume),
        ] {
            fs::create_dir_all(old.join(file).parent().unwrap()).unwrap();
            fs::write(old.join(file), CONFIG).unwrap();
            items.push(Item {
                path: old.join(path),
                class,
                parent_mode: 0o755,
            });
        }

        fs::create_dir(dir.path().join("new")).unwrap();

        let contents = Contents {
            created: jiff::Timestamp::UNIX_EPOCH,
            role: Role::Agent,
            node: "n2".to_string(),
            data_dir: old.join("data"),
            config_file: old.join("config.yaml"),
            items,
            omitted_volumes: Vec::new(),
            mount_points: BTreeMap::new(),
            links: BTreeMap::new(),
            clusters: BTreeSet::new(),
        };
        Self { dir, contents }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    /// Where a file of the old host is restored.
    fn restored(&self, path: &str) -> PathBuf {
        self.path("new")
            .join(self.path("old").join(path).strip_prefix("/").unwrap())
    }

    fn write_restored(&self, path: &str, content: &str) {
        fs::create_dir_all(self.restored(path).parent().unwrap()).unwrap();
        fs::write(self.restored(path), content).unwrap();
    }

    fn read_restored(&self, path: &str) -> String {
        fs::read_to_string(self.restored(path)).unwrap()
    }

    fn restored_paths(&self) -> Vec<PathBuf> {
        describe_tree(&self.path("new")).into_keys().collect()
    }

    fn back_up(&self) -> Vec<String> {
        svcnet_files::remove(&self.path("backup")).unwrap();
        let (_, warnings) = create::write(&self.path("backup"), &self.contents, b"not a snapshot").unwrap();
        warnings
    }

    fn plan(&self) -> anyhow::Result<Plan> {
        let options = RestoreOptions {
            root: self.path("new"),
            ..RestoreOptions::default()
        };
        Plan::new(&self.path("backup"), &options)
    }

    fn restore(&self) -> Vec<String> {
        self.plan().unwrap().apply("other").unwrap()
    }

    /// The error of a restore, which must leave the host as it was.
    #[track_caller]
    fn restore_error(&self) -> String {
        let before = self.restored_paths();
        let error = self.plan().and_then(|plan| plan.apply("other")).unwrap_err();
        assert_eq!(self.restored_paths(), before, "{error:#}");
        format!("{error:#}")
    }

    /// Writes a backup of one volume from individual frames.
    fn write_raw_backup(&self, path: PathBuf, frames: &[Frame]) {
        let mut contents = self.contents.clone();
        contents.items.drain(..3);
        contents.items[0].path = path;

        let mut writer = Writer::new(File::create(self.path("backup")).unwrap(), self.dir.path()).unwrap();
        writer
            .frame(Tag::Contents, &[&serde_json::to_vec(&contents).unwrap()])
            .unwrap();

        for frame in frames {
            let Frame::Open(name, kind) = frame.clone() else {
                writer.frame(Tag::Close, &[]).unwrap();
                continue;
            };

            let entry = Entry {
                name: name.into(),
                kind,
                mode: 0o755,
                uid: 0,
                gid: 0,
                modified: (0, 0),
            };
            writer
                .frame(Tag::Open, &[&serde_json::to_vec(&entry).unwrap()])
                .unwrap();
        }

        writer.finish().unwrap();
    }
}

/// A frame of a backup that a test writes by hand.
#[derive(Clone)]
enum Frame {
    Open(&'static str, Kind),
    Close,
}

/// What a restore must preserve of a file or directory.
#[derive(Debug, PartialEq, Eq)]
struct FileState {
    mode: u32,
    uid: u32,
    gid: u32,
    modified: SystemTime,
    content: Content,
}

#[derive(Debug, PartialEq, Eq)]
enum Content {
    Directory,
    File {
        links: u64,
        sha256: Vec<u8>,
    },
    /// A special file, or one that is too large to read.
    Other {
        len: u64,
        target: Option<PathBuf>,
    },
}

/// The metadata and the content of all entries below a directory.
fn describe_tree(root: &Path) -> BTreeMap<PathBuf, FileState> {
    let mut entries = BTreeMap::new();
    let mut pending = vec![root.to_path_buf()];
    while let Some(path) = pending.pop() {
        let meta = path.symlink_metadata().unwrap();
        let content = if meta.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            Content::Directory
        } else if meta.is_file() && meta.len() < 1 << 20 {
            Content::File {
                links: meta.nlink(),
                sha256: digest(&SHA256, &fs::read(&path).unwrap()).as_ref().to_vec(),
            }
        } else {
            Content::Other {
                len: meta.len(),
                target: fs::read_link(&path).ok(),
            }
        };

        let state = FileState {
            mode: meta.mode(),
            uid: meta.uid(),
            gid: meta.gid(),
            modified: meta.modified().unwrap(),
            content,
        };
        entries.insert(path.strip_prefix(root).unwrap().to_path_buf(), state);
    }
    entries
}

#[test]
fn a_volume_is_restored_with_its_metadata() {
    let fixture = Fixture::new();
    let volume = fixture.path("old/volumes/pvc-1_a_b");

    fs::create_dir_all(volume.join("private/empty")).unwrap();
    fs::write(
        volume.join("private/large"),
        Vec::from_iter((0..600_000_u32).map(|n| (n % 251) as u8)),
    )
    .unwrap();
    fs::hard_link(volume.join("private/large"), volume.join("second name")).unwrap();
    fs::write(volume.join(OsStr::from_bytes(b"latin-\xe9\n")), "").unwrap();

    symlink("/etc/passwd", volume.join("link")).unwrap();
    rustix::fs::mknodat(CWD, volume.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    rustix::fs::setxattr(volume.join("db"), "user.note", b"a\0b", XattrFlags::empty()).unwrap();

    let sparse = File::create(volume.join("sparse")).unwrap();
    sparse.write_all_at(b"middle", 1 << 32).unwrap();
    sparse.set_len(1 << 33).unwrap();

    for name in ["private", "db", "link", "fifo"] {
        lchown(volume.join(name), Some(999), Some(998)).unwrap();
    }
    for (name, mode) in [("", 0o777), ("private", 0o2500), ("db", 0o4750)] {
        fs::set_permissions(volume.join(name), Permissions::from_mode(mode)).unwrap();
    }

    UnixListener::bind(volume.join("socket")).unwrap();
    let mut expected = describe_tree(&volume);
    expected.remove(Path::new("socket"));

    assert_eq!(fixture.back_up(), [""; 0]);
    let backup = fixture.path("backup").metadata().unwrap();
    assert!(backup.len() < 1 << 20, "{backup:?}");
    assert_eq!(backup.mode() & 0o777, 0o600);

    fixture.restore();

    let restored = fixture.restored("volumes/pvc-1_a_b");
    assert_eq!(describe_tree(&restored), expected);
    assert_eq!(
        fixture.restored("volumes").metadata().unwrap().mode() & 0o777,
        0o700
    );

    let sparse = File::open(restored.join("sparse")).unwrap();
    let mut bytes = [0_u8; 6];
    sparse.read_exact_at(&mut bytes, 1 << 32).unwrap();
    assert_eq!(&bytes, b"middle");
    assert!(sparse.metadata().unwrap().blocks() < 1000);

    let length = rustix::fs::getxattr(restored.join("db"), "user.note", &mut bytes[..]).unwrap();
    assert_eq!(&bytes[..length], b"a\0b");
}

#[test]
fn a_tenant_cannot_fail_the_backup_with_deep_directories() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.path("old/volumes/pvc-1_a_b").join("d/".repeat(300))).unwrap();

    assert!(fixture.back_up()[0].ends_with("(nested too deeply)"));
    fixture.restore();
}

#[test]
fn settings_are_adapted_and_no_file_of_the_host_is_lost() {
    let fixture = Fixture::new();
    fixture.back_up();
    fixture.write_restored("config.yaml", "from a package");
    fixture.write_restored("ssl/ca.crt", "the host's own");
    fixture.restore();

    assert_eq!(fixture.read_restored("config.yaml"), "node-name: \"n2\"\n");
    assert_eq!(
        fixture.read_restored("config.yaml.before-restore"),
        "from a package"
    );
    assert_eq!(fixture.read_restored("ssl/ca.crt"), "the host's own");
}

#[test]
fn a_backup_never_replaces_a_file_that_appears_meanwhile() {
    let fixture = Fixture::new();
    fs::write(fixture.path("backup"), "of another host").unwrap();

    assert!(create::write(&fixture.path("backup"), &fixture.contents, b"").is_err());
    assert_eq!(fs::read(fixture.path("backup")).unwrap(), b"of another host");
}

#[test]
fn newer_data_of_a_volume_is_kept() {
    for (file, note) in [
        ("volumes/pvc-1_a_b/newer", "has data, which is kept"),
        ("volumes/.svcnet-trash/pvc-1.1/newer", "is in the trash"),
    ] {
        let fixture = Fixture::new();
        fixture.back_up();
        fixture.write_restored(file, "orders");
        fixture.write_restored("volumes/.svcnet-trash/pvc-1.1.json", "{}");

        assert!(fixture.plan().unwrap().notes()[0].contains(note));
        fixture.restore();
        assert_eq!(fixture.read_restored(file), "orders");
        assert!(!fixture.restored("volumes/pvc-1_a_b/db").exists());
    }
}

#[test]
fn a_volume_that_the_trash_cannot_bring_back_is_restored() {
    let fixture = Fixture::new();
    fixture.back_up();
    for file in [
        "pvc-1.1/undescribed",
        "pvc-1.2.json",
        "pvc-1.2.purging/half",
        "pvc-2.3.json",
        "pvc-2.3/other",
    ] {
        fixture.write_restored(&format!("volumes/.svcnet-trash/{file}"), "{}");
    }

    fixture.restore();
    assert_eq!(fixture.read_restored("volumes/pvc-1_a_b/db"), CONFIG);
}

#[test]
fn a_volume_below_the_mount_point_of_a_missing_disk_is_not_accepted() {
    let mut fixture = Fixture::new();
    let disk = fixture.path("old/volumes");
    let mount_point = disk.canonicalize().unwrap();
    fixture.contents.mount_points.insert(disk, mount_point);
    fixture.back_up();
    fs::rename(fixture.path("old/data"), fixture.path("lost")).unwrap();

    let error = Plan::new(&fixture.path("backup"), &RestoreOptions::default()).unwrap_err();
    assert!(
        error.to_string().contains("volumes belongs on the disk"),
        "{error:#}"
    );
}

#[test]
fn a_restore_names_the_target_of_a_link_to_a_missing_disk() {
    let mut fixture = Fixture::new();
    let link = fixture.path("old/volumes");
    let disk = fixture.dir.path().canonicalize().unwrap().join("my ssd");
    let target = disk.join("volumes");
    fs::create_dir(&disk).unwrap();
    fs::rename(&link, &target).unwrap();
    symlink("../my ssd/volumes", &link).unwrap();

    let data_dir = fixture.path("old/data");
    let host = Host::new(&data_dir, &data_dir, &data_dir, false).unwrap();
    fixture.contents.links = host.links(&fixture.contents.items, &[]);
    // The data directory sorts first, and must not hide the link.
    for dir in [&data_dir, &link] {
        fixture.contents.mount_points.insert(dir.clone(), disk.clone());
    }
    fixture.back_up();
    fs::rename(&data_dir, fixture.path("lost data")).unwrap();
    fs::rename(&disk, fixture.path("lost disk")).unwrap();

    let mut options = RestoreOptions::default();
    let plan = |options: &RestoreOptions| Plan::new(&fixture.path("backup"), options);
    let error = plan(&options).unwrap_err().to_string();
    assert!(error.contains("volumes links to ../my ssd/volumes"), "{error}");

    fs::remove_file(&link).unwrap();
    let command = format!("`ln -s '{}' {}`", target.display(), link.display());
    let error = plan(&options).unwrap_err().to_string();
    assert!(error.contains(&command), "{error}");
    assert!(error.contains("data belongs on the disk"), "{error}");

    options.skips_volumes = true;
    options.allows_missing_disks = true;
    let notes = plan(&options).unwrap().notes();
    assert!(notes[0].contains(&command), "{notes:?}");

    // `ln -s` would create the link inside a directory.
    fs::create_dir(&link).unwrap();
    let notes = plan(&options).unwrap().notes();
    assert!(notes[0].contains("move away what is there now"), "{notes:?}");
}

#[test]
fn an_existing_cluster_is_refused() {
    let fixture = Fixture::new();
    fixture.back_up();

    fixture.write_restored("data/store/db", "");
    let error = fixture.restore_error();
    assert!(error.contains("has the data of a cluster (store)"), "{error}");
    assert!(error.contains("`svcnet stop`"), "{error}");
}

#[test]
fn a_restore_can_be_repeated_until_svcnet_has_started() {
    let fixture = Fixture::new();
    fixture.back_up();
    fixture.restore();
    let complete = fixture.restored_paths();

    // Simulate a crash before the last rename.
    fs::rename(fixture.restored("volumes/pvc-1_a_b"), fixture.path("away")).unwrap();
    fixture.write_restored("volumes/.svcnet-restore/pvc-1_a_b/db", "half");
    fixture.restore();
    assert_eq!(fixture.restored_paths(), complete);
    assert_eq!(
        fs::read_to_string(fixture.restored("volumes/pvc-1_a_b/db")).unwrap(),
        CONFIG
    );

    fixture.write_restored("data/cache/pods", "");
    assert!(fixture.restore_error().contains("svcnet has run since"));
}

#[test]
fn a_late_failure_is_undone() {
    let mut fixture = Fixture::new();
    fixture.back_up();
    fixture.write_restored("config.yaml", "from a package");

    let plan = fixture.plan().unwrap();
    fixture.write_restored("volumes/pvc-1_a_b/appeared", "");
    let before = fixture.restored_paths();

    assert!(format!("{:#}", plan.apply("other").unwrap_err()).contains("Directory not empty"));
    assert_eq!(fixture.restored_paths(), before);
    assert_eq!(
        fs::read_to_string(fixture.restored("config.yaml")).unwrap(),
        "from a package"
    );

    for (name, class) in [
        ("store", Class::Store),
        ("restored.snapshot", Class::SnapshotForEtcd),
    ] {
        fixture.contents.items[3].path = fixture.path("old/data").join(name);
        fixture.contents.items[3].class = class;
        fixture.back_up();
        assert!(fixture.restore_error().contains("is not a store snapshot"));
    }
}

#[test]
fn every_truncation_and_every_changed_byte_is_detected() {
    let fixture = Fixture::new();
    fixture.back_up();
    let intact = fs::read(fixture.path("backup")).unwrap();
    let file = File::options().write(true).open(fixture.path("backup")).unwrap();

    for (offset, byte) in (0..).zip(&intact) {
        file.write_all_at(&[byte ^ 1], offset).unwrap();
        assert!(fixture.plan().is_err(), "byte {offset}");
        file.write_all_at(&[*byte], offset).unwrap();
    }
    assert!(fixture.plan().is_ok());

    for length in (16..intact.len() as u64).rev() {
        file.set_len(length).unwrap();
        assert!(
            fixture.restore_error().ends_with("it is truncated"),
            "length {length}"
        );
    }
}

fn directory(name: &'static str) -> Frame {
    Frame::Open(name, Kind::Directory)
}

#[test]
fn paths_that_leave_their_place_are_refused() {
    let fixture = Fixture::new();
    let volume = fixture.contents.items[3].path.clone();
    let root = directory("pvc-1_a_b");
    let link = Frame::Open("a", Kind::Symlink(b"..".to_vec()));

    for path in [
        "/etc/pvc-1_a_b",
        "/srv/a/../pvc-1_a_b",
        "pvc-1_a_b",
        "/srv/volumes/other",
    ] {
        fixture.write_raw_backup(path.into(), &[root.clone(), Frame::Close]);
        assert!(fixture.restore_error().contains("unsafe path"), "{path}");
    }

    for (frames, error) in [
        (vec![directory(".."), Frame::Close], "unsafe file name"),
        (vec![directory("../a"), Frame::Close], "unsafe file name"),
        (
            vec![link.clone(), directory("b"), Frame::Close, Frame::Close],
            "misplaced entry",
        ),
        (
            vec![link.clone(), Frame::Close, directory("a"), Frame::Close],
            "misplaced entry",
        ),
        (
            vec![Frame::Open("a", Kind::HardLink(0)), Frame::Close],
            "misplaced record",
        ),
    ] {
        fixture.write_raw_backup(
            volume.clone(),
            &[vec![root.clone()], frames, vec![Frame::Close]].concat(),
        );
        assert!(fixture.restore_error().contains(error), "{error}");
    }

    fixture.write_raw_backup(volume, &[root, link, Frame::Close, Frame::Close]);
    fixture.restore();
}

#[test]
fn volumes_that_the_backup_lacks_are_reported_and_not_created() {
    let mut fixture = Fixture::new();
    fixture.contents.omitted_volumes = vec![fixture.path("old/disk/pvc-2_a_b")];

    // An earlier release has this volume only in the node's record.
    let record = fixture.path("old/data/volumes.json");
    let volumes = ["old/volumes/pvc-1_a_b", "old/disk/pvc-3_a_b"].map(|path| fixture.path(path));
    fs::write(&record, json!({"volumes": volumes}).to_string()).unwrap();
    fixture.contents.items.push(Item {
        path: record,
        class: Class::Identity,
        parent_mode: 0o700,
    });
    fixture.back_up();

    let notes = fixture.plan().unwrap().notes();
    assert!(
        matches!(&notes[..], [a, b] if a.contains("pvc-2_a_b") && b.contains("pvc-3_a_b")),
        "{notes:?}"
    );
    fixture.restore();
    assert!(!fixture.restored("disk").exists());
}

#[test]
fn a_restored_server_is_no_member_of_its_etcd() {
    let mut fixture = Fixture::new();
    let state = fixture.path("old/data").join(ETCD_STATE);
    let record = json!({
        "phase": "member",
        "identity": {
            "name": "s1",
            "address": "192.0.2.1",
            "clientPort": 2379,
            "peerPort": 2380,
        },
        "memberId": 1,
        "clusterId": 2,
        "generation": 1,
        "apiPort": 6443,
        "certificateLifetimeSeconds": 60,
        "members": [],
    });
    svcnet_files::replace(&state, record.to_string().as_bytes(), svcnet_files::PRIVATE).unwrap();
    fixture.contents.items.push(Item {
        path: state,
        class: Class::EtcdState,
        parent_mode: 0o700,
    });

    fixture.back_up();
    let notes = fixture.plan().unwrap().notes();
    fixture.restore();

    assert!(
        notes.iter().any(|note| note.contains("svcnet etcd reset")),
        "{notes:?}"
    );
    let directory = svcnet_etcd::Directory::new(&fixture.restored("data"));
    assert_eq!(
        directory.read_phase().unwrap(),
        Some(svcnet_etcd::Phase::Restored)
    );
}
