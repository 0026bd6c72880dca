//! The backend on nf_tables.
//!
//! Few static rules, maps for everything that is numerous, and chains that frontends with the same number of
//! endpoints share (see `shared_chain.rs`): a change costs the same with 1,000 and with 100,000 Services.
//! `layout.rs` declares the tables, `elements.rs` their elements, `choice.rs` implements schedulers and
//! `affinity.rs` session affinity, `desired.rs` converts frontends to elements, `plan.rs` decides, `apply.rs`
//! and `observe.rs` talk to the kernel, and `stale.rs` clears conntrack entries after a change.
//! `inventory.rs` and `sweep.rs` keep slow dumps of large sets out of a restart.
//!
//! Each lookup of a packet sees the newest generation of the sets, so a packet may find the number of
//! endpoints from before a change and the endpoints from after it. Therefore each `dnat` rule is followed by
//! one that takes the first index, and unused chains and hairpins are kept for a second or two
//! (`Backend::tidy`). The test `churn` fails without these two measures.

pub(crate) mod affinity;
mod apply;
mod choice;
mod desired;
pub(crate) mod elements;
mod inventory;
pub(crate) mod layout;
pub(crate) mod loopback;
mod maglev;
mod observe;
mod plan;
mod sample;
mod shared_chain;
mod stale;
mod sweep;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::time::Instant;

use nix::errno::Errno;
use svcnet_netlink::Rtnl;
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::nft::{Batch, Error, Event, Family, Fields, Listing, Socket, Table, Watch};
use svcnet_ports::loopback::can_rewrite_addresses;
use svcnet_runtime::feature::Faults;

pub use crate::compat::nftables::*;
pub use affinity::KnownClient;
pub use choice::Choice;
pub use elements::{ElementKey, FrontendKind, Key, List, Value};
pub use plan::{AffinityTimeouts, Observed, Plan, SharedChainAt, State};
pub use sample::{sample_hashing_rules, sample_rules};
pub use shared_chain::{Pool, SharedChain, Spread};
pub(crate) use stale::{is_node_address, node_addresses};

use crate::backend::{Backend, HostSettings, Report};
use crate::error::Error as BackendError;
use crate::model::{Frontend, FrontendKey, Protocol};
use crate::scheduler::Scheduler;
use inventory::Inventory;
use layout::Networks;
use stale::StaleConnections;
use sweep::Sweep;

/// Above this number of operations, the watch for external changes is paused, because the kernel would send a
/// notification for each element. (It does so as long as any process on the host listens, in any namespace.)
const BULK: usize = 256;

/// The tables `ip svcnet` and `ip6 svcnet` of the network namespace that it was opened in.
pub struct Nftables {
    socket: Socket,
    links: Rtnl,
    families: Vec<Family>,
    /// Whether the kernel has jhash.
    has_hash: bool,
    watch: Watch,
    routes: loopback::RouteWatch,
    networks: Networks,
    state: State,
    sweep: Sweep,
    /// TCP connections to check two [`Backend::tidy`] calls from now: an endpoint that gets no new
    /// connections may still respond for a second.
    stale_pending: StaleConnections,
    /// TCP connections to check at the next call.
    stale_due: StaleConnections,
    /// Whether another program changed something while the watch was paused.
    missed_change: bool,
    pub(crate) faults: Faults,
}

impl Nftables {
    /// Opens sockets to the kernel; changes nothing yet.
    pub fn open(pod_networks: &[ipnet::IpNet], service_networks: &[ipnet::IpNet]) -> Result<Self, Error> {
        let mut socket = Socket::open()?;
        let mut families = vec![Family::Ip];
        if is_supported(&mut socket, Family::Ip6)? {
            families.push(Family::Ip6);
        }

        Ok(Self {
            has_hash: affinity::has_hash(&mut socket),
            socket,
            links: Rtnl::open().map_err(|error| Error::Open(error.source))?,
            families,
            watch: Watch::open()?,
            routes: loopback::RouteWatch::open().map_err(|error| Error::Open(error.source))?,
            networks: Networks {
                pods: pod_networks.to_vec(),
                services: service_networks.to_vec(),
                omits_ipv6_loopback: !can_rewrite_addresses(),
                ..Networks::default()
            },
            state: State::default(),
            sweep: Sweep::open()?,
            stale_pending: StaleConnections::default(),
            stale_due: StaleConnections::default(),
            missed_change: false,
            faults: Faults::default(),
        })
    }

