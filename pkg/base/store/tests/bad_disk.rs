//! A disk that fails during writes: a limit on the size of files makes writes fail although there is space.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use svcnet_store::{Change, CollectionSpec, CommitError, Key, Range, Store, Template, Write};

const DIR: &str = "SVCNET_STORE_BAD_DIR";
/// 20 KB, more than the limit.
const WRITES_MAX: usize = 1000;
/// How long a write may take to fail.
const SOON: Duration = Duration::from_secs(60);

fn open(dir: &Path) -> Store {
    let spec = |name: &str, volatile| CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    };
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

/// Runs in a process of its own, and does nothing by itself.
#[tokio::test]
async fn child_writes_until_the_disk_fails() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let store = open(Path::new(&dir));
    let commit = async |collection: &str, name: &str| {
        let committing = store.commit(put(&store, collection, name));
        tokio::time::timeout(SOON, committing)
            .await
            .expect("a write hangs")
    };
    let mut refused = None;
    for i in 0..WRITES_MAX {
        match commit("services", &format!("s{i}")).await {
            Ok(done) => println!("made default/s{i} {}", done.revision),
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
        commit("services", "late").await,
        Err(CommitError::Disk(_))
    ));
    commit("leases", "n1").await.unwrap();
    assert!(store.failure().is_some());
    tokio::time::timeout(SOON, store.close())
        .await
        .expect("closing hangs");
    println!("closed");
}

#[test]
fn a_disk_that_fails_is_reported_and_loses_nothing() {
    for kilobytes in [1500, 2000, 3000] {
        let dir = tempfile::tempdir().unwrap();
        // The signal would end the process. If ignored, the write fails.
        let script = format!(
            "trap '' XFSZ; ulimit -f {}; exec \"$0\" --exact child_writes_until_the_disk_fails --nocapture",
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
        let made = text
            .lines()
            .filter_map(|line| line.strip_prefix("made ")?.split_once(' '));
        let made: BTreeMap<_, _> = made
            .map(|(path, at)| (path.to_string(), at.parse::<u64>().unwrap()))
            .collect();
        assert!(made.len() > 20);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let store = open(dir.path());
            let services = store.collection("services").unwrap();
            let list = store.list(services, &Range::default(), None).unwrap().entries;
            let there: BTreeMap<_, _> = list
                .iter()
                .map(|(path, entry)| (path.to_string(), entry.revision))
                .collect();
            for (path, revision) in &made {
                assert_eq!(there.get(path), Some(revision), "{path} was acknowledged");
            }
            store.commit(put(&store, "services", "again")).await.unwrap();
            store.close().await;
        });
    }
}
