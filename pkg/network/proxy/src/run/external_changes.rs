//! Detects changes that other programs make to the proxy's objects in the kernel.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::sync::mpsc;

use super::worker::Message;

/// Debounce delay for changes by other programs, which often come in bursts, as when a firewall reloads.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Notifies the worker when another program may have changed our objects in the kernel, until the worker
/// reads the sockets. Returns when the other end of `stop` is closed.
pub(super) fn watch_for_changes(sockets: &[OwnedFd], sender: &mpsc::WeakSender<Message>, stop: &UnixStream) {
    loop {
        let mut fds = vec![PollFd::new(stop.as_fd(), PollFlags::POLLIN)];
        for socket in sockets {
            fds.push(PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        }
        if poll(&mut fds, PollTimeout::NONE).is_ok() && fds[0].any() == Some(true) {
            return;
        }

        std::thread::sleep(DEBOUNCE);
        // The worker exits when the last strong sender is dropped, so do not hold one while waiting.
        if let Some(sender) = sender.upgrade() {
            // If the queue is full, the next round tries again.
            _ = sender.try_send(Message::CheckDrift);
        }
    }
}
