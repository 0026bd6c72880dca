//! Compares the expected path of a connection with the observations. This module is pure.

mod announcement;
mod client;
mod faults;
mod journeys;
mod pods;
pub(crate) mod ports;
mod routes;
#[cfg(test)]
mod tests;
mod wireguard;

use std::net::SocketAddr;

use serde_json::json;
use svcnet_proxy::Frontend;

use crate::check::{Check, Evidence, Stage};
use crate::cluster::Cluster;
use crate::explain::{BrokenEndpoint, Endpoint, Explanation, Outcome};
use crate::journey::Journeys;
use crate::observations::{
    AgentState, DnsAnswer, FrontendState, Hop, Observations, Path, ProbeResult, Route,
};
use crate::reason::{Reason, count, list, reason};
use crate::report::Report;
use crate::trace::{ConnectionPath, Origin, Plan, PlanFacts, Trace, TraceResult};
use client::reply_lost;
#[cfg(feature = "ingress")]
pub(crate) use journeys::journey_checks;

/// Confirms a trace. Without observations, the result is based on the API only.
pub fn confirm(cluster: &Cluster, trace: Trace, seen: Option<&Observations>) -> Explanation {
    assess(cluster, Plan::of(trace), seen, None).explanation()
}

/// Like [`confirm`], with the evidence of simulated packets. The simulation takes precedence over the API and
/// the agents' probes.
pub(crate) fn assess(
    cluster: &Cluster,
    plan: Plan,
    seen: Option<&Observations>,
    journeys: Option<&Journeys>,
) -> Report {
    let Plan { trace, checks, facts } = plan;
    let origin = trace.origin.as_ref();
    let mut confirmer = Confirmer {
        cluster,
        node: seen.map_or("", |seen| &seen.node),
        checks,
        facts: &facts,
        journeys,
    };

    let mut is_proven = false;
    let outcome = match (&trace.end, seen) {
        (TraceResult::Stop(reason), _) => Outcome::NotReached(confirmer.stopped(reason.clone())),
        (TraceResult::Leads(to), seen) => {
            let outcome = confirmer.leads(to);
            if let Some(ProbeResult::Impossible(why)) = seen.and_then(|seen| seen.probe.as_ref()) {
                confirmer.checks.push(Check::not_tried(why));
            }
            outcome
        }
        (TraceResult::Path(connection), None) => {
            let why = "this host's kernel was not checked";
            confirmer.checks.push(Check::unseen(Stage::Kernel, why));
            reaches(connection, Vec::new())
        }
        (TraceResult::Path(connection), Some(seen)) => {
            let outcome = match confirmer.dns(trace.dns.as_ref(), origin, seen) {
                Err(reason) => Outcome::NotReached(reason),
                Ok(()) => confirmer.announced_connection(connection, origin, seen),
            };
            confirmer.cached_connections();
            // A probe connects to an address, so it says nothing about the name.
            let is_resolved = trace.dns.is_none() || seen.dns.is_some();
            let is_connected = matches!(seen.probe, Some(ProbeResult::Connected { .. }));
            is_proven = is_connected && is_resolved && connection.endpoints.len() == 1;
            outcome
        }
    };
    Report {
        from: trace.from,
        to: trace.to,
        checks: confirmer.checks,
        outcome,
        is_proven,
        sentences: None,
    }
}

fn reaches(connection: &ConnectionPath, mut broken: Vec<BrokenEndpoint>) -> Outcome {
    let lost = |endpoint: &Endpoint| broken.iter().any(|b| b.endpoint == *endpoint);
    let endpoints: Vec<Endpoint> = connection
        .endpoints
        .iter()
        .filter(|endpoint| !lost(endpoint))
        .cloned()
        .collect();
    broken.extend(connection.dead.iter().map(|(endpoint, reason)| BrokenEndpoint {
        endpoint: endpoint.clone(),
        reason: reason.clone(),
    }));
    match broken.iter().min_by_key(|broken| broken.reason.is_suspected()) {
        Some(first) if endpoints.is_empty() => Outcome::NotReached(first.reason.clone()),
        _ => Outcome::Reaches {
            endpoints,
            broken,
            stale: Vec::new(),
        },
    }
}

struct Confirmer<'a> {
    cluster: &'a Cluster,
    /// The node whose kernel was observed.
    node: &'a str,
    checks: Vec<Check>,
    facts: &'a PlanFacts,
    journeys: Option<&'a Journeys>,
}

