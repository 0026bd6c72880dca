//! Simulates a packet from node to node, and then its reply.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use svcnet_model::read::node;
use svcnet_model::wellknown::{VPN_NAME, WIREGUARD_LINKS};
use svcnet_netlink::link::mac_text;
use svcnet_runtime::task::spawn_blocking;

use super::collector::{Collector, not_queried};
use crate::cluster::{Cluster, key_of, name_of};
use crate::evidence::{PacketPath, PathEnd, RoundTrip, SourceAddress};
use crate::observations::ReplyRoute;
use crate::reason::{PROBE_HINT, Reason, ReasonKind, list, reason};
use crate::walk::{
    Arrival, Departure, End, HopQuery, HopResult, Loss, Memory, Notes, Options, Packet, Site, Start, WALK,
};

/// The maximum number of hosts in one direction.
const HOPS_MAX: usize = 8;
/// The drops that a route of another program can cause by diverting the packet.
const DETOUR_SYMPTOMS: &[ReasonKind] = &[
    ReasonKind::NeighbourFailed,
    ReasonKind::RouteMissing,
    ReasonKind::RoutingLoop,
    ReasonKind::ReversePathFilter,
    ReasonKind::LinkDown,
    ReasonKind::ReplyNotTranslated,
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Location {
    Node(String),
    /// The host of a client outside the cluster, which the command can inspect.
    Client,
}

/// A connection to simulate.
#[derive(Debug, Clone)]
pub(super) struct PathQuery {
    pub(super) location: Location,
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
        location: Location,
        pod: Option<IpAddr>,
        packet: Packet,
    },
    /// The packet leaves for a host that cannot be inspected.
    Outside {
        location: Location,
        departure: Departure,
    },
}

struct Simulator<'a> {
    collector: &'a Collector<'a>,
    cluster: &'a Cluster,
    query: PathQuery,
    memories: BTreeMap<Location, BTreeMap<String, Memory>>,
    /// The notes of the first hop.
    first_hop: Option<Notes>,
    /// The path in the current direction.
    path: PacketPath,
    is_in_reply: bool,
    /// The first route of another program that has diverted the packet in this direction.
    detour: Option<Reason>,
}

impl Collector<'_> {
    /// Simulates a connection. Also returns the other links on which an external request may arrive.
    pub(super) async fn simulate(&self, cluster: &Cluster, query: PathQuery) -> (RoundTrip, Vec<String>) {
        let mut simulator = Simulator {
            collector: self,
            cluster,
            query,
            memories: BTreeMap::new(),
            first_hop: None,
            path: PacketPath::default(),
            is_in_reply: false,
            detour: None,
        };

        let mut round_trip = RoundTrip::default();
        if let Err(end) = simulator.round_trip(&mut round_trip).await {
            round_trip.end = Some(*end);
        }
        if simulator.is_in_reply {
            round_trip.reply = simulator.path;
        } else {
            round_trip.request = simulator.path;
        }

        let other_links = simulator
            .first_hop
            .map(|notes| notes.other_links)
            .unwrap_or_default();
        (round_trip, other_links)
    }
}

type Simulated<T> = Result<T, Box<PathEnd>>;

