//! Evaluates the round trips of simulated packets, and compares them with the faults inferred from the API.

use std::net::IpAddr;

use super::faults::port_closed;
use super::{Evaluator, is_broken};
use crate::check::{Check, Evidence, Stage};
use crate::evidence::{RoundTrip, SourceAddress};
use crate::explain::{BrokenEndpoint, Endpoint, Mark, Outcome};
use crate::observations::{FrontendState, Observations};
use crate::reason::{Reason, ReasonKind, count};
use crate::trace::{ConnectionPath, denial};

/// The maximum number of working round trips to list individually.
const LISTED_MAX: usize = 3;
/// Causes that come from another program's host configuration, and can never be inferred from the API.
const FOREIGN_CAUSES: &[ReasonKind] = &[
    ReasonKind::Dropped,
    ReasonKind::RouteRefuses,
    ReasonKind::RouteAstray,
    ReasonKind::ForwardingDisabled,
    ReasonKind::ReversePathFilter,
    ReasonKind::NeighbourWrong,
];
/// Causes that are reported at the endpoint's step, wherever the packet is dropped.
const ENDPOINT_CAUSES: &[ReasonKind] = &[
    ReasonKind::PortClosed,
    ReasonKind::PodNotReady,
    ReasonKind::NodeDown,
    ReasonKind::NodeCutOff,
];
/// Drops that leftovers of other software can cause.
const LEFTOVER_SYMPTOMS: &[ReasonKind] = &[
    ReasonKind::LinkDown,
    ReasonKind::NeighbourFailed,
    ReasonKind::RouteMissing,
];

