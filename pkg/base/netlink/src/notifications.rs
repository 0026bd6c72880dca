//! Subscriptions to multicast groups, for threads.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::exchange::{Messages, RawMessage};

const RECEIVE_BUFFER: usize = 256 << 10;

pub(crate) struct Subscription {
    socket: Socket,
    groups: Vec<u32>,
    buffer: Vec<u8>,
}

impl Subscription {
    /// Subscribes in the namespace of the calling thread. `pending_bytes` is the size of the receive buffer.
    pub(crate) fn open(protocol: i32, groups: &[u32], pending_bytes: usize) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.set_nonblocking(true)?;

        // Without the privilege to force the size, the buffer is smaller and overruns sooner.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &pending_bytes);
        let subscription = Self {
            socket,
            groups: groups.to_vec(),
            buffer: Vec::with_capacity(RECEIVE_BUFFER),
        };
        subscription.resume()?;
        Ok(subscription)
    }

    pub(crate) fn pause(&self) -> io::Result<()> {
        for group in &self.groups {
            self.socket.drop_membership(*group)?;
        }
        Ok(())
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        for group in &self.groups {
            self.socket.add_membership(*group)?;
        }
        Ok(())
    }

    /// Passes all pending messages to `each`, and None where the kernel dropped some. Does not wait.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(Option<RawMessage<'_>>)) -> io::Result<()> {
        loop {
            self.buffer.clear();
            self.buffer.reserve(RECEIVE_BUFFER);
            match recv(&self.socket, spare_capacity(&mut self.buffer), RecvFlags::empty()) {
                Ok(_) => Messages(&self.buffer).for_each(|message| each(Some(message))),
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(Errno::NOBUFS) => each(None),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl AsFd for Subscription {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
