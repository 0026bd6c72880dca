//! sled's threads, which belong to the process.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use svcnet_store::{Store, stop_io_threads};

#[tokio::test]
async fn the_threads_sleep_while_idle_and_exit_once_the_store_is_closed() {
    crate::in_own_process(async {
        let dir = tempfile::tempdir().unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), &[]).unwrap();
        let threads = threads_named("sled");
        assert!(!threads.is_empty());
        for thread in threads {
            assert_eq!(timer_slack(&thread), Duration::from_secs(60));
        }
        for thread in threads_named("store-writer") {
            assert!(timer_slack(&thread) < Duration::from_secs(1));
        }

        let refused = stop_io_threads(scratch.path(), Instant::now()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::TimedOut);

        store.close().await;

        stop_io_threads(scratch.path(), Instant::now() + Duration::from_secs(60)).unwrap();
        assert!(threads_named("sled").is_empty());
        assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
        assert!(Store::open(dir.path(), &[]).is_err(), "it would hang");
    })
    .await;
}

fn threads_named(prefix: &str) -> Vec<String> {
    let mut ids = Vec::new();
    for task in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        let name = std::fs::read_to_string(task.path().join("comm"));
        if name.is_ok_and(|name| name.starts_with(prefix)) {
            ids.push(task.file_name().into_string().unwrap());
        }
    }
    ids
}

fn timer_slack(thread: &str) -> Duration {
    let text = std::fs::read_to_string(format!("/proc/{thread}/timerslack_ns")).unwrap();
    Duration::from_nanos(text.trim().parse().unwrap())
}
