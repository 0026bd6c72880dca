//! The UDP socket of a device. It sends and receives batches of equally sized datagrams in one system call
//! (`UDP_SEGMENT`, `UDP_GRO`).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use socket2::{Domain, Type};

/// The socket buffer size, which holds 20 ms at 1.6 Gbit/s.
pub(super) const BUFFER_BYTES: usize = 4 << 20;
/// The limits of one batch: `UDP_MAX_SEGMENTS`, and the size of an IP packet less its headers.
const SEGMENTS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 65_000;

/// The local and remote address of the path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) remote: SocketAddr,
    /// The local address to which the peer has sent. Its NAT drops replies from any other address of this
    /// host.
    pub(super) local: Option<Ipv6Addr>,
}

/// Datagrams of one sender, back to back.
pub(super) struct ReceivedBatch {
    pub(super) length: usize,
    /// The size of each datagram except the last.
    pub(super) size: usize,
    pub(super) from: Endpoint,
}

pub(super) struct Socket {
    socket: socket2::Socket,
    /// False on a kernel without IPv6.
    is_dual_stack: bool,
    has_segmentation: bool,
}

impl Socket {
    pub(super) fn bind(port: u16) -> io::Result<Self> {
        let (socket, is_dual_stack) = match socket2::Socket::new(Domain::IPV6, Type::DGRAM, None) {
            Ok(socket) => (socket, true),
            Err(_) => (socket2::Socket::new(Domain::IPV4, Type::DGRAM, None)?, false),
        };

        if is_dual_stack {
            socket.set_only_v6(false)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
            socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        } else {
            socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
        }

        // A user namespace may not exceed the host's limits.
        if setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).is_err()
            || setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES).is_err()
        {
            socket.set_recv_buffer_size(BUFFER_BYTES)?;
            socket.set_send_buffer_size(BUFFER_BYTES)?;
        }

        // Kernels before 5.0 lack UDP_GRO. The older ones also lack UDP_SEGMENT, and would send a batch as
        // one datagram.
        let has_segmentation = setsockopt(&socket, sockopt::UdpGroSegment, &true).is_ok();
        Ok(Self {
            socket,
            is_dual_stack,
            has_segmentation,
        })
    }

    /// The socket of the process that this one replaces.
    pub(super) fn inherit(socket: OwnedFd) -> io::Result<Self> {
        let socket = socket2::Socket::from(socket);
        Ok(Self {
            is_dual_stack: socket.local_addr()?.is_ipv6(),
            has_segmentation: setsockopt(&socket, sockopt::UdpGroSegment, &true).is_ok(),
            socket,
        })
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Waits for datagrams. `control` is the buffer for control messages (cmsg).
    pub(super) fn receive(&self, buffer: &mut [u8], control: &mut [u8]) -> Option<ReceivedBatch> {
        let mut parts = [IoSliceMut::new(buffer)];
        let descriptor = self.socket.as_raw_fd();
        let message =
            recvmsg::<SockaddrStorage>(descriptor, &mut parts, Some(control), MsgFlags::empty()).ok()?;
        let address = message.address?;
        let remote = match address.as_sockaddr_in6() {
            Some(v6) => match v6.ip().to_ipv4_mapped() {
                Some(v4) => (v4, v6.port()).into(),
                None => SocketAddr::from(*v6),
            },
            None => SocketAddr::from(*address.as_sockaddr_in()?),
        };

        let mut size = message.bytes;
        let mut local = None;
        for control_message in message.cmsgs().ok()? {
            match control_message {
                ControlMessageOwned::UdpGroSegments(bytes) => size = usize::try_from(bytes).ok()?,
                ControlMessageOwned::Ipv6PacketInfo(info) => local = Some(info.ipi6_addr.s6_addr.into()),
                _ => {}
            }
        }
        if size == 0 {
            return None;
        }

        Some(ReceivedBatch {
            length: message.bytes,
            size,
            from: Endpoint { remote, local },
        })
    }

    /// Sends contiguous datagrams, all but the last of `size` bytes. Drops any that the kernel rejects, as a
    /// router would.
    pub(super) fn send_batch(&self, datagrams: &[u8], size: usize, to: Endpoint) {
        let count = (BATCH_BYTES_MAX / size).clamp(1, SEGMENTS_MAX);
        for batch in datagrams.chunks(size * count) {
            // The kernel rejects a batch whose datagrams need fragmentation, or whose link has no checksum
            // offload.
            if self.has_segmentation
                && batch.len() > size
                && let Ok(segment) = u16::try_from(size)
                && self.send_message(batch, Some(segment), to).is_ok()
            {
                continue;
            }

            for datagram in batch.chunks(size) {
                self.send(datagram, to);
            }
        }
    }

    pub(super) fn send(&self, datagram: &[u8], to: Endpoint) {
        if self.send_message(datagram, None, to).is_err() && to.local.is_some() {
            // This host may have lost that address.
            _ = self.send_message(datagram, None, Endpoint { local: None, ..to });
        }
    }

    fn send_message(&self, bytes: &[u8], segment: Option<u16>, to: Endpoint) -> Result<usize, Errno> {
        let remote = match to.remote {
            SocketAddr::V4(v4) if self.is_dual_stack => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            remote => remote,
        };

        let source = to.local.map(|local| libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr {
                s6_addr: local.octets(),
            },
            ipi6_ifindex: 0,
        });

        let mut control_messages = Vec::new();
        if let Some(segment) = &segment {
            control_messages.push(ControlMessage::UdpGsoSegments(segment));
        }
        if let Some(source) = &source {
            control_messages.push(ControlMessage::Ipv6PacketInfo(source));
        }

        // One slow peer must not delay the others.
        let flags = MsgFlags::MSG_DONTWAIT;
        let address = SockaddrStorage::from(remote);
        sendmsg(
            self.socket.as_raw_fd(),
            &[IoSlice::new(bytes)],
            &control_messages,
            flags,
            Some(&address),
        )
    }
}
