//! The announcer's actual state, for `svcnet status` and `svcnet why`.
//!
//! A device that has one of the addresses may reply only to the requesting client, which the holder never
//! sees. So each inspection first probes the addresses that this node answers for.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_model::types::MacAddr;
use svcnet_netlink::packet::Mac;
use tokio::sync::{mpsc, watch};

use crate::bgp::RoutersByAddress;
pub use crate::compat::inspect::*;
use crate::core::{Core, FrameKind, ReceivedFrame};
use crate::desired::NotAnnounced;
use crate::plan::{Host, Operation, Slot};

/// The path of the agent's handler, which takes a [`Query`] and returns a [`State`]. Agents without an
/// announcer lack it.
pub const STATE: &str = "/inspect/announcer";

/// The name of a [`Cause`] whose text lists the routers to which the node advertises the address.
pub const BGP_ADVERTISED: &str = "bgp_advertised";
/// The name of a [`Cause`] whose text says why the node does not advertise the address.
pub const BGP_NOT_ADVERTISED: &str = "bgp_not_advertised";
/// Separates the routers in the text of [`BGP_ADVERTISED`].
const ROUTER_SEPARATOR: &str = ", ";

/// How long replies to the probes may take.
const REPLY_WAIT: Duration = Duration::from_millis(150);
/// The minimum time between two probes of an address.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A device is reported for this long after its last claim: longer than the age of the last probe.
const CLAIM_LIFETIME: Duration = Duration::from_millis(2500);
/// Maximum number of probes per inspection, so that heartbeats are not delayed.
const PROBES_MAX: usize = 1024;
const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);
const QUEUE_LENGTH: usize = 32;
const NO_RESPONSE: &str = "the announcer does not respond; it may still be waiting for the API server";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The addresses to inspect; empty for all.
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// The requested addresses that a Service has, according to this node.
    pub addresses: BTreeMap<IpAddr, AddressState>,
    /// The networks of the links that this node can announce on.
    pub networks: Vec<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddressState {
    /// The links on which this node answers for the address. Empty if it does not.
    pub links: Vec<String>,
    /// Why this node does not answer for the address. [`BGP_ADVERTISED`] is also set if it answers.
    pub not_announced: Option<Cause>,
    /// A device outside the cluster that answers for the address. Only the elected node detects that
    /// reliably.
    pub foreign: Option<ForeignDevice>,
    /// Whether a host outside the cluster has sent an ARP request or a neighbour solicitation for the address
    /// since the agent started.
    pub is_requested: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// One of [`NotAnnounced::NAMES`], [`BGP_ADVERTISED`] or [`BGP_NOT_ADVERTISED`].
    pub name: String,
    pub text: String,
}

impl Cause {
    /// Whether this is one of `reasons`. Their fields are ignored, because agents report only the name.
    pub fn is_one_of(&self, reasons: &[NotAnnounced]) -> bool {
        reasons.iter().any(|reason| reason.name() == self.name)
    }

    /// The routers to which the node advertises the address. `None` for any other cause.
    pub fn bgp_routers(&self) -> Option<Vec<IpAddr>> {
        if self.name != BGP_ADVERTISED {
            return None;
        }
        let routers = self.text.split(ROUTER_SEPARATOR);
        Some(routers.filter_map(|router| router.parse().ok()).collect())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignDevice {
    pub mac: String,
    pub link: String,
}

#[derive(Debug)]
pub(crate) enum Request {
    Probe(Query),
    Read(Query, SyncSender<State>),
}

/// Queries a running announcer. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Inspector {
    requests: mpsc::Sender<Request>,
    advertised: watch::Receiver<RoutersByAddress>,
}

impl Inspector {
    pub(crate) fn new(advertised: watch::Receiver<RoutersByAddress>) -> (Self, mpsc::Receiver<Request>) {
        let (requests, receiver) = mpsc::channel(QUEUE_LENGTH);
        (Self { requests, advertised }, receiver)
    }

    /// Blocks while it waits for replies to the probes.
    pub fn state(&self, query: Query) -> anyhow::Result<State> {
        self.send(Request::Probe(query.clone()))?;
        std::thread::sleep(REPLY_WAIT);

        let (reply, state) = sync_channel(1);
        self.send(Request::Read(query, reply))?;
        let mut state = state.recv_timeout(ENGINE_TIMEOUT).ok().context(NO_RESPONSE)?;

        self.add_bgp(&mut state);
        Ok(state)
    }

    fn send(&self, request: Request) -> anyhow::Result<()> {
        self.requests.try_send(request).ok().context(NO_RESPONSE)
    }

