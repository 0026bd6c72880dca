//! The status that the svcnet process of a host reports about its roles.

pub(crate) mod findings;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use jiff::Timestamp;
use svcnet_join::LeftoverToken;
use svcnet_model::wellknown::component;
use svcnet_overlay::{Checksums, OverlayStatus};
use svcnet_readiness::Facts as Probes;
use svcnet_runtime::refusals::{self, Refused};
use svcnet_runtime::undecodable::{self, Undecodable};
use svcnet_runtime::{Status, ops, reported};

use self::findings::{fault_text, role_findings, unresponsive_peers};
use crate::catalogue::FindingId;
use crate::count;
use crate::finding::Finding;
use crate::host_health::{HostInspector, Liveness, LocalHost};

#[derive(Debug)]
pub struct HostStatus {
    pub(crate) source: StatusSource,
    /// Why the process is not ready.
    pub(crate) problem: Option<String>,
    pub(crate) roles: Status,
    /// Why the process on this host has not responded.
    error: Option<io::ErrorKind>,
    pub(crate) overlay: Option<OverlayStatus>,
    /// Kinds that the agent may not watch, and why.
    pub(crate) refused_watches: Option<Refused>,
    pub(crate) undecodable: Undecodable,
    pub(crate) probes: Option<Probes>,
    /// Why no more pods can start here.
    pub(crate) pod_cidr_exhaustion: Option<String>,
    pub(crate) leftover_token: Option<String>,
}

/// How the process was queried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StatusSource {
    /// On this host, at its operations port.
    Local(SocketAddr),
    /// On this node, through the API server.
    Node(String),
}

impl HostStatus {
    /// Queries the process at this address.
    pub fn read(address: SocketAddr) -> Self {
        let response = ops::status(address);
        let problem = problem(address, &response);
        Self {
            error: response.as_ref().err().map(io::Error::kind),
            ..Self::new(
                StatusSource::Local(address),
                problem,
                response.unwrap_or_default(),
            )
        }
    }

    /// Builds the status from the response of a node's agent, or from its error.
    pub(crate) fn of_node(node: &str, response: anyhow::Result<Status>) -> Self {
        let problem = match &response {
            Ok(roles) => not_ready_reason(roles),
            Err(error) => Some(error.to_string()),
        };
        Self::new(
            StatusSource::Node(node.to_string()),
            problem,
            response.unwrap_or_default(),
        )
    }

    /// Whether the process responded.
    pub fn has_answered(&self) -> bool {
        !self.roles.is_empty()
    }

    /// Inspects the rest of this host. `kubeconfig` is one that the user has specified.
    pub fn inspect(&self, inspector: &HostInspector, kubeconfig: Option<&Path>) -> LocalHost {
        inspector.read(self.liveness(), kubeconfig)
    }

    fn liveness(&self) -> Liveness {
        match self.error {
            None if self.problem.is_none() => Liveness::Healthy,
            None => Liveness::NotReady,
            Some(io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => Liveness::TimedOut,
            Some(_) => Liveness::Refused,
        }
    }

    fn new(source: StatusSource, problem: Option<String>, roles: Status) -> Self {
        let token = reported::<LeftoverToken>(&roles, component::START);
        Self {
            source,
            problem,
            error: None,
            overlay: reported(&roles, component::OVERLAY),
            refused_watches: reported(&roles, refusals::COMPONENT),
            undecodable: reported(&roles, undecodable::COMPONENT).unwrap_or_default(),
            probes: reported(&roles, component::PROBE),
            pod_cidr_exhaustion: reported::<svcnet_cni::Facts>(&roles, component::CNI)
                .and_then(|facts| facts.exhausted),
            leftover_token: token.and_then(|token| token.warning(Timestamp::now())),
            roles,
        }
    }

    pub fn is_healthy(&self) -> bool {
        !self.findings("").iter().any(Finding::is_error)
    }

    /// The findings that need no reports from other nodes.
    pub(crate) fn findings(&self, node: &str) -> Vec<Finding> {
        let mut found = role_findings(node, self);
        for fault in self.probes.iter().flat_map(|probes| &probes.faults) {
            if !unresponsive_peers(fault).is_empty() {
                found.push(Finding::of_node(
                    FindingId::NodePathBroken,
                    node,
                    fault_text(fault),
                ));
            }
        }
        found
    }
}

/// Why this host's process is not ready, if so.
fn problem(address: SocketAddr, status: &io::Result<Status>) -> Option<String> {
    match status {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Some(format!("svcnet is not running: nothing listens on {address}"))
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Some(format!("svcnet is not responding on {address}: timed out"))
        }
        Err(error) => Some(format!("svcnet is not responding on {address}: {error}")),
        Ok(roles) => not_ready_reason(roles),
    }
}

fn not_ready_reason(roles: &Status) -> Option<String> {
    let has_faults =
        reported::<Probes>(roles, component::PROBE).is_some_and(|facts| !facts.faults.is_empty());

    let mut reasons = Vec::new();
    for (name, role) in roles {
        let Some(why) = &role.reason else {
            continue;
        };
        if name == component::PROBE && has_faults {
            // The faults are printed below.
            reasons.push("its pod network probes fail".to_string());
        } else {
            reasons.push(format!("{name}: {why}"));
        }
    }

    if reasons.is_empty() {
        return None;
    }
    Some(format!("not ready: {}", reasons.join("; ")))
}

