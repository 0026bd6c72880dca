//! Passes file descriptors to another process over a Unix socket (`SCM_RIGHTS`), and releases inherited ones.

use std::collections::BTreeSet;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::cmsg_space;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, getsockopt, recvmsg, sendmsg, sockopt,
};
use nix::sys::stat::fstat;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Descriptors per message. The kernel accepts up to 253 (`SCM_MAX_FD`).
pub const MAX: usize = 64;

/// Sends up to [`MAX`] descriptors, which remain open in this process.
pub fn send(stream: &UnixStream, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    if descriptors.len() > MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "{} file descriptors exceed the limit of {MAX} per message",
                descriptors.len()
            ),
        ));
    }

    let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let message = [ControlMessage::ScmRights(&raw)];
    sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(&[0])],
        &message,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;

    Ok(())
}

/// Receives the descriptors of one [`send`]; none when the peer has closed the connection.
pub fn receive(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut byte = [0];
    let mut vectors = [IoSliceMut::new(&mut byte)];
    let mut space = cmsg_space!([RawFd; MAX]);

    let message = recvmsg::<()>(
        stream.as_raw_fd(),
        &mut vectors,
        Some(&mut space),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;

    let mut received = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw) = control {
            // SAFETY: the kernel has just opened these descriptors for this process, and nothing else owns
            // them.
            received.extend(raw.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }

    Ok(received)
}

/// Registers a descriptor with the current runtime, without changing its blocking mode, which other processes
/// may share.
pub fn register_for_reading(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always returns the same descriptor, which stays open until the `AsyncFd` is
    // dropped.
    Ok(unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?)
}

/// Replaces the descriptors of locked files and listening sockets with /dev/null, except those with the
/// `retained` inodes.
///
/// In a forked child, descriptors that the parent never closed would prevent the next process from opening a
/// store or binding a port. Fails if the process is multithreaded.
pub fn release_locks_and_listeners(retained: &[u64]) -> io::Result<()> {
    crate::process::ensure_single_threaded()?;
    let null = std::fs::File::open("/dev/null")?;
    let retained: BTreeSet<&u64> = retained.iter().collect();
    let mut directory = std::fs::read_dir("/proc/self/fd")?;

    for entry in directory.by_ref().flatten() {
        let Ok(raw) = entry.file_name().to_string_lossy().parse::<RawFd>() else {
            continue;
        };
        // SAFETY: the kernel has just listed the descriptor, and no other thread can close it.
        let descriptor = unsafe { BorrowedFd::borrow_raw(raw) };
        let Ok(file) = fstat(descriptor) else { continue };

        let blocks_others = match file.st_mode & libc::S_IFMT {
            libc::S_IFSOCK => getsockopt(&descriptor, sockopt::AcceptConn) == Ok(true),
            libc::S_IFREG | libc::S_IFDIR => {
                let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{raw}"));
                info.is_ok_and(|info| info.contains("\nlock:"))
            }
            _ => false,
        };

        if blocks_others && !retained.contains(&file.st_ino) {
            // SAFETY: the descriptor stays open, so its owner can still use and close it.
            unsafe { libc::dup3(null.as_raw_fd(), raw, libc::O_CLOEXEC) };
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn a_socket_outlives_its_first_owner() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();

        send(&sender, &[socket.as_fd()]).unwrap();
        drop((socket, sender));

        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.send_to(b"queued", address).unwrap();

        let mut received = receive(&receiver).unwrap();
        let socket = UdpSocket::from(received.pop().unwrap());
        assert!(received.is_empty());

        let mut bytes = [0; 16];
        assert_eq!(socket.recv(&mut bytes).unwrap(), 6);

        assert!(receive(&receiver).unwrap().is_empty(), "closed");
    }
}
