//! The store's public API: writes, watches, restarts, errors.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use svcnet_store::{Change, CollectionSpec, Committed, Key, ListError, OpenError, Store, Template, Write};

fn spec(name: &str, volatile: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    }
}

fn specs() -> Vec<CollectionSpec> {
    vec![spec("services", false), spec("leases", true)]
}

fn open(dir: &Path) -> Store {
    Store::open(dir, &specs()).unwrap()
}

fn key(store: &Store, collection: &str, name: &str) -> Key {
    Key::new(store.collection(collection).unwrap(), "default", name)
}

fn put(key: Key, text: &str, expect: Option<u64>) -> Write {
    let template = Template::new(format!("{text}@").into_bytes(), Vec::new());
    Write {
        key,
        change: Change::Put(template),
        expect,
        guards: Vec::new(),
    }
}

async fn commit(store: &Store, write: Write) -> Committed {
    store.commit(write).await.unwrap()
}

/// The length and modification time of each file in a directory.
fn file_states(dir: &Path) -> BTreeMap<OsString, (u64, SystemTime)> {
    let mut states = BTreeMap::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let file = file.unwrap();
        let metadata = file.metadata().unwrap();
        states.insert(file.file_name(), (metadata.len(), metadata.modified().unwrap()));
    }
    states
}

#[tokio::test]
async fn a_restart_keeps_objects_and_drops_volatile_ones() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let a = key(&store, "services", "a");
    let lease = key(&store, "leases", "n1");
    let kept = commit(&store, put(a.clone(), "one", None)).await;
    let heartbeat = commit(&store, put(lease.clone(), "beat", None)).await;
    store.close().await;

    let store = open(dir.path());
    assert_eq!(store.get(&a).unwrap().value, kept.value);
    assert_eq!(store.get(&lease), None);
    assert!(store.revision() > heartbeat.revision, "revisions do not go back");

    // A client that has seen the last change of the services continues, while one that watched leases must
    // list again.
    let services = store.collection("services").unwrap();
    assert!(store.watch(services, kept.revision).is_ok());
    assert!(store.watch(services, kept.revision - 1).is_err());
    assert!(
        store
            .watch(store.collection("leases").unwrap(), heartbeat.revision)
            .is_err()
    );
    assert!(matches!(
        store.watch(services, store.revision() + 1),
        Err(ListError::Future { .. })
    ));

    store.close().await;
}

#[tokio::test]
async fn heartbeats_do_not_reach_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    commit(&store, put(key(&store, "services", "a"), "one", None)).await;

    let before = file_states(dir.path());
    let mut at = None;
    for _ in 0..2000 {
        let heartbeat = put(key(&store, "leases", "n1"), "beat", at);
        at = Some(commit(&store, heartbeat).await.revision);
    }
    assert_eq!(file_states(dir.path()), before);
}

#[tokio::test]
async fn a_second_process_learns_which_one_has_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(dir.path());
    let refused = Store::open(dir.path(), &specs()).unwrap_err().to_string();
    assert!(
        refused.contains(&format!("process {}", std::process::id())),
        "{refused}"
    );
}

#[tokio::test]
async fn foreign_and_newer_directories_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    let refused = Store::open(dir.path(), &specs()).unwrap_err();
    assert!(matches!(&refused, OpenError::Foreign { found, .. } if found == "notes.txt"));
    assert!(!dir.path().join("db").exists());

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("FORMAT"), "svcnet-store 9\n").unwrap();
    let refused = Store::open(dir.path(), &specs()).unwrap_err();
    assert!(matches!(refused, OpenError::Format { .. }));
}

/// Copies a store's files as a power failure would leave them. The marker is written after the log, and never
/// ahead of it.
fn copy_files(from: &Path, to: &Path) {
    let mut names: Vec<_> = std::fs::read_dir(from)
        .unwrap()
        .map(|file| file.unwrap())
        .filter(|file| file.file_type().unwrap().is_file())
        .map(|file| file.file_name())
        .collect();
    names.sort_by_key(|name| name != "TIP");
    for name in names {
        std::fs::copy(from.join(&name), to.join(&name)).unwrap();
    }
}

/// Opens a copy of a store whose log is replaced.
fn open_copy_with_log(dir: &Path, log: &[u8]) -> Result<Store, OpenError> {
    let copy = tempfile::tempdir().unwrap();
    copy_files(dir, copy.path());
    std::fs::write(copy.path().join("db"), log).unwrap();

    for file in std::fs::read_dir(copy.path()).unwrap() {
        let file = file.unwrap();
        // sled reads this instead of the beginning of the log.
        if file.file_name().to_string_lossy().starts_with("snap") {
            std::fs::remove_file(file.path()).unwrap();
        }
    }

    Store::open(copy.path(), &specs())
}

