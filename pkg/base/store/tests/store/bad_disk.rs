//! A disk that fails during writes: a limit on the size of files makes writes fail although there is space.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use svcnet_store::{Change, CollectionSpec, CommitError, Committed, Key, Range, Store, Template, Write};

const DIR: &str = "SVCNET_STORE_BAD_DIR";
/// At 20 KB each, this many writes exceed the limit.
const WRITES_MAX: usize = 1000;
/// How long a write may take to fail.
const TIMEOUT: Duration = Duration::from_secs(60);

fn spec(name: &str, volatile: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    }
}

fn open(dir: &Path) -> Store {
    Store::open(dir, &[spec("services", false), spec("leases", true)]).unwrap()
}

fn put(store: &Store, collection: &str, name: &str) -> Write {
    let key = Key::new(store.collection(collection).unwrap(), "default", name);
    Write {
        expect: store.get(&key).map(|entry| entry.revision),
        key,
        change: Change::Put(Template::new(vec![b'x'; 20_000], Vec::new())),
        guards: Vec::new(),
    }
}

async fn commit(store: &Store, collection: &str, name: &str) -> Result<Committed, CommitError> {
    let committing = store.commit(put(store, collection, name));
    tokio::time::timeout(TIMEOUT, committing)
        .await
        .expect("a write hangs")
}

/// Runs in a process of its own, and does nothing by itself.
#[tokio::test]
async fn child_writes_until_the_disk_fails() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let store = open(Path::new(&dir));

    let mut refused = None;
    for i in 0..WRITES_MAX {
        match commit(&store, "services", &format!("s{i}")).await {
            Ok(committed) => println!("made default/s{i} {}", committed.revision),
            Err(error) => {
                refused = Some(error);
                break;
            }
        }
    }

    let refused = refused.expect("the disk never fails");
    assert!(matches!(refused, CommitError::Disk(_)), "{refused}");

    // Nothing is acknowledged afterwards, even if the disk recovers. Reads and heartbeats still work.
    assert!(matches!(
        commit(&store, "services", "late").await,
        Err(CommitError::Disk(_))
    ));

    commit(&store, "leases", "n1").await.unwrap();
    assert!(store.failure().is_some());

    tokio::time::timeout(TIMEOUT, store.close())
        .await
        .expect("closing hangs");
    println!("closed");
}

#[test]
fn a_disk_that_fails_is_reported_and_loses_nothing() {
    for kilobytes in [1500, 2000, 3000] {
        let dir = tempfile::tempdir().unwrap();
        // The signal would terminate the process. If ignored, the write fails.
        let script = format!(
            "trap '' XFSZ; ulimit -f {}; \
             exec \"$0\" --exact bad_disk::child_writes_until_the_disk_fails --nocapture",
            kilobytes * 2
        );
        let output = Command::new("sh")
            .args(["-c", &script])
            .arg(std::env::current_exe().unwrap())
            .env(DIR, dir.path())
            .output()
            .unwrap();

        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains("closed"), "{text}");

        let acknowledged = text
            .lines()
            .filter_map(|line| line.strip_prefix("made ")?.split_once(' '));
        let acknowledged: BTreeMap<_, _> = acknowledged
            .map(|(path, at)| (path.to_string(), at.parse::<u64>().unwrap()))
            .collect();
        assert!(acknowledged.len() > 20);

        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let store = open(dir.path());
            let services = store.collection("services").unwrap();
            let list = store.list(services, &Range::default(), None).unwrap().entries;
            let stored: BTreeMap<_, _> = list
                .iter()
                .map(|(path, entry)| (path.to_string(), entry.revision))
                .collect();
            for (path, revision) in &acknowledged {
                assert_eq!(stored.get(path), Some(revision), "{path} was acknowledged");
            }

            store.commit(put(&store, "services", "again")).await.unwrap();
            store.close().await;
        });
    }
}
