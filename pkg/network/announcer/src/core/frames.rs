//! Handles ARP and neighbour discovery frames from other hosts.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use super::Core;
use crate::plan::{Host, Slot};

/// How long two nodes that miss each other's heartbeats both announce an address before the first one yields.
/// Normally heartbeats resume within this time, and the election decides.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// A frame from another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceivedFrame {
    pub(crate) mac: Mac,
    pub(crate) kind: FrameKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// The sender has this address.
    Claim(IpAddr),
    /// The sender claims this address in reply to an ARP probe of this node.
    ProbeReply(IpAddr),
    /// A request for an address, with the sender's own address in the case of ARP.
    Request(IpAddr, Option<Ipv4Addr>),
    /// A request without a sender address: the sender wants to claim the address.
    Probe(IpAddr),
    /// A probe that was sent to this node only.
    Challenge(IpAddr),
    /// A peer tests its link.
    Check,
}

impl Core {
    /// Processes a frame from the link with this index, and returns whether to answer it.
    pub(crate) fn handle_frame(
        &mut self,
        now: Instant,
        link: u32,
        ReceivedFrame { mac, kind }: ReceivedFrame,
    ) -> bool {
        self.detect_stall(now);

        // Several links of this node may be on one network.
        if self.links.iter().any(|own| own.mac == mac) {
            let FrameKind::Request(address, _) = kind else {
                return false;
            };
            return self.should_reply(Slot { address, link });
        }

        self.is_stale |= self.segments.record_frame(now, link);

        match kind {
            FrameKind::Claim(address) => {
                self.handle_claim(now, Slot { address, link }, mac);
                false
            }

            FrameKind::ProbeReply(address) => {
                let is_node = self.membership.host_with(mac) != Host::Foreign;
                self.segments.record_reply(now, link, mac, is_node);
                self.handle_claim(now, Slot { address, link }, mac);
                false
            }

            FrameKind::Request(address, sender) => {
                if let Some(sender) = sender {
                    let claimed = Slot {
                        address: sender.into(),
                        link,
                    };
                    self.handle_claim(now, claimed, mac);
                }

                let slot = Slot { address, link };
                self.handle_request(now, slot, mac, sender);
                self.should_reply(slot)
            }

            FrameKind::Probe(address) => {
                let slot = Slot { address, link };
                self.handle_probe(now, slot, mac);
                self.should_reply(slot)
            }

            FrameKind::Challenge(address) => {
                let slot = Slot { address, link };
                self.handle_challenge(now, slot, mac);
                self.should_reply(slot)
            }

            FrameKind::Check => self.membership.host_with(mac) != Host::Foreign,
        }
    }

    fn handle_claim(&mut self, now: Instant, slot: Slot, mac: Mac) {
        if !self.elected.contains(&slot.address) {
            return;
        }

        let host = self.membership.host_with(mac);
        if matches!(host, Host::Silent(_)) && self.announced.owns(slot) {
            self.membership.send_now();

            // The node that clients have used waits longest. Among equals, the one with the lower MAC address
            // waits longer.
            let mut timeout = DISPUTE_TIMEOUT;
            if self.ownership.is_used(slot.address) {
                timeout += 2 * DISPUTE_TIMEOUT;
            }
            if self.has_lower_mac(slot, mac) {
                timeout += DISPUTE_TIMEOUT;
            }

            if self.announced.record_dispute(now, slot) >= timeout {
                self.announced.yield_address(now, slot, mac, host);
                return;
            }
        }

        self.announced.record_conflict(now, slot, mac, host);
    }

    fn handle_request(&mut self, now: Instant, slot: Slot, mac: Mac, sender: Option<Ipv4Addr>) {
        if !self.desired.addresses.contains_key(&slot.address)
            || self.membership.host_with(mac) != Host::Foreign
        {
            return;
        }

        let client = sender.map(|address| (mac, address));

        self.is_stale |= self.segments.record_request(now, slot.link, slot.address, client);
        if self.announced.owns(slot) && self.has_clients(slot) {
            self.is_stale |= self.ownership.record_use(now, slot.address);
        }
    }

    /// Handles a probe. If two nodes probe at the same time, neither gets a reply, so the one with the higher
    /// MAC address retries later.
    fn handle_probe(&mut self, now: Instant, slot: Slot, mac: Mac) {
        if !self.announced.is_probing(slot)
            || self.ownership.contains(slot.address)
            || self.has_lower_mac(slot, mac)
        {
            return;
        }

        let node = match self.membership.host_with(mac) {
            Host::Silent(node) => node,
            // Otherwise the election decides between live nodes.
            Host::Live(node) if self.last_resort.contains(&slot.address) => node,
            Host::Live(_) | Host::Foreign => return,
        };

        // Treat it as a live node, to get the short retry delay.
        self.announced.record_conflict(now, slot, mac, Host::Live(node));
    }

    /// Handles a challenge. The sender belongs to a majority of nodes that this node cannot reach, although
    /// it shares the link with them. So this node has lost the cluster network, and with it the endpoints on
    /// other nodes.
    fn handle_challenge(&mut self, now: Instant, slot: Slot, mac: Mac) {
        let host = self.membership.host_with(mac);
        let desired = self.desired.addresses.get(&slot.address);

        if matches!(host, Host::Silent(_))
            && self.announced.owns(slot)
            && !self.membership.has_majority()
            && desired.is_some_and(|desired| desired.needs_peers)
        {
            self.announced.yield_address(now, slot, mac, host);
        }
    }

    /// Whether this node's MAC address on the link is lower than the other one.
    fn has_lower_mac(&self, slot: Slot, other: Mac) -> bool {
        self.links
            .iter()
            .any(|link| link.index == slot.link && link.mac < other)
    }
}