impl<'a> Evaluator<'a> {
    pub(super) fn round_trip(&self, endpoint: &Endpoint) -> Option<&'a RoundTrip> {
        self.evidence?.to.get(&endpoint.at)
    }

    pub(super) fn suspected_fault(&self, endpoint: &Endpoint) -> Option<&'a Reason> {
        self.facts
            .suspected_faults
            .iter()
            .find(|(at, _)| *at == endpoint.at)
            .map(|(_, reason)| reason)
    }

    /// Whether the packets to all endpoints were simulated to completion.
    pub(super) fn is_simulated(&self, connection: &ConnectionPath) -> bool {
        connection
            .endpoints
            .iter()
            .all(|endpoint| self.round_trip(endpoint).is_some_and(RoundTrip::is_conclusive))
    }

    /// Adds the request and the reply for each endpoint, and the endpoints for which they are dropped.
    pub(super) fn check_round_trips(
        &mut self,
        connection: &ConnectionPath,
        observed: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        if self.evidence.is_none() {
            return;
        }

        let mut working = 0;
        let mut skipped = 0;
        for endpoint in &connection.endpoints {
            if is_broken(broken, endpoint) {
                continue;
            }

            let round_trip = self.round_trip(endpoint);
            let fault = self.fault(endpoint, connection, observed);
            if fault.is_some() && observed.has_reached(endpoint.at) {
                continue;
            }

            let mut checks = round_trip.map_or_else(Vec::new, |round_trip| {
                round_trip_checks(round_trip, &endpoint.to_string(), Stage::Request, Stage::Reply)
            });

            match fault {
                Some(reason) => {
                    // The fault replaces the step that reports the drop.
                    let is_dropped = round_trip.is_some_and(|round_trip| round_trip.loss().is_some());
                    let drop_step = if is_dropped { checks.pop() } else { None };
                    let stage = match &drop_step {
                        _ if is_denial(&reason) => Stage::Policy,
                        Some(check) if !reason.is_any(ENDPOINT_CAUSES) => check.stage,
                        _ => Stage::Endpoint,
                    };
                    // The inferred step may have assumed another source address.
                    if stage == Stage::Policy && is_dropped {
                        self.checks
                            .retain(|check| check.stage != Stage::Policy || check.mark != Mark::Ok);
                    }
                    checks.push(Check::failed(stage, &reason).inferred_if(drop_step.is_none()));

                    let endpoint = endpoint.clone();
                    broken.push(BrokenEndpoint { endpoint, reason });
                }
                None if round_trip.is_none() => skipped += 1,
                None if checks.iter().all(|check| check.doubt.is_none()) => {
                    working += 1;
                    if working > LISTED_MAX {
                        checks.clear();
                    }
                }
                None => {}
            }

            checks.retain(|check| !self.checks.contains(check));
            self.checks.append(&mut checks);
        }

        if working > LISTED_MAX {
            let text = format!("and to and from {}", count(working - LISTED_MAX, "more endpoint"));
            self.checks.push(Check::ok(Stage::Reply, text));
        }
        if skipped > 0 {
            let text = format!("no packet was simulated to {}", count(skipped, "endpoint"));
            self.checks.push(Check::not_checked(Stage::Request, text));
        }
    }

    /// Why connections to an endpoint fail, or probably do.
    fn fault(
        &self,
        endpoint: &Endpoint,
        connection: &ConnectionPath,
        observed: &Observations,
    ) -> Option<Reason> {
        let round_trip = self.round_trip(endpoint);
        let suspected = self.suspected_fault(endpoint);
        // Relays evaluate policies in the agent, so the simulation cannot see them.
        let denied = self
            .facts
            .suspected_faults
            .iter()
            .find(|(at, reason)| *at == endpoint.at && is_denial(reason))
            .map(|(_, reason)| reason.clone());
        let is_relayed =
            connection.frontend.is_some() && self.cluster.proxy.mode != svcnet_proxy::Mode::Nftables;

        let Some(loss) = round_trip.and_then(|round_trip| self.loss(round_trip)) else {
            return match round_trip {
                Some(round_trip) if round_trip.unreachable_agent().is_some() => {
                    denied.or(suspected.cloned()).map(Reason::mark_suspected)
                }
                Some(RoundTrip { end: None, .. }) if is_relayed => denied,
                Some(RoundTrip { end: None, .. }) => None,
                _ => denied.or_else(|| suspected.cloned().map(Reason::mark_suspected)),
            };
        };

        let closed = observed.closed_ports.iter().find(|(at, _)| *at == endpoint.at);
        let mut reason = match (loss.kind(), suspected, closed) {
            // The API may have a more specific cause for these drops.
            (Some(ReasonKind::NeighbourFailed | ReasonKind::OverlayBroken), Some(known), _)
                if !is_denial(known) =>
            {
                known.clone()
            }
            (Some(ReasonKind::PortClosed), Some(known), _)
                if known.is_any(&[ReasonKind::PodNotReady, ReasonKind::NoSuchNodePort]) =>
            {
                known.clone()
            }
            (Some(ReasonKind::PortClosed), _, Some((_, open))) => port_closed(endpoint, connection, open),
            (Some(ReasonKind::RouteMissing), Some(known), _) if !is_denial(known) => Reason {
                text: format!("{loss}; {known}"),
                ..loss
            },
            (Some(ReasonKind::NeighbourFailed), None, _)
                if endpoint.node.is_none()
                    && loss.details["address"] == endpoint.at.ip().to_string().as_str() =>
            {
                loss.hint(
                    "start that host, or correct its address in the Service's EndpointSlice or Endpoints",
                )
            }
            _ => loss,
        };

        self.add_probe_cause(&mut reason, observed);

        // The kernel's endpoints may differ from the API's.
        let may_be_outdated = matches!(observed.frontend, Some(FrontendState::Unknown(_)));
        Some(reason.mark_suspected_if(may_be_outdated))
    }

    /// Why the packet is dropped, with the names of the responsible NetworkPolicies.
    fn loss(&self, round_trip: &RoundTrip) -> Option<Reason> {
        let loss = round_trip.loss()?;
        if is_denial(loss)
            && let Some(packet) = round_trip.end.as_ref()?.packet
            && !packet.is_reply
            && let Some(with_policies) = denial(
                self.cluster,
                self.facts,
                packet.from.ip(),
                packet.to,
                packet.protocol,
            )
        {
            return Some(with_policies);
        }
        Some(loss.clone())
    }

    /// Appends the cause that the agent's probes found. They recognize leftovers of other software, and have
    /// a remedy for them.
    fn add_probe_cause(&self, reason: &mut Reason, observed: &Observations) {
        if reason.node() != Some(self.node) || !reason.is_any(LEFTOVER_SYMPTOMS) {
            return;
        }

        if let Some(cause) = observed.faults.iter().find_map(|fault| fault.cause.as_ref()) {
            reason.text += &format!("; its agent reports: {cause}");
        }
    }

    /// Refines the reason for an unanswered DNS query with the result of a simulated query.
    pub(super) fn explain_dns_timeout(&self, timeout: Reason) -> Reason {
        let Some(round_trip) = self.evidence.and_then(|evidence| evidence.dns.as_ref()) else {
            return timeout;
        };
        match self.loss(round_trip) {
            Some(loss) if !loss.is(ReasonKind::PortClosed) => {
                loss.with_subject("DNS queries fail:").mark_confirmed()
            }
            Some(_) => timeout,
            // A busy server may still answer a client that waits longer.
            None => timeout.mark_suspected(),
        }
    }

    /// Confirms a failure that follows from the API's objects. A node whose agent has stopped still has its
    /// former rules.
    pub(super) fn confirm_failure(&mut self, reason: Reason) -> Reason {
        if reason.is(ReasonKind::OnlyElsewhere)
            && let Some(failure) = self.announcement_failure()
        {
            self.checks.pop();
            self.checks.push(Check::failed(Stage::Announce, &failure));
            return failure;
        }

        let Some(round_trip) = self.evidence.and_then(|evidence| evidence.attempt.as_ref()) else {
            return reason;
        };

        match (self.loss(round_trip), round_trip.unreachable_agent()) {
            (Some(loss), _) if loss.is_any(FOREIGN_CAUSES) => {
                self.checks.push(Check::failed(Stage::Request, &loss));
                Reason {
                    text: format!("{reason}; besides, {loss}"),
                    ..reason
                }
            }
            (Some(loss), _) => {
                if loss.is(ReasonKind::DroppedBySvcnet)
                    && let Some(check) = self.checks.last_mut()
                {
                    check.evidence = Evidence::Observed;
                }
                reason
            }
            (None, Some(agent_failure)) => {
                self.checks
                    .push(Check::unchecked(Stage::Kernel, agent_failure.clone()));
                reason.mark_suspected()
            }
            (None, None) if round_trip.end.is_none() => {
                let text = format!(
                    "the kernels still deliver such packets: {}",
                    round_trip.request.hops.join(" > ")
                );
                self.checks.push(Check::not_checked(Stage::Kernel, text));
                reason.mark_suspected()
            }
            // A host outside the cluster may have an address of its ranges.
            (None, None) => {
                let end = round_trip.end.as_ref();
                let leaves = end.is_some_and(|end| end.reason.is(ReasonKind::LeavesCluster));
                let may_arrive = leaves && reason.is(ReasonKind::UnknownAddress);
                reason.mark_suspected_if(may_arrive)
            }
        }
    }

    /// The outcome for a destination that is neither a Service's endpoint nor a pod.
    pub(super) fn external_target(&mut self, to: &str) -> Outcome {
        let Some(evidence) = self.evidence else {
            return Outcome::Leads(to.to_string());
        };

        let Some(round_trip) = &evidence.attempt else {
            self.checks.push(Check::not_checked(
                Stage::Request,
                format!("the path to {to} is not simulated"),
            ));
            return Outcome::Leads(to.to_string());
        };

        let server = self.facts.attempt.as_ref().map(|attempt| attempt.to.to_string());

        self.checks.extend(round_trip_checks(
            round_trip,
            &server.unwrap_or_default(),
            Stage::Request,
            Stage::Reply,
        ));

        match (self.loss(round_trip), self.checks.last_mut()) {
            (Some(loss), Some(last)) => {
                last.text.clone_from(&loss.text);
                let server = self
                    .facts
                    .attempt
                    .as_ref()
                    .map(|attempt| attempt.to.ip().to_string());
                if loss.is(ReasonKind::NeighbourFailed)
                    && loss.details["address"].as_str() != server.as_deref()
                {
                    let hint =
                        "that address is the route's gateway: start that router, or correct it in `ip route`";
                    return Outcome::NotReached(loss.hint(hint));
                }
                Outcome::NotReached(loss)
            }
            _ => Outcome::Leads(to.to_string()),
        }
    }

    /// The source addresses that the endpoints see, if the packets have arrived.
    pub(super) fn simulated_source(&self, connection: &ConnectionPath) -> Option<String> {
        let sources: Vec<SourceAddress> = connection
            .endpoints
            .iter()
            .filter_map(|endpoint| self.round_trip(endpoint)?.source)
            .collect();
        if sources.is_empty() {
            return None;
        }

        let mut addresses: Vec<IpAddr> = sources.iter().map(|source| source.received).collect();
        addresses.sort();
        addresses.dedup();

        let listed: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let server = match &connection.endpoints[..] {
            [only] => only.to_string(),
            _ => "the endpoint".to_string(),
        };
        let is_preserved = sources.iter().all(|source| source.sent == source.received);
        let nat_detail = if is_preserved {
            "the client's own address"
        } else if addresses
            .iter()
            .any(|address| self.cluster.proxy.node_local.contains(address))
        {
            "after source NAT, which on lo selects the address of the cluster DNS"
        } else if connection.arrives
            && connection
                .frontend
                .as_ref()
                .is_some_and(|found| found.outside.is_none())
        {
            "after source NAT; externalTrafficPolicy: Local would preserve the client's address"
        } else {
            "after source NAT"
        };
        Some(format!("{server} sees {}, {nat_detail}", listed.join(" or ")))
    }
}

