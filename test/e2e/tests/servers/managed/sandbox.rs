//! Runs a test again in private network, mount and PID namespaces. Its hosts, files and processes disappear
//! with them, also a detached etcd, and even if the test is killed.

use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use svcnet_e2e::CommandOutput;

pub(super) const BRIDGE: &str = "lan";
/// The test's own address, and the hosts' gateway. It forwards nothing.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);
/// Generous: on a busy machine, slow is not wrong.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

const IS_INSIDE: &str = "SVCNET_MANAGED_SANDBOX";
/// Hides the machine's own svcnet. The shell stays as process 1, to reap orphans.
const INIT: &str = r#"
for dir in /run /etc/svcnet /var/lib/svcnet; do
  [ ! -d "$dir" ] || mount -t tmpfs tmpfs "$dir"
done
"$@"
exit"#;

/// Call this from the thread of the test, which has its name.
pub(super) fn run(body: impl FnOnce()) {
    if std::env::var_os(IS_INSIDE).is_some() {
        shell(&format!(
            "ip link set lo up
             echo 0 >/proc/sys/net/ipv4/ip_forward
             ip link add {BRIDGE} address 02:00:00:00:00:01 up type bridge
             ip address add {GATEWAY}/24 dev {BRIDGE}"
        ));
        body();
        return;
    }

    let thread = std::thread::current();
    let output = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc"])
        .args(["--kill-child", "sh", "-ec", INIT, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", thread.name().unwrap(), "--nocapture"])
        .env(IS_INSIDE, "1")
        // The steps so far are visible even if this test is killed.
        .stderr(Stdio::inherit())
        .output()
        .expect("setpriv on the PATH (Debian: util-linux)");

    // The exit status alone would also be zero if the name matched no test.
    let summary = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && summary.contains("1 passed"),
        "the test has failed in its namespaces, and has printed the logs above: {summary}"
    );
}

#[track_caller]
pub(super) fn shell(script: &str) {
    let output: CommandOutput = Command::new("sh").args(["-ec", script]).output().unwrap().into();
    assert!(output.ok, "{script}: {}", output.err);
}

/// Prints a step with the time, by which it can be found in the logs.
pub(super) fn note(text: &str) {
    eprintln!("{} {text}", jiff::Timestamp::now().strftime("%T%.3f"));
}

/// Repeats a check until it succeeds. After the timeout, it panics with the last error.
#[track_caller]
pub(super) fn poll<T>(what: &str, mut check: impl FnMut() -> anyhow::Result<T>) -> T {
    let started = Instant::now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(error) => assert!(
                started.elapsed() < TIMEOUT,
                "timed out, waiting until {what}: {error:#}"
            ),
        }
        // Most checks start programs, which would slow down what they wait for.
        std::thread::sleep(
            (started.elapsed() / 8).clamp(Duration::from_millis(100), Duration::from_millis(500)),
        );
    }
}

/// The source of the moments at which a test kills a server.
pub(super) fn seeded_random() -> Xoshiro256PlusPlus {
    let seed = std::env::var("SVCNET_ETCD_SEED").map_or(1, |text| text.parse().expect("SVCNET_ETCD_SEED"));
    note(&format!("SVCNET_ETCD_SEED={seed}"));
    Xoshiro256PlusPlus::seed_from_u64(seed)
}
