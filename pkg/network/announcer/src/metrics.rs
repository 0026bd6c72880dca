//! Metrics, with MetalLB's names where it has the same ones, for existing dashboards.

use std::collections::BTreeMap;
use std::net::IpAddr;

use metrics::{counter, gauge};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::ops::series::{Counter, Gauge, Labels};

use crate::core::Core;
use crate::desired::{Desired, NotAnnounced, Target};

/// An event that is counted for each address.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AddressEvent {
    Request,
    Response,
    Gratuitous,
    /// Another host answered for an address of this node.
    Conflict,
}

/// The series of the addresses that this node announces or has announced.
pub(crate) struct AddressMetrics {
    node: String,
    addresses: BTreeMap<IpAddr, Series>,
}

#[derive(Default)]
struct Series {
    /// Indexed by [`AddressEvent`].
    counters: [Option<Counter>; 4],
    /// The gauge of each Service.
    announced: Vec<(ObjectKey, Gauge)>,
}

impl AddressEvent {
    fn metric(self) -> &'static str {
        match self {
            Self::Request => "metallb_layer2_requests_received",
            Self::Response => "metallb_layer2_responses_sent",
            Self::Gratuitous => "metallb_layer2_gratuitous_sent",
            Self::Conflict => "svcnet_announcer_contests_total",
        }
    }
}

impl AddressMetrics {
    pub(crate) fn new(node: &str) -> Self {
        Self {
            node: node.to_string(),
            addresses: BTreeMap::new(),
        }
    }

    pub(crate) fn count(&mut self, address: IpAddr, event: AddressEvent) {
        let series = self.addresses.entry(address).or_default();
        let slot = &mut series.counters[event as usize];
        let counter = slot.get_or_insert_with(|| {
            Counter::open(event.metric(), &Labels::new(&[("ip", &address.to_string())]))
        });
        counter.increment(1);
    }

    pub(crate) fn announce(&mut self, address: IpAddr, services: &[Target]) {
        let announced = &mut self.addresses.entry(address).or_default().announced;
        for service in services {
            if let Some((_, gauge)) = announced.iter().find(|(key, _)| *key == service.key) {
                gauge.set(1.0);
                continue;
            }

            let labels = Labels::new(&[
                ("service", &service.key.to_string()),
                ("protocol", "layer2"),
                ("node", &self.node),
                ("ip", &address.to_string()),
            ]);
            announced.push((
                service.key.clone(),
                Gauge::open("metallb_speaker_announced", &labels, 1.0),
            ));
        }
    }

    pub(crate) fn release(&self, address: IpAddr) {
        let Some(series) = self.addresses.get(&address) else {
            return;
        };
        for (_, gauge) in &series.announced {
            gauge.set(0.0);
        }
    }

    /// Removes the series of addresses and Services that no longer exist.
    pub(crate) fn retain(&mut self, desired: &Desired) {
        self.addresses.retain(|address, series| {
            let Some(desired) = desired.addresses.get(address) else {
                return false;
            };
            series
                .announced
                .retain(|(key, _)| desired.services.iter().any(|service| service.key == *key));
            true
        });
    }
}

pub(crate) fn record_takeover() {
    counter!("svcnet_announcer_takeovers_total").increment(1);
}

pub(crate) fn record_rejection(reason: &'static str) {
    counter!("svcnet_announcer_heartbeats_rejected_total", "reason" => reason).increment(1);
}

/// Records the number of addresses and peers in each state.
pub(crate) fn record_states(core: &Core) {
    // The series exists before its first event, so that an alert on its rate sees that event.
    counter!("svcnet_announcer_heartbeats_rejected_total", "reason" => "authentication").increment(0);

    let mut counts: BTreeMap<&str, u32> = NotAnnounced::NAMES.iter().map(|name| (*name, 0)).collect();
    for (_, status) in core.statuses() {
        let name = match status {
            Ok(_) => "announced",
            Err(reason) => reason.name(),
        };
        *counts.entry(name).or_default() += 1;
    }
    counts.entry("announced").or_default();

    for (state, count) in counts {
        gauge!("svcnet_announcer_addresses", "state" => state).set(count);
    }

    let peers = core.membership().peer_count();
    let alive = core.membership().alive_count();
    gauge!("svcnet_announcer_peers", "state" => "alive").set(gauge_value(alive));
    gauge!("svcnet_announcer_peers", "state" => "dead").set(gauge_value(peers - alive));
}

fn gauge_value(number: usize) -> f64 {
    u32::try_from(number).map_or(f64::INFINITY, f64::from)
}
