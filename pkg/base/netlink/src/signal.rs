//! Signal handling.

use std::os::unix::thread::JoinHandleExt;
use std::thread::JoinHandle;

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction, signal};

pub use crate::compat::signal::*;

/// Lets a closed output terminate the process, as is usual for programs that print. Rust ignores SIGPIPE, so
/// that `svcnet lab list | head -1` would panic. Not for servers, which must survive a closed log pipe.
///
/// A write to any other pipe or socket still fails with EPIPE, so that the command can report it.
pub fn exit_on_broken_pipe() {
    // SAFETY: the handler calls only async-signal-safe functions.
    let result = unsafe { signal(Signal::SIGPIPE, SigHandler::Handler(exit_if_output_is_closed)) };
    if let Err(error) = result {
        tracing::debug!(%error, "cannot handle SIGPIPE");
    }
}

extern "C" fn exit_if_output_is_closed(_: libc::c_int) {
    // poll(2) reports errors and hang-ups without being asked for any event.
    let mut outputs = [libc::STDOUT_FILENO, libc::STDERR_FILENO].map(|fd| libc::pollfd {
        fd,
        events: 0,
        revents: 0,
    });
    // SAFETY: the pointer and the length are those of `outputs`. The default action runs none of our code.
    unsafe {
        if libc::poll(outputs.as_mut_ptr(), outputs.len() as libc::nfds_t, 0) > 0 {
            libc::signal(libc::SIGPIPE, libc::SIG_DFL);
            libc::raise(libc::SIGPIPE);
        }
    }
}

/// SIGURG is ignored by default, so it does no harm when it arrives early or late.
const INTERRUPTION: Signal = Signal::SIGURG;

extern "C" fn noop_handler(_: libc::c_int) {}

/// Makes a blocking system call of a thread fail with EINTR. It has no effect just before the call: repeat it
/// until the thread reacts.
pub fn interrupt(thread: &JoinHandle<()>) {
    // Without SA_RESTART the call returns instead of continuing.
    let action = SigAction::new(
        SigHandler::Handler(noop_handler),
        SaFlags::empty(),
        SigSet::empty(),
    );
    // SAFETY: the handler does nothing, which is safe in signal context.
    let result = unsafe { sigaction(INTERRUPTION, &action) };

    if let Err(error) = result {
        tracing::debug!(%error, "cannot handle SIGURG");
        return;
    }

    // SAFETY: the handle is neither joined nor detached while it is borrowed, so the thread ID is valid.
    unsafe { libc::pthread_kill(thread.as_pthread_t(), INTERRUPTION as libc::c_int) };
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write as _};
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
    use std::process::Command;

    use super::*;

    /// Writes to a closed pipe in a child process, and returns the signal that terminated it.
    fn signal_after_write(is_output: bool) -> Option<i32> {
        let mut command = Command::new("true");
        let write = move || {
            exit_on_broken_pipe();
            let (reader, mut writer) = io::pipe()?;
            drop(reader);
            if is_output {
                nix::unistd::dup2_stdout(&writer)?;
            }
            _ = writer.write(b"x");
            Ok(())
        };
        // SAFETY: the closure only makes system calls.
        unsafe { command.pre_exec(write) };
        command.output().unwrap().status.signal()
    }

    #[test]
    fn only_a_closed_output_terminates_the_process() {
        assert_eq!(signal_after_write(true), Some(libc::SIGPIPE));
        assert_eq!(signal_after_write(false), None);
    }
}
