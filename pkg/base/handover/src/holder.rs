//! The substitute for a keeper that cannot be forked: `svcnet hold-sockets RUN-DIR GRACE-MS PART...`.
//!
//! This fresh process takes the sockets as a successor would, and offers them again. It does not serve, but
//! clients wait in the sockets for the next process instead of being refused.

use std::ffi::OsString;
use std::io::{self, Read as _};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::keeper::Keeper;
use crate::part::PartId;
use crate::shared::Timeouts;

/// The first argument of the process.
pub const COMMAND: &str = "hold-sockets";
/// How long open requests may take to complete. New clients wait meanwhile, and resolvers retry after 5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROCESS_NAME: &str = "/proc/self/comm";

impl Keeper {
    /// Executes this program with [`COMMAND`], passes the offered sockets to it, and briefly drains the
    /// parts. After an error the parts continue to serve.
    pub fn pass_sockets_to_holder(&self) -> io::Result<()> {
        let run_dir = self.shared.run_dir.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let process_name = std::fs::read_to_string(PROCESS_NAME)?;

        let mut command = Command::new("/proc/self/exe");
        command
            // The name in `ps`, by which the next process recognizes svcnet's sockets.
            .arg0(process_name.trim_end())
            .arg(COMMAND)
            .arg(run_dir)
            .arg(self.shared.timeouts.grace.as_millis().to_string());
        for state in self.shared.parts.lock().iter() {
            if state.part.has_sockets() && state.is_offered.load(Ordering::SeqCst) {
                command.arg(state.part.name());
            }
        }

        let mut holder = command
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        // The holder closes its output once it has the sockets.
        if let Some(mut output) = holder.stdout.take() {
            output.read_to_end(&mut Vec::new())?;
        }

        self.terminate();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.shared.all_threads.is_empty() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }

        Ok(())
    }
}

/// Holds the sockets until the next process takes them or the grace period expires. `args` follow
/// [`COMMAND`].
pub fn main(args: &[OsString]) -> ExitCode {
    let [run_dir, grace_ms, parts @ ..] = args else {
        return usage();
    };
    let Ok(grace_ms) = grace_ms.to_string_lossy().parse() else {
        return usage();
    };
    // The kernel would name the process "exe".
    if let Some(name) = std::env::args_os().next() {
        _ = std::fs::write(PROCESS_NAME, name.as_encoded_bytes());
    }

    let timeouts = Timeouts {
        grace: Duration::from_millis(grace_ms),
        drain: Duration::ZERO,
    };
    let keeper = Keeper::new(Path::new(run_dir), timeouts);
    for part in PartId::ALL {
        if !parts.iter().any(|name| name == part.name()) {
            continue;
        }
        let handover = keeper.handover_of(part);
        if let Some(inherited) = handover.take() {
            let sockets: Vec<_> = inherited.sockets().map(AsFd::as_fd).collect();
            handover.offer(&sockets);
        }
    }

    keeper.detach();
    match keeper.serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn usage() -> ExitCode {
    eprintln!("usage: svcnet {COMMAND} RUN-DIR GRACE-MS PART...; a stopping process starts it itself");
    ExitCode::FAILURE
}
