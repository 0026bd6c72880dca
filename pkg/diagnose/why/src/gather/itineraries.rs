//! Decides which packets to simulate for a planned connection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use futures::future::join_all;
use svcnet_api::read::node;
use svcnet_api::wellknown::VPN_NAME;
use svcnet_proxy::{Mode, Protocol};

use super::follow::{Itinerary, Place};
use super::inquiry::Inquiry;
use crate::cluster::Cluster;
use crate::explain::Endpoint;
use crate::journey::{Announcers, Interruption, Journey, Journeys};
use crate::reason::Reason;
use crate::trace::{Attempt, ConnectionPath, Origin, Plan, TraceResult};
use crate::walk::{Arrival, CLIENT_PORT, Options, Packet, Start, unspecified};

/// The maximum number of endpoints whose packets are simulated.
pub(super) const ENDPOINTS_MAX: usize = 16;
/// The maximum number of additional links on which an external request is simulated.
const OTHER_LINKS_MAX: usize = 3;

impl Inquiry<'_> {
    pub(super) async fn journeys(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        announcers: Option<Announcers>,
    ) -> Journeys {
        let mut journeys = Journeys {
            announcers,
            ..Journeys::default()
        };
        let attempt = plan.facts.attempt.as_ref();
        let Some(itinerary) =
            attempt.and_then(|attempt| self.itinerary(plan, attempt, journeys.announcers.as_ref()))
        else {
            return journeys;
        };
        let TraceResult::Path(connection) = &plan.trace.end else {
            journeys.attempt = Some(self.over_all_links(cluster, itinerary).await);
            return journeys;
        };
        // An example address would probably lie outside the source ranges.
        let is_restricted = connection
            .frontend
            .as_ref()
            .is_some_and(|frontend| frontend.sources.is_some());
        if is_restricted && plan.trace.origin == Some(Origin::Outside { address: None }) {
            return journeys;
        }

        // One endpoint of each node comes first.
        let mut nodes = BTreeSet::new();
        let mut endpoints: Vec<&Endpoint> = connection.endpoints.iter().collect();
        endpoints.sort_by_cached_key(|endpoint| !nodes.insert(&endpoint.node));
        endpoints.truncate(ENDPOINTS_MAX);
        let all = endpoints
            .iter()
            .map(|endpoint| self.to_endpoint(cluster, connection, endpoint, itinerary.clone()));
        journeys.to = endpoints
            .iter()
            .map(|endpoint| endpoint.at)
            .zip(join_all(all).await)
            .collect();
        journeys
    }

    /// Where the client's first packet starts. `None` if no node is known to receive it.
    pub(super) fn itinerary(
        &self,
        plan: &Plan,
        attempt: &Attempt,
        announcers: Option<&Announcers>,
    ) -> Option<Itinerary> {
        let (origin, to) = (plan.trace.origin.as_ref()?, attempt.to);
        let any = unspecified(to.ip());
        let own = origin.address(to.is_ipv6());
        let mut advertisers = announcers.into_iter().flat_map(|all| all.advertisers(to.ip()));
        let advertiser = advertisers.find(|(node, _)| Some(*node) == attempt.node.as_ref());
        let routers = advertiser.map(|(_, routers)| routers).unwrap_or_default();

        let (place, start, from) = match origin {
            Origin::Pod { node, .. } if plan.facts.is_vpn => {
                let arrival = Arrival {
                    link: Some(VPN_NAME.to_string()),
                    ..Arrival::default()
                };
                (Place::Node(node.clone()), Start::Wire(arrival), own?)
            }
            Origin::Pod { node, addresses, .. } => {
                (Place::Node(node.clone()), Start::Pod(*addresses.first()?), any)
            }
            Origin::Node { name, .. } => (Place::Node(name.clone()), Start::Host, any),
            Origin::Outside { .. } if self.client.is_some() => (Place::Client, Start::Host, any),
            Origin::Outside { address } => {
                let node = attempt.node.as_ref()?;
                let mut holders = announcers.into_iter().flat_map(|all| all.holders(to.ip()));
                let links = holders
                    .find(|(holder, _)| *holder == node)
                    .map(|(_, links)| links.clone());
                let arrival = Arrival {
                    candidates: links.unwrap_or_default(),
                    routers: routers.clone(),
                    ..Arrival::default()
                };
                let from = if address.is_some() { own? } else { any };
                (Place::Node(node.clone()), Start::Wire(arrival), from)
            }
        };

        let options = Options {
            assumed_client: matches!(start, Start::Wire(_)).then_some(from),
            ..Options::default()
        };
        let mut packet = first_packet(from, to, attempt.protocol);
        packet
            .from
            .set_port(plan.facts.client_port.unwrap_or(CLIENT_PORT));
        Some(Itinerary {
            place,
            start,
            packet,
            routers,
            options,
            entry: attempt.node.clone(),
            server: None,
        })
    }

    async fn to_endpoint(
        &self,
        cluster: &Cluster,
        connection: &ConnectionPath,
        endpoint: &Endpoint,
        mut itinerary: Itinerary,
    ) -> Journey {
        let mode = cluster.proxy.mode;
        if connection.frontend.is_none() || mode == Mode::Nftables {
            // The name of a headless Service resolves to each of its endpoints.
            if connection.frontend.is_none()
                && connection.endpoints.iter().any(|first| first.at == connection.to)
            {
                itinerary.packet.to = endpoint.at;
            }
            itinerary.server = Some(endpoint.at);
            itinerary.options.endpoint = connection.frontend.as_ref().map(|_| endpoint.at);
            return self.over_all_links(cluster, itinerary).await;
        }

        // In the other modes the node receives the packet, and sends a new one to the endpoint.
        itinerary.options.without_socket = mode == Mode::Ipvs;
        let mut journey = self.over_all_links(cluster, itinerary).await;
        let (None, Some(node)) = (&journey.end, journey.server_node.clone()) else {
            return journey;
        };
        let (onward, _) = self
            .follow(cluster, relayed(cluster, &node, endpoint, connection.protocol))
            .await;
        journey
            .request
            .hops
            .extend(onward.request.hops.into_iter().skip(1));
        journey.request.doubts.extend(onward.request.doubts);
        journey.reply.hops.splice(..1, onward.reply.hops);
        journey.reply.doubts.extend(onward.reply.doubts);
        (journey.end, journey.sources, journey.server_node) = (onward.end, None, onward.server_node);

        if mode == Mode::Ipvs {
            let text = format!(
                "IPVS is not simulated: the path from {node} was checked for the node's own packets only"
            );
            journey
                .request
                .doubts
                .push(Reason::not_checked(text).hint("--probe tries a real connection"));
            if let Some(end) = journey.end.as_mut().filter(|end| end.is_lost) {
                end.reason = end.reason.clone().suspected();
            }
        }
        journey
    }

    /// Simulates all links on which an external request may arrive. A result is certain only if they all
    /// agree.
    async fn over_all_links(&self, cluster: &Cluster, itinerary: Itinerary) -> Journey {
        let (first, links) = self.follow(cluster, itinerary.clone()).await;
        let others = links.into_iter().take(OTHER_LINKS_MAX).map(|link| {
            let arrival = Arrival {
                link: Some(link),
                ..Arrival::default()
            };
            let start = Start::Wire(arrival);
            self.follow(
                cluster,
                Itinerary {
                    start,
                    ..itinerary.clone()
                },
            )
        });
        let mut all = vec![first];
        all.extend(join_all(others).await.into_iter().map(|(journey, _)| journey));

        let is_certain = all.iter().all(|journey| journey.loss().is_some());
        let worst = all.iter().position(|journey| journey.loss().is_some());
        let worst = worst.or_else(|| all.iter().position(|journey| journey.end.is_some()));
        let mut journey = all.swap_remove(worst.unwrap_or(0));
        if let Some(Interruption {
            is_lost: true,
            reason,
            ..
        }) = journey.end.as_mut().filter(|_| !is_certain)
        {
            *reason = reason.clone().suspected();
        }
        journey
    }
}

/// A connection that a node's agent opens, as the ingress or as a relay.
pub(super) fn relayed(cluster: &Cluster, from: &str, endpoint: &Endpoint, protocol: Protocol) -> Itinerary {
    let to = endpoint.at;
    let is_remote_pod = cluster.is_of_pods(to.ip()) && endpoint.node.as_deref() != Some(from);
    let networks = cluster.node(from).map(node::pod_cidrs).unwrap_or_default();
    let mut relays = networks.into_iter().filter_map(|network| network.relay());
    let source = relays.find(|address| is_remote_pod && address.is_ipv6() == to.is_ipv6());
    Itinerary {
        place: Place::Node(from.to_string()),
        start: Start::Host,
        packet: first_packet(source.unwrap_or_else(|| unspecified(to.ip())), to, protocol),
        options: Options {
            is_relayed: true,
            ..Options::default()
        },
        entry: None,
        routers: Vec::new(),
        server: Some(to),
    }
}

fn first_packet(from: IpAddr, to: SocketAddr, protocol: Protocol) -> Packet {
    Packet {
        from: SocketAddr::new(from, CLIENT_PORT),
        to,
        protocol: protocol.number(),
        is_reply: false,
    }
}
