//! Interrupts foundings, conversions, resets and joins on real files. A file's content names its cluster.

use super::*;
use crate::directory::EmbeddedStore;
use crate::record::test_record;

const ASIDE: &str = "before-7";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Previous {
    Nothing,
    EmbeddedStore,
    Etcd,
}

fn write(path: &Path, text: &str) {
    svcnet_files::replace(path, text.as_bytes(), PRIVATE).unwrap();
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn write_etcd(root: &Path, cluster: &str) {
    for entry in ENTRIES {
        write(&root.join(entry).join("file"), cluster);
    }
}

/// The cluster that both entries belong to, if they exist.
fn etcd_in(root: &Path) -> Option<String> {
    let [tls, data] = ENTRIES.map(|entry| read(&root.join(entry).join("file")));
    assert_eq!(tls, data);
    data
}

/// The files just before the commit.
fn staged(data_dir: &Path, previous: Previous) -> Directory {
    let directory = Directory::new(data_dir);
    let phase = if previous == Previous::Etcd {
        Phase::Member
    } else {
        Phase::Founding
    };
    directory.save(&test_record(phase, 3)).unwrap();

    match previous {
        Previous::Nothing => {}
        Previous::EmbeddedStore => write(&data_dir.join("store/FORMAT"), "svcnet-store 1\n"),
        Previous::Etcd => write_etcd(directory.root(), "old"),
    }
    if previous != Previous::Nothing {
        stage_snapshot(&directory, b"objects").unwrap();
    }

    write_etcd(directory.staging().root(), "new");
    directory
}

#[test]
fn an_interruption_before_the_commit_leaves_the_previous_store() {
    let dir = tempfile::tempdir().unwrap();

    let converting = staged(&dir.path().join("converting"), Previous::EmbeddedStore);
    recover(&converting).unwrap();
    abandon(&converting).unwrap();
    assert_eq!(converting.embedded_store(), EmbeddedStore::Present);
    assert_eq!(converting.record().unwrap(), None);
    assert!(!converting.staging().root().exists());

    let resetting = staged(&dir.path().join("resetting"), Previous::Etcd);
    recover(&resetting).unwrap();
    abandon(&resetting).unwrap();
    assert_eq!(etcd_in(resetting.root()).as_deref(), Some("old"));
    assert_eq!(resetting.record().unwrap(), Some(test_record(Phase::Member, 3)));
    assert!(!resetting.staging().root().exists());
}

#[test]
fn an_interruption_after_any_step_of_the_installation_is_completed() {
    for previous in [Previous::Nothing, Previous::EmbeddedStore, Previous::Etcd] {
        // No installation has more than six steps.
        for steps in 0..=6 {
            let dir = tempfile::tempdir().unwrap();
            let directory = staged(dir.path(), previous);
            let mut record = test_record(Phase::Member, 1);
            record.pending = Some(Pending {
                aside: ASIDE.to_string(),
            });
            directory.save(&record).unwrap();

            for _ in 0..steps {
                if let Some(step) = install::next_step(&observe(&directory, ASIDE).unwrap()) {
                    apply(&directory, ASIDE, step).unwrap();
                }
            }
            recover(&directory).unwrap();

            assert_installed(&directory, previous);
        }
    }
}

fn assert_installed(directory: &Directory, previous: Previous) {
    let aside = directory.root().join(ASIDE);
    assert_eq!(directory.record().unwrap(), Some(test_record(Phase::Member, 1)));
    assert_eq!(etcd_in(directory.root()).as_deref(), Some("new"));
    assert!(!directory.staging().root().exists());

    assert_eq!(
        aside.join("objects.snapshot").exists(),
        previous != Previous::Nothing
    );
    if previous == Previous::Etcd {
        assert_eq!(etcd_in(&aside).as_deref(), Some("old"));
    } else {
        assert_eq!(etcd_in(&aside), None);
    }

    if previous == Previous::EmbeddedStore {
        assert_eq!(directory.embedded_store(), EmbeddedStore::Retired);
        let format = read(&moved_store(directory, ASIDE).join("FORMAT"));
        assert_eq!(format.as_deref(), Some("svcnet-store 1\n"));
    } else {
        assert_eq!(directory.embedded_store(), EmbeddedStore::Absent);
    }
}

#[test]
fn only_a_mount_point_cannot_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Directory::new(dir.path());
    check_movable(&directory).unwrap();

    write_etcd(directory.root(), "old");
    check_movable(&directory).unwrap();

    assert!(is_mount_point(Path::new("/proc")));
}

#[test]
fn an_abandoned_join_leaves_only_the_request_to_rejoin() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Directory::new(dir.path());
    let mut record = test_record(Phase::Joining, 2);
    directory.save(&record).unwrap();
    write_etcd(directory.root(), "learner");

    abandon(&directory).unwrap();
    assert_eq!(directory.record().unwrap(), None);
    assert_eq!(etcd_in(directory.root()), None);

    record.rejoin_at = vec!["https://10.0.0.2:6443".to_string()];
    directory.save(&record).unwrap();
    abandon(&directory).unwrap();
    record.member_id = None;
    assert_eq!(directory.record().unwrap(), Some(record));
}

#[test]
fn unreadable_staged_files_do_not_pass_for_installed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Directory::new(dir.path());
    directory.create().unwrap();
    std::os::unix::fs::symlink("founding", directory.staging().root()).unwrap();

    assert!(observe(&directory, ASIDE).is_err());
}
