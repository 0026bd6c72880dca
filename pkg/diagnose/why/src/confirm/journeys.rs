//! Evaluates the round trips of simulated packets, and weighs them against what the API suggests.

use std::net::IpAddr;

use svcnet_sort::CompactSort as _;

use super::Confirmer;
use super::faults::port_closed;
use crate::check::{Check, Evidence, Stage};
use crate::explain::{BrokenEndpoint, Endpoint, Outcome};
use crate::journey::{Journey, Trip};
use crate::observations::{FrontendState, Observations, ProbeResult};
use crate::reason::{Reason, count};
use crate::trace::{ConnectionPath, denial};

/// The maximum number of working round trips to list individually.
const LISTED_MAX: usize = 3;
/// Causes that come from another program's host configuration, and can never be inferred from the API.
const FOREIGN_CAUSES: [&str; 5] = [
    "Dropped",
    "RouteRefuses",
    "RouteAstray",
    "ForwardingDisabled",
    "ReversePathFilter",
];

impl<'a> Confirmer<'a> {
    pub(super) fn journey(&self, endpoint: &Endpoint) -> Option<&'a Journey> {
        self.journeys?.to.get(&endpoint.at)
    }

    pub(super) fn suspicion(&self, endpoint: &Endpoint) -> Option<&'a Reason> {
        let mut all = self.facts.suspicions.iter();
        all.find(|(at, _)| *at == endpoint.at).map(|(_, reason)| reason)
    }

    /// Whether the packets to all endpoints were simulated to completion.
    pub(super) fn has_walked(&self, connection: &ConnectionPath) -> bool {
        let is_conclusive = |journey: &Journey| journey.end.as_ref().is_none_or(|end| end.is_lost);
        let mut endpoints = connection.endpoints.iter();
        endpoints.all(|endpoint| self.journey(endpoint).is_some_and(is_conclusive))
    }

    /// Adds the request and the reply for each endpoint, and the endpoints for which they are dropped.
    pub(super) fn round_trips(
        &mut self,
        connection: &ConnectionPath,
        seen: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        if self.journeys.is_none() {
            return;
        }
        let (mut working, mut skipped) = (0, 0);
        for endpoint in &connection.endpoints {
            if broken.iter().any(|broken| broken.endpoint == *endpoint) {
                continue;
            }
            let journey = self.journey(endpoint);
            let is_connected = matches!(seen.probe, Some(ProbeResult::Connected { endpoint: at, .. }) if at.is_none_or(|at| at == endpoint.at));
            let fault = self.fault(endpoint, connection, seen);
            if is_connected && fault.is_some() {
                continue;
            }

            let mut checks = journey.map_or_else(Vec::new, |journey| {
                journey_checks(journey, &endpoint.to_string(), [Stage::Request, Stage::Reply])
            });
            match fault {
                Some(reason) => {
                    let lost = checks.pop_if(|_| journey.is_some_and(|journey| journey.loss().is_some()));
                    let stage = match reason.kind {
                        "DeniedByNetworkPolicy" => Stage::Policy,
                        "PortClosed" | "PodNotReady" | "NodeDown" | "NodeCutOff" => Stage::Endpoint,
                        _ => lost.as_ref().map_or(Stage::Endpoint, |check| check.stage),
                    };
                    checks.push(Check::no(stage, &reason).inferred_if(lost.is_none()));
                    let endpoint = endpoint.clone();
                    broken.push(BrokenEndpoint { endpoint, reason });
                }
                None if journey.is_none() => skipped += 1,
                None if checks.iter().all(|check| check.doubt.is_none()) => {
                    working += 1;
                    checks.retain(|_| working <= LISTED_MAX);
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
            self.checks.push(Check::unseen(Stage::Request, text));
        }
    }

    /// Why connections to an endpoint fail, or probably do.
    fn fault(&self, endpoint: &Endpoint, connection: &ConnectionPath, seen: &Observations) -> Option<Reason> {
        let (journey, suspicion) = (self.journey(endpoint), self.suspicion(endpoint));
        let is_policy = |reason: &Reason| reason.kind == "DeniedByNetworkPolicy";
        // Relays evaluate policies in the agent, so the simulation cannot see them.
        let mut suspicions = self.facts.suspicions.iter();
        let denied = suspicions.find(|(at, reason)| *at == endpoint.at && is_policy(reason));
        let denied = denied.map(|(_, reason)| reason.clone());
        let is_relayed =
            connection.frontend.is_some() && self.cluster.proxy.mode != svcnet_proxy::Mode::Nftables;

        let Some(loss) = journey.and_then(|journey| self.loss(journey)) else {
            return match journey {
                Some(journey) if journey.silent_agent().is_some() => {
                    denied.or(suspicion.cloned()).map(Reason::suspected)
                }
                Some(Journey { end: None, .. }) => denied.filter(|_| is_relayed),
                _ => denied.or_else(|| suspicion.cloned().map(Reason::suspected)),
            };
        };

        let closed = seen.closed_ports.iter().find(|(at, _)| *at == endpoint.at);
        let mut reason = match (loss.kind, suspicion, closed) {
            // The API has a more specific cause for these.
            ("NeighbourFailed" | "OverlayBroken", Some(known), _) if !is_policy(known) => known.clone(),
            ("PortClosed", Some(known), _) if matches!(known.kind, "PodNotReady" | "NoSuchNodePort") => {
                known.clone()
            }
            ("PortClosed", _, Some((_, open))) => port_closed(endpoint, connection, open),
            ("RouteMissing", Some(known), _) if !is_policy(known) => Reason {
                text: format!("{loss}; {known}"),
                ..loss
            },
            _ => loss,
        };
        self.add_probe_cause(&mut reason, seen);
        // The kernel's endpoints may differ from the API's.
        let is_outdated = matches!(seen.frontend, Some(FrontendState::Unknown(_)));
        Some(if is_outdated { reason.suspected() } else { reason })
    }

    /// Why the packet is dropped, with the names of the responsible NetworkPolicies.
    fn loss(&self, journey: &Journey) -> Option<Reason> {
        let (loss, packet) = (journey.loss()?, journey.end.as_ref()?.packet);
        let packet = packet.filter(|packet| loss.kind == "DeniedByNetworkPolicy" && !packet.is_reply);
        let named =
            packet.and_then(|packet| denial(self.cluster, packet.from.ip(), packet.to, packet.protocol));
        Some(named.unwrap_or_else(|| loss.clone()))
    }

    /// The agent's probes recognize leftovers of other software, and have a remedy for them.
    fn add_probe_cause(&self, reason: &mut Reason, seen: &Observations) {
        let mut causes = seen.faults.iter().filter_map(|fault| fault.cause.as_ref());
        let is_here = reason.details["node"] == self.node;
        let is_symptom = matches!(reason.kind, "LinkDown" | "NeighbourFailed" | "RouteMissing");
        if let Some(cause) = causes.next().filter(|_| is_here && is_symptom) {
            reason.text += &format!("; its agent reports: {cause}");
        }
    }

    /// Refines the reason for an unanswered DNS query with the result of a simulated query.
    pub(super) fn unanswered_query(&self, silence: Reason) -> Reason {
        let Some(journey) = self.journeys.and_then(|all| all.dns.as_ref()) else {
            return silence;
        };
        match self.loss(journey) {
            Some(loss) if loss.kind != "PortClosed" => loss.about("DNS queries fail:").certain(),
            Some(_) => silence,
            // A busy server may still answer a client that waits longer.
            None => silence.suspected(),
        }
    }

    /// Confirms a failure that follows from the API's objects. A node whose agent has stopped still has its
    /// former rules.
    pub(super) fn stopped(&mut self, reason: Reason) -> Reason {
        if let Some(failure) = self.unannounced().filter(|_| reason.kind == "OnlyElsewhere") {
            self.checks.pop();
            self.checks.push(Check::no(Stage::Announce, &failure));
            return failure;
        }
        let Some(journey) = self.journeys.and_then(|all| all.attempt.as_ref()) else {
            return reason;
        };

        match (self.loss(journey), journey.silent_agent()) {
            (Some(loss), _) if FOREIGN_CAUSES.contains(&loss.kind) => {
                self.checks.push(Check::no(Stage::Request, &loss));
                Reason {
                    text: format!("{reason}; besides, {loss}"),
                    ..reason
                }
            }
            (Some(loss), _) => {
                if let Some(check) = self.checks.last_mut().filter(|_| loss.kind == "DroppedBySvcnet") {
                    check.evidence = Evidence::Observed;
                }
                reason
            }
            (None, Some(silent)) => {
                self.checks.push(Check::doubt(Stage::Kernel, silent.clone()));
                reason.suspected()
            }
            (None, None) if journey.end.is_none() => {
                let text = format!(
                    "the kernels still deliver such packets: {}",
                    journey.request.hops.join(" > ")
                );
                self.checks.push(Check::unseen(Stage::Kernel, text));
                reason.suspected()
            }
            (None, None) => reason,
        }
    }

    /// The outcome for a destination that is neither a Service's endpoint nor a pod.
    pub(super) fn leads(&mut self, to: &str) -> Outcome {
        let Some(journeys) = self.journeys else {
            return Outcome::Leads(to.to_string());
        };
        let Some(journey) = &journeys.attempt else {
            self.checks.push(Check::unseen(
                Stage::Request,
                format!("the path to {to} is not simulated"),
            ));
            return Outcome::Leads(to.to_string());
        };

        let server = self.facts.attempt.as_ref().map(|attempt| attempt.to.to_string());
        let stages = [Stage::Request, Stage::Reply];
        self.checks
            .extend(journey_checks(journey, &server.unwrap_or_default(), stages));
        match (self.loss(journey), self.checks.last_mut()) {
            (Some(loss), Some(last)) => {
                last.text.clone_from(&loss.text);
                Outcome::NotReached(loss)
            }
            _ => Outcome::Leads(to.to_string()),
        }
    }

    /// The source addresses that the endpoints see, if the packets have arrived.
    pub(super) fn simulated_source(&self, connection: &ConnectionPath) -> Option<String> {
        let journeys = connection
            .endpoints
            .iter()
            .filter_map(|endpoint| self.journey(endpoint));
        let sources: Vec<(IpAddr, IpAddr)> = journeys.filter_map(|journey| journey.sources).collect();
        let mut addresses: Vec<IpAddr> = sources.iter().map(|(_, seen)| *seen).collect();
        addresses.compact_sort();
        addresses.dedup();

        let listed: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let whose = match &connection.endpoints[..] {
            [only] => only.to_string(),
            _ => "the endpoint".to_string(),
        };
        let is_kept = sources.iter().all(|(sent, seen)| sent == seen);
        let how = if is_kept {
            "the client's own address"
        } else {
            "after source NAT"
        };
        (!sources.is_empty()).then(|| format!("{whose} sees {}, {how}", listed.join(" or ")))
    }
}

/// The steps of a round trip. If it is interrupted, the last step gives the reason.
pub(crate) fn journey_checks(journey: &Journey, server: &str, [there, back]: [Stage; 2]) -> Vec<Check> {
    let mut checks = Vec::new();
    let directions: [(&Trip, Stage, &str, bool); 2] = [
        (&journey.request, there, "to", false),
        (&journey.reply, back, "from", true),
    ];
    for (trip, stage, word, is_reply) in directions {
        let doubts = trip.doubts.iter().map(|doubt| Check::doubt(stage, doubt.clone()));
        if let Some(end) = journey.end.as_ref().filter(|end| end.is_in_reply == is_reply) {
            if end.is_lost {
                checks.push(Check::no(stage, &end.reason));
            } else {
                checks.extend(doubts);
                checks.push(Check::doubt(stage, end.reason.clone()));
            }
            break;
        }

        // A step with an unresolved doubt does not count as passed.
        if trip.doubts.is_empty() {
            let text = format!("{word} {server}: {}", trip.hops.join(" > "));
            checks.push(Check::ok(stage, text).inferred_if(trip.is_inferred));
        }
        checks.extend(doubts);
    }
    checks
}
