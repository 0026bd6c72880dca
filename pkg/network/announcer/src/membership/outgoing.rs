//! The heartbeats and lists that this node sends.

use std::net::IpAddr;
use std::time::Instant;

use svcnet_netlink::packet::Mac;

use super::{IDLE_INTERVAL, IDLE_MARK, Membership};
use crate::holdings::Versions;
use crate::message::{Body, Heartbeat, Message};

/// Maximum number of list chunks sent to a peer with one heartbeat.
const CHUNKS_PER_HEARTBEAT: usize = 64;

impl Membership {
    pub(crate) fn messages(&mut self, now: Instant) -> Vec<(IpAddr, Message)> {
        let can_use_idle_interval = self.can_use_idle_interval();
        if self.uses_idle_interval && !can_use_idle_interval {
            self.next_heartbeat = now;
        }
        let due = now >= self.next_heartbeat;
        if !due && !self.is_urgent {
            return Vec::new();
        }

        if due && can_use_idle_interval {
            self.next_heartbeat = now + IDLE_INTERVAL;
        } else if due {
            // Not `now + interval`, so that one late heartbeat does not delay the others.
            self.next_heartbeat =
                (self.next_heartbeat + self.timing.interval).max(now + self.timing.interval / 2);
        }

        self.uses_idle_interval = can_use_idle_interval && (due || self.uses_idle_interval);
        self.is_urgent = false;
        self.last_heartbeat = now;
        self.sequence += 1;

        let chunks = self.list.chunks();
        let is_needed = self
            .peers
            .values()
            .any(|peer| peer.needs_holdings(&self.holdings));
        let holdings = if is_needed {
            self.holdings.chunks()
        } else {
            Vec::new()
        };

        let mut messages = Vec::new();
        for (name, peer) in &self.peers {
            let Some(address) = peer.address else { continue };

            let versions = Versions {
                own: self.holdings.version(),
                known: peer.holdings.complete.version(),
            };
            let idle_mark: &[Mac] = if self.is_idle { &[IDLE_MARK] } else { &[] };
            let heartbeat = Heartbeat {
                phase: self.phase,
                list: self.list.version(),
                known_list: peer.list.as_ref().map_or(0, |list| list.version()),
                macs: [&versions.macs()[..], idle_mark, &self.macs].concat(),
                receiver: self.health.get(name).copied(),
            };
            messages.push((address, self.message(Body::Heartbeat(heartbeat))));

            // A large list waits for the next regular heartbeat. By then, the peer may have computed the same
            // list itself.
            if peer.needs_list(&self.list) && (due || chunks.len() == 1) {
                for chunk in self.next_chunks(&chunks) {
                    messages.push((address, self.message(Body::Chunk(chunk))));
                }
            }
            if peer.needs_holdings(&self.holdings) {
                for chunk in self.next_chunks(&holdings) {
                    messages.push((address, self.message(Body::Holdings(chunk))));
                }
            }
        }

        messages
    }

    /// The chunks for one heartbeat. The starting chunk rotates, because it is unknown which ones were lost.
    fn next_chunks<T: Clone>(&self, chunks: &[T]) -> impl Iterator<Item = T> {
        let from = usize::try_from(self.sequence)
            .unwrap_or(0)
            .wrapping_mul(CHUNKS_PER_HEARTBEAT)
            % chunks.len().max(1);

        chunks
            .iter()
            .cycle()
            .skip(from)
            .take(CHUNKS_PER_HEARTBEAT.min(chunks.len()))
            .cloned()
    }

    fn message(&self, body: Body) -> Message {
        Message {
            node: self.local_node.clone(),
            incarnation: self.incarnation,
            sequence: self.sequence,
            body,
        }
    }
}