impl Confirmer<'_> {
    /// Adds the DNS server's response to the name step.
    fn dns(
        &mut self,
        expected: Option<&crate::trace::DnsExpected>,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Result<(), Reason> {
        // Clients outside the cluster do not use its DNS.
        let (Some(expected), Some(node)) = (expected, origin.and_then(Origin::node)) else {
            return Ok(());
        };
        // A fault in the client's pod explains any failure of its DNS query.
        if Self::client_fault(origin, seen).is_some() && matches!(seen.dns, Some(DnsAnswer::Silent { .. })) {
            return Ok(());
        }
        let Some(answer) = &seen.dns else {
            if self.journeys.is_some() {
                let why = seen
                    .unasked
                    .get(node)
                    .map_or("no agent with the dns role responds there", String::as_str);
                let at = self.checks.iter().rposition(|check| check.stage == Stage::Name);
                let check = Check::unseen(
                    Stage::Name,
                    format!("the DNS server of {node} was not queried: {why}"),
                );
                self.checks.insert(at.map_or(0, |at| at + 1), check);
            }
            return Ok(());
        };
        let reason = match answer {
            DnsAnswer::Answered(addresses) if *addresses == expected.addresses => None,
            DnsAnswer::Answered(addresses) => {
                let (name, wanted) = (&expected.name, &expected.addresses);
                let reason = reason!(
                    "DnsDiffers",
                    {name, wanted, answered: addresses},
                    "the DNS server of {node} resolves {name} to {}, but the API has {}",
                    list(addresses),
                    list(wanted)
                );
                Some(reason.hint("the DNS role lags behind: see svcnet status and the agent's log"))
            }
            DnsAnswer::Silent { server, why } => {
                let reason = reason!(
                    "DnsSilent",
                    {server, why},
                    "the DNS server {server} of {node} is not responding: {why}"
                );
                let hint = format!("svcnet status --node {node} shows whether the dns role is ready");
                Some(self.unanswered_query(reason.hint(hint)))
            }
        };
        let at = self.checks.iter().rposition(|step| step.stage == Stage::Name);
        let at = at.unwrap_or_default();
        match (reason, self.checks.get_mut(at)) {
            (None, Some(step)) => {
                step.text += &format!("; confirmed by the DNS server of {node}");
                step.evidence = Evidence::Observed;
                Ok(())
            }
            (Some(reason), _) => {
                self.checks.truncate(at + 1);
                self.checks.push(Check::no(Stage::Name, &reason));
                Err(reason)
            }
            (None, None) => Ok(()),
        }
    }

    fn connection(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Outcome {
        if let Some(reason) = Self::client_fault(origin, seen) {
            self.checks.push(Check::no(Stage::Source, &reason));
            return Outcome::NotReached(reason);
        }
        if let Some(why) = seen.unasked.get(self.node) {
            return self.without_kernel(connection, origin, seen, why);
        }
        if connection.node.as_ref().is_some_and(|node| *node != seen.node) {
            let why = format!("only that of {} was read", seen.node);
            return self.without_kernel(connection, origin, seen, &why);
        }
        if connection.node.is_none() && self.facts.announced.is_none() {
            self.checks.push(Check::unseen(
                Stage::Frontend,
                format!(
                    "no node reports that it announces {}; the next steps assume {}",
                    connection.to.ip(),
                    seen.node
                ),
            ));
        }
        if let Err(reason) = self.frontend(connection, seen) {
            self.checks.push(Check::no(Stage::Kernel, &reason));
            return Outcome::NotReached(reason);
        }
        if let Some(reason) = reply_lost(connection, origin, seen).filter(|_| !self.has_walked(connection)) {
            self.checks.push(Check::no(Stage::Route, &reason));
            return Outcome::NotReached(reason);
        }
        let bound = match self.affinity(connection, origin, seen) {
            Ok(bound) => bound,
            Err(reason) => {
                self.checks.push(Check::no(Stage::Affinity, &reason));
                return Outcome::NotReached(reason);
            }
        };
        let outcome = match bound {
            Some(index) => {
                let outcome = self.endpoints(&connection.only(index), origin, &seen.only(index));
                client::blame_affinity(outcome, connection, index, origin, seen)
            }
            None => self.endpoints(connection, origin, seen),
        };
        self.with_stale_connections(outcome, connection, seen)
    }

    /// The outcome if the kernel of the forwarding node is unknown.
    fn without_kernel(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
        why: &str,
    ) -> Outcome {
        let node = connection.node.as_deref().unwrap_or(self.node);
        if let Some(why) = self.cluster.node_down(node).filter(|_| self.journeys.is_none()) {
            let reason = reason!("NodeDown", {node, why}, "the node {node} is down: {why}");
            let reason = reason.hint(format!(
                "check the svcnet agent and the network connection of {node}"
            ));
            self.checks.push(Check::no(Stage::Kernel, &reason));
            return Outcome::NotReached(reason);
        }
        let text = format!("the kernel of {node} was not checked: {why}");
        let mut doubt = Reason::not_checked(text);
        let silent = self
            .journeys
            .and_then(|all| all.to.values().find_map(|journey| journey.silent_agent()));
        if let Some(silent) = silent {
            (doubt.kind, doubt.hint) = (silent.kind, silent.hint.clone());
        }
        self.checks.push(Check::doubt(Stage::Kernel, doubt));

        let mut broken = self.endpoint_faults(connection, seen);
        self.round_trips(connection, seen, &mut broken);
        self.closed_ports(connection, seen, &mut broken);
        if broken.len() == connection.endpoints.len() && self.journeys.is_some() {
            return reaches(connection, broken);
        }
        self.describe_source(connection, origin, None);
        match self.probe(connection, seen, &broken) {
            Some(reason) if broken.len() < connection.endpoints.len() => Outcome::NotReached(reason),
            _ => reaches(connection, broken),
        }
    }

    /// The outcome of a new connection that the kernel translates to one of the endpoints.
    fn endpoints(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Outcome {
        let mut broken = self.endpoint_faults(connection, seen);
        self.routes(connection, seen, &mut broken);
        self.round_trips(connection, seen, &mut broken);
        if self.journeys.is_none() {
            self.unqueried_nodes(seen);
        }
        // The result of a real connection takes precedence over the agent's last probe.
        if seen.obstacle.is_none() {
            let is_connected = matches!(seen.probe, Some(ProbeResult::Connected { .. }));
            let is_settled =
                is_connected || self.has_walked(connection) || !broken.is_empty() && self.journeys.is_some();
            if !is_settled && let Some(reason) = self.service_fault(connection, origin, seen) {
                self.checks.push(Check::no(Stage::Pings, &reason));
                return Outcome::NotReached(reason);
            }
            self.silent_nodes(connection, seen, &mut broken);
        }
        self.closed_ports(connection, seen, &mut broken);
        if broken.len() == connection.endpoints.len() {
            return reaches(connection, broken);
        }
        self.describe_source(connection, origin, Some(seen));
        self.connections(seen);
        let failed = self.probe(connection, seen, &broken);
        // A cause found by the agent's probes is more specific than a timeout.
        let is_silent = matches!(seen.probe, Some(ProbeResult::Failed(_)));
        let cause = broken.first().filter(|_| is_silent && seen.obstacle.is_none());
        match failed {
            Some(reason) => {
                Outcome::NotReached(cause.map_or(reason, |broken| broken.reason.clone().certain()))
            }
            None => reaches(connection, broken),
        }
    }

    fn frontend(&mut self, connection: &ConnectionPath, seen: &Observations) -> Result<(), Reason> {
        if let (AgentState::Runs { not_ready, .. }, false) = (&seen.agent, self.has_walked(connection)) {
            for (role, why) in not_ready {
                let text = format!("the {role} role of {} is not ready: {why}", seen.node);
                self.checks.push(Check::unseen(Stage::Kernel, text));
            }
        }
        let Some(frontend) = &connection.frontend else {
            return Ok(());
        };
        match &seen.frontend {
            None => Ok(()),
            Some(FrontendState::Held(how)) => {
                let endpoints = frontend.endpoints().count();
                let mut text = format!(
                    "{} has the frontend and {}",
                    seen.node,
                    count(endpoints, "endpoint")
                );
                if let Some(how) = how {
                    text += &format!(": {how}");
                }
                if let Some(why) = seen.agent.silence() {
                    text +=
                        &format!("; svcnet is not running there ({why}), so later changes have no effect");
                }
                self.checks.push(Check::ok(Stage::Kernel, text));
                Ok(())
            }
            Some(FrontendState::Impossible(mode, why)) => {
                let (node, frontend) = (&seen.node, frontend.key.to_string());
                Err(reason!(
                    "NotInThisMode",
                    {node, frontend, mode: mode.name(), why},
                    "the proxy on {node} runs in mode {mode}, which does not serve {frontend}: {why}"
                )
                .hint("use nftables mode (--proxy-mode)"))
            }
            Some(FrontendState::Unknown(why)) => {
                self.checks
                    .push(Check::unseen(Stage::Kernel, format!("not checked: {why}")));
                Ok(())
            }
            Some(FrontendState::Outdated(endpoints)) => {
                // The proxy's former endpoints may still work.
                Err(outdated(&seen.node, frontend, endpoints.as_deref()).suspected())
            }
            Some(FrontendState::Missing(what)) => {
                let text = format!("the kernel of {} lacks {what}", seen.node);
                Err(not_programmed(
                    "TableMissing",
                    text,
                    json!({"node": seen.node, "what": what}),
                    seen,
                ))
            }
            Some(FrontendState::Differs(operations)) => {
                let (node, frontend) = (&seen.node, frontend.key.to_string());
                let to_do = count(operations.len(), "operation");
                let text =
                    format!("the kernel rules for {frontend} on {node} are out of date ({to_do} missing)");
                let details = json!({"node": node, "frontend": frontend, "operations": operations});
                Err(not_programmed("FrontendMissing", text, details, seen).suspected())
            }
        }
    }

    /// Evaluates the probe. `broken` holds the endpoints that are known to be unreachable.
    fn probe(
        &mut self,
        connection: &ConnectionPath,
        seen: &Observations,
        broken: &[BrokenEndpoint],
    ) -> Option<Reason> {
        let why = match seen.probe.as_ref()? {
            ProbeResult::Connected { took_us, endpoint } => {
                let named = endpoint.map(|at| {
                    let known = connection.endpoints.iter().find(|endpoint| endpoint.at == at);
                    known.map_or_else(|| at.to_string(), ToString::to_string)
                });
                let to = named.map_or_else(String::new, |named| format!(" to {named}"));
                #[expect(clippy::cast_precision_loss, reason = "no probe takes 2^52 microseconds")]
                let took_ms = *took_us as f64 / 1000.0;
                let text = format!("connected{to} in {took_ms:.1} ms");
                self.checks.push(Check::ok(Stage::Probe, text));
                return None;
            }
            ProbeResult::Impossible(why) => {
                self.checks.push(Check::not_tried(why));
                return None;
            }
            ProbeResult::Refused => "connection refused",
            ProbeResult::Failed(why) => why,
        };
        let to = connection.to;
        let reason = match &seen.obstacle {
            Some(obstacle) => {
                let node = seen.obstacle_node.as_deref().unwrap_or(self.node);
                reason!("Dropped", {node, to, obstacle}, "on {node}, packets for {to} are {obstacle}")
            }
            None => {
                let but = if broken.is_empty() {
                    "all checks passed, but "
                } else {
                    ""
                };
                reason!("ProbeFailed", {to, why}, "{but}a connection to {to} failed: {why}").hint(
                    "check that the process in the pod listens on that port, and that no other table \
                        drops the packets: nft list ruleset",
                )
            }
        };
        let check = Check::no(Stage::Probe, &reason);
        let text = why.to_string();
        self.checks.push(Check { text, ..check });
        Some(reason)
    }
}

/// Reports a proxy that lags behind the API. `endpoints` is `None` if the proxy lacks the frontend.
fn outdated(node: &str, frontend: &Frontend, endpoints: Option<&[SocketAddr]>) -> Reason {
    let frontend = frontend.key.to_string();
    let state = match endpoints {
        Some(endpoints) => format!("its endpoints for {frontend} are {}", list(endpoints)),
        None => format!("it does not know {frontend}"),
    };
    reason!("ProxyOutdated", {node, frontend, endpoints}, "the proxy of {node} lags behind the API: {state}")
        .hint(format!(
            "try again; if this persists, svcnet status --node {node} and the agent's log show why its \
             watches fail"
        ))
}

/// Reports something that the agent should have programmed.
fn not_programmed(
    kind: &'static str,
    text: String,
    mut details: serde_json::Value,
    seen: &Observations,
) -> Reason {
    let agent = seen.agent.silence();
    details["agent"] = json!(agent);
    match agent {
        Some(why) => Reason::new(
            kind,
            format!("{text}, and svcnet is not running there ({why})"),
            details,
        )
        .hint(format!("start svcnet agent on {}", seen.node)),
        None => Reason::new(kind, text, details).hint(
            "the agent repairs this within a second; if it does not, see its log. svcnet proxy diff shows \
                all differences",
        ),
    }
}

fn hop_of(path: &Path) -> Option<&Hop> {
    match &path.route {
        Route::Along(hop) => Some(hop),
        _ => None,
    }
}
