//! sled's threads belong to the process, so this test has a program of its own.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use svcnet_store::{Store, stop_io_threads};

#[tokio::test]
async fn the_threads_exit_once_the_store_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &[]).unwrap();
    assert!(has_io_threads());

    let refused = stop_io_threads(scratch.path(), Instant::now()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::TimedOut);

    store.close().await;

    stop_io_threads(scratch.path(), Instant::now() + Duration::from_secs(60)).unwrap();
    assert!(!has_io_threads());
    assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
    assert!(Store::open(dir.path(), &[]).is_err(), "it would hang");
}

#[cfg(test)]
fn has_io_threads() -> bool {
    std::fs::read_dir("/proc/self/task").unwrap().any(|task| {
        let name = std::fs::read_to_string(task.unwrap().path().join("comm"));
        name.is_ok_and(|name| name.starts_with("sled"))
    })
}