    /// Reads the kernel's state.
    pub fn observe(&mut self) -> Result<Observed, Error> {
        let mut inventory = Inventory::default();
        observe::observe_consistent(&mut self.socket, &self.families, &self.networks, &mut inventory)?;
        Ok(inventory.rest)
    }

    /// The plan that would replace all frontends in the kernel with these. Changes nothing.
    pub fn diff(&mut self, frontends: impl IntoIterator<Item = Frontend>) -> Result<Plan, Error> {
        let frontends = frontends
            .into_iter()
            .filter_map(|frontend| self.supported(frontend));
        let mut inventory = Inventory::new(frontends);
        observe::observe_consistent(&mut self.socket, &self.families, &self.networks, &mut inventory)?;

        let (_, plan, _) = plan::converge(inventory);
        Ok(plan)
    }

    /// Reduces the frontend to the features that this kernel supports.
    fn supported(&self, mut frontend: Frontend) -> Option<Frontend> {
        let family = frontend.key.family();
        if !self.families.contains(&family) {
            return None;
        }

        if !self.has_hash && family == Family::Ip6 {
            frontend.affinity_seconds = None;
        }
        if !self.has_hash && Choice::of(frontend.scheduler, frontend.key) == Choice::Source {
            frontend.scheduler = crate::scheduler::Scheduler::Random;
        }
        Some(frontend)
    }

    /// Commits while the watch is paused. The generation shows whether other programs changed anything in the
    /// meantime.
    fn commit_unwatched(&mut self, batch: Batch) -> Result<(), Error> {
        self.watch.pause()?;
        let before = self.socket.generation();
        let result = self.socket.commit(batch);
        self.watch.resume()?;

        let own_commits = if result.is_ok() { 1 } else { 0 };
        let after = self.socket.generation()?;
        let before = before?;
        self.missed_change |= after != before.wrapping_add(own_commits);
        result
    }

    fn prepare_loopback(&mut self) {
        if self.families.contains(&Family::Ip6) && self.networks.serves_ipv6_loopback() {
            loopback::prepare(&mut self.links, LocalFor::Loopback, loopback::SUBSTITUTE);
        }
    }

    fn apply(&mut self, plan: &Plan, stale: &StaleConnections) -> Result<Report, Error> {
        let mut report = Report::default();
        if !plan.is_empty() {
            let start = Instant::now();
            report.operations = plan.len();
            let batches = apply::batches(plan, &self.networks);
            for family in &plan.rebuild {
                stop_refusing(&mut self.socket, *family);
            }
            for batch in batches {
                report.bytes += batch.len();
                if plan.len() > BULK {
                    self.commit_unwatched(batch)?;
                } else {
                    self.socket.commit(batch)?;
                }
            }
            report.commit = start.elapsed();
        }

        if stale.is_empty() {
            return Ok(report);
        }

        // The new state is in the kernel, so a failure here does not fail the sync.
        let cleared = stale.clear(
            &mut self.socket,
            &mut self.links,
            &self.state,
            &self.networks.pods,
        );
        self.faults
            .set(crate::faults::STALE_CONNECTIONS, cleared.as_ref().err());
        report.cleared = cleared.unwrap_or_default();
        Ok(report)
    }
}

