//! The contract of a store: the same cases against the embedded one and a real etcd.

use std::collections::BTreeMap;

use svcnet_store::{
    Change, CollectionSpec, CommitError, Committed, EtcdConfig, Key, ListError, Range, Store, Template,
    WatchError, Write,
};

use crate::etcd::Etcd;

/// The backend of a case.
enum Backend {
    Sled(tempfile::TempDir),
    Etcd(EtcdConfig),
}

impl Backend {
    async fn open(&self) -> Store {
        let specs = [spec("services", false), spec("leases", true)];
        match self {
            Self::Sled(dir) => Store::open(dir.path(), &specs).unwrap(),
            Self::Etcd(config) => Store::open_etcd(config, &specs, None).await.unwrap(),
        }
    }
}

/// Tests each case with the embedded store, and with etcd below its own prefix.
macro_rules! contract {
    ($($case:ident),* $(,)?) => {
        mod sled {
            $(#[tokio::test]
            async fn $case() {
                super::$case(super::Backend::Sled(tempfile::tempdir().unwrap())).await;
            })*
        }

        #[tokio::test]
        async fn etcd_keeps_the_contract() {
            let etcd = Etcd::start().await;
            $(
                println!("{}", stringify!($case));
                $case(Backend::Etcd(etcd.config(concat!("/", stringify!($case))))).await;
            )*
        }
    };
}

contract!(
    a_write_needs_the_revision_that_is_there,
    of_writers_that_expect_the_same_one_wins,
    a_write_needs_its_guards_too,
    a_watch_sees_every_change_once_and_in_order,
    a_watcher_that_falls_behind_is_told,
    lists_are_of_one_moment,
    a_transaction_is_done_whole_or_not_at_all,
    a_transaction_may_have_hundreds_of_writes,
    what_was_acknowledged_is_there_for_the_next_opener,
);

fn spec(name: &str, volatile: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    }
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

/// `text` is the object's last state.
fn delete(key: Key, text: &str, expect: u64) -> Write {
    let template = Template::new(format!("{text}@").into_bytes(), Vec::new());
    Write {
        key,
        change: Change::Delete(template),
        expect: Some(expect),
        guards: Vec::new(),
    }
}

/// Deletes an object at its current revision.
fn delete_current(store: &Store, key: Key) -> Write {
    Write {
        expect: store.get(&key).map(|entry| entry.revision),
        change: Change::Delete(Template::new(Vec::new(), Vec::new())),
        guards: Vec::new(),
        key,
    }
}

/// The writes that create a service and a range of leases.
fn service_with_leases(store: &Store, name: &str, leases: std::ops::Range<usize>) -> Vec<Write> {
    let mut writes = vec![put(key(store, "services", name), "x", None)];
    for i in leases {
        writes.push(put(key(store, "leases", &format!("r{i}")), "x", None));
    }
    writes
}

async fn commit(store: &Store, write: Write) -> Committed {
    store.commit(write).await.unwrap()
}

async fn a_write_needs_the_revision_that_is_there(backend: Backend) {
    let store = backend.open().await;
    let a = key(&store, "services", "a");
    let first = commit(&store, put(a.clone(), "one", None)).await;
    assert_eq!(first.value, format!("one@{}", first.revision));

    let conflict = store.commit(put(a.clone(), "two", None)).await;
    let current = Some(first.revision);
    assert_eq!(conflict, Err(CommitError::Conflict { current }));

    let second = commit(&store, put(a.clone(), "two", current)).await;
    assert!(second.revision > first.revision);
    assert!(
        store
            .commit(delete(a.clone(), "one", first.revision))
            .await
            .is_err()
    );

    let deleted = commit(&store, delete(a.clone(), "two", second.revision)).await;
    assert_eq!(deleted.value, format!("two@{}", deleted.revision));
    assert_eq!(store.get(&a), None);
}

async fn of_writers_that_expect_the_same_one_wins(backend: Backend) {
    let store = backend.open().await;
    let tasks: Vec<_> = (0..32)
        .map(|i| {
            let store = store.clone();
            let key = key(&store, "services", "a");
            tokio::spawn(async move { store.commit(put(key, &format!("w{i}"), None)).await })
        })
        .collect();

    let mut successes = 0;
    for task in tasks {
        successes += u32::from(task.await.unwrap().is_ok());
    }
    assert_eq!(successes, 1);
}

