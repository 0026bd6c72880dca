//! Reports network faults inside pods, and the nodes whose pods could not be inspected.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::json;

use super::Evaluator;
use crate::check::{Check, Stage};
use crate::explain::BrokenEndpoint;
use crate::observations::{Observations, PodFault, ProbeResult};
use crate::reason::{Reason, ReasonKind, list};
use crate::trace::{ConnectionPath, Origin};

impl Evaluator<'_> {
    /// Why packets do not leave the client's pod.
    pub(super) fn client_fault(origin: Option<&Origin>, observed: &Observations) -> Option<Reason> {
        let Some(Origin::Pod { key, .. }) = origin else {
            return None;
        };

        let (pod, fault) = observed.pod_faults.iter().find(|(pod, fault)| {
            let affects_clients = !matches!(fault, PodFault::LoopbackOnly { .. });
            pod == key && affects_clients && !is_disproved(fault, observed, None)
        })?;
        Some(fault_reason(pod, fault))
    }

    /// Returns the endpoints whose pod has a fault, and adds a failed step for each. The fault also explains
    /// any symptoms in the kernel of the pod's node, so later steps skip these endpoints.
    pub(super) fn endpoint_faults(
        &mut self,
        connection: &ConnectionPath,
        observed: &Observations,
    ) -> Vec<BrokenEndpoint> {
        let mut broken = Vec::new();
        for endpoint in &connection.endpoints {
            let found = observed
                .pod_faults
                .iter()
                .find(|(pod, _)| endpoint.pod.as_ref() == Some(pod));
            if let Some((pod, fault)) = found
                && !is_disproved(fault, observed, Some(endpoint.at))
            {
                let reason = fault_reason(pod, fault);
                self.checks.push(Check::failed(Stage::Endpoint, &reason));
                let endpoint = endpoint.clone();
                broken.push(BrokenEndpoint { endpoint, reason });
            }
        }

        broken
    }

    /// Lists the nodes whose pods were not checked, grouped by reason.
    pub(super) fn list_unqueried_nodes(&mut self, observed: &Observations) {
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (node, why) in observed
            .unasked
            .iter()
            .filter(|(node, _)| **node != observed.node)
        {
            by_reason.entry(why).or_default().push(node);
        }

        for (why, nodes) in by_reason {
            let text = format!("the pods on {} were not checked: {why}", list(&nodes));
            self.checks.push(Check::not_checked(Stage::Endpoint, text));
        }
    }
}

/// Whether a connection from the client, or to this `endpoint`, has just worked: sidecars and sandboxes
/// handle packets in ways that a pod's network namespace does not show. A connection without data says
/// nothing about the MTU.
fn is_disproved(fault: &PodFault, observed: &Observations, endpoint: Option<SocketAddr>) -> bool {
    let Some(ProbeResult::Connected {
        endpoint: reached, ..
    }) = observed.probe
    else {
        return false;
    };
    if matches!(fault, PodFault::MtuTooLarge { .. }) {
        return false;
    }

    match (reached, endpoint) {
        (Some(reached), Some(endpoint)) => reached == endpoint,
        _ => true,
    }
}

fn fault_reason(pod: &str, fault: &PodFault) -> Reason {
    const RECREATE: &str = "another program has changed the pod's network: recreate the pod to restore it";

    let details = json!({"pod": pod, "fault": fault});
    match fault {
        PodFault::LinkDown { link, at_host } => {
            let place = if *at_host { " at the node's end" } else { "" };
            let text = format!("the link {link} of the pod {pod} is down{place}");
            Reason::new(ReasonKind::PodLinkDown, text, details).hint(RECREATE)
        }
        PodFault::AddressMissing { address } => {
            let text = format!("no interface of the pod {pod} has its address {address}");
            Reason::new(ReasonKind::PodAddressMissing, text, details).hint(RECREATE)
        }
        PodFault::RouteMissing { to } => {
            let text = format!("the pod {pod} has no route to {to}");
            Reason::new(ReasonKind::PodRouteMissing, text, details).hint(RECREATE)
        }
        PodFault::MtuTooLarge { link, mtu, at_host } => {
            let text = format!(
                "large packets of the pod {pod} are dropped: its {link} has MTU {mtu}, but the node's end \
                 has MTU {at_host}"
            );
            let hint = format!("small requests still pass; in the pod: ip link set {link} mtu {at_host}");
            Reason::new(ReasonKind::PodMtu, text, details).hint(hint)
        }
        PodFault::LoopbackOnly { at } => {
            let text =
                format!("the process in the pod {pod} listens on {at} only, which other pods cannot reach");
            let hint = format!("make it listen on all addresses, as in 0.0.0.0:{}", at.port());
            Reason::new(ReasonKind::LoopbackOnly, text, details).hint(hint)
        }
    }
}