impl Simulator<'_> {
    async fn round_trip(&mut self, round_trip: &mut RoundTrip) -> Simulated<()> {
        let PathQuery {
            location: origin,
            start,
            packet,
            server,
            ..
        } = self.query.clone();

        let (location, pod, received) = match self.forward(origin.clone(), start.clone(), packet).await? {
            Arrived::Socket {
                location,
                pod,
                packet,
            } => (location, pod, packet),
            Arrived::Outside { location, departure } => return Err(self.left_cluster(&location, &departure)),
        };

        let sent = self
            .first_hop
            .as_ref()
            .and_then(|notes| notes.sent)
            .unwrap_or(packet);
        if let Some(server) = server
            && server != received.to
        {
            let host = self.host(&location, pod);
            let to = received.to;
            let reason = reason!(
                Redirected,
                { to },
                "the packet reaches {to} on {host} instead of {server}"
            );
            let hint = "a sidecar or another program's NAT rule intercepts the connection";
            return Err(self.inconclusive(reason.hint(hint)));
        }

        round_trip.source = Some(SourceAddress {
            sent: sent.from.ip(),
            received: received.from.ip(),
        });
        if let Location::Node(node) = &location {
            round_trip.server_node = Some(node.clone());
        }

        round_trip.request = std::mem::take(&mut self.path);
        self.is_in_reply = true;
        self.detour = None;

        let reply = self
            .forward(location, pod.map_or(Start::Host, Start::Pod), received.reversed())
            .await?;
        let (host, packet) = match reply {
            Arrived::Socket {
                location,
                pod,
                packet,
            } => {
                let is_client = location == origin && !matches!(start, Start::Wire(_));
                let host = self.host(&location, pod);
                if !is_client {
                    let reason = reason!(
                        ReplyMisdelivered,
                        { host },
                        "replies from {packet} are delivered to {host}, not to the client"
                    );
                    return Err(self.lost(reason));
                }
                (host, packet)
            }
            Arrived::Outside { location, departure } if matches!(start, Start::Wire(_)) => {
                self.check_egress_link(&location, &departure, sent)?;
                (self.host(&location, None), departure.packet)
            }
            Arrived::Outside { location, departure } => return Err(self.left_cluster(&location, &departure)),
        };
        if packet != sent.reversed() {
            let from = packet.from;
            let to = sent.to;
            return Err(self.lost(reason!(
                ReplyNotTranslated,
                {host, from, to},
                "the client connects to {to}, but on {host} the reply comes from {from}: it bypasses the \
                 node that translates the connection"
            )));
        }

        Ok(())
    }

    async fn forward(
        &mut self,
        mut location: Location,
        mut start: Start,
        mut packet: Packet,
    ) -> Simulated<Arrived> {
        for _ in 0..HOPS_MAX {
            let HopResult { end, notes, memory } = self.walk(&location, start.clone(), packet).await?;
            self.memories.insert(location.clone(), memory);
            self.record_hop(&location, &start, packet, notes.clone());

            let host = self.host(&location, None);
            let departure = match end {
                End::Delivered { pod, packet } => {
                    if pod.is_some() {
                        self.path.hops.push(self.host(&location, pod));
                    }
                    return Ok(Arrived::Socket {
                        location,
                        pod,
                        packet,
                    });
                }
                End::Lost { pod, loss } => {
                    let inside = pod.map_or_else(|| host.clone(), |pod| format!("the pod {pod}"));
                    let site = Site {
                        host: &inside,
                        ..Site::on_node(&host, self.query.packet.to)
                    };
                    let mut end = self.lost(loss.reason(&site));
                    if let Loss::Dropped { packet, .. } = loss {
                        end.packet = Some(packet);
                    }
                    return Err(end);
                }
                End::Unknown(why) => {
                    let reason = reason!(
                        NotChecked,
                        {node: host},
                        "on {host}, the packet cannot be simulated: {why}"
                    );
                    return Err(self.inconclusive(reason));
                }
                End::Left(departure) => departure,
            };

            self.record_departure(&departure);
            let Some((next, arrival)) = self.next_host(&location, &departure)? else {
                return Ok(Arrived::Outside { location, departure });
            };

            location = next;
            start = Start::Wire(arrival);
            packet = departure.packet;
        }

        let host = self.host(&location, None);
        Err(self.lost(Loss::Loop { packet }.reason(&Site::on_node(&host, packet.to))))
    }

    async fn walk(&self, location: &Location, start: Start, packet: Packet) -> Simulated<HopResult> {
        let pods = self
            .cluster
            .proxy
            .cluster_cidrs
            .iter()
            .find(|network| network.addr().is_ipv6() == packet.to.is_ipv6());
        let query = HopQuery {
            start,
            packet,
            options: Options {
                pods: pods.copied(),
                ..self.query.options.clone()
            },
            memory: self.memories.get(location).cloned().unwrap_or_default(),
        };

        match (location, &self.collector.client) {
            (Location::Node(node), _) => self.walk_on_node(node, query).await,
            (Location::Client, Some(client)) => {
                let client = Arc::clone(client);
                spawn_blocking(move || query.walk_in(&client.netns))
                    .await
                    .map_err(|_| self.not_inspected())
            }
            (Location::Client, None) => Err(self.not_inspected()),
        }
    }

    /// Queries the node's agent. If that fails and the node is this host, simulates the hop in this process.
    async fn walk_on_node(&self, node: &str, query: HopQuery) -> Simulated<HopResult> {
        let agent_failure = match self.collector.post(node, WALK, &query).await {
            Ok(result) => return Ok(result),
            Err(error) => self.inconclusive(not_queried(node, &error)),
        };
        let Some(here) = self.collector.here.filter(|here| here.node == node) else {
            return Err(agent_failure);
        };

        let data_dir = here.data_dir.clone();
        match spawn_blocking(move || query.walk(&data_dir)).await {
            // Without its agent, this host may be unreadable for this user, or keep its leases elsewhere.
            Ok(result) if matches!(result.end, End::Unknown(_)) => Err(agent_failure),
            Ok(result) => Ok(result),
            Err(_) => Err(self.not_inspected()),
        }
    }

    fn not_inspected(&self) -> Box<PathEnd> {
        self.inconclusive(Reason::not_checked("this host could not be inspected"))
    }

    /// Records the hosts of a hop, and what could not be checked there.
    fn record_hop(&mut self, location: &Location, start: &Start, packet: Packet, notes: Notes) {
        let host = self.host(location, None);
        match (start, &notes.arrived_on) {
            (Start::Pod(address), _) => self.path.hops.push(self.host(location, Some(*address))),
            (Start::Wire(_), Some(link)) if self.first_hop.is_none() => {
                let client = notes.sent.unwrap_or(packet).from.ip();
                let example = if packet.from.ip() == client {
                    ""
                } else {
                    "a client such as "
                };
                self.path
                    .hops
                    .extend([format!("{example}{client}"), link.clone()]);
                self.path.is_inferred = true;
                self.query.options.assumed_client = Some(client);
            }
            _ => {}
        }

        self.path.hops.push(host.clone());

        let unchecked = &mut self.path.unchecked;
        for rule in &notes.unchecked {
            let reason = reason!(RuleUndecided, {node: host}, "on {host}, {rule}").hint(PROBE_HINT);
            if !unchecked.contains(&reason) {
                unchecked.push(reason);
            }
        }

        if let Some(mac) = notes.foreign_mac {
            let mac = mac_text(mac).to_string();
            let reason = reason!(
                ForeignNeighbour,
                {node: host, mac},
                "the packet for {host} is sent to {mac}, which is not one of its link-layer addresses"
            );
            unchecked.push(reason.hint("another device may have the address"));
        }

        let is_encrypted = notes
            .arrived_on
            .as_deref()
            .is_some_and(|link| WIREGUARD_LINKS.contains(&link));

        if is_encrypted && !notes.foreign_tables.is_empty() {
            let tables = list(&notes.foreign_tables);
            let reason = reason!(
                RuleUndecided,
                {node: host},
                "on {host}, WireGuard's own packets are not simulated through {tables}"
            );
            unchecked.push(reason.hint(PROBE_HINT));
        }

        if self.detour.is_none() {
            self.detour = notes.detours.first().map(|detour| detour.reason(&host));
        }
        self.first_hop.get_or_insert(notes);
    }

    fn record_departure(&mut self, departure: &Departure) {
        let mut hop = departure.link.clone();
        if departure.inner.is_some() {
            hop += " (VXLAN)";
        }
        if let Some(gateway) = departure.gateway {
            hop += &format!(" via {gateway}");
        }
        self.path.hops.push(hop);
    }

    /// The host that receives the packet, if it can be inspected.
    fn next_host(
        &mut self,
        from: &Location,
        departure: &Departure,
    ) -> Simulated<Option<(Location, Arrival)>> {
        let to = departure.packet.to.ip();
        let mut arrival = Arrival {
            inner: departure.inner,
            ..Arrival::default()
        };
        if WIREGUARD_LINKS.contains(&departure.link.as_str()) {
            arrival.link = Some(departure.link.clone());
            self.path.is_inferred = true;
            if departure.link == VPN_NAME {
                return Ok(None);
            }

            let node = self
                .cluster
                .nodes
                .iter()
                .find(|node| node::pod_cidrs(node).iter().any(|pods| pods.contains(to)))
                .or_else(|| self.cluster.node_at(to));
            return Ok(node.map(|node| (Location::Node(name_of(&node.metadata).to_string()), arrival)));
        }

        if let Some(location) = self.owner(from, departure.gateway.unwrap_or(to)) {
            arrival.mac = departure.mac;
            return Ok(Some((location, arrival)));
        }
        let Some(location) = self.owner(from, to) else {
            return Ok(None);
        };

        // A router lies between the two. It is expected to deliver the packet, unless the hosts share a
        // network.
        if let Some(detour) = &self.detour {
            return Err(self.dropped(detour.clone().suspected()));
        }

        self.path.is_inferred = true;
        if *from == Location::Client {
            arrival.routers.clone_from(&self.query.routers);
        }

        if !self.is_in_reply
            && self.cluster.node_at(to).is_none()
            && self.collector.holder(to, None).is_some()
        {
            let text = format!(
                "{to} is not a registered address of its node, and the router may have no route to it"
            );
            self.path
                .unchecked
                .push(Reason::not_checked(text).hint(PROBE_HINT));
        }

        Ok(Some((location, arrival)))
    }

    fn owner(&self, from: &Location, address: IpAddr) -> Option<Location> {
        if let Some(node) = self.cluster.node_at(address) {
            return Some(Location::Node(name_of(&node.metadata).to_string()));
        }

        if self
            .collector
            .client
            .as_ref()
            .is_some_and(|client| client.addresses.contains(&address))
        {
            return Some(Location::Client);
        }

        if let Some(node) = self.collector.holder(address, None) {
            return Some(Location::Node(node.to_string()));
        }
        if *from == Location::Client && address == self.query.packet.to.ip() {
            return self.query.entry.clone().map(Location::Node);
        }

        None
    }

    /// Checks that a reply to an uninspectable client leaves through the link on which its request arrived.
    fn check_egress_link(
        &mut self,
        location: &Location,
        departure: &Departure,
        sent: Packet,
    ) -> Simulated<()> {
        let node = self.host(location, None);
        let client = sent.from.ip();
        let to = sent.to.ip();
        let arrives = self
            .first_hop
            .as_ref()
            .and_then(|notes| notes.arrived_on.clone())
            .unwrap_or_default();
        self.path.hops.push(client.to_string());
        self.path.is_inferred = true;

        let is_direct = departure.is_on_link && departure.gateway.is_none() && !departure.is_tunnel;
        if is_direct {
            return Ok(());
        }
        if let Some(detour) = &self.detour {
            return Err(self.dropped(detour.clone().suspected()));
        }
        if *location == self.query.location && departure.link == arrives {
            return Ok(());
        }

        let route = ReplyRoute {
            arrives_on: arrives,
            leaves_through: departure.link.clone(),
            gateway: departure.gateway,
        };
        let reason = route.asymmetry(&node, client, to, "an address and a separate default route");

        // Another router may deliver the reply. The far end of a VPN drops or translates it.
        Err(self.dropped(reason.suspected_if(!departure.is_tunnel)))
    }

    /// Ends the path of a packet that leaves for a host that is neither a node nor the client.
    fn left_cluster(&self, location: &Location, departure: &Departure) -> Box<PathEnd> {
        let node = self.host(location, None);
        let to = departure.packet.to.ip();
        let link = &departure.link;

        match self.detour.clone() {
            Some(detour) if self.cluster.is_of_pods(to) => self.dropped(detour),
            Some(detour) => self.dropped(detour.suspected()),
            None => {
                let text = format!(
                    "the packet for {to} leaves {node} through {link}; the path beyond is not checked"
                );
                self.inconclusive(reason!(LeavesCluster, {node, to, link}, "{text}"))
            }
        }
    }

    /// Ends the path with a drop. If a detour explains the drop, the detour is reported as the cause.
    fn lost(&self, reason: Reason) -> Box<PathEnd> {
        let reason = match &self.detour {
            Some(detour) if reason.is_any(DETOUR_SYMPTOMS) => Reason {
                text: format!("{detour}; {reason}"),
                ..detour.clone()
            },
            _ => reason,
        };
        self.dropped(reason)
    }

    /// Ends the path because the packet is dropped.
    fn dropped(&self, reason: Reason) -> Box<PathEnd> {
        let mut end = self.inconclusive(reason);
        end.is_lost = true;
        end
    }

    /// Ends the path because the packet cannot be simulated further.
    fn inconclusive(&self, reason: Reason) -> Box<PathEnd> {
        Box::new(PathEnd {
            is_in_reply: self.is_in_reply,
            is_lost: false,
            reason,
            packet: None,
        })
    }

    /// The name of a pod, a node or the client.
    fn host(&self, location: &Location, pod: Option<IpAddr>) -> String {
        match (pod, location, &self.collector.client) {
            (Some(address), ..) => {
                let pod = self.cluster.pod_at(address);
                pod.map_or_else(|| address.to_string(), |pod| key_of(&pod.metadata))
            }
            (None, Location::Node(node), _) => node.clone(),
            (None, Location::Client, client) => client
                .as_ref()
                .map(|client| client.name.clone())
                .unwrap_or_default(),
        }
    }
}
