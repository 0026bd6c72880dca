//! Batches of datagrams with `recvmmsg` and `sendmmsg`, for servers that answer hundreds of thousands per
//! second.

use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

/// Datagrams per batch. The arrays for the system calls are on the stack.
pub const BATCH: usize = 32;

/// The sender of a datagram, written by the kernel.
#[derive(Clone, Copy)]
#[repr(C)]
union Peer {
    family: libc::sa_family_t,
    v4: libc::sockaddr_in,
    v6: libc::sockaddr_in6,
}

impl Peer {
    const LENGTH: libc::socklen_t = size_of::<Self>() as libc::socklen_t;

    fn zeroed() -> Self {
        // SAFETY: all members are plain integers, for which all-zero is valid.
        unsafe { MaybeUninit::zeroed().assume_init() }
    }

    fn address(&self) -> Option<SocketAddr> {
        // SAFETY: every byte was initialised by `zeroed`, and all members are plain numbers, valid in any
        // pattern.
        let (family, v4, v6) = unsafe { (self.family, self.v4, self.v6) };
        match i32::from(family) {
            libc::AF_INET => {
                let ip = IpAddr::from(v4.sin_addr.s_addr.to_ne_bytes());
                Some(SocketAddr::new(ip, u16::from_be(v4.sin_port)))
            }
            libc::AF_INET6 => {
                let ip = v6.sin6_addr.s6_addr.into();
                let port = u16::from_be(v6.sin6_port);
                Some(std::net::SocketAddrV6::new(ip, port, v6.sin6_flowinfo, v6.sin6_scope_id).into())
            }
            _ => None,
        }
    }
}

struct DatagramBuffer {
    input: Box<[u8]>,
    length: usize,
    is_truncated: bool,
    peer: Peer,
    peer_length: libc::socklen_t,
    reply: Vec<u8>,
}

impl DatagramBuffer {
    fn new(size: usize) -> Self {
        Self {
            input: vec![0; size].into(),
            length: 0,
            is_truncated: false,
            peer: Peer::zeroed(),
            peer_length: Peer::LENGTH,
            reply: Vec::with_capacity(size),
        }
    }
}

/// A received datagram, with a buffer for the reply.
pub struct Datagram<'a> {
    pub bytes: &'a [u8],
    /// Whether it was truncated.
    pub cut: bool,
    /// The reply. An empty one is not sent.
    pub reply: &'a mut Vec<u8>,
    peer: &'a Peer,
}

impl Datagram<'_> {
    pub fn peer(&self) -> Option<SocketAddr> {
        self.peer.address()
    }
}

/// Buffers for a batch of datagrams and their replies.
pub struct Batch {
    slots: Vec<DatagramBuffer>,
    filled: usize,
}

impl Batch {
    /// Buffers for [`BATCH`] datagrams of up to `size` bytes.
    pub fn new(size: usize) -> Self {
        Self {
            slots: (0..BATCH).map(|_| DatagramBuffer::new(size)).collect(),
            filled: 0,
        }
    }

    /// Waits for a datagram, receives all pending ones up to [`BATCH`], and returns their number. After a
    /// signal ([`crate::signal::interrupt`]) that is 0; after `shutdown` of the socket it is 1, an empty
    /// datagram without a sender.
    pub fn receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        self.receive_with(socket, libc::MSG_WAITFORONE)
    }

    /// Like [`receive`](Self::receive), but fails with `WouldBlock` instead of waiting, even on a blocking
    /// socket.
    pub fn try_receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        self.receive_with(socket, libc::MSG_DONTWAIT)
    }

    fn receive_with(&mut self, socket: BorrowedFd<'_>, flags: libc::c_int) -> io::Result<usize> {
        let mut vectors = [libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 0,
        }; BATCH];
        let mut headers = [empty_header(); BATCH];

        for ((slot, vector), header) in self.slots.iter_mut().zip(&mut vectors).zip(&mut headers) {
            slot.peer = Peer::zeroed();
            vector.iov_base = slot.input.as_mut_ptr().cast();
            vector.iov_len = slot.input.len();
            header.msg_hdr.msg_iov = vector;
            header.msg_hdr.msg_iovlen = 1;
            header.msg_hdr.msg_name = (&raw mut slot.peer).cast();
            header.msg_hdr.msg_namelen = Peer::LENGTH;
        }

        // SAFETY: each header points at a vector and a peer that outlive the call and that nothing else uses
        // meanwhile; each vector points at a buffer of the length that it names. The kernel writes within
        // those bounds.
        let result = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                self.slots.len() as libc::c_uint,
                flags,
                std::ptr::null_mut(),
            )
        };

        let Ok(count) = usize::try_from(result) else {
            let error = io::Error::last_os_error();
            self.filled = 0;
            return match error.kind() {
                io::ErrorKind::Interrupted => Ok(0),
                _ => Err(error),
            };
        };

        for (slot, header) in self.slots.iter_mut().zip(&headers).take(count) {
            slot.length = header.msg_len as usize;
            slot.is_truncated = header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0;
            slot.peer_length = header.msg_hdr.msg_namelen;
            slot.reply.clear();
        }

        self.filled = count;
        Ok(count)
    }

    /// The datagrams of the last [`receive`](Self::receive).
    pub fn iter_mut(&mut self) -> impl Iterator<Item = Datagram<'_>> {
        self.slots[..self.filled].iter_mut().map(|slot| Datagram {
            bytes: &slot.input[..slot.length.min(slot.input.len())],
            cut: slot.is_truncated,
            reply: &mut slot.reply,
            peer: &slot.peer,
        })
    }

    /// Sends all replies that are not empty to the senders of their datagrams. Returns the number of
    /// failures, whose clients will retry.
    pub fn reply(&mut self, socket: BorrowedFd<'_>) -> usize {
        let mut vectors = [libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 0,
        }; BATCH];
        let mut headers = [empty_header(); BATCH];
        let mut count = 0;

        for slot in self.slots[..self.filled]
            .iter_mut()
            .filter(|slot| !slot.reply.is_empty())
        {
            let vector = &mut vectors[count];
            let header = &mut headers[count];
            vector.iov_base = slot.reply.as_mut_ptr().cast();
            vector.iov_len = slot.reply.len();
            header.msg_hdr.msg_iov = vector;
            header.msg_hdr.msg_iovlen = 1;
            header.msg_hdr.msg_name = (&raw mut slot.peer).cast();
            header.msg_hdr.msg_namelen = slot.peer_length;
            count += 1;
        }

        self.filled = 0;

        let mut at = 0;
        let mut failed = 0;
        while at < count {
            let rest = &mut headers[at..count];
            // SAFETY: as in `receive`; the kernel only reads through these pointers.
            let sent = unsafe {
                libc::sendmmsg(
                    socket.as_raw_fd(),
                    rest.as_mut_ptr(),
                    rest.len() as libc::c_uint,
                    0,
                )
            };

            match usize::try_from(sent) {
                Ok(sent) if sent > 0 => at += sent,
                _ if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
                // The first remaining reply failed, for instance because its client is unreachable: skip it.
                _ => {
                    at += 1;
                    failed += 1;
                }
            }
        }

        failed
    }
}