fn is_denial(reason: &Reason) -> bool {
    reason.is(ReasonKind::DeniedByNetworkPolicy)
}

/// The steps of a round trip. If it is interrupted, the last step gives the reason.
pub(crate) fn round_trip_checks(
    round_trip: &RoundTrip,
    server: &str,
    request_stage: Stage,
    reply_stage: Stage,
) -> Vec<Check> {
    let mut checks = Vec::new();
    for is_reply in [false, true] {
        let path = if is_reply {
            &round_trip.reply
        } else {
            &round_trip.request
        };
        let stage = if is_reply { reply_stage } else { request_stage };
        let unchecked = path
            .unchecked
            .iter()
            .map(|reason| Check::unchecked(stage, reason.clone()));

        if let Some(end) = &round_trip.end
            && end.is_in_reply == is_reply
        {
            if end.is_dropped {
                checks.push(Check::failed(stage, &end.reason));
            } else {
                checks.extend(unchecked);
                checks.push(Check::unchecked(stage, end.reason.clone()));
            }
            break;
        }

        // A step with unchecked parts does not count as passed.
        if path.unchecked.is_empty() {
            let preposition = if is_reply { "from" } else { "to" };
            let text = format!("{preposition} {server}: {}", path.hops.join(" > "));
            checks.push(Check::ok(stage, text).inferred_if(path.is_inferred));
        }
        checks.extend(unchecked);
    }

    checks
}
