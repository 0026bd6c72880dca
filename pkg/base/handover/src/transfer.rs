//! The protocol that passes descriptors to another process. Other releases implement it too, so it must not
//! change.
//!
//! The sender writes messages of one byte with up to [`MAX`] descriptors; a full message is followed by
//! another one. The receiver acknowledges them with one byte. Without that, the sender remains responsible
//! for the descriptors.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use svcnet_netlink::descriptors::{self, MAX};

/// A peer that is silent for this long counts as hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends descriptors, which stay open in this process, and waits for the acknowledgement.
pub(crate) fn send(mut stream: &UnixStream, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;

    for message in fds.chunks(MAX) {
        descriptors::send(stream, message)?;
    }
    if fds.len().is_multiple_of(MAX) {
        descriptors::send(stream, &[])?;
    }

    stream.read_exact(&mut [0])
}

/// Receives the descriptors of one [`send`].
pub(crate) fn receive(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    stream.set_read_timeout(Some(TIMEOUT))?;

    let mut fds = Vec::new();
    loop {
        let message = descriptors::receive(stream)?;
        let is_last = message.len() < MAX;
        fds.extend(message);
        if is_last {
            return Ok(fds);
        }
    }
}

/// Accepts the responsibility for the received descriptors. Fails if the sender no longer waits.
pub(crate) fn acknowledge(mut stream: &UnixStream) -> io::Result<()> {
    stream.write_all(&[0])
}

/// Waits until the peer closes the connection.
pub(crate) fn wait_until_closed(mut stream: &UnixStream, timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(timeout))?;
    match stream.read_to_end(&mut Vec::new()) {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn any_number_of_descriptors_arrives() {
        let file = tempfile::tempfile().unwrap();
        for count in [0, 1, MAX - 1, MAX, MAX + 1, 3 * MAX] {
            let (sender, receiver) = UnixStream::pair().unwrap();

            let receiving = std::thread::spawn(move || {
                let received = receive(&receiver).unwrap();
                acknowledge(&receiver).unwrap();
                received.len()
            });

            send(&sender, &vec![file.as_fd(); count]).unwrap();
            assert_eq!(receiving.join().unwrap(), count);
        }
    }

    #[test]
    fn a_receiver_that_exits_has_taken_nothing() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let exiting = std::thread::spawn(move || drop(descriptors::receive(&receiver)));

        assert!(send(&sender, &[sender.as_fd()]).is_err());
        exiting.join().unwrap();
    }
}
