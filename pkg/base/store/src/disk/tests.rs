//! Power failures, simulated on copies of the files: synced data is present, and any part of the rest may be
//! missing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::*;

/// Sizes below and above sled's limit for its log.
const SIZES: [usize; 6] = [1_000, 300_000, 20_000, 1_000_000, 5, 140_000];

/// Revision and size of each object, by path.
type Objects = BTreeMap<String, (u64, usize)>;

/// The state of a new blob file after a power failure.
#[derive(Debug)]
enum BlobState {
    Intact,
    Missing,
    Empty,
}

fn specs() -> Vec<CollectionSpec> {
    vec![CollectionSpec {
        name: "configmaps".to_string(),
        ..CollectionSpec::default()
    }]
}

fn open(dir: &Path) -> Result<(Disk, Objects), OpenError> {
    let (disk, loaded) = Disk::open(dir, &specs(), None)?;
    let entries = loaded.entries[0].iter();
    let entries = entries.map(|(path, entry)| (path.to_string(), (entry.revision, entry.value.len())));
    Ok((disk, entries.collect()))
}

fn stored_objects(dir: &Path) -> Objects {
    let (_, objects) = open(dir).unwrap();
    objects
}

/// Writes an object. It is acknowledged when this returns.
fn put(disk: &mut Disk, objects: &mut Objects, name: &str, revision: u64, size: usize) {
    let mut batch = Batch::default();
    let before = objects
        .insert(name.to_string(), (revision, size))
        .map(|(revision, _)| revision);
    batch.put("configmaps", name, revision, vec![b'x'; size].into(), before);
    disk.write(batch).unwrap();
}

pub(super) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

fn blob_paths(store: &Path) -> Vec<PathBuf> {
    let files = crate::blobs::files(store).unwrap();
    files.into_iter().map(|(_, path)| path).collect()
}

#[test]
fn large_items_are_on_the_disk_when_a_write_is_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (mut disk, mut objects) = open(dir.path()).unwrap();
    disk.mark_complete(dir.path()).unwrap();

    for (revision, size) in (1..).zip(SIZES.into_iter().cycle().take(60)) {
        put(
            &mut disk,
            &mut objects,
            &format!("default/c{}", revision % 9),
            revision,
            size,
        );

        let newest = crate::blobs::files(dir.path())
            .unwrap()
            .last()
            .map(|(number, _)| *number);
        assert!(
            newest <= disk.log.blobs.synced(),
            "revision {revision}: {newest:?}"
        );
    }
    assert!(!blob_paths(dir.path()).is_empty());

    drop(disk);
    assert_eq!(stored_objects(dir.path()), objects);
}

#[test]
fn an_interrupted_write_loses_nothing_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let before = dir.path().join("before");
    let (mut disk, mut objects) = open(&live).unwrap();
    disk.mark_complete(&live).unwrap();
    for (revision, size) in (1..).zip(SIZES) {
        put(
            &mut disk,
            &mut objects,
            &format!("default/c{revision}"),
            revision,
            size,
        );
    }

    copy(&live, &before);
    let acknowledged = objects.clone();
    put(&mut disk, &mut objects, "default/c2", 50, 400_000);

    let old = fs::read(before.join("db")).unwrap();
    let new = fs::read(live.join("db")).unwrap();
    let changed: Vec<usize> = (0..new.len()).filter(|i| old.get(*i) != new.get(*i)).collect();
    let first = changed[0];
    let end = changed[changed.len() - 1] + 1;
    let mut crash_points = vec![("before the flush", first)];
    crash_points.extend((1..8).map(|part| ("during the flush", first + (end - first) * part / 8)));
    crash_points.push(("after the flush", end));

    for (phase, at) in crash_points {
        // Unsynced files may be missing or empty.
        let blob_states: &[BlobState] = if at == end {
            &[BlobState::Intact]
        } else {
            &[BlobState::Intact, BlobState::Missing, BlobState::Empty]
        };
        for blob_state in blob_states {
            let image = dir.path().join("image");
            _ = fs::remove_dir_all(&image);
            copy(&before, &image);
            fs::write(
                image.join("db"),
                [&new[..at], old.get(at..).unwrap_or_default()].concat(),
            )
            .unwrap();

            for file in blob_paths(&live) {
                let target = image.join("blobs").join(file.file_name().unwrap());
                match blob_state {
                    _ if target.exists() => {}
                    BlobState::Intact => {
                        fs::copy(&file, &target).unwrap();
                    }
                    BlobState::Missing => {}
                    BlobState::Empty => fs::write(&target, b"").unwrap(),
                }
            }

            let (mut disk, mut found) =
                open(&image).unwrap_or_else(|e| panic!("{phase}, at {at}, {blob_state:?}: {e}"));
            let expected = if at == end { &objects } else { &acknowledged };
            assert_eq!(found, *expected, "{phase}, at {at}, {blob_state:?}");

            // The store can reuse the numbers of lost files.
            put(&mut disk, &mut found, "default/c9", 60, 500_000);
            drop(disk);
            assert_eq!(stored_objects(&image), found);
        }
    }
}

