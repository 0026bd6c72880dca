use std::cell::Cell;
use std::fs;
use std::os::unix::fs::symlink;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::*;

/// A marked directory with the tree `volume` and the user's `photos`.
struct Disk {
    root: tempfile::TempDir,
    id: String,
}

impl Disk {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        for file in ["volume/file", "volume/a/b/file", "volume/c/file", "photos/file"] {
            crate::replace(&root.path().join(file), b"data", crate::PRIVATE).unwrap();
        }
        let id = Marker::ensure(root.path(), None).unwrap().id;
        Self { root, id }
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.root.path().join(relative)
    }

    fn proof(&self) -> Proof<'_> {
        Proof::Marker {
            root: self.root.path(),
            id: &self.id,
        }
    }

    fn remove(&self, relative: &str) -> io::Result<Removal> {
        remove_tree(&self.path(relative), self.proof(), &|| false)
    }
}

#[test]
fn nothing_is_removed_without_proof() {
    let disk = Disk::new();
    let other = Disk::new();
    let root = disk.root.path();
    let recorded = BTreeSet::from([disk.path("photos")]);

    for proof in [
        other.proof(),
        Proof::Marker { root, id: &other.id },
        Proof::File {
            root,
            file: Path::new("record"),
        },
        Proof::Recorded(&recorded),
    ] {
        let error = remove_tree(&disk.path("volume"), proof, &|| false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{proof:?}");
    }
    assert!(disk.remove("").is_err());
    assert!(disk.remove("photos/../volume").is_err());
    assert!(disk.path("volume/file").exists());
}

#[test]
fn links_are_not_followed() {
    let disk = Disk::new();
    symlink(disk.path("photos"), disk.path("volume/link")).unwrap();
    symlink(disk.path("photos"), disk.path("link")).unwrap();

    assert!(disk.remove("link/file").is_err());
    for name in ["volume", "link/", "absent"] {
        disk.remove(name).unwrap().complete().unwrap();
        assert!(disk.path(name).symlink_metadata().is_err());
    }
    assert!(disk.path("photos/file").exists());
}

#[test]
fn mounts_are_not_entered() {
    fn mount_at(source: &Path, target: &Path, flags: MsFlags) {
        mount(Some(source), target, None::<&str>, flags, None::<&str>).unwrap();
    }

    let disk = Disk::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount_at(
                Path::new("/"),
                Path::new("/"),
                MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            );
            let points = [disk.path("volume/a/b"), disk.path("volume/file")];
            mount_at(&disk.path("photos"), &points[0], MsFlags::MS_BIND);
            mount_at(&disk.path("photos/file"), &points[1], MsFlags::MS_BIND);

            assert!(disk.remove("volume/a/b").unwrap().complete().is_err());
            assert!(disk.remove("volume/a/b/file").unwrap().complete().is_err());
            let mut kept = disk.remove("volume").unwrap().kept_mounts;
            kept.sort();
            assert_eq!(kept, points);
        });
    });

    assert!(disk.path("photos/file").exists());
    assert!(!disk.path("volume/c").exists());
}

#[test]
fn an_interrupted_removal_of_a_deep_tree_can_be_repeated() {
    let disk = Disk::new();
    let mut dir = open(disk.path("volume"), DIRECTORY, Mode::empty()).unwrap();
    for _ in 0..3000 {
        rustix::fs::mkdirat(&dir, "deep", Mode::RWXU).unwrap();
        dir = openat(&dir, "deep", DIRECTORY, Mode::empty()).unwrap();
    }
    drop(dir);

    let steps = Cell::new(0);
    let stopped = remove_tree(&disk.path("volume"), disk.proof(), &|| {
        steps.replace(steps.get() + 1) > 100
    });
    assert_eq!(stopped.unwrap_err().kind(), io::ErrorKind::Interrupted);

    disk.remove("volume").unwrap().complete().unwrap();
    assert!(!disk.path("volume").exists());
}

#[test]
fn a_directory_that_is_moved_meanwhile_does_not_lead_out_of_the_tree() {
    let disk = Disk::new();
    fs::write(disk.path("volume/c/second"), "").unwrap();
    let move_when_entered = || {
        if fs::read_dir(disk.path("volume/c")).is_ok_and(|entries| entries.count() == 1) {
            fs::rename(disk.path("volume/c"), disk.path("photos/c")).unwrap();
        }
        false
    };

    let error = remove_tree(&disk.path("volume"), disk.proof(), &move_when_entered).unwrap_err();

    assert!(error.to_string().contains("was moved"), "{error}");
    assert!(disk.path("photos/file").exists());
}
