//! Metrics, with MetalLB's names where it has the same ones, for existing dashboards.

use std::collections::BTreeMap;
use std::net::IpAddr;

use metrics::{counter, gauge};

use crate::core::Core;
use crate::desired::{NotAnnounced, Target};

pub(crate) fn announced(node: &str, address: IpAddr, services: &[Target], is_announced: bool) {
    for service in services {
        gauge!("metallb_speaker_announced",
            "service" => service.key.to_string(), "protocol" => "layer2", "node" => node.to_string(),
            "ip" => address.to_string())
        .set(if is_announced { 1.0 } else { 0.0 });
    }
}

pub(crate) fn request(address: IpAddr) {
    counter!("metallb_layer2_requests_received", "ip" => address.to_string()).increment(1);
}

pub(crate) fn response(address: IpAddr) {
    counter!("metallb_layer2_responses_sent", "ip" => address.to_string()).increment(1);
}

pub(crate) fn gratuitous(address: IpAddr) {
    counter!("metallb_layer2_gratuitous_sent", "ip" => address.to_string()).increment(1);
}

/// Counts a conflict: another host answered for an address of this node.
pub(crate) fn conflict(address: IpAddr) {
    counter!("svcnet_announcer_contests_total", "ip" => address.to_string()).increment(1);
}

pub(crate) fn takeover() {
    counter!("svcnet_announcer_takeovers_total").increment(1);
}

pub(crate) fn rejected(reason: &'static str) {
    counter!("svcnet_announcer_heartbeats_rejected_total", "reason" => reason).increment(1);
}

/// Records the number of addresses and peers in each state.
pub(crate) fn states(core: &Core) {
    // The series exists before its first event, so that an alert on its rate sees that event.
    counter!("svcnet_announcer_heartbeats_rejected_total", "reason" => "authentication").increment(0);

    let mut counts: BTreeMap<&str, u32> = NotAnnounced::NAMES.iter().map(|name| (*name, 0)).collect();
    for (_, status) in core.statuses() {
        let name = status.as_ref().map_or_else(NotAnnounced::name, |_| "announced");
        *counts.entry(name).or_default() += 1;
    }
    counts.entry("announced").or_default();
    for (state, count) in counts {
        gauge!("svcnet_announcer_addresses", "state" => state).set(count);
    }
    let (peers, alive) = core.membership().counts();
    gauge!("svcnet_announcer_peers", "state" => "alive").set(count(alive));
    gauge!("svcnet_announcer_peers", "state" => "dead").set(count(peers - alive));
}

fn count(number: usize) -> f64 {
    u32::try_from(number).map_or(f64::INFINITY, f64::from)
}