#[test]
fn an_object_with_a_missing_file_is_not_served_in_an_older_version() {
    let dir = tempfile::tempdir().unwrap();
    let (mut disk, mut objects) = open(dir.path()).unwrap();
    disk.mark_complete(dir.path()).unwrap();
    put(&mut disk, &mut objects, "default/a", 1, 10);
    put(&mut disk, &mut objects, "default/a", 2, 300_000);
    drop(disk);

    for file in blob_paths(dir.path()) {
        fs::remove_file(file).unwrap();
    }

    let error = open(dir.path()).unwrap_err().to_string();
    assert!(
        error.contains("some objects are older than their last change"),
        "{error}"
    );
}

#[test]
fn an_interrupted_start_does_not_prevent_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut disk, mut objects) = open(dir.path()).unwrap();
    disk.mark_complete(dir.path()).unwrap();
    put(&mut disk, &mut objects, "default/a", 1, 10);
    drop(disk);

    // A snapshot of the page table that sled was writing.
    fs::write(dir.path().join("snap.00000000000FFFFF.generating"), [0; 5]).unwrap();
    assert_eq!(stored_objects(dir.path()), objects);
}

#[test]
fn a_store_opens_after_a_crash_before_its_first_batch() {
    let dir = tempfile::tempdir().unwrap();
    directory::write_format(dir.path(), Format::New).unwrap();
    drop(open_sled(dir.path()).unwrap());

    let (_disk, loaded) = Disk::open(dir.path(), &[], None).unwrap();
    assert_eq!(loaded.limit, 0);
}

#[test]
fn a_store_opens_after_a_crash_before_the_checksum_of_its_settings() {
    let dir = tempfile::tempdir().unwrap();
    directory::write_format(dir.path(), Format::New).unwrap();
    drop(open_sled(dir.path()).unwrap());
    let path = dir.path().join(SETTINGS_FILE);
    let complete = fs::read(&path).unwrap();
    fs::write(&path, &complete[..complete.len() - 4]).unwrap();

    Disk::open(dir.path(), &[], None).unwrap();
    assert_eq!(fs::read(&path).unwrap(), complete);
}

#[test]
fn an_open_store_never_writes_to_another_one_that_takes_its_path() {
    let root = tempfile::tempdir().unwrap();
    let [path, other, moved] = ["store", "other", "moved"].map(|name| root.path().join(name));
    let (mut disk, mut precious) = open(&other).unwrap();
    put(&mut disk, &mut precious, "default/precious", 1, 300_000);
    drop(disk);

    let (mut disk, mut objects) = open(&path).unwrap();
    put(&mut disk, &mut objects, "default/a", 1, 0);
    fs::rename(&path, &moved).unwrap();
    fs::rename(&other, &path).unwrap();

    disk.mark_complete(&path).unwrap();
    let entry = Entry {
        revision: 1,
        value: Bytes::new(),
    };
    let live = vec![(specs().remove(0), vec![("default/a".into(), entry)])];
    let compaction = disk.start_compaction(live).unwrap();
    disk.finish_compaction(compaction).unwrap();
    assert!(disk.compaction_failed.is_none());
    put(&mut disk, &mut objects, "default/blob", 2, 300_000);
    drop(disk);

    assert_eq!(directory::format(&path).unwrap(), Format::New);
    assert_eq!(stored_objects(&path), precious);
    assert_eq!(stored_objects(&moved), objects);
}