    /// Adds the routes that this node advertises, and replaces the causes of addresses that are not meant for
    /// layer 2.
    fn add_bgp(&self, state: &mut State) {
        let unselected = [NotAnnounced::NoAdvertisement, NotAnnounced::ServiceSelector];
        for (address, routers) in self.advertised.borrow().iter() {
            let Some(state) = state.addresses.get_mut(address) else {
                continue;
            };

            let cause = state.not_announced.as_ref();
            let is_unselected = cause.is_some_and(|cause| cause.is_one_of(&unselected));
            let (name, text) = match routers {
                Ok(routers) => {
                    let routers: Vec<String> = routers.iter().map(IpAddr::to_string).collect();
                    (BGP_ADVERTISED, routers.join(ROUTER_SEPARATOR))
                }
                Err(reason) if is_unselected => (BGP_NOT_ADVERTISED, reason.to_string()),
                Err(_) => continue,
            };
            state.not_announced = Some(Cause {
                name: name.to_string(),
                text,
            });
        }
    }
}

/// The engine's state for inspections.
#[derive(Debug, Default)]
pub(crate) struct Inspections {
    probed: BTreeMap<Slot, Instant>,
    foreign: BTreeMap<Slot, ForeignClaim>,
}

/// The last claim of an address by a device outside the cluster.
#[derive(Debug)]
struct ForeignClaim {
    mac: Mac,
    received_at: Instant,
}

impl Inspections {
    pub(crate) fn handle_frame(
        &mut self,
        core: &Core,
        now: Instant,
        link: u32,
        ReceivedFrame { mac, kind }: ReceivedFrame,
    ) {
        let address = match kind {
            FrameKind::Claim(address) | FrameKind::ProbeReply(address) => address,
            FrameKind::Request(_, Some(sender)) => sender.into(),
            _ => return,
        };

        if core.desired().addresses.contains_key(&address)
            && core.membership().host_with(mac) == Host::Foreign
            && core.links().iter().all(|own| own.mac != mac)
        {
            self.foreign.insert(
                Slot { address, link },
                ForeignClaim {
                    mac,
                    received_at: now,
                },
            );
        }
    }

    pub(crate) fn remove_expired(&mut self, now: Instant) {
        self.probed.retain(|_, at| now < *at + PROBE_INTERVAL);
        self.foreign
            .retain(|_, claim| now < claim.received_at + CLAIM_LIFETIME);
    }

    pub(crate) fn probes(&mut self, core: &Core, now: Instant, query: &Query) -> Vec<Operation> {
        self.remove_expired(now);

        let slots: Vec<Slot> = queried_addresses(core, query)
            .into_iter()
            .flat_map(|address| core.slots(address))
            .filter(|slot| core.should_reply(*slot) && !self.probed.contains_key(slot))
            .take(PROBES_MAX)
            .collect();

        self.probed.extend(slots.iter().map(|slot| (*slot, now)));
        slots.into_iter().map(Operation::Probe).collect()
    }

    pub(crate) fn state(&mut self, core: &Core, now: Instant, query: &Query) -> State {
        self.remove_expired(now);

        let addresses = queried_addresses(core, query)
            .into_iter()
            .map(|address| (address, self.address_state(core, address)))
            .collect();
        State {
            addresses,
            networks: core.segments().networks().collect(),
        }
    }

    fn address_state(&self, core: &Core, address: IpAddr) -> AddressState {
        let not_announced = core.status(address).err();

        let mut links = Vec::new();
        let mut foreign = None;
        for link in core.links() {
            let slot = Slot {
                address,
                link: link.index,
            };
            if not_announced.is_none() && core.should_reply(slot) {
                links.push(link.name.clone());
            }
            if foreign.is_none()
                && let Some(mac) = self.foreign_mac(core, slot)
            {
                foreign = Some(ForeignDevice {
                    mac: MacAddr::new(mac).to_string(),
                    link: link.name.clone(),
                });
            }
        }

        AddressState {
            links,
            not_announced: not_announced.as_ref().map(|reason| Cause {
                name: reason.name().to_string(),
                text: reason.to_string(),
            }),
            foreign,
            is_requested: core.segments().is_requested(address),
        }
    }

    /// The MAC address of a device outside the cluster that answers for the address on the link.
    fn foreign_mac(&self, core: &Core, slot: Slot) -> Option<Mac> {
        // A node's frame can arrive before its first heartbeat, which tells its MAC addresses.
        let is_foreign = |mac: &Mac| core.membership().host_with(*mac) == Host::Foreign;
        match core.slot_status(slot) {
            Err(NotAnnounced::AddressInUse { mac, node: None }) if is_foreign(&mac) => Some(mac),
            _ => self.foreign.get(&slot).map(|claim| claim.mac).filter(is_foreign),
        }
    }
}

fn queried_addresses(core: &Core, query: &Query) -> Vec<IpAddr> {
    let known = &core.desired().addresses;
    if query.addresses.is_empty() {
        return known.keys().copied().collect();
    }

    query
        .addresses
        .iter()
        .copied()
        .filter(|address| known.contains_key(address))
        .collect()
}
