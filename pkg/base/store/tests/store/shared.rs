//! Several stores on one etcd, and an etcd that goes down.

use std::path::Path;

use svcnet_poll::future::wait_until;
use svcnet_store::{
    Change, CollectionSpec, CommitError, EtcdConfig, Key, Keyring, ListError, OpenError, Range, SharedValues,
    Store, Template, Write, restore_etcd,
};

use crate::etcd::Etcd;

fn spec(name: &str, encrypted: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile: false,
        encrypted,
    }
}

fn specs() -> Vec<CollectionSpec> {
    vec![spec("services", false), spec("secrets", true)]
}

async fn open(config: &EtcdConfig) -> Store {
    Store::open_etcd(config, &specs(), None).await.unwrap()
}

fn key(store: &Store, collection: &str, name: &str) -> Key {
    Key::new(store.collection(collection).unwrap(), "default", name)
}

fn template(text: &str) -> Template {
    Template::new(format!("{text}@").into_bytes(), Vec::new())
}

fn put(key: Key, text: &str, expect: Option<u64>) -> Write {
    Write {
        key,
        change: Change::Put(template(text)),
        expect,
        guards: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_stores_on_one_etcd_agree() {
    let etcd = Etcd::start().await;
    let config = etcd.config("/svcnet");
    let one = open(&config).await;
    let two = open(&config).await;

    // A synced read sees what the other server has acknowledged.
    for iteration in 0..50 {
        let name = format!("s{iteration}");
        let committed = one
            .commit(put(key(&one, "services", &name), "x", None))
            .await
            .unwrap();
        assert!(two.sync().await.unwrap() >= committed.revision);
        assert_eq!(
            two.get(&key(&two, "services", &name)).unwrap().value,
            committed.value
        );
    }

    // Of many conflicting writes on both servers, one succeeds.
    let tasks: Vec<_> = (0..20)
        .map(|i| {
            let store = if i % 2 == 0 { one.clone() } else { two.clone() };
            tokio::spawn(async move {
                store
                    .commit(put(key(&store, "services", "same"), "x", None))
                    .await
            })
        })
        .collect();

    let mut successes = 0;
    for task in tasks {
        match task.await.unwrap() {
            Ok(_) => successes += 1,
            Err(error) => assert!(
                matches!(error, CommitError::Conflict { current: Some(_) }),
                "{error}"
            ),
        }
    }
    assert_eq!(successes, 1);

    // Other users of the etcd advance its revision without events in the store's watch.
    let others = SharedValues::new(&etcd.config("/others")).unwrap();
    for iteration in 0..3 {
        let before = others.get("x").await.unwrap();
        assert!(
            others
                .put("x", format!("{iteration}").into(), before.as_ref())
                .await
                .unwrap()
        );
        let revision = two.sync().await.unwrap();
        assert!(two.revision() >= revision);
    }

    // A closed store deletes the record of its server.
    let record = key(&one, "services", "one");
    one.present(&record, &template("here"));
    wait_until("one is announced", async || two.get(&record).is_some()).await;
    one.close().await;
    wait_until("one is gone", async || two.get(&record).is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_etcd_loses_nothing_and_is_watched_again() {
    let mut etcd = Etcd::start().await;
    let store = open(&etcd.config("/svcnet")).await;
    let services = store.collection("services").unwrap();
    let mut watcher = store.watch(services, store.revision()).unwrap();
    let first = store
        .commit(put(key(&store, "services", "a"), "one", None))
        .await
        .unwrap();

    etcd.kill();

    // Reads from memory still work, and synced reads fail instead of returning old data.
    assert_eq!(
        store.get(&key(&store, "services", "a")).unwrap().value,
        first.value
    );
    assert!(store.sync().await.is_err());

    let refused = store
        .commit(put(key(&store, "services", "b"), "two", None))
        .await
        .unwrap_err();
    assert!(
        matches!(refused, CommitError::Unavailable(_) | CommitError::Unknown(_)),
        "{refused}"
    );

    etcd.restart().await;
    wait_until("the store follows again", async || store.sync().await.is_ok()).await;
    let before = store.get(&key(&store, "services", "b")).map(|e| e.revision);
    let second = store
        .commit(put(key(&store, "services", "b"), "two", before))
        .await
        .unwrap();
    assert!(second.revision > first.revision);

    let mut observed = Vec::new();
    while observed.last() != Some(&second.revision) {
        observed.extend(watcher.next().await.unwrap().events.iter().map(|e| e.revision));
    }
    assert_eq!(observed[0], first.revision);
    assert!(observed.is_sorted_by(|a, b| a < b));
}

#[tokio::test]
async fn secrets_are_encrypted_in_etcd_too() {
    let etcd = Etcd::start().await;
    let config = etcd.config("/svcnet");

    let path = etcd.file("encryption.key");
    let store = Store::open_etcd(&config, &specs(), Some(keyring(&path)))
        .await
        .unwrap();

    let secret = key(&store, "secrets", "tls");
    let committed = store
        .commit(put(secret.clone(), "plain-text", None))
        .await
        .unwrap();
    assert_eq!(store.get(&secret).unwrap().value, committed.value);

    drop(store);
    let reopened = Store::open_etcd(&config, &specs(), Some(keyring(&path)))
        .await
        .unwrap();
    assert_eq!(reopened.get(&secret).unwrap().value, committed.value);

    let other = keyring(&etcd.file("other.key"));
    let refused = Store::open_etcd(&config, &specs(), Some(other))
        .await
        .unwrap_err();
    assert!(matches!(refused, OpenError::Key { .. }), "{refused}");

    let files = list_files(&etcd.file("data"));
    assert!(!files.is_empty());

    for file in files {
        let bytes = std::fs::read(&file).unwrap();
        assert!(
            !bytes.windows(10).any(|w| w == b"plain-text"),
            "{}",
            file.display()
        );
    }
}

fn keyring(path: &Path) -> Keyring {
    Keyring::open_or_create(path).unwrap()
}

fn list_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(list_files(&path));
        } else {
            files.push(path);
        }
    }
    files
}

#[tokio::test]
async fn an_unreachable_etcd_is_named() {
    let etcd = Etcd::start().await;
    let mut config = etcd.config("/svcnet");
    let good = config.endpoints.clone();
    config.endpoints = vec!["https://127.0.0.1:9".parse().unwrap()];
    let refused = Store::open_etcd(&config, &specs(), None)
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("--datastore-endpoint"), "{refused}");
    assert!(refused.contains("https://127.0.0.1:9"), "{refused}");

    // If another endpoint responds, it is used.
    config.endpoints.extend(good);
    let store = open(&config).await;
    store
        .commit(put(key(&store, "services", "a"), "x", None))
        .await
        .unwrap();

    // A server that requires a client certificate.
    config.client_files = None;
    let refused = Store::open_etcd(&config, &specs(), None)
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("--datastore-endpoint"), "{refused}");
}

