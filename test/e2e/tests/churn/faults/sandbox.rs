//! Runs a test again in private network, mount and PID namespaces, once for each topology. All that a run
//! creates disappears with them, even if the test is killed, and no packet can leave them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::topology::Topology;

const TOPOLOGY: &str = "SVCNET_SANDBOX_TOPOLOGY";
const LOGS: &str = "SVCNET_SANDBOX_LOGS";
/// Pods write to /etc/netns. The shell stays as process 1, to reap orphans. A session of their own gives the
/// clients a share of a busy CPU.
const INIT: &str = r#"
mount -t tmpfs tmpfs /run
mkdir /run/etc /run/etc-work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work /etc
setsid "$@"
exit"#;
/// The number of clusters that fit on two cores, with debug binaries.
const CONCURRENT_MAX: usize = 4;

/// Calls `body` with each topology and a directory for logs, with several at the same time. Call this from
/// the thread of the test, which has its name.
pub(crate) fn run(topologies: &[&str], body: impl FnOnce(Topology, &Path)) {
    if let (Ok(topology), Some(logs)) = (std::env::var(TOPOLOGY), std::env::var_os(LOGS)) {
        let logs = PathBuf::from(logs);
        body(Topology::named(&topology), &logs);
        fs::remove_dir_all(logs).unwrap();
        return;
    }

    let thread = std::thread::current();
    let test = thread.name().unwrap();
    let mut failed = Vec::new();
    for batch in topologies.chunks(CONCURRENT_MAX) {
        failed.extend(run_together(test, batch));
    }
    assert!(failed.is_empty(), "failed: {}", failed.join(", "));
}

/// Returns the topologies that have failed.
fn run_together(test: &str, topologies: &[&str]) -> Vec<String> {
    let mut runs = Vec::new();
    for topology in topologies {
        let logs = format!("faults/{}-{}", Topology::named(topology).name, std::process::id());
        let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join(logs);
        fs::create_dir_all(&logs).unwrap();

        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc"])
            .args(["--kill-child", "sh", "-ec", INIT, "sh"])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", test, "--include-ignored", "--nocapture", "--quiet"])
            .env(TOPOLOGY, topology)
            .env(LOGS, &logs)
            .spawn()
            .expect("setpriv on the PATH (Debian: util-linux)");

        runs.push((topology, child, logs));
    }

    // A run that passes removes its logs. The exit status alone would also be zero if `test` matched nothing.
    let mut failed = Vec::new();
    for (topology, mut child, logs) in runs {
        if !child.wait().unwrap().success() || logs.exists() {
            failed.push(format!("{topology} (logs in {})", logs.display()));
        }
    }
    failed
}
