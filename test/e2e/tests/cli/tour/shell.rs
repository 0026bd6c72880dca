//! Runs the steps of a page in a lab of their own.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use svcnet_e2e::{CommandOutput, LabGuard, binary};
use tempfile::{NamedTempFile, TempDir};

use super::output::Expected;
use super::page::{Place, Step};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than one command, so that a request that hangs is repeated.
const POLL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the command `$2`. The file `$1` carries variables and the working directory to the next command.
const SCRIPT: &str = r#"
[ ! -f "$1" ] || { . "$1"; cd "$PWD"; }
trap 'export -p >"$1"' EXIT
set -o allexport
eval "$2""#;

/// A shell whose `svcnet lab` commands apply to a lab of its own.
struct Shell {
    _guard: LabGuard,
    lab: String,
    dir: TempDir,
}

/// Panics at the first step that fails.
pub(super) fn run(page: &str, steps: &[Step]) {
    let shell = Shell::new();
    let mut commands = String::new();
    for step in steps {
        commands = format!("{commands}\n{}", step.command);
        if let Err(error) = shell.poll(step, &Expected::new(&step.shown, &commands)) {
            panic!("{page}:{}: $ {}\n{error}", step.line, step.command);
        }
    }
}

impl Shell {
    fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(binary(), dir.path().join("svcnet")).unwrap();
        let lab = format!(
            "tour{}x{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        Self {
            _guard: LabGuard::new(&lab),
            lab,
            dir,
        }
    }

    fn poll(&self, step: &Step, expected: &Expected) -> Result<(), String> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let Err(first) = self.attempt(step, expected) else {
            return Ok(());
        };

        let mut last = first.clone();
        while step.is_polled && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            match self.attempt(step, expected) {
                Ok(()) => return Ok(()),
                Err(error) => last = error,
            }
        }

        if first == last {
            return Err(first);
        }
        // A command that creates something prints its real output only once.
        Err(format!("first attempt: {first}\nlast attempt: {last}"))
    }

    fn attempt(&self, step: &Step, expected: &Expected) -> Result<(), String> {
        // A process in the background would keep a pipe open.
        let out = NamedTempFile::new().unwrap();
        let err = NamedTempFile::new().unwrap();
        let started = Instant::now();
        let status = self
            .command(step)
            .stdin(Stdio::null())
            .stdout(out.reopen().unwrap())
            .stderr(err.reopen().unwrap())
            .status()
            .unwrap();

        // The reader's lab has the default name.
        let read = |file| String::from_utf8_lossy(&std::fs::read(file).unwrap()).replace(&self.lab, "lab");
        let ran = CommandOutput {
            out: read(out),
            err: read(err),
            ok: status.success(),
        };
        let result = if started.elapsed() < COMMAND_TIMEOUT {
            expected.check(&ran)
        } else {
            Err(format!("the command did not exit within {COMMAND_TIMEOUT:?}"))
        };
        result.map_err(|error| {
            format!(
                "{error} ({status})\n--- stdout\n{}\n--- stderr\n{}",
                ran.out, ran.err
            )
        })
    }

    fn command(&self, step: &Step) -> Command {
        let dir = self.dir.path();
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", &COMMAND_TIMEOUT.as_secs().to_string()])
            .current_dir(dir)
            .env(
                "PATH",
                format!("{}:{}", dir.display(), std::env::var("PATH").unwrap()),
            )
            // Labs have the same API address, but different CRDs.
            .env("KUBECACHEDIR", dir.join(".kube-cache"))
            .env("SVCNET_LAB", &self.lab);

        let state = match &step.place {
            Place::Host => dir.join(".host"),
            Place::Member(member) => {
                command.args(["svcnet", "lab", "exec", member]);
                dir.join(format!(".{member}"))
            }
        };

        command.arg("bash");
        // Without output to compare, only the exit status reveals an error.
        if step.shown.is_empty() {
            command.args(["-o", "errexit", "-o", "pipefail"]);
        }
        command.args(["-c", SCRIPT, "bash"]).arg(state).arg(&step.command);
        command
    }
}
