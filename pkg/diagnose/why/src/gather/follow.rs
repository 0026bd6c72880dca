//! Follows a simulated packet from node to node, and then its reply.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use svcnet_api::read::node;
use svcnet_api::wellknown::{VPN_NAME, WIREGUARD_LINKS};
use svcnet_netlink::link::mac_text;

use super::inquiry::{Inquiry, unasked};
use crate::cluster::{Cluster, key, name};
use crate::journey::{Interruption, Journey, Trip};
use crate::reason::{Reason, list, reason};
use crate::walk::{Arrival, Departure, End, Leg, Loss, Memory, Notes, Options, Packet, Start, WALK, Walked};

/// The maximum number of hosts in one direction.
const LEGS_MAX: usize = 8;
/// Drops that a detour explains.
const SYMPTOMS: [&str; 6] = [
    "NeighbourFailed",
    "RouteMissing",
    "RoutingLoop",
    "ReversePathFilter",
    "LinkDown",
    "ReplyNotTranslated",
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Node(String),
    /// The host of a client outside the cluster, which the command can inspect.
    Client,
}

/// A connection to simulate.
#[derive(Debug, Clone)]
pub(super) struct Itinerary {
    pub(super) place: Place,
    pub(super) start: Start,
    pub(super) packet: Packet,
    pub(super) options: Options,
    /// The node that announces the destination address, if that is not a node address.
    pub(super) entry: Option<String>,
    /// The routers to which that node advertises the address with BGP.
    pub(super) routers: Vec<IpAddr>,
    /// The socket that the request should reach.
    pub(super) server: Option<SocketAddr>,
}

/// Where a packet arrives if it is not dropped.
enum Arrived {
    Socket {
        place: Place,
        pod: Option<IpAddr>,
        packet: Packet,
    },
    /// The packet leaves for a host that cannot be inspected.
    Outside { place: Place, departure: Departure },
}

struct Follower<'a> {
    inquiry: &'a Inquiry<'a>,
    cluster: &'a Cluster,
    itinerary: Itinerary,
    memories: BTreeMap<Place, BTreeMap<String, Memory>>,
    /// The notes of the first leg.
    first: Option<Notes>,
    trip: Trip,
    is_in_reply: bool,
    /// The first route of another program that has diverted the packet in this direction.
    detour: Option<Reason>,
}

impl Inquiry<'_> {
    /// Simulates a connection. Also returns the other links on which an external request may arrive.
    pub(super) async fn follow(&self, cluster: &Cluster, itinerary: Itinerary) -> (Journey, Vec<String>) {
        let mut follower = Follower {
            inquiry: self,
            cluster,
            itinerary,
            memories: BTreeMap::new(),
            first: None,
            trip: Trip::default(),
            is_in_reply: false,
            detour: None,
        };
        let mut journey = Journey::default();
        journey.end = follower.round_trip(&mut journey).await.err().map(|end| *end);
        if follower.is_in_reply {
            journey.reply = follower.trip;
        } else {
            journey.request = follower.trip;
        }
        (
            journey,
            follower.first.map(|notes| notes.other_links).unwrap_or_default(),
        )
    }
}

type Followed<T> = Result<T, Box<Interruption>>;

