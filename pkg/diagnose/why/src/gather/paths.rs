//! Decides which packets to simulate for a planned connection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use futures::future::join_all;
use svcnet_model::read::node;
use svcnet_model::wellknown::VPN_NAME;
use svcnet_proxy::{Mode, Protocol};

use super::collector::Collector;
use super::simulator::{Location, PathQuery};
use crate::cluster::Cluster;
use crate::evidence::{Announcers, PathEvidence, RoundTrip};
use crate::explain::Endpoint;
use crate::reason::{PROBE_HINT, Reason};
use crate::trace::{ConnectionAttempt, ConnectionPath, Origin, Plan, TraceResult};
use crate::walk::{Arrival, CLIENT_PORT, HopStart, Options, Packet, unspecified};

/// The maximum number of endpoints whose packets are simulated.
pub(super) const ENDPOINTS_MAX: usize = 16;
/// The maximum number of additional links on which an external request is simulated.
const OTHER_LINKS_MAX: usize = 3;

impl Collector<'_> {
    pub(super) async fn path_evidence(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        announcers: Option<Announcers>,
    ) -> PathEvidence {
        let mut evidence = PathEvidence {
            announcers,
            ..PathEvidence::default()
        };

        let attempt = plan.facts.attempt.as_ref();
        let Some(query) =
            attempt.and_then(|attempt| self.path_query(plan, attempt, evidence.announcers.as_ref()))
        else {
            return evidence;
        };

        let TraceResult::Path(connection) = &plan.trace.end else {
            evidence.attempt = Some(self.simulate_all_links(cluster, query).await);
            return evidence;
        };

        // An example address would probably lie outside the source ranges.
        let is_restricted = connection
            .frontend
            .as_ref()
            .is_some_and(|frontend| frontend.sources.is_some());
        if is_restricted && plan.trace.origin == Some(Origin::Outside { address: None }) {
            return evidence;
        }

        let endpoints = select_endpoints(&connection.endpoints);

        let simulations = endpoints
            .iter()
            .map(|endpoint| self.simulate_endpoint(cluster, connection, endpoint, query.clone()));

        evidence.to = endpoints
            .iter()
            .map(|endpoint| endpoint.at)
            .zip(join_all(simulations).await)
            .collect();
        evidence
    }

    /// Determines where the client's first packet starts. Returns `None` if no node is known to receive it.
    pub(super) fn path_query(
        &self,
        plan: &Plan,
        attempt: &ConnectionAttempt,
        announcers: Option<&Announcers>,
    ) -> Option<PathQuery> {
        let origin = plan.trace.origin.as_ref()?;
        let to = attempt.to;
        let routers = announcers
            .into_iter()
            .flat_map(|all| all.advertisers(to.ip()))
            .find(|(node, _)| Some(*node) == attempt.node.as_ref())
            .map(|(_, routers)| routers)
            .unwrap_or_default();

        let (location, start) = match origin {
            Origin::Pod { node, .. } if plan.facts.is_vpn => {
                let arrival = Arrival {
                    link: Some(VPN_NAME.to_string()),
                    ..Arrival::default()
                };
                (Location::Node(node.clone()), HopStart::Wire(arrival))
            }
            Origin::Pod { node, addresses, .. } => {
                let address = *addresses.first()?;
                (Location::Node(node.clone()), HopStart::Pod(address))
            }
            Origin::Node { name, .. } => (Location::Node(name.clone()), HopStart::Host),
            Origin::Outside { .. } if self.client.is_some() => (Location::Client, HopStart::Host),
            Origin::Outside { .. } => {
                let node = attempt.node.as_ref()?;

                let links = announcers
                    .into_iter()
                    .flat_map(|all| all.holders(to.ip()))
                    .find(|(holder, _)| *holder == node)
                    .map(|(_, links)| links.clone());
                let arrival = Arrival {
                    candidates: links.unwrap_or_default(),
                    routers: routers.clone(),
                    ..Arrival::default()
                };
                (Location::Node(node.clone()), HopStart::Wire(arrival))
            }
        };

        // With an unspecified source, the simulated host selects one.
        let from = match (&start, origin) {
            (HopStart::Pod(_) | HopStart::Host, _) | (_, Origin::Outside { address: None }) => {
                unspecified(to.ip())
            }
            (HopStart::Wire(_), _) => origin.address(to.is_ipv6())?,
        };

        let mut options = Options::default();
        if matches!(start, HopStart::Wire(_)) {
            options.assumed_client = Some(from);
        }

        let mut packet = first_packet(from, to, attempt.protocol);
        packet
            .from
            .set_port(plan.facts.client_port.unwrap_or(CLIENT_PORT));

        Some(PathQuery {
            location,
            start,
            packet,
            routers,
            options,
            entry: attempt.node.clone(),
            server: None,
        })
    }

    async fn simulate_endpoint(
        &self,
        cluster: &Cluster,
        connection: &ConnectionPath,
        endpoint: &Endpoint,
        mut query: PathQuery,
    ) -> RoundTrip {
        let mode = cluster.proxy.mode;
        if connection.frontend.is_none() || mode == Mode::Nftables {
            // The name of a headless Service resolves to each of its endpoints.
            if connection.frontend.is_none()
                && connection.endpoints.iter().any(|first| first.at == connection.to)
            {
                query.packet.to = endpoint.at;
            }

            query.server = Some(endpoint.at);
            if connection.frontend.is_some() {
                query.options.endpoint = Some(endpoint.at);
            }

            return self.simulate_all_links(cluster, query).await;
        }

        // In the other modes the node receives the packet, and sends a new one to the endpoint.
        query.options.without_socket = mode == Mode::Ipvs;
        let mut round_trip = self.simulate_all_links(cluster, query).await;
        if round_trip.end.is_some() {
            return round_trip;
        }
        let Some(node) = round_trip.server_node.clone() else {
            return round_trip;
        };

        let (upstream, _) = self
            .simulate(
                cluster,
                relayed_query(cluster, &node, endpoint, connection.protocol),
            )
            .await;

        round_trip
            .request
            .hops
            .extend(upstream.request.hops.into_iter().skip(1));
        round_trip.request.unchecked.extend(upstream.request.unchecked);
        round_trip.reply.hops.splice(..1, upstream.reply.hops);
        round_trip.reply.unchecked.extend(upstream.reply.unchecked);

        round_trip.end = upstream.end;
        round_trip.source = None;
        round_trip.server_node = upstream.server_node;

        if mode == Mode::Ipvs {
            let text = format!(
                "IPVS is not simulated: the path from {node} was checked for the node's own packets only"
            );
            round_trip
                .request
                .unchecked
                .push(Reason::not_checked(text).hint(PROBE_HINT));
            if let Some(end) = round_trip.end.as_mut().filter(|end| end.is_dropped) {
                end.reason = end.reason.clone().mark_suspected();
            }
        }

        round_trip
    }

    /// Simulates all links on which an external request may arrive. A result is certain only if they all
    /// agree.
    async fn simulate_all_links(&self, cluster: &Cluster, query: PathQuery) -> RoundTrip {
        let (first, links) = self.simulate(cluster, query.clone()).await;
        let others = links.into_iter().take(OTHER_LINKS_MAX).map(|link| {
            let arrival = Arrival {
                link: Some(link),
                ..Arrival::default()
            };
            let start = HopStart::Wire(arrival);
            self.simulate(
                cluster,
                PathQuery {
                    start,
                    ..query.clone()
                },
            )
        });

        let mut all = vec![first];
        all.extend(
            join_all(others)
                .await
                .into_iter()
                .map(|(round_trip, _)| round_trip),
        );

        let is_certain = all.iter().all(|round_trip| round_trip.loss().is_some());
        let first_lost = all.iter().position(|round_trip| round_trip.loss().is_some());
        let first_ended = all.iter().position(|round_trip| round_trip.end.is_some());
        let worst = first_lost.or(first_ended).unwrap_or(0);

        let mut round_trip = all.swap_remove(worst);
        if !is_certain
            && let Some(end) = &mut round_trip.end
            && end.is_dropped
        {
            end.reason = end.reason.clone().mark_suspected();
        }

        round_trip
    }
}

