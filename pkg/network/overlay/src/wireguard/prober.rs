//! Echo requests through a channel. The peer's kernel replies, so they work with flannel and while the peer's
//! agent is stopped.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::echo::{self, EchoSocket};
use svcnet_runtime::await_or_pending;

use super::Channel;

/// The bit of a token's peer id that marks a probe of the relayed channel.
const RELAYED_BIT: u32 = 1;

pub(super) struct Reply {
    /// The id of the peer's state.
    pub(super) peer: u32,
    pub(super) channel: Channel,
    pub(super) round_trip: Duration,
}

pub(super) struct Prober {
    v4: EchoSocket,
    v6: Option<EchoSocket>,
    id: u16,
    started: Instant,
}

impl Prober {
    pub(super) fn open() -> io::Result<Self> {
        let id = rand::random();
        Ok(Self {
            v4: EchoSocket::open(false, id)?,
            // Fails on a kernel without IPv6, which has no IPv6 peers.
            v6: EchoSocket::open(true, id).ok(),
            id,
            started: Instant::now(),
        })
    }

    /// A random id for a peer. The lowest bit is reserved for the channel.
    pub(super) fn new_id() -> u32 {
        rand::random::<u32>() & !RELAYED_BIT
    }

    /// A timestamp in microseconds, which wraps after 71 minutes.
    fn microseconds(&self) -> u32 {
        self.started.elapsed().as_micros() as u32
    }

    pub(super) fn send(&self, peer: u32, channel: Channel, source: IpAddr, destination: IpAddr) {
        let tagged_id = if channel == Channel::Relayed {
            peer | RELAYED_BIT
        } else {
            peer
        };
        let token = (u64::from(tagged_id) << 32) | u64::from(self.microseconds());
        let request = echo::request(self.id, token.to_be_bytes(), 0, (source, destination));

        let socket = if destination.is_ipv4() {
            Some(&self.v4)
        } else {
            self.v6.as_ref()
        };
        // A probe that cannot be sent counts as lost.
        if let Some(socket) = socket
            && let Err(error) = socket.send(&request, destination)
        {
            tracing::debug!(dst.addr = %destination, %error, "cannot send a probe");
        }
    }

    pub(super) async fn receive(&self) -> io::Result<Reply> {
        let token = tokio::select! {
            token = self.v4.receive() => token?,
            token = await_or_pending(self.v6.as_ref().map(EchoSocket::receive)) => token?,
        };

        let token = u64::from_be_bytes(token);
        let tagged_id = (token >> 32) as u32;
        Ok(Reply {
            peer: tagged_id & !RELAYED_BIT,
            channel: if tagged_id & RELAYED_BIT == 0 {
                Channel::Direct
            } else {
                Channel::Relayed
            },
            round_trip: Duration::from_micros(self.microseconds().wrapping_sub(token as u32).into()),
        })
    }
}