impl Follower<'_> {
    async fn round_trip(&mut self, journey: &mut Journey) -> Followed<()> {
        let Itinerary {
            place: origin,
            start,
            packet,
            server,
            ..
        } = self.itinerary.clone();
        let (place, pod, received) = match self.travel(origin.clone(), start.clone(), packet).await? {
            Arrived::Socket { place, pod, packet } => (place, pod, packet),
            Arrived::Outside { place, departure } => return Err(self.left(&place, &departure)),
        };
        let sent = self.first.as_ref().and_then(|notes| notes.sent).unwrap_or(packet);
        if let Some(server) = server.filter(|server| *server != received.to) {
            let (host, to) = (self.host(&place, pod), received.to);
            let reason = reason!(
                "Redirected",
                { to },
                "the packet reaches {to} on {host} instead of {server}"
            );
            return Err(self.interruption(
                false,
                reason.hint("a sidecar or another program's NAT rule intercepts the connection"),
            ));
        }
        journey.sources = Some((sent.from.ip(), received.from.ip()));
        if let Place::Node(node) = &place {
            journey.server_node = Some(node.clone());
        }

        journey.request = std::mem::take(&mut self.trip);
        (self.is_in_reply, self.detour) = (true, None);
        let reply = self
            .travel(place, pod.map_or(Start::Host, Start::Pod), received.reversed())
            .await?;
        let (host, packet) = match reply {
            Arrived::Socket { place, pod, packet } => {
                let is_client = place == origin && !matches!(start, Start::Wire(_));
                let host = self.host(&place, pod);
                if !is_client {
                    let reason = reason!(
                        "ReplyMisdelivered",
                        { host },
                        "replies from {packet} are delivered to {host}, not to the client"
                    );
                    return Err(self.lost(reason));
                }
                (host, packet)
            }
            Arrived::Outside { place, departure } if matches!(start, Start::Wire(_)) => {
                self.check_egress_link(&place, &departure, sent)?;
                (self.host(&place, None), departure.packet)
            }
            Arrived::Outside { place, departure } => return Err(self.left(&place, &departure)),
        };
        if packet != sent.reversed() {
            let (from, to) = (packet.from, sent.to);
            return Err(self.lost(reason!(
                "ReplyNotTranslated",
                {host, from, to},
                "the client connects to {to}, but on {host} the reply comes from {from}: it bypasses the node that translates the connection"
            )));
        }
        Ok(())
    }

    async fn travel(&mut self, mut place: Place, mut start: Start, mut packet: Packet) -> Followed<Arrived> {
        for _ in 0..LEGS_MAX {
            let Walked { end, notes, memory } = self.walk(&place, start.clone(), packet).await?;
            self.memories.insert(place.clone(), memory);
            self.note(&place, &start, packet, notes.clone());

            let host = self.host(&place, None);
            let departure = match end {
                End::Delivered { pod, packet } => {
                    self.trip.hops.extend(pod.map(|_| self.host(&place, pod)));
                    return Ok(Arrived::Socket { place, pod, packet });
                }
                End::Lost { pod, loss } => {
                    let inside = pod.map_or_else(|| host.clone(), |pod| format!("the pod {pod}"));
                    let mut end = self.lost(loss.reason(&host, &inside, self.itinerary.packet.to));
                    if let Loss::Dropped { packet, .. } = loss {
                        end.packet = Some(packet);
                    }
                    return Err(end);
                }
                End::Unknown(why) => {
                    let reason = reason!("NotChecked", {node: host}, "on {host}, the packet cannot be simulated: {why}");
                    return Err(self.interruption(false, reason));
                }
                End::Left(departure) => departure,
            };

            self.describe(&departure);
            let Some((next, arrival)) = self.next_host(&place, &departure)? else {
                return Ok(Arrived::Outside { place, departure });
            };
            (place, start, packet) = (next, Start::Wire(arrival), departure.packet);
        }
        let host = self.host(&place, None);
        Err(self.lost(Loss::Loop { packet }.reason(&host, &host, packet.to)))
    }

    async fn walk(&self, place: &Place, start: Start, packet: Packet) -> Followed<Walked> {
        let mut networks = self.cluster.proxy.cluster_cidrs.iter();
        let pods = networks.find(|network| network.addr().is_ipv6() == packet.to.is_ipv6());
        let leg = Leg {
            start,
            packet,
            options: Options {
                pods: pods.copied(),
                ..self.itinerary.options.clone()
            },
            memory: self.memories.get(place).cloned().unwrap_or_default(),
        };
        let locally = match (place, &self.inquiry.client) {
            (Place::Node(node), _) => match self.inquiry.post(node, WALK, &leg).await {
                Ok(walked) => return Ok(walked),
                Err(error) => {
                    let silence = || self.interruption(false, unasked(node, &error));
                    let here = self
                        .inquiry
                        .here
                        .filter(|here| here.node == *node)
                        .ok_or_else(silence)?;
                    let data_dir = here.data_dir.clone();
                    // Without its agent, this host may be unreadable for this user, or keep its leases
                    // elsewhere.
                    match svcnet_runtime::task::spawn_blocking(move || leg.walk(&data_dir)).await {
                        Ok(Walked {
                            end: End::Unknown(_), ..
                        }) => return Err(silence()),
                        walked => walked.ok(),
                    }
                }
            },
            (Place::Client, Some(client)) => {
                let client = Arc::clone(client);
                svcnet_runtime::task::spawn_blocking(move || leg.walk_in(&client.netns))
                    .await
                    .ok()
            }
            (Place::Client, None) => None,
        };
        locally
            .ok_or_else(|| self.interruption(false, Reason::not_checked("this host could not be inspected")))
    }

    /// Records the hosts and doubts of a leg.
    fn note(&mut self, place: &Place, start: &Start, packet: Packet, notes: Notes) {
        let host = self.host(place, None);
        match (start, &notes.arrived_on) {
            (Start::Pod(address), _) => self.trip.hops.push(self.host(place, Some(*address))),
            (Start::Wire(_), Some(link)) if self.first.is_none() => {
                let client = notes.sent.unwrap_or(packet).from.ip();
                let example = if packet.from.ip() == client {
                    ""
                } else {
                    "a client such as "
                };
                self.trip
                    .hops
                    .extend([format!("{example}{client}"), link.clone()]);
                self.trip.is_inferred = true;
                self.itinerary.options.assumed_client = Some(client);
            }
            _ => {}
        }
        self.trip.hops.push(host.clone());

        let doubts = &mut self.trip.doubts;
        for doubt in &notes.doubts {
            let reason = reason!("RuleUndecided", {node: host}, "on {host}, {doubt}")
                .hint("--probe tries a real connection");
            doubts.extend(Some(reason).filter(|reason| !doubts.contains(reason)));
        }
        if let Some(mac) = notes.foreign_mac.map(|mac| mac_text(mac).to_string()) {
            let text = format!(
                "the packet for {host} is sent to {mac}, which is not one of its link-layer addresses"
            );
            doubts.push(
                reason!("ForeignNeighbour", {node: host, mac}, "{text}")
                    .hint("another device may have the address"),
            );
        }
        let is_encrypted = |link: &String| WIREGUARD_LINKS.contains(&link.as_str());
        if notes.arrived_on.as_ref().is_some_and(is_encrypted) && !notes.foreign_tables.is_empty() {
            let tables = list(&notes.foreign_tables);
            let text = format!("on {host}, WireGuard's own packets are not simulated through {tables}");
            doubts.push(
                reason!("RuleUndecided", {node: host}, "{text}").hint("--probe tries a real connection"),
            );
        }

        self.detour = self
            .detour
            .take()
            .or_else(|| Some(notes.detours.first()?.reason(&host)));
        self.first.get_or_insert(notes);
    }

    fn describe(&mut self, departure: &Departure) {
        let mut hop = departure.link.clone();
        if departure.inner.is_some() {
            hop += " (VXLAN)";
        }
        if let Some(gateway) = departure.gateway {
            hop += &format!(" via {gateway}");
        }
        self.trip.hops.push(hop);
    }

    /// The host that receives the packet, if it can be inspected.
    fn next_host(&mut self, from: &Place, departure: &Departure) -> Followed<Option<(Place, Arrival)>> {
        let to = departure.packet.to.ip();
        let mut arrival = Arrival {
            inner: departure.inner,
            ..Arrival::default()
        };
        if WIREGUARD_LINKS.contains(&departure.link.as_str()) {
            let has_pod = |node: &&_| node::pod_cidrs(node).iter().any(|pods| pods.contains(to));
            let node = self
                .cluster
                .nodes
                .iter()
                .find(has_pod)
                .or_else(|| self.cluster.node_at(to));
            let node = node.filter(|_| departure.link != VPN_NAME);
            arrival.link = Some(departure.link.clone());
            self.trip.is_inferred = true;
            return Ok(node.map(|node| (Place::Node(name(&node.metadata).to_string()), arrival)));
        }

        if let Some(place) = self.owner(from, departure.gateway.unwrap_or(to)) {
            arrival.mac = departure.mac;
            return Ok(Some((place, arrival)));
        }
        let Some(place) = self.owner(from, to) else {
            return Ok(None);
        };
        // A router lies between the two. It is expected to deliver the packet, unless the hosts share a
        // network.
        if let Some(detour) = &self.detour {
            return Err(self.interruption(true, detour.clone().suspected()));
        }
        self.trip.is_inferred = true;
        if *from == Place::Client {
            arrival.routers.clone_from(&self.itinerary.routers);
        }
        if !self.is_in_reply && self.cluster.node_at(to).is_none() && self.inquiry.holder(to, None).is_some()
        {
            let text = format!(
                "{to} is not a registered address of its node, and the router may have no route to it"
            );
            self.trip
                .doubts
                .push(Reason::not_checked(text).hint("--probe tries a real connection"));
        }
        Ok(Some((place, arrival)))
    }

    fn owner(&self, from: &Place, address: IpAddr) -> Option<Place> {
        if let Some(node) = self.cluster.node_at(address) {
            return Some(Place::Node(name(&node.metadata).to_string()));
        }
        if self
            .inquiry
            .client
            .as_ref()
            .is_some_and(|client| client.addresses.contains(&address))
        {
            return Some(Place::Client);
        }
        if let Some(node) = self.inquiry.holder(address, None) {
            return Some(Place::Node(node.to_string()));
        }
        let is_target = *from == Place::Client && address == self.itinerary.packet.to.ip();
        self.itinerary
            .entry
            .clone()
            .filter(|_| is_target)
            .map(Place::Node)
    }

    /// Checks that a reply to an uninspectable client leaves through the link on which its request arrived.
    fn check_egress_link(&mut self, place: &Place, departure: &Departure, sent: Packet) -> Followed<()> {
        let (node, client, to) = (self.host(place, None), sent.from.ip(), sent.to.ip());
        let arrives = self
            .first
            .as_ref()
            .and_then(|notes| notes.arrived_on.clone())
            .unwrap_or_default();
        self.trip.hops.push(client.to_string());
        self.trip.is_inferred = true;

        let is_direct = departure.is_on_link && departure.gateway.is_none() && !departure.is_tunnel;
        let is_same_way = *place == self.itinerary.place && departure.link == arrives;
        match (&self.detour, departure.gateway) {
            _ if is_direct => return Ok(()),
            (Some(detour), _) => return Err(self.interruption(true, detour.clone().suspected())),
            (None, _) if is_same_way => return Ok(()),
            _ => {}
        }

        let (leaves, gateway) = (&departure.link, departure.gateway);
        let how = gateway.map_or_else(
            || "without a gateway".to_string(),
            |gateway| format!("gateway {gateway}"),
        );
        let reason = reason!(
            "ReplyLeavesElsewhere",
            {client, to, node, arrives, leaves, gateway},
            "requests for {to} arrive on {arrives}, but {node} sends the replies to {client} through {leaves} ({how})"
        )
        .hint(format!(
            "add an address and a separate default route for {arrives} on {node}, which svcnet uses for \
             such replies: ip route add default via ROUTER dev {arrives} metric 1000"
        ));
        // Another router may deliver the reply. The far end of a VPN drops or translates it.
        Err(self.interruption(
            true,
            if departure.is_tunnel {
                reason
            } else {
                reason.suspected()
            },
        ))
    }

    /// The packet leaves for a host that is neither a node nor the client.
    fn left(&self, place: &Place, departure: &Departure) -> Box<Interruption> {
        let (node, to, link) = (self.host(place, None), departure.packet.to.ip(), &departure.link);
        match self.detour.clone() {
            Some(detour) if self.cluster.is_of_pods(to) => self.interruption(true, detour),
            Some(detour) => self.interruption(true, detour.suspected()),
            None => {
                let text = format!(
                    "the packet for {to} leaves {node} through {link}; the path beyond is not checked"
                );
                self.interruption(false, reason!("LeavesCluster", {node, to, link}, "{text}"))
            }
        }
    }

    fn lost(&self, reason: Reason) -> Box<Interruption> {
        let reason = match self.detour.clone().filter(|_| SYMPTOMS.contains(&reason.kind)) {
            Some(detour) => Reason {
                text: format!("{detour}; {reason}"),
                ..detour
            },
            None => reason,
        };
        self.interruption(true, reason)
    }

    fn interruption(&self, is_lost: bool, reason: Reason) -> Box<Interruption> {
        Box::new(Interruption {
            is_in_reply: self.is_in_reply,
            is_lost,
            reason,
            packet: None,
        })
    }

    /// The name of a pod, a node or the client.
    fn host(&self, place: &Place, pod: Option<IpAddr>) -> String {
        match (pod, place, &self.inquiry.client) {
            (Some(address), ..) => {
                let pod = self.cluster.pod_at(address);
                pod.map_or_else(|| address.to_string(), |pod| key(&pod.metadata))
            }
            (None, Place::Node(node), _) => node.clone(),
            (None, Place::Client, client) => client
                .as_ref()
                .map(|client| client.name.clone())
                .unwrap_or_default(),
        }
    }
}