impl Backend for Nftables {
    fn name(&self) -> &'static str {
        "nftables"
    }

    fn converge(
        &mut self,
        frontends: &mut dyn Iterator<Item = Frontend>,
        from_scratch: bool,
    ) -> Result<Report, BackendError> {
        let mut inventory = Inventory::new(frontends.filter_map(|frontend| self.supported(frontend)));
        if from_scratch {
            for family in &self.families {
                inventory.rest.recreate(&mut self.socket, *family)?;
            }
        } else {
            observe::observe(&mut self.socket, &self.families, &self.networks, &mut inventory)?;
        }
        self.sweep.schedule(std::mem::take(&mut inventory.unverified));

        let (state, plan, removed) = plan::converge(inventory);
        self.state = state;

        tracing::trace!(%plan, "converge");
        self.prepare_loopback();
        Ok(self.apply(&plan, &StaleConnections::for_all_frontends(removed))?)
    }

    fn change(&mut self, mut changes: Vec<(FrontendKey, Option<Frontend>)>) -> Result<Report, BackendError> {
        changes.retain(|(key, _)| self.families.contains(&key.family()));
        for (_, after) in &mut changes {
            *after = after.take().and_then(|frontend| self.supported(frontend));
        }

        let mut stale = StaleConnections::default();
        for (key, after) in &changes {
            stale.add(*key, self.state.frontend(key), after.as_ref());
        }
        self.stale_pending.merge(stale.take_tcp());

        let plan = plan::change(&mut self.state, changes);
        tracing::trace!(%plan, "change");
        Ok(self.apply(&plan, &stale)?)
    }

    fn limitation(&self, family: Family, scheduler: Scheduler, has_affinity: bool) -> Option<&'static str> {
        if !self.families.contains(&family) {
            Some("its IPv6 addresses are not served: the kernel lacks nf_tables support for IPv6")
        } else if !self.has_hash && matches!(self.nearest(scheduler), Scheduler::Sh | Scheduler::Mh) {
            Some("its scheduler chooses at random: the kernel lacks jhash (CONFIG_NFT_HASH)")
        } else if !self.has_hash && has_affinity && family == Family::Ip6 {
            Some("session affinity works only for IPv4: the kernel lacks jhash (CONFIG_NFT_HASH)")
        } else {
            None
        }
    }

    fn nearest(&self, scheduler: Scheduler) -> Scheduler {
        choice::nearest(scheduler)
    }

    fn configure(&mut self, host: &HostSettings) -> bool {
        self.networks.configure(host)
    }

    fn is_untidy(&self) -> bool {
        self.state.needs_cleanup()
            || self.sweep.is_pending()
            || !self.stale_pending.is_empty()
            || !self.stale_due.is_empty()
    }

    fn tidy(&mut self) -> Result<Report, BackendError> {
        // Orphans get no traffic. An error would cause a full sync, which schedules the sweep again.
        let orphans = self
            .sweep
            .poll(&mut self.socket, &self.state)
            .unwrap_or_else(|error| {
                tracing::warn!(reason = %error, "cannot look for unused endpoints in nftables");
                Vec::new()
            });
        let mut plan = plan::collect_garbage(&mut self.state);
        let mut stale = std::mem::take(&mut self.stale_due);
        self.stale_due = std::mem::take(&mut self.stale_pending);

        if !orphans.is_empty() {
            plan.deletes.extend(orphans.iter().map(|(key, _)| *key));
            let removed = orphans
                .into_iter()
                .filter_map(|(key, value)| plan::outlived_by_conntrack(key, value));
            stale.merge(StaleConnections::for_all_frontends(removed.collect()));
        }
        Ok(self.apply(&plan, &stale)?)
    }

    fn crowded(&mut self) -> Result<Vec<FrontendKey>, BackendError> {
        let mut found = Vec::new();
        for family in self.families.clone() {
            let table = layout::table(family);
            self.socket.elements(
                &table,
                affinity::AFFINITY_FULL_SET,
                || {},
                |element| {
                    if let Some(key) = decode_frontend(element.key, family, &self.state) {
                        found.push(key);
                    }
                },
            )?;
        }

        Ok(found)
    }

    fn touched(&mut self) -> Result<bool, BackendError> {
        if self.routes.was_deleted(&[loopback::SUBSTITUTE]) {
            self.prepare_loopback();
        }

        let port = self.socket.port();
        let mut has_drifted = std::mem::take(&mut self.missed_change);
        self.watch.drain(|event| match event {
            Event::Changed { table, port: sender } => {
                has_drifted |= table.name == layout::TABLE && sender != port
            }
            Event::Overrun => has_drifted = true,
        })?;
        Ok(has_drifted)
    }

    fn wake(&self) -> Vec<std::os::fd::BorrowedFd<'_>> {
        vec![self.watch.as_fd(), self.routes.as_fd()]
    }
}

