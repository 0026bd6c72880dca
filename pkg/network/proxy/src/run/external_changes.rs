//! Detects changes that other programs make to the proxy's objects in the kernel.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Weak;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::sync::mpsc;

use super::worker::Message;

/// Debounce delay for changes by other programs, which often come in bursts, as when a firewall reloads.
const SETTLE: Duration = Duration::from_millis(50);

/// Notifies the worker when another program may have changed our objects in the kernel, until the worker
/// reads the sockets.
pub(super) fn watch_for_changes(sockets: &[OwnedFd], sender: &mpsc::WeakSender<Message>, needed: &Weak<()>) {
    // The worker exits when the last strong sender is dropped, so do not hold one while waiting.
    while needed.strong_count() > 0 && sender.upgrade().is_some_and(|sender| !sender.is_closed()) {
        let mut fds: Vec<_> = sockets
            .iter()
            .map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN))
            .collect();
        // The timeout lets the loop notice that the worker has exited.
        if !matches!(poll(&mut fds, PollTimeout::from(500u16)), Ok(1..)) {
            continue;
        }
        std::thread::sleep(SETTLE);
        if let Some(sender) = sender.upgrade() {
            // If the queue is full, the next round tries again.
            _ = sender.try_send(Message::Touched);
        }
    }
}