fn empty_header() -> libc::mmsghdr {
    // SAFETY: the struct contains only integers and pointers, for which all-zero is valid.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn replies_reach_their_clients() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let server = UdpSocket::bind(address).unwrap();
            let server_address = server.local_addr().unwrap();
            let clients: Vec<UdpSocket> = (0..3).map(|_| UdpSocket::bind(address).unwrap()).collect();
            for (number, client) in clients.iter().enumerate() {
                client.send_to(&[number as u8; 3], server_address).unwrap();
            }

            let mut batch = Batch::new(16);
            let mut received = 0;
            while received < 3 {
                received += batch.receive(server.as_fd()).unwrap();
                for datagram in batch.iter_mut() {
                    let from = datagram.peer().unwrap();
                    let number = usize::from(datagram.bytes[0]);
                    assert_eq!(from, clients[number].local_addr().unwrap());
                    // Client 1 gets no reply.
                    if number != 1 {
                        datagram.reply.extend_from_slice(&[number as u8 + 10]);
                    }
                }
                assert_eq!(batch.reply(server.as_fd()), 0);
            }

            let mut byte = [0; 4];
            assert_eq!(clients[0].recv(&mut byte).unwrap(), 1);
            assert_eq!(byte[0], 10);
            assert_eq!(clients[2].recv(&mut byte).unwrap(), 1);
            assert_eq!(byte[0], 12);

            clients[1].set_nonblocking(true).unwrap();
            assert!(clients[1].recv(&mut byte).is_err());
        }
    }

    #[test]
    fn an_interrupted_thread_leaves_the_socket_usable() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let other = server.try_clone().unwrap();
        let receiver = std::thread::spawn(move || {
            assert_eq!(Batch::new(16).receive(other.as_fd()).unwrap(), 0);
        });

        while !receiver.is_finished() {
            crate::signal::interrupt(&receiver);
            std::thread::yield_now();
        }
        receiver.join().unwrap();

        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.send_to(&[7], address).unwrap();
        assert_eq!(Batch::new(16).receive(server.as_fd()).unwrap(), 1);
    }

    #[test]
    fn long_datagrams_are_marked_and_shutdown_wakes() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.send_to(&[7; 40], server.local_addr().unwrap()).unwrap();

        let mut batch = Batch::new(16);
        assert_eq!(batch.receive(server.as_fd()).unwrap(), 1);
        let datagram = batch.iter_mut().next().unwrap();
        assert!(datagram.cut);
        assert_eq!(datagram.bytes.len(), 16);

        let other = server.try_clone().unwrap();
        let receiver = std::thread::spawn(move || {
            let count = batch.receive(other.as_fd()).unwrap();
            (count, batch.iter_mut().next().unwrap().peer())
        });

        while !receiver.is_finished() {
            // SAFETY: a call on a descriptor that `server` keeps open. It fails with ENOTCONN, and still
            // wakes the reader.
            unsafe { libc::shutdown(server.as_raw_fd(), libc::SHUT_RD) };
            std::thread::yield_now();
        }

        let (count, peer) = receiver.join().unwrap();
        assert_eq!(count, 1);
        assert_eq!(peer, None);
    }
}