/// The alternate form, `{:#}`, is for the text below a headline about etcd.
impl fmt::Display for HostStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            self.write(
                f,
                "svcnet is running, but the cluster's etcd needs repair (see above)",
            )
        } else {
            self.write(f, "all roles are ready")
        }
    }
}

impl HostStatus {
    /// `ready_text` is the state of a process whose roles are ready.
    pub(crate) fn write(&self, f: &mut fmt::Formatter<'_>, ready_text: &str) -> fmt::Result {
        let state = self.problem.as_deref().unwrap_or(ready_text);
        match &self.source {
            StatusSource::Local(_) => writeln!(f, "This host: {state}")?,
            StatusSource::Node(node) => writeln!(f, "Node {node}: {state}")?,
        }

        if let Some(note) = &self.leftover_token {
            writeln!(f, "Note: {note}")?;
        }

        if let Some(overlay) = &self.overlay {
            write_overlay(f, overlay)?;
        }

        for refusal in self.refused_watches.iter().flat_map(|refused| refused.0.values()) {
            writeln!(f, "API: {refusal}")?;
        }
        for message in self.undecodable.messages() {
            writeln!(f, "API: {message}")?;
        }

        if let Some(probes) = &self.probes {
            write_probes(f, probes)?;
        }
        if let Some(why) = &self.pod_cidr_exhaustion {
            writeln!(
                f,
                "Pods: NO FREE ADDRESS for another pod on this node: {why}. Delete pods here, or start new \
                 ones on another node"
            )?;
        }
        Ok(())
    }
}

fn write_overlay(f: &mut fmt::Formatter<'_>, overlay: &OverlayStatus) -> fmt::Result {
    let OverlayStatus { mode, link, mtu, .. } = overlay;
    let address = overlay.address.map(|address| format!("{address}, "));
    write!(
        f,
        "Overlay: {mode} over {link} ({}mtu {mtu})",
        address.unwrap_or_default()
    )?;

    if overlay.wireguard.is_none() || overlay.encapsulated + overlay.direct > 0 {
        let encapsulated = count(overlay.encapsulated, "peer");
        write!(f, ", {encapsulated} encapsulated, {} direct", overlay.direct)?;
    }

    if overlay.encapsulated > 0 {
        let checksums = match overlay.checksums {
            Checksums::Untested => "not tested",
            Checksums::Right => "correct",
            Checksums::Corrupted => "INCORRECT with hardware offload, so computed in software (slower)",
            Checksums::Off => "computed in software, as configured on the interface",
        };
        write!(f, "; checksums in VXLAN: {checksums}")?;
    }
    writeln!(f)?;

    if let Some(wireguard) = &overlay.wireguard {
        write!(f, "{wireguard}")?;
    }
    if let Some(why) = &overlay.lacks_wireguard {
        writeln!(f, "  NOT ENCRYPTED: {why}")?;
    }

    for (node, bytes) in &overlay.limited {
        writeln!(
            f,
            "  path MTU to {node} is {bytes}: the route to it is limited accordingly"
        )?;
    }
    for (node, why) in &overlay.unreachable {
        writeln!(f, "  NO ROUTE to pods of {node}: {why}")?;
    }

    if let Some(why) = &overlay.lacks_ipv6 {
        writeln!(f, "  NO IPv6 for pods of this node: {why}")?;
    }
    // This is not a failure, because packets still pass.
    if let Some(disagreement) = &overlay.disagreement {
        writeln!(f, "  {disagreement}")?;
    }
    Ok(())
}

fn write_probes(f: &mut fmt::Formatter<'_>, probes: &Probes) -> fmt::Result {
    for leftover in &probes.leftovers {
        writeln!(f, "Other software: {leftover}")?;
    }

    if !probes.faults.is_empty() {
        writeln!(f, "Pod network: PROBES FAIL")?;
        for fault in &probes.faults {
            writeln!(f, "  {}", fault_text(fault))?;
        }
        return Ok(());
    }

    let mut reached = Vec::new();
    if probes.peers > 0 {
        reached.push(count(probes.peers, "other node"));
    }
    if probes.service.is_some() {
        reached.push("Services".to_string());
    }
    if !probes.dns.is_empty() {
        reached.push("DNS".to_string());
    }

    if !reached.is_empty() {
        writeln!(f, "Pod network: reaches {}", reached.join(", "))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use svcnet_runtime::Health;

    use super::*;

    #[test]
    fn undecodable_objects_are_reported() {
        let health = Health::default();
        let component = health.component(undecodable::COMPONENT);
        component.set_facts(Undecodable(
            [("services a/b".into(), "invalid type".into())].into(),
        ));
        component.ready();

        let host = HostStatus::of_node("n1", Ok(health.components()));
        assert!(!host.is_healthy());
        assert!(
            host.to_string()
                .contains("API: cannot decode services a/b: invalid type")
        );
    }

    #[test]
    fn ready_roles_do_not_contradict_a_headline_about_etcd() {
        let host = HostStatus::of_node("n1", Ok(Status::default()));

        assert_eq!(host.to_string(), "Node n1: all roles are ready\n");
        assert!(format!("{host:#}").contains("etcd needs repair"));
    }
}