#[tokio::test]
async fn damage_is_reported_and_not_served() {
    const OBJECTS: usize = 3000;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());

    for i in 0..OBJECTS {
        // The objects are large enough to fill several segments of sled's log.
        let text = "x".repeat(700);
        commit(
            &store,
            put(key(&store, "services", &format!("s{i}")), &text, None),
        )
        .await;
    }
    store.close().await;
    let log = std::fs::read(dir.path().join("db")).unwrap();

    let refused = open_copy_with_log(dir.path(), b"this is no database at all").unwrap_err();
    assert!(matches!(refused, OpenError::Damaged { .. }), "{refused}");

    // Wherever the log is torn, either all objects are present, or the store does not open.
    let mut refused = Vec::new();

    for at in (0..log.len() - 600_000).step_by(300_000) {
        let mut torn = log.clone();
        torn[at..at + 600_000].fill(0);
        match open_copy_with_log(dir.path(), &torn) {
            Ok(store) => {
                for i in 0..OBJECTS {
                    let entry = store.get(&key(&store, "services", &format!("s{i}")));
                    assert!(entry.is_some(), "torn at {at}");
                }
            }
            Err(OpenError::Damaged { .. } | OpenError::Cut { .. }) => refused.push(at),
            Err(other) => panic!("torn at {at}: {other}"),
        }
    }

    // Objects are at least a third of the log, so some tears must hit them.
    assert!(!refused.is_empty());
}

/// sled treats a truncated log as one that ends there.
#[tokio::test]
async fn a_log_that_lost_acknowledged_writes_is_refused_unless_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let before = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    commit(&store, put(key(&store, "services", "a"), "one", None)).await;

    copy_files(dir.path(), before.path());
    commit(&store, put(key(&store, "services", "b"), "two", None)).await;
    commit(&store, put(key(&store, "services", "c"), "three", None)).await;
    let tip = before.path().join("TIP");
    std::fs::copy(dir.path().join("TIP"), &tip).unwrap();
    store.close().await;

    for _ in 0..2 {
        let refused = Store::open(before.path(), &specs()).unwrap_err();
        assert!(
            matches!(&refused, OpenError::Cut { missing: 2, tip: marker_path, .. } if *marker_path == tip),
            "{refused}"
        );
    }

    std::fs::remove_file(&tip).unwrap();
    let store = open(before.path());
    assert!(store.get(&key(&store, "services", "a")).is_some());
    assert!(store.get(&key(&store, "services", "b")).is_none());
}

/// Releases without the marker leave none, and a power failure may leave it outdated or empty.
#[tokio::test]
async fn a_missing_or_outdated_marker_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let tip = dir.path().join("TIP");
    let mut last = String::new();
    for (iteration, content) in [None, Some(""), Some("00000000000000000001\n"), Some("\0\0\0")]
        .into_iter()
        .enumerate()
    {
        let store = open(dir.path());
        commit(
            &store,
            put(key(&store, "services", &format!("s{iteration}")), "one", None),
        )
        .await;
        store.close().await;

        let marker = std::fs::read_to_string(&tip).unwrap();
        assert!(marker > last, "{marker} {last}");
        last = marker;

        match content {
            None => std::fs::remove_file(&tip).unwrap(),
            Some(content) => std::fs::write(&tip, content).unwrap(),
        }
    }

    let store = open(dir.path());
    assert!(store.get(&key(&store, "services", "s3")).is_some());

    store.close().await;
    assert!(std::fs::read_to_string(&tip).unwrap() >= last);
}

/// A power failure leaves the files as they were at one moment, so they are copied during writes.
#[tokio::test(flavor = "multi_thread")]
async fn files_copied_in_the_middle_of_writing_hold_all_that_was_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let acknowledged = Arc::new(Mutex::new(BTreeMap::<String, u64>::new()));
    let stop = Arc::new(AtomicBool::new(false));

    let writers: Vec<_> = (0..4_u64)
        .map(|w| {
            let store = store.clone();
            let acknowledged = acknowledged.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut last = BTreeMap::new();
                for iteration in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }

                    let name = format!("w{w}-{}", iteration % 30);
                    let text = "x".repeat(iteration as usize % 1500);
                    let write = put(key(&store, "services", &name), &text, last.get(&name).copied());
                    let revision = commit(&store, write).await.revision;
                    last.insert(name.clone(), revision);
                    acknowledged.lock().unwrap().insert(name, revision);
                }
            })
        })
        .collect();

    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        let before = acknowledged.lock().unwrap().clone();
        let copy = tempfile::tempdir().unwrap();
        copy_files(dir.path(), copy.path());

        let copied = open(copy.path());
        for (name, revision) in before {
            let stored = copied.get(&key(&copied, "services", &name)).map(|e| e.revision);
            assert!(stored >= Some(revision), "{name} {stored:?} {revision}");
        }
        copied.close().await;
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
}