/// Selects the endpoints to simulate. One endpoint of each node comes first, so that the limit skips few
/// nodes.
fn select_endpoints(endpoints: &[Endpoint]) -> Vec<&Endpoint> {
    let mut nodes = BTreeSet::new();
    let mut selected = Vec::new();
    let mut others = Vec::new();
    for endpoint in endpoints {
        let is_first_of_node = nodes.insert(&endpoint.node);
        if is_first_of_node {
            selected.push(endpoint);
        } else {
            others.push(endpoint);
        }
    }

    selected.append(&mut others);
    selected.truncate(ENDPOINTS_MAX);
    selected
}

/// Builds the query for a connection that a node's agent opens, as the ingress or as a relay.
pub(super) fn relayed_query(
    cluster: &Cluster,
    from: &str,
    endpoint: &Endpoint,
    protocol: Protocol,
) -> PathQuery {
    let to = endpoint.at;
    let is_remote_pod = cluster.is_in_pod_network(to.ip()) && endpoint.node.as_deref() != Some(from);
    let networks = cluster.node(from).map(node::pod_cidrs).unwrap_or_default();
    let source = networks
        .into_iter()
        .filter_map(|network| network.relay())
        .find(|address| is_remote_pod && address.is_ipv6() == to.is_ipv6());

    PathQuery {
        location: Location::Node(from.to_string()),
        start: HopStart::Host,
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
