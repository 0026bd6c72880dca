//! Manages the cached flows in the kernel, and keeps the conntrack entries of their connections alive.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::conntrack::offload::{self, Timeouts};
use svcnet_netlink::conntrack::{Entry, Tuple};
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::nft::Socket;
use svcnet_netlink::underlay::Choice;
use svcnet_runtime::ops::shrink::Shrink as _;
use tokio::sync::Notify;

use crate::Config;
use crate::abi::{Exit, Flow, Observation, Usage};
use crate::epoch::Epoch;
use crate::plan::{self, Connection, Encapsulation, Locations, Renewal};
use crate::programs::{self, Observations, Program, Programs};
use crate::view::{Links, Location, Locator};

/// The maximum number of TCP connections that are watched after they have left the cache.
const EVICTED_MAX: usize = 32_768;
/// The maximum number of flows that are renewed at once. Each takes up to two netlink requests.
const RENEWAL_BATCH_MAX: usize = 256;

pub(crate) struct Cache {
    underlay: Choice,
    pods: Vec<IpNet>,
    capacity: usize,
    rt: Rtnl,
    conntrack: Socket,
    programs: Programs,
    epoch: Arc<Epoch>,
    links: Links,
    encapsulation_scope: EncapsulationScope,
    /// Requests another self-test.
    retest: Arc<Notify>,
    /// The flows, by the tuple of their arriving packets.
    flows: HashMap<Tuple, FlowEntry>,
    /// Maps the tuple of leaving packets to that of arriving packets.
    exits: HashMap<Tuple, Tuple>,
    /// The flows that the current round of renewals has not reached yet.
    unrenewed: Vec<Tuple>,
    /// Open TCP connections that have left the cache, by their original tuple.
    evicted: HashSet<Tuple>,
}

/// The flows whose VXLAN header the cache may write itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EncapsulationScope {
    Untested,
    /// Only the flows from the self-test's socket.
    Testing(SocketAddr),
    All,
}

pub(crate) struct FlowEntry {
    pub(crate) flow: Flow,
    pub(crate) connection: Connection,
    locations: Locations,
    usage: Usage,
    last_used: Instant,
    /// Whether the last renewal found a shortened conntrack timeout, and left it.
    is_refresh_deferred: bool,
    /// Whether the reverse flow has seen a SYN, FIN or RST.
    is_reverse_closing: bool,
}

/// A flow that is about to be inserted.
struct PlannedFlow {
    flow: Flow,
    entry: Entry,
    locations: Locations,
}

impl Cache {
    pub(crate) fn open(config: &Config, retest: Arc<Notify>) -> Result<(Self, Observations)> {
        let mut rt = Rtnl::open()?;
        let (programs, observations, epoch) = Programs::load(config.capacity, config.threshold)?;
        for link in programs::links_with_filters(&mut rt)? {
            programs::detach_filters(&mut rt, link.index)?;
        }

        let mut cache = Self {
            underlay: config.underlay.clone(),
            pods: config.pods.clone(),
            capacity: config.capacity as usize,
            rt,
            conntrack: Socket::open()?,
            programs,
            epoch,
            links: Links::default(),
            encapsulation_scope: EncapsulationScope::Untested,
            retest,
            flows: HashMap::new(),
            exits: HashMap::new(),
            unrenewed: Vec::new(),
            evicted: HashSet::new(),
        };
        cache.refresh_locations()?;
        Ok((cache, observations))
    }

    pub(crate) fn flows(&self) -> impl ExactSizeIterator<Item = &FlowEntry> {
        self.flows.values()
    }

    pub(crate) fn has_evicted_connections(&self) -> bool {
        !self.evicted.is_empty()
    }