async fn a_write_needs_its_guards_too(backend: Backend) {
    let store = backend.open().await;
    let a = key(&store, "services", "a");
    let b = key(&store, "services", "b");
    let at = commit(&store, put(a.clone(), "one", None)).await.revision;

    let mut write = put(b.clone(), "two", None);
    write.guards.push((a.clone(), at));
    let stale = write.clone();
    commit(&store, write).await;

    commit(&store, put(a, "changed", Some(at))).await;
    let refused = store
        .commit(Write {
            expect: store.get(&b).map(|e| e.revision),
            ..stale
        })
        .await;
    assert!(matches!(refused, Err(CommitError::Guard { .. })), "{refused:?}");
}

async fn a_watch_sees_every_change_once_and_in_order(backend: Backend) {
    let store = backend.open().await;
    let services = store.collection("services").unwrap();
    let mut watcher = store.watch(services, store.revision()).unwrap();

    let writer = store.clone();
    let task = tokio::spawn(async move {
        let mut last = BTreeMap::new();
        for i in 0..500_u64 {
            let name = format!("s{}", i % 7);
            let write = put(key(&writer, "services", &name), "x", last.get(&name).copied());
            last.insert(name, commit(&writer, write).await.revision);
            commit(&writer, put(key(&writer, "leases", &format!("l{i}")), "x", None)).await;
        }
    });

    let mut events = Vec::new();
    while events.len() < 500 {
        events.extend(watcher.next().await.unwrap().events);
    }
    task.await.unwrap();
    assert!(events.is_sorted_by(|a, b| a.revision < b.revision));
    assert!(
        events
            .iter()
            .all(|e| e.namespace() == "default" && e.name().starts_with('s'))
    );

    let pending = watcher.pending().unwrap();
    assert!(pending.events.is_empty());
    assert_eq!(pending.revision, store.revision());

    store.compact(store.revision());
    assert!(matches!(
        store.watch(services, events[0].revision),
        Err(ListError::Compacted(_))
    ));

    let mut late = store.watch(services, store.revision()).unwrap();
    store.close().await;
    drop(store);
    assert!(late.pending().unwrap().events.is_empty());
}

async fn a_watcher_that_falls_behind_is_told(backend: Backend) {
    let store = backend.open().await;
    let services = store.collection("services").unwrap();
    let mut watcher = store.watch(services, store.revision()).unwrap();

    commit(&store, put(key(&store, "services", "a"), "x", None)).await;
    store.compact(store.revision());

    assert!(matches!(watcher.next().await, Err(WatchError::Compacted(_))));
}

async fn lists_are_of_one_moment(backend: Backend) {
    let store = backend.open().await;
    let services = store.collection("services").unwrap();
    let a = commit(&store, put(key(&store, "services", "a"), "one", None)).await;
    commit(&store, put(key(&store, "services", "a"), "two", Some(a.revision))).await;

    let snapshot = store.list(services, &Range::default(), Some(a.revision)).unwrap();
    let (_, entry) = &snapshot.entries[0];
    assert_eq!(entry.value, a.value);

    assert!(
        store
            .list(services, &Range::default(), Some(store.revision() + 1))
            .is_err()
    );
}

