//! Netlink requests and responses over a blocking socket. Constants are from `include/uapi/linux/netlink.h`.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP_INTR};
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use rustix::buffer::spare_capacity;
use rustix::net::{RecvFlags, recv};

use crate::attr;

pub(crate) const NLMSG_HEADER: usize = 16;
pub(crate) const NLMSG_ERROR: u16 = 2;
pub(crate) const NLMSG_DONE: u16 = 3;
/// The extended ACK message of an error.
const NLMSGERR_ATTR_MSG: u16 = 1;
/// The kernel splits a dump into pieces of up to 32 KiB; acknowledgements are smaller.
const RECEIVE_BUFFER: usize = 64 << 10;
/// The kernel responds before the send call returns, so a response that takes longer has been lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) enum Failure {
    Send {
        bytes: usize,
        source: io::Error,
    },
    Receive(io::Error),
    Rejected {
        /// The index of the rejected message among those sent.
        index: usize,
        errno: Errno,
        /// The kernel's extended ACK message, if any.
        detail: Option<String>,
    },
}

impl Failure {
    /// The error and the extended ACK message.
    pub(crate) fn into_parts(self) -> (io::Error, Option<String>) {
        match self {
            Self::Send { source, .. } | Self::Receive(source) => (source, None),
            Self::Rejected { errno, detail, .. } => (errno.into(), detail),
        }
    }
}

/// Formats an extended ACK message for the end of an error message.
pub(crate) fn detail_suffix(detail: Option<&str>) -> String {
    match detail {
        Some(detail) => format!(" ({detail})"),
        None => String::new(),
    }
}

/// A socket to the kernel, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) socket: Socket,
    port: u32,
    sequence: u32,
    send_buffer: usize,
    buffer: Vec<u8>,
    /// Once set, no more responses are received.
    pub(crate) cancelled: Option<Arc<AtomicBool>>,
}

impl Exchange {
    /// Opens a socket for a protocol, such as `NETLINK_NETFILTER`.
    pub(crate) fn open(protocol: i32) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        let port = socket.bind_auto()?.port_number();
        socket.connect(&SocketAddr::new(0, 0))?;

        // Errors should include an extended ACK, but need not echo the request, which may be 64 KiB.
        socket.set_cap_ack(true)?;
        socket.set_ext_ack(true)?;
        let timeout = TimeVal::new(RESPONSE_TIMEOUT.as_secs().cast_signed(), 0);
        setsockopt(&socket, sockopt::ReceiveTimeout, &timeout)?;

        Ok(Self {
            socket,
            port,
            sequence: 0,
            send_buffer: 0,
            buffer: Vec::new(),
            cancelled: None,
        })
    }

    /// The port that identifies this socket in notifications.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// Assigns sequence numbers to the messages in `bytes` and sends them in one call. Passes each response
    /// to `on_response`, with the index of its request, until that breaks.
    pub(crate) fn transact<T>(
        &mut self,
        bytes: &mut [u8],
        mut on_response: impl FnMut(usize, &RawMessage<'_>) -> ControlFlow<T>,
    ) -> Result<T, Failure> {
        let (first, count) = self.assign_sequence_numbers(bytes);
        self.send(bytes)?;

        loop {
            self.receive()?;
            for message in Messages(&self.buffer) {
                // Late responses to an earlier request have other sequence numbers.
                let index = message.sequence.wrapping_sub(first) as usize;
                if index < count
                    && let ControlFlow::Break(outcome) = on_response(index, &message)
                {
                    return Ok(outcome);
                }
            }
        }
    }

    /// Sends a dump request and passes each response message to `on_message`. Returns false if a concurrent
    /// change interrupted the dump.
    pub(crate) fn dump_once(
        &mut self,
        request: &mut [u8],
        mut on_message: impl FnMut(&RawMessage<'_>),
    ) -> Result<bool, Failure> {
        let mut consistent = true;
        self.transact(request, |index, message| {
            if message.flags & NLM_F_DUMP_INTR != 0 {
                consistent = false;
            }

            match (message.kind, message.rejection(index)) {
                (NLMSG_ERROR | NLMSG_DONE, Some(rejection)) => ControlFlow::Break(Err(rejection)),
                (NLMSG_ERROR | NLMSG_DONE, None) => ControlFlow::Break(Ok(())),
                _ => {
                    on_message(message);
                    ControlFlow::Continue(())
                }
            }
        })??;

        Ok(consistent)
    }

    /// Discards pending responses: one rejected batch can cause several errors.
    pub(crate) fn drain(&mut self) {
        while self.receive_with(RecvFlags::DONTWAIT).is_ok() {}
    }

    /// Assigns sequence numbers to the messages, and returns the first one and the count.
    fn assign_sequence_numbers(&mut self, bytes: &mut [u8]) -> (u32, usize) {
        let first = self.sequence.wrapping_add(1);
        let mut at = 0;
        let mut count = 0;
        while let Some(length) = message_length(bytes, at) {
            self.sequence = self.sequence.wrapping_add(1);
            bytes[at + 8..at + 12].copy_from_slice(&self.sequence.to_ne_bytes());
            at += length.next_multiple_of(4);
            count += 1;
        }

        (first, count)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.grow_send_buffer(bytes.len());
        loop {
            match self.socket.send(bytes, 0) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => {
                    let bytes = bytes.len();
                    return Err(Failure::Send { bytes, source });
                }
            }
        }
    }

    /// Grows the send buffer. A batch is sent in one call, and the kernel requires a buffer larger than the
    /// batch.
    fn grow_send_buffer(&mut self, bytes: usize) {
        if bytes < self.send_buffer {
            return;
        }

        let size = bytes + (bytes / 8) + (1 << 20);
        // Without CAP_NET_ADMIN in the initial user namespace only the plain option works, up to
        // net.core.wmem_max.
        let forced = setsockopt(&self.socket, sockopt::SndBufForce, &size);
        if forced.is_ok() || setsockopt(&self.socket, sockopt::SndBuf, &size).is_ok() {
            self.send_buffer = size;
        }
    }

    fn receive(&mut self) -> Result<(), Failure> {
        if let Some(cancelled) = &self.cancelled
            && cancelled.load(Ordering::Relaxed)
        {
            return Err(Failure::Receive(Errno::ECANCELED.into()));
        }

        loop {
            match self.receive_with(RecvFlags::empty()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other.map_err(Failure::Receive),
            }
        }
    }

    fn receive_with(&mut self, flags: RecvFlags) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.reserve(RECEIVE_BUFFER);
        recv(&self.socket, spare_capacity(&mut self.buffer), flags)?;
        Ok(())
    }
}