/// Finds the frontend for a key of the set `affinity-full`, which has an address even for node ports.
fn decode_frontend(key: &[u8], family: Family, state: &State) -> Option<FrontendKey> {
    let mut fields = Fields(key);
    let ip = fields.ip(family == Family::Ip6)?;
    let protocol = Protocol::from_number(fields.proto()?)?;
    let port = fields.port()?;

    let at = SocketAddr::new(ip, port);
    FrontendKey::find(at, protocol, |key| state.frontend(key).is_some(), |_| true)
}

pub(crate) fn is_family_unsupported(error: &Error) -> bool {
    matches!(error.errno(), Some(Errno::EOPNOTSUPP | Errno::EAFNOSUPPORT))
}

/// Whether the kernel supports tables of that family.
fn is_supported(socket: &mut Socket, family: Family) -> Result<bool, Error> {
    let mut batch = Batch::new();
    batch.remove_table(&Table::new(family, "svcnet-probe"));

    match socket.commit(batch) {
        Ok(()) => Ok(true),
        Err(error) if is_family_unsupported(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Deletes the datagram conntrack entries for these frontends, which no backend maintains any more.
pub fn forget(frontends: impl Iterator<Item = FrontendKey>) -> Result<usize, Error> {
    let mut links = Rtnl::open().map_err(|error| Error::Open(error.source))?;
    let frontends: HashSet<FrontendKey> = frontends.collect();
    let mut socket = Socket::open()?;
    stale::flush_entries(&frontends, &mut socket, &mut links)
}

/// Full listings of the existing tables of nftables mode.
pub fn listings() -> Result<Vec<Listing>, Error> {
    listings_of(layout::table)
}

/// Like [`listings`], for the tables of any backend.
pub(crate) fn listings_of(table: impl Fn(Family) -> Table) -> Result<Vec<Listing>, Error> {
    let mut socket = Socket::open()?;
    let mut listings = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        // A kernel without IPv6 has no IPv6 tables.
        match socket.listing(&table(family)) {
            Ok(Some(listing)) => listings.push(listing),
            Ok(None) => {}
            Err(error) if is_family_unsupported(&error) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(listings)
}

/// Deletes the tables, and returns whether any existed.
pub fn cleanup() -> Result<bool, Error> {
    let mut socket = Socket::open()?;
    let mut existed = false;
    for family in [Family::Ip, Family::Ip6] {
        stop_refusing(&mut socket, family);
        existed |= socket.remove(&layout::table(family))?;
    }

    let mut links = Rtnl::open().map_err(|error| Error::Open(error.source))?;
    loopback::cleanup(&mut links, LocalFor::Loopback, loopback::SUBSTITUTE);
    Ok(existed)
}

/// Call before a table is deleted or replaced. Its chains do not stop at the same moment: a packet could miss
/// the DNAT chain and still be refused, although another mode or the next table serves it.
fn stop_refusing(socket: &mut Socket, family: Family) {
    let mut batch = Batch::new();
    batch.flush_chain(&layout::table(family), layout::REFUSE);
    // The table or the chain may be missing. The deletion reports any other error.
    if matches!(socket.table(&layout::table(family)), Ok(Some(_))) {
        _ = socket.commit(batch);
    }
}