fn disk_use(path: &Path) -> u64 {
    // A compaction may delete files meanwhile.
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_use(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_use_stays_within_a_multiple_of_the_live_data() {
    for (objects, size, rounds) in [(1, 900_000, 120), (40, 20_000, 60), (400, 2_000, 20)] {
        let dir = tempfile::tempdir().unwrap();
        // Write an object of a collection that the next start does not know.
        let pods = [CollectionSpec {
            name: "pods".to_string(),
            ..CollectionSpec::default()
        }];
        let store = Store::open(dir.path(), &pods).unwrap();
        commit(&store, put(key(&store, "pods", "p"), "pod", None)).await;
        store.close().await;

        let store = open(dir.path());
        commit(&store, put(key(&store, "leases", "volatile"), "beat", None)).await;
        let mut durable = put(key(&store, "leases", "durable"), "", None);
        durable.change = Change::Put(Template::new(Vec::new(), Vec::new()).durable());
        commit(&store, durable).await;

        let text = "x".repeat(size);
        let mut revision = None;
        let mut peak = 0;
        for _ in 0..rounds {
            let writes =
                (0..objects).map(|i| put(key(&store, "services", &format!("s{i}")), &text, revision));
            let committed = store.commit_all(writes.collect()).await.unwrap();
            revision = Some(committed[0].revision);
            peak = peak.max(disk_use(dir.path()));
        }

        // The limit covers five times the live data and 32 MiB, and what sled writes for one round.
        let live = (objects * size) as u64;
        assert!(peak < 8 * live + (32 << 20), "{objects} of {size} bytes: {peak}");
        store.close().await;

        let store = open(dir.path());
        for i in 0..objects {
            let entry = store.get(&key(&store, "services", &format!("s{i}")));
            assert_eq!(entry.map(|entry| entry.revision), revision);
        }
        assert!(store.get(&key(&store, "leases", "durable")).is_some());
        assert!(store.get(&key(&store, "leases", "volatile")).is_none());
        store.close().await;

        let store = Store::open(dir.path(), &pods).unwrap();
        assert!(store.get(&key(&store, "pods", "p")).is_some());
        store.close().await;
    }
}

#[tokio::test]
async fn opening_waits_for_the_threads_of_a_closed_store() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).close().await;
    let file = std::fs::File::open(dir.path().join("db")).unwrap();
    file.lock().unwrap();

    let closing = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(500));
        file.unlock().unwrap();
    });

    open(dir.path()).close().await;
    closing.join().unwrap();
}

fn anonymous_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib: u64 = line.unwrap().trim().trim_end_matches(" kB").parse().unwrap();
    kib >> 10
}

/// The history keeps 8 MiB of replaced values. sled by itself would keep all.
#[tokio::test]
async fn replaced_values_are_freed() {
    crate::in_own_process(async {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let text = "x".repeat(1 << 20);
        let before = anonymous_mib();

        let mut revision = None;
        for _ in 0..48 {
            let write = put(key(&store, "services", "a"), &text, revision);
            revision = Some(commit(&store, write).await.revision);
            let growth = anonymous_mib().saturating_sub(before);
            assert!(growth < 32, "{growth} MiB");
        }
    })
    .await;
}

#[tokio::test]
async fn a_watcher_takes_few_large_changes_at_a_time_until_they_are_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let leases = store.collection("leases").unwrap();
    let mut watcher = store.watch(leases, store.revision()).unwrap();
    for name in ["a", "b", "c"] {
        commit(
            &store,
            put(key(&store, "leases", name), &"x".repeat(1 << 20), None),
        )
        .await;
    }

    let pending = watcher.pending().unwrap();
    assert_eq!(pending.events.len(), 1);
    assert!(pending.more);

    store.trim_history(store.revision());
    assert!(watcher.pending().is_err());
    assert!(store.watch(leases, store.revision()).is_ok());
}