    pub(crate) fn has_unrenewed_flows(&self) -> bool {
        !self.unrenewed.is_empty()
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    pub(crate) fn usage(&self, tuple: &Tuple) -> Usage {
        self.programs.usage(tuple).unwrap_or_default()
    }

    /// The traffic of a flow that the cache has encapsulated itself.
    pub(crate) fn encapsulated_usage(&self, tuple: &Tuple) -> Usage {
        match self.flows.get(tuple) {
            Some(cached) if cached.flow.exit == Exit::Encapsulated => self.usage(tuple),
            _ => Usage::default(),
        }
    }

    /// Whether a flow depends on a neighbour whose Ethernet address has changed or is unknown. Most
    /// notifications only report that an entry has become stale or reachable.
    pub(crate) fn has_outdated_neighbour(&mut self, link: u32, address: IpAddr) -> bool {
        let used = self
            .flows()
            .flat_map(|cached| [&cached.locations.from, &cached.locations.to])
            .flat_map(Location::neighbours)
            .find(|neighbour| neighbour.address == address);
        let Some(used) = used else {
            return false;
        };

        !self
            .rt
            .neighbour_mac(link, address)
            .is_ok_and(|mac| mac == Some(used.mac))
    }

    pub(crate) fn set_encapsulation_scope(&mut self, encapsulation_scope: EncapsulationScope) {
        self.encapsulation_scope = encapsulation_scope;
        if let Some(vxlan) = &self.links.vxlan
            && !self.observes_vxlan()
        {
            self.programs
                .retain(|link, program| link != vxlan.interface.index || program != Program::Observe);
        }

        self.remove_where(|cached| {
            cached.flow.exit == Exit::Link && encapsulation_scope.includes(&cached.flow.tuple)
        });
    }

    /// Whether flows may leave through the VXLAN link. Otherwise its packets are observed only once they are
    /// encapsulated.
    fn observes_vxlan(&self) -> bool {
        self.encapsulation_scope != EncapsulationScope::All || self.links.offloadable_vxlan().is_none()
    }

    pub(crate) fn detach_from_link(&mut self, index: u32) {
        self.programs.retain(|link, _| link != index);
    }

    /// Reads links and locations again, and removes the flows whose ends have moved.
    pub(crate) fn refresh_locations(&mut self) -> Result<()> {
        let links = Links::read(&mut self.rt, &self.underlay)?;
        if links.underlay != self.links.underlay {
            // The new underlay may have another driver, or be on another network.
            self.encapsulation_scope = EncapsulationScope::Untested;
            self.retest.notify_one();
        }

        if links != self.links {
            self.remove_where(|_| true);
            self.programs.retain(|_, _| false);
            self.epoch.set_links(&links);
            self.links = links;
        }

        if let Some(bridge) = self.links.bridge {
            self.programs
                .attach(&mut self.rt, Program::Observe, bridge.index)?;
        }
        if let Some(vxlan) = &self.links.vxlan
            && self.observes_vxlan()
        {
            self.programs
                .attach(&mut self.rt, Program::Observe, vxlan.interface.index)?;
        }
        if let Some(underlay) = self.links.underlay {
            self.programs
                .attach(&mut self.rt, Program::Observe, underlay.index)?;
        }

        let mut locator = Locator::new(&mut self.rt, &self.links);
        let mut moved = HashSet::new();
        for (tuple, cached) in &self.flows {
            if locate_flow(&mut locator, tuple, &cached.flow.observed)? != Some(cached.locations) {
                moved.insert(*tuple);
            }
        }

        self.remove_where(|cached| moved.contains(&cached.flow.tuple));
        Ok(())
    }

    /// Caches the flows of these packets where possible. Returns how many were added.
    pub(crate) fn admit(&mut self, observations: &[Observation]) -> Result<usize> {
        let mut locator = Locator::new(&mut self.rt, &self.links);
        let mut planned = Vec::new();
        for observed in observations {
            if locator.locate(observed.tuple.destination.ip())?.is_none() {
                continue;
            }

            let Some(entry) = offload::find(&mut self.conntrack, &observed.tuple.inverse())? else {
                continue;
            };

            let connection = Connection::of(&entry);
            if !connection.has_pod(&self.pods) {
                continue;
            }
            let Some(tuple) = connection.ingress_tuple(observed) else {
                continue;
            };
            let Some(locations) = locate_flow(&mut locator, &tuple, observed)? else {
                continue;
            };

            let encapsulation = if self.encapsulation_scope.includes(&tuple) {
                Encapsulation::ByCache
            } else {
                Encapsulation::ByLink
            };
            if let Some(mut flow) = plan::flow(observed, &connection, &locations, &self.links, encapsulation)
            {
                flow.is_self_test = self.encapsulation_scope == EncapsulationScope::Testing(tuple.source);
                planned.push(PlannedFlow {
                    flow,
                    entry,
                    locations,
                });
            }
        }

        let mut added = 0;
        for PlannedFlow {
            flow,
            entry,
            locations,
        } in planned
        {
            if self.insert(flow, &entry, locations)? {
                added += 1;
            }
        }

        Ok(added)
    }

    fn insert(&mut self, flow: Flow, entry: &Entry, locations: Locations) -> Result<bool> {
        // Each CPU counts packets separately, so a flow may be reported more than once.
        if let Some(cached) = self.flows.get(&flow.tuple)
            && cached.flow.observed.tuple == flow.observed.tuple
            && cached.flow.exit == flow.exit
            && cached.locations == locations
        {
            return Ok(false);
        }

        self.remove(&flow.tuple);
        if let Some(earlier) = self.exits.get(&flow.observed.tuple).copied() {
            self.remove(&earlier);
        }

        if self.flows.len() >= self.capacity {
            metrics::counter!("svcnet_fast_path_overflows_total").increment(1);
            return Ok(false);
        }

        self.programs
            .attach(&mut self.rt, Program::Forward, flow.ingress.link)?;
        if flow.ingress.tunnel.is_some()
            && let Some(underlay) = self.links.underlay
        {
            self.programs
                .attach(&mut self.rt, Program::Forward, underlay.index)?;
        }
        if let Exit::Pod(link) = flow.exit {
            self.programs.attach(&mut self.rt, Program::Observe, link)?;
        }

        if self.flows.is_empty() {
            self.epoch.renew();
        }
        self.programs.insert(&flow)?;

        let cached = FlowEntry {
            flow,
            connection: Connection::of(entry),
            locations,
            usage: Usage::default(),
            last_used: Instant::now(),
            is_refresh_deferred: false,
            is_reverse_closing: false,
        };
        self.flows.insert(flow.tuple, cached);
        self.exits.insert(flow.observed.tuple, flow.tuple);

        // From now on, the flow records when its connection closes. Check that no other connection has
        // replaced it in the meantime.
        if let Some(current) = offload::find(&mut self.conntrack, &flow.tuple)?
            && Connection::of(&current) == Connection::of(entry)
            && offload::update(&mut self.conntrack, &current, None)?
        {
            self.programs.enable(&flow)?;
            return Ok(true);
        }

        self.remove(&flow.tuple);
        Ok(false)
    }

    /// Extends the lease, and renews the next batch of flows.
    pub(crate) fn renew(&mut self) -> Result<()> {
        if self.unrenewed.is_empty() {
            self.unrenewed = self.flows.keys().copied().collect();
        }

        let timeouts = Timeouts::read();
        let start = self.unrenewed.len().saturating_sub(RENEWAL_BATCH_MAX);
        for tuple in self.unrenewed.split_off(start) {
            self.renew_flow(&tuple, &timeouts)?;
        }

        if !self.flows.is_empty() {
            self.epoch.renew();
        }
        Ok(())
    }

    /// Refreshes a flow's conntrack entry as its packets would have, or removes the flow.
    fn renew_flow(&mut self, tuple: &Tuple, timeouts: &Timeouts) -> Result<()> {
        let Some(cached) = self.flows.get_mut(tuple) else {
            return Ok(());
        };

        let entry = offload::find(&mut self.conntrack, tuple)?;
        let mut usage = self.programs.usage(tuple).unwrap_or_default();
        let reverse = self.programs.usage(&cached.flow.observed.tuple.inverse());
        cached.is_reverse_closing |= reverse.is_some_and(|reverse| reverse.is_closing);
        usage.is_closing |= cached.is_reverse_closing;

        let connection = entry.as_ref().map(Connection::of);
        let idle = cached.last_used.elapsed();
        let renewal = plan::renewal(&cached.flow, connection.as_ref(), cached.usage, usage, idle);

        match (renewal, entry) {
            (Renewal::Refresh, Some(entry)) => {
                // A reset in the other direction, if that is not cached, may only have shortened the
                // timeout. The connection is alive if packets still pass at the next renewal.
                cached.is_refresh_deferred =
                    tuple.protocol == TCP && timeouts.may_be_reset(&entry) && !cached.is_refresh_deferred;
                let seconds = if cached.is_refresh_deferred {
                    None
                } else {
                    Some(timeouts.of(&entry))
                };

                offload::update(&mut self.conntrack, &entry, seconds)?;
                cached.last_used = Instant::now();
                cached.record_usage(usage);
            }
            (Renewal::Keep, _) => {}
            _ => self.remove(tuple),
        }
        Ok(())
    }

    /// Conntrack shortens the timeout of a connection with retransmissions or a closed window. It cannot see
    /// that condition end once its sequence numbers are outdated, so an idle connection would lose its NAT.
    pub(crate) fn restore_timeouts(&mut self) -> Result<()> {
        let timeouts = Timeouts::read();

        for tuple in std::mem::take(&mut self.evicted) {
            let entry = offload::find(&mut self.conntrack, &tuple)?;
            let Some(entry) = entry.filter(Entry::can_be_offloaded) else {
                continue;
            };

            if timeouts.is_shortened(&entry) {
                offload::update(&mut self.conntrack, &entry, Some(timeouts.of(&entry)))?;
            }
            self.evicted.insert(tuple);
        }
        Ok(())
    }

    pub(crate) fn remove_where(&mut self, is_removed: impl Fn(&FlowEntry) -> bool) {
        let removed: Vec<Tuple> = self
            .flows()
            .filter(|cached| is_removed(cached))
            .map(|cached| cached.flow.tuple)
            .collect();
        for tuple in &removed {
            self.remove(tuple);
        }
    }

    /// Returns a flow to the normal path.
    fn remove(&mut self, tuple: &Tuple) {
        let Some(mut cached) = self.flows.remove(tuple) else {
            return;
        };

        cached.record_usage(self.usage(tuple));
        if let Some(reverse) = self.flows.get_mut(&cached.flow.observed.tuple.inverse()) {
            reverse.is_reverse_closing |= cached.usage.is_closing;
        }

        self.exits.remove(&cached.flow.observed.tuple);
        self.exits.shrink_if_sparse();
        self.flows.shrink_if_sparse();
        self.programs.remove(&cached.flow);

        if self.flows.is_empty() {
            self.epoch.expire();
            self.flows = HashMap::new();
            self.exits = HashMap::new();
            self.unrenewed = Vec::new();
        }

        if tuple.protocol == TCP {
            match offload::release(&mut self.conntrack, tuple) {
                // After a reset, conntrack may keep the state and only shorten the timeout.
                Ok(Some(entry)) if cached.usage.is_closing || cached.is_reverse_closing => {
                    self.evicted.remove(&entry.original);
                }
                Ok(Some(entry)) if self.evicted.len() < EVICTED_MAX => {
                    self.evicted.insert(entry.original);
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot update a connection that left the cache"),
            }
        }
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.remove_where(|_| true);
        if let Err(error) = self.restore_timeouts() {
            tracing::debug!(%error, "cannot restore the timeouts of the cached connections");
        }
    }
}

impl EncapsulationScope {
    fn includes(self, flow: &Tuple) -> bool {
        self == Self::All || self == Self::Testing(flow.source)
    }
}

impl FlowEntry {
    fn record_usage(&mut self, usage: Usage) {
        let before = std::mem::replace(&mut self.usage, usage);
        metrics::counter!("svcnet_fast_path_packets_total")
            .increment(usage.packets.saturating_sub(before.packets));
        metrics::counter!("svcnet_fast_path_bytes_total").increment(usage.bytes.saturating_sub(before.bytes));
    }
}

fn locate_flow(
    locator: &mut Locator<'_>,
    ingress_tuple: &Tuple,
    observed: &Observation,
) -> Result<Option<Locations>> {
    let from = locator.locate(ingress_tuple.source.ip())?;
    let to = locator.locate(observed.tuple.destination.ip())?;
    match (from, to) {
        (Some(from), Some(to)) => Ok(Some(Locations { from, to })),
        _ => Ok(None),
    }
}
