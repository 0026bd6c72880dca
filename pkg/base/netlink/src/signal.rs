//! Signal handling.

use std::os::unix::thread::JoinHandleExt;
use std::thread::JoinHandle;

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction, signal};

pub use crate::compat::signal::*;

/// Lets a closed pipe terminate the process, as is usual for programs that print. Rust ignores SIGPIPE, so
/// that `svcnet lab list | head -1` would panic. Not for servers, which must survive a closed log pipe.
pub fn exit_on_broken_pipe() {
    // SAFETY: the default action runs none of our code in signal context.
    let result = unsafe { signal(Signal::SIGPIPE, SigHandler::SigDfl) };
    if let Err(error) = result {
        tracing::debug!(%error, "cannot reset SIGPIPE");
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