async fn a_transaction_is_done_whole_or_not_at_all(backend: Backend) {
    let store = backend.open().await;
    let services = store.collection("services").unwrap();
    let a = key(&store, "services", "a");
    let b = key(&store, "services", "b");
    let c = key(&store, "leases", "c");
    let mut watcher = store.watch(services, store.revision()).unwrap();

    let all = vec![
        put(a.clone(), "a", None),
        put(b.clone(), "b", None),
        put(c.clone(), "c", None),
    ];
    let committed = store.commit_all(all.clone()).await.unwrap();
    assert!(
        committed.iter().all(|d| d.revision == committed[0].revision),
        "{committed:?}"
    );

    let pending = watcher.next().await.unwrap();
    assert_eq!(pending.events.len(), 2);
    assert_eq!(pending.revision, committed[0].revision);

    // Lists and watches never see half of it.
    let before = store
        .list(services, &Range::default(), Some(committed[0].revision - 1))
        .unwrap();
    assert!(before.entries.is_empty());

    let at = Some(committed[0].revision);
    let writes = vec![
        put(a.clone(), "x", at),
        delete(c.clone(), "c", committed[0].revision),
        put(b.clone(), "x", None),
    ];
    let refused = store.commit_all(writes).await;
    assert!(
        matches!(&refused, Err(CommitError::Guard { path }) if **path == **b.path()),
        "{refused:?}"
    );

    let refused = store
        .commit_all(vec![put(a.clone(), "x", None), put(b.clone(), "x", at)])
        .await;
    assert_eq!(refused, Err(CommitError::Conflict { current: at }));

    for (key, value) in [(&a, "a"), (&b, "b"), (&c, "c")] {
        let stored = store.get(key).unwrap();
        assert_eq!(stored.revision, committed[0].revision);
        assert_eq!(stored.value, format!("{value}@{}", committed[0].revision));
    }

    // A watcher takes all changes of one revision together, even beyond its limit.
    let many = (0..40).map(|i| put(key(&store, "services", &format!("m{i}")), "m", None));
    store.commit_all(many.collect()).await.unwrap();
    assert_eq!(watcher.next().await.unwrap().events.len(), 40);
}

async fn what_was_acknowledged_is_there_for_the_next_opener(backend: Backend) {
    let store = backend.open().await;
    let a = key(&store, "services", "a");
    let b = key(&store, "services", "b");

    let first = commit(&store, put(a.clone(), "one", None)).await;
    let created = commit(&store, put(b.clone(), "gone", None)).await;
    commit(&store, delete(b.clone(), "gone", created.revision)).await;
    let kept = commit(&store, put(a.clone(), "two", Some(first.revision))).await;
    store.close().await;
    drop(store);

    let store = backend.open().await;
    let stored = store.get(&a).unwrap();
    assert_eq!(stored.revision, kept.revision);
    assert_eq!(stored.value, kept.value);
    assert_eq!(store.get(&b), None);
    assert!(store.sync().await.unwrap() >= kept.revision);

    let next = commit(&store, put(b, "new", None)).await;
    assert!(next.revision > kept.revision);
}

/// More than etcd allows in one transaction (`--max-txn-ops`).
async fn a_transaction_may_have_hundreds_of_writes(backend: Backend) {
    let store = backend.open().await;

    let committed = store
        .commit_all(service_with_leases(&store, "a", 0..300))
        .await
        .unwrap();
    assert_eq!(committed.len(), 301);
    assert!(committed.iter().all(|c| c.revision == committed[0].revision));

    // One of them exists, so none is written.
    let refused = store
        .commit_all(service_with_leases(&store, "b", 299..600))
        .await
        .unwrap_err();
    let path = "default/r299".into();
    assert_eq!(refused, CommitError::Guard { path });
    assert_eq!(store.get(&key(&store, "services", "b")), None);
    assert_eq!(store.get(&key(&store, "leases", "r300")), None);

    let current = Some(committed[0].revision);
    let refused = store
        .commit_all(service_with_leases(&store, "a", 300..600))
        .await
        .unwrap_err();
    assert_eq!(refused, CommitError::Conflict { current });

    // Others write to the same collections at the same time.
    let others = (0..8).map(|i| {
        let store = store.clone();
        let writes = service_with_leases(&store, &format!("c{i}"), 1000 * (i + 1)..1000 * (i + 1) + 200);
        tokio::spawn(async move { store.commit_all(writes).await })
    });
    for other in others.collect::<Vec<_>>() {
        other.await.unwrap().unwrap();
    }

    // All are deleted at once.
    let records = (0..300).map(|i| delete_current(&store, key(&store, "leases", &format!("r{i}"))));
    let all = std::iter::once(delete_current(&store, key(&store, "services", "a"))).chain(records);
    store.commit_all(all.collect()).await.unwrap();
    assert_eq!(store.get(&key(&store, "leases", "r299")), None);

    store
        .commit_all(service_with_leases(&store, "a", 0..300))
        .await
        .unwrap();
    store.close().await;
}
