//! A full disk: a tmpfs of a few megabytes, in its own mount namespace.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use svcnet_store::{Change, CollectionSpec, CommitError, Key, Range, Store, Template, Write};

const DIR: &str = "SVCNET_STORE_FULL_DIR";
/// Much more than the disk has.
const WRITES_MAX: usize = 8000;

fn spec(name: &str, volatile: bool) -> CollectionSpec {
    CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    }
}

fn specs() -> [CollectionSpec; 2] {
    [spec("services", false), spec("leases", true)]
}

fn open(dir: &Path) -> Result<Store, svcnet_store::OpenError> {
    Store::open(dir, &specs())
}

fn put(store: &Store, collection: &str, name: &str) -> Write {
    let key = Key::new(store.collection(collection).unwrap(), "default", name);
    Write {
        expect: store.get(&key).map(|e| e.revision),
        key,
        change: Change::Put(Template::new(vec![b'x'; 20_000], Vec::new())),
        guards: Vec::new(),
    }
}

fn service_revisions(store: &Store) -> BTreeMap<String, u64> {
    let services = store.collection("services").unwrap();
    let list = store.list(services, &Range::default(), None).unwrap();
    list.entries
        .iter()
        .map(|(path, e)| (path.to_string(), e.revision))
        .collect()
}

/// Runs on the small disk, and does nothing by itself.
#[tokio::test]
async fn child_fills_the_disk() {
    let Ok(disk) = std::env::var(DIR) else { return };
    let disk = Path::new(&disk);
    let dir = disk.join("store");

    // Another file takes part of the disk, and can be deleted later.
    let ballast = disk.join("ballast");
    std::fs::write(&ballast, vec![1; 30 << 20]).unwrap();
    let store = open(&dir).unwrap();

    let mut acknowledged = BTreeMap::new();
    let mut refused = None;
    for i in 0..WRITES_MAX {
        match store.commit(put(&store, "services", &format!("s{i}"))).await {
            Ok(committed) => {
                acknowledged.insert(format!("default/s{i}"), committed.revision);
            }
            Err(error) => {
                refused = Some(error);
                break;
            }
        }
    }

    let refused = refused.expect("the disk is never full");
    assert!(matches!(refused, CommitError::Disk(_)), "{refused}");
    assert!(
        refused.to_string().to_lowercase().contains("no space left"),
        "{refused}"
    );
    assert!(acknowledged.len() > 20);

    // Reads and heartbeats still work, and durable writes are refused with the reason.
    assert_eq!(service_revisions(&store), acknowledged);

    store.commit(put(&store, "leases", "n1")).await.unwrap();
    assert!(store.commit(put(&store, "services", "late")).await.is_err());
    assert!(store.failure().unwrap().to_lowercase().contains("no space left"));

    // The store opens with a little space, but not without any.
    store.close().await;
    drop(store);
    let store = open(&dir).unwrap();
    assert_eq!(service_revisions(&store), acknowledged);
    assert!(store.commit(put(&store, "services", "late")).await.is_err());

    store.close().await;
    drop(store);

    let filler = disk.join("rest");
    let filled = std::fs::write(&filler, vec![1; 64 << 20]).unwrap_err();
    assert_eq!(filled.kind(), std::io::ErrorKind::StorageFull);

    let error = open(&dir).unwrap_err();
    let text = format!("{error}: {}", std::error::Error::source(&error).unwrap());
    assert!(
        text.contains("no space left on the disk: 0 MB free, 4 MB required"),
        "{text}"
    );

    // Checking and salvaging need neither free space nor a writable disk.
    for mode in ["ro", "rw"] {
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,bind,{mode}")]).arg(disk);
        assert!(mount.status().unwrap().success());

        let checked = svcnet_store::check(&dir, &specs(), None, |_, _, _| Ok(())).unwrap();
        let salvaged = svcnet_store::salvage(&dir, &specs(), None, |_, _, _| Ok(())).unwrap();
        assert_eq!(checked.objects(), acknowledged.len() as u64);
        assert_eq!(salvaged.contents.objects(), acknowledged.len() as u64);
    }

    std::fs::remove_file(filler).unwrap();
    let store = open(&dir).unwrap();
    assert!(store.commit(put(&store, "services", "late")).await.is_err());

    std::fs::remove_file(ballast).unwrap();

    // A heartbeat is enough, without another change.
    store.commit(put(&store, "leases", "n1")).await.unwrap();
    assert_eq!(store.failure(), None);

    let stored = service_revisions(&store);
    for (path, revision) in &acknowledged {
        assert!(stored.get(path) >= Some(revision), "{path} was acknowledged");
    }
    assert!(store.revision() > *acknowledged.values().max().unwrap());

    store.commit(put(&store, "services", "late")).await.unwrap();
    store.close().await;
}

#[test]
fn a_full_disk_loses_nothing_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs -o size=64m svcnet-test \"$0\" && \
                  exec \"$1\" --exact full_disk::child_fills_the_disk --nocapture";
    let output = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-c", script])
        .arg(dir.path())
        .arg(std::env::current_exe().unwrap())
        .env(DIR, dir.path())
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}
