//! The store on real disks, and on a real etcd.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod bad_disk;
mod contract;
mod crash;
mod embedded;
mod etcd;
mod full_disk;
mod io_threads;
mod managed;
mod power_cut;
mod shared;

use std::process::Command;

/// Runs the body of a test that observes or changes its whole process, which `cargo test` shares among tests.
/// Call this from the thread of the test, which has its name.
async fn in_own_process(body: impl Future<Output = ()>) {
    const IS_ALONE: &str = "SVCNET_TEST_IS_ALONE";
    if std::env::var_os(IS_ALONE).is_some() {
        body.await;
        return;
    }

    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(IS_ALONE, "1")
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}