/// The text before the revision in an object of these tests, as in [`template`].
fn without_revision(object: &[u8]) -> Option<Template> {
    let text = std::str::from_utf8(object).ok()?;
    Some(template(text.split_once('@')?.0))
}

async fn restore(store: &Store, config: &EtcdConfig, file: &Path, force: bool) -> u64 {
    std::fs::write(file, store.take_snapshot().unwrap().concat()).unwrap();
    restore_etcd(file, config, &specs(), None, force, without_revision)
        .await
        .unwrap()
        .revision
}

/// A watch from one of these revisions must list again.
fn assert_compacted(store: &Store, revisions: &[u64]) {
    let services = store.collection("services").unwrap();
    for &revision in revisions {
        let watch = store.watch(services, revision).map(|_| ());
        assert!(
            matches!(watch, Err(ListError::Compacted(_))),
            "{revision}: {watch:?}"
        );

        let list = store
            .list(services, &Range::default(), Some(revision))
            .map(|_| ());
        assert!(
            matches!(list, Err(ListError::Compacted(_))),
            "{revision}: {list:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_relist_after_etcd_was_restored() {
    let first = Etcd::start().await;
    let second = Etcd::start().await;
    let before = open(&first.config("/svcnet")).await;
    let mut observed = vec![before.revision()];
    for iteration in 0..5 {
        let name = format!("s{iteration}");
        let committed = before
            .commit(put(key(&before, "services", &name), "x", None))
            .await;
        observed.push(committed.unwrap().revision);
    }

    let config = second.config("/svcnet");
    let file = second.file("snapshot");
    let restored_at = restore(&before, &config, &file, false).await;

    // Clients have also seen revisions after the snapshot, which no longer exist.
    let lost = before
        .commit(put(key(&before, "services", "late"), "x", None))
        .await;
    observed.push(lost.unwrap().revision);

    // etcd's own revisions reach and exceed the previous ones.
    let others = SharedValues::new(&second.config("/others")).unwrap();
    for _ in 0..20 {
        others.set("x", "y".into()).await.unwrap();
    }

    let one = open(&config).await;
    let two = open(&config).await;
    assert!(one.revision() >= restored_at);
    assert_compacted(&one, &observed);

    // Restored objects have their new revision, and any server can write them with it.
    let s0 = key(&one, "services", "s0");
    let entry = one.get(&s0).unwrap();
    assert!(entry.revision > observed[6]);
    assert_eq!(entry.value, format!("x@{}", entry.revision));

    let mut watcher = two
        .watch(two.collection("services").unwrap(), two.revision())
        .unwrap();
    let refused = two.commit(put(s0.clone(), "y", Some(observed[1]))).await;
    assert_eq!(
        refused.unwrap_err(),
        CommitError::Conflict {
            current: Some(entry.revision)
        }
    );

    let committed = one
        .commit(put(s0.clone(), "y", Some(entry.revision)))
        .await
        .unwrap();
    assert!(committed.revision > restored_at);
    assert!(two.sync().await.unwrap() >= committed.revision);

    let events = watcher.next().await.unwrap().events;
    assert_eq!(events[0].revision, committed.revision);
    assert_eq!(events[0].value, committed.value);

    // Restored again over existing objects, revisions do not go back.
    for store in [&one, &two] {
        store.close().await;
    }
    observed.extend([entry.revision, committed.revision]);
    let restored_again_at = restore(&before, &config, &file, true).await;
    assert!(restored_again_at > committed.revision);

    let three = open(&config).await;
    assert_compacted(&three, &observed);
    assert!(three.get(&key(&three, "services", "late")).is_some());
}