/// The length of the message that begins at `at`, if the message is complete.
fn message_length(bytes: &[u8], at: usize) -> Option<usize> {
    let length = attr::u32_at(bytes, at)? as usize;
    if length < NLMSG_HEADER || at + length > bytes.len() {
        return None;
    }
    Some(length)
}

/// The messages in `bytes`, with their headers.
pub(crate) fn messages(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let length = message_length(bytes, at)?;
        let message = bytes.get(at..at + length)?;
        at += length.next_multiple_of(4);
        Some(message)
    })
}

pub(crate) struct RawMessage<'a> {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
    /// In a notification, the port of the socket that made the change.
    pub(crate) port: u32,
    pub(crate) body: &'a [u8],
}

impl RawMessage<'_> {
    /// The error in this response to the message at `index`. `None` for acknowledgements and other messages.
    pub(crate) fn rejection(&self, index: usize) -> Option<Failure> {
        if !matches!(self.kind, NLMSG_ERROR | NLMSG_DONE) {
            return None;
        }

        let code = attr::u32_at(self.body, 0)?.cast_signed();
        if code == 0 {
            return None;
        }

        Some(Failure::Rejected {
            index,
            errno: Errno::from_raw(-code),
            detail: self.extended_ack().map(str::to_string),
        })
    }

    /// Returns the extended ACK message of an error.
    fn extended_ack(&self) -> Option<&str> {
        if self.flags & NLM_F_ACK_TLVS == 0 {
            return None;
        }

        // The attributes follow the error number and, except in `NLMSG_DONE`, the echoed request.
        let echoed = if self.kind == NLMSG_DONE {
            0
        } else if self.flags & NLM_F_CAPPED != 0 {
            NLMSG_HEADER
        } else {
            attr::u32_at(self.body, 4).unwrap_or(0) as usize
        };
        let attributes = self.body.get(4 + echoed.next_multiple_of(4)..)?;
        attr::Reader::new(attributes).text(NLMSGERR_ATTR_MSG)
    }
}

/// The messages of one datagram.
pub(crate) struct Messages<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Messages<'a> {
    type Item = RawMessage<'a>;

    fn next(&mut self) -> Option<RawMessage<'a>> {
        let length = message_length(self.0, 0)?;
        let received = RawMessage {
            kind: attr::u16_at(self.0, 4)?,
            flags: attr::u16_at(self.0, 6)?,
            sequence: attr::u32_at(self.0, 8)?,
            port: attr::u32_at(self.0, 12)?,
            body: self.0.get(NLMSG_HEADER..length)?,
        };

        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(NLMSG_HEADER + body.len()).unwrap();
        let mut bytes = length.to_ne_bytes().to_vec();
        bytes.extend(kind.to_ne_bytes());
        bytes.extend([0; 2]);
        bytes.extend(sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        bytes.extend(body);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    /// The error in a response to the request at index 7.
    fn rejection(bytes: &[u8]) -> Option<Failure> {
        Messages(bytes).next().unwrap().rejection(7)
    }

    #[test]
    fn messages_are_split_up_to_a_truncated_one() {
        let mut bytes = [message(20, 1, b"five5"), message(21, 2, b"")].concat();
        let lengths: Vec<usize> = messages(&bytes).map(<[u8]>::len).collect();
        assert_eq!(lengths, [NLMSG_HEADER + 5, NLMSG_HEADER]);

        bytes.extend(&message(22, 3, b"truncated")[..18]);
        let received: Vec<RawMessage<'_>> = Messages(&bytes).collect();
        assert_eq!(received.len(), 2);

        assert_eq!(received[0].kind, 20);
        assert_eq!(received[0].sequence, 1);
        assert_eq!(received[0].body, b"five5");

        assert_eq!(received[1].kind, 21);
        assert_eq!(received[1].sequence, 2);
        assert!(received[1].body.is_empty());
    }

    #[test]
    fn only_refusals_are_errors() {
        let rejected = message(NLMSG_ERROR, 1, &(-libc::EPERM).to_ne_bytes());
        let acknowledged = message(NLMSG_ERROR, 1, &0i32.to_ne_bytes());
        let other = message(20, 1, &(-libc::EPERM).to_ne_bytes());

        assert!(matches!(
            rejection(&rejected),
            Some(Failure::Rejected {
                index: 7,
                errno: Errno::EPERM,
                ..
            })
        ));
        assert!(rejection(&acknowledged).is_none());
        assert!(rejection(&other).is_none());
    }
}
