//! Records Ctrl-C, SIGTERM and SIGHUP during `lab up` instead of exiting, so that `lab up` can remove what it
//! created.

use std::io;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread;

use nix::sys::signal::Signal;
use svcnet_runtime::await_or_pending;
use tokio::signal::unix::{SignalKind, signal};

/// The number of the received signal, or 0. It is static because signals are process-wide.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// Starts recording SIGINT, SIGTERM and SIGHUP. Child processes keep the default behaviour.
pub fn catch() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;

    let in_runtime = runtime.enter();
    let mut hangup = if ignores_hangup() {
        None
    } else {
        Some(signal(SignalKind::hangup())?)
    };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(in_runtime);

    let wait = async move {
        let caught = tokio::select! {
            _ = interrupt.recv() => Signal::SIGINT,
            _ = terminate.recv() => Signal::SIGTERM,
            _ = await_or_pending(hangup.as_mut().map(|hangup| hangup.recv())) => Signal::SIGHUP,
        };
        RECEIVED.store(caught as i32, Ordering::Relaxed);
    };

    thread::Builder::new()
        .name("signals".to_string())
        .spawn(move || runtime.block_on(wait))?;
    Ok(())
}

/// Whether SIGHUP is ignored, as under `nohup`.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // Signal 1 is the lowest bit.
    mask.is_some_and(|mask| mask & 1 == 1)
}

/// The signal that arrived since [`catch`].
pub fn received() -> Option<Signal> {
    Signal::try_from(RECEIVED.load(Ordering::Relaxed)).ok()
}
