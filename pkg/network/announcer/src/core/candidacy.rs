//! Decides which addresses this node competes for, and whether it has won them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use svcnet_netlink::packet::Mac;

use super::Core;
use crate::desired::{Links, NotAnnounced};
use crate::links::selected;
use crate::message::CandidateList;
use crate::networks;
use crate::roles::Eligibility;
use crate::standby::BestAlternative;
use crate::view::NodeFault;

impl Core {
    /// Decides which addresses this node leaves to others because it is unready.
    pub(super) fn update_standby(&mut self, now: Instant) {
        let mut standby = std::mem::take(&mut self.standby);
        // A node that resumes its holdings was serving a moment ago.
        let is_starting = self.membership.is_settling() && self.ownership.is_empty();
        standby.set_fault(now, self.fault(), is_starting);

        let addresses = self
            .desired
            .addresses
            .keys()
            .copied()
            .filter(|address| self.candidacy(*address).is_ok());
        standby.decide(
            now,
            addresses,
            |address| self.best_alternative(address),
            |address| self.owns(address),
        );
        self.standby = standby;
    }

    /// Why this node is unready, according to the API or to peers with a newer version of its Node.
    fn fault(&self) -> Option<NodeFault> {
        let own = self
            .desired
            .health
            .get(self.membership.local_node())
            .copied()
            .unwrap_or_default();
        match self.membership.own_health() {
            Some(report) if report.revision > own.revision => {
                if report.is_ready {
                    None
                } else {
                    Some(own.fault.unwrap_or(NodeFault::NotReady))
                }
            }
            _ => own.fault,
        }
    }

    fn is_ready(&self, node: &str) -> bool {
        self.desired
            .health
            .get(node)
            .is_none_or(|health| health.fault.is_none())
    }

    /// The best of the other nodes that could announce the address.
    fn best_alternative(&self, address: IpAddr) -> BestAlternative {
        let mut competitors = self.membership.competitors(address).peekable();
        if competitors.peek().is_some() {
            return if competitors.any(|node| self.is_ready(node)) {
                BestAlternative::Ready
            } else {
                BestAlternative::Unready
            };
        }

        let desired = self.desired.addresses.get(&address);
        // Until it has heard from its peers, this node leaves them any addresses that they may hold. Without
        // probes, it could not detect whether another node answers.
        if self.membership.is_settling() && !self.desired.peers.is_empty() {
            BestAlternative::Ready
        } else if self.probe && desired.is_some_and(|desired| desired.has_alternative) {
            BestAlternative::Silent
        } else {
            BestAlternative::None
        }
    }

    /// The links that this node could announce the address on.
    pub(super) fn candidacy(&self, address: IpAddr) -> Result<&Links, NotAnnounced> {
        let desired = self
            .desired
            .addresses
            .get(&address)
            .ok_or(NotAnnounced::NoService)?;
        let links = desired.verdict.as_ref().map_err(Clone::clone)?;

        if selected(&self.links, links).next().is_none() {
            return Err(NotAnnounced::NoLink);
        }
        Ok(links)
    }

    /// Whether this node can serve an address that it is a candidate for, by its own observations.
    pub(super) fn eligibility(&self, address: IpAddr) -> Eligibility {
        let Some(desired) = self.desired.addresses.get(&address) else {
            return Eligibility::Ineligible;
        };

        // A holder keeps its address even while its roles are not ready.
        let is_kept = self.ownership.contains(address)
            && !self.last_resort.contains(&address)
            && (self.elected.contains(&address) || !self.membership.is_taken_over(address));
        let roles = if is_kept {
            Eligibility::Eligible
        } else {
            self.roles.eligibility(desired.is_ingress)
        };

        match &desired.verdict {
            Ok(links) if self.segments.is_disconnected(address, links) => roles.max(Eligibility::LastResort),
            _ => roles,
        }
    }

    pub(super) fn candidacies(&self) -> CandidateList {
        let candidate: BTreeSet<IpAddr> = self
            .desired
            .addresses
            .keys()
            .copied()
            .filter(|a| self.candidacy(*a).is_ok() && self.standby.competes(*a))
            .filter(|a| self.eligibility(*a) == Eligibility::Eligible)
            .filter(|a| self.is_on_network(*a) || !self.membership.has_competitor_on_network(*a))
            .collect();
        CandidateList::new(candidate)
    }

    fn is_on_network(&self, address: IpAddr) -> bool {
        self.segments.networks().any(|network| network.contains(&address))
    }

    /// The link addresses for heartbeats: the links' MAC addresses, and their encoded networks that contain
    /// LoadBalancer addresses.
    pub(super) fn macs(&self) -> Vec<Mac> {
        let networks: BTreeSet<IpNet> = self
            .segments
            .networks()
            .filter(|network| self.has_address_in(network))
            .collect();
        let networks = networks.into_iter().map(networks::encode);
        self.links.iter().map(|link| link.mac).chain(networks).collect()
    }

    fn has_address_in(&self, network: &IpNet) -> bool {
        self.desired
            .addresses
            .range(network.network()..=network.broadcast())
            .next()
            .is_some()
    }

    pub(super) fn is_elected(&self, now: Instant, address: IpAddr) -> bool {
        if self.candidacy(address).is_err() || self.membership.is_settling() {
            return false;
        }
        if let Some(owner) = self.membership.owner(address) {
            return owner == self.membership.local_node();
        }

        // No node competes. An impaired node takes the address, unless another one already has.
        let is_free = self.membership.holder(address).is_none_or(|(node, rank)| {
            let own = self.membership.own_rank(address);
            own.is_some_and(|own| (own, node) > (rank, self.membership.local_node()))
        });
        match self.eligibility(address) {
            Eligibility::Ineligible => false,
            _ if !self.standby.competes(address) => self.standby.is_reserve(now, address),
            Eligibility::Eligible => false,
            Eligibility::LastResort => is_free,
        }
    }
}
