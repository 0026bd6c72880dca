//! Reports the results of a step: in logs, metrics and Events, and to the tasks for rules and statuses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use svcnet_runtime::events::reference;

use super::{EventLoop, RULES_WAIT_MAX};
use crate::desired::Target;
use crate::metrics::{self, AddressEvent};
use crate::plan::Operation;
use crate::publish;
use crate::rules::DesiredRules;
use crate::statuses::{self, Statuses};

/// The type of a Kubernetes Event.
#[derive(Clone, Copy)]
enum EventType {
    Normal,
    Warning,
}

impl EventLoop {
    /// Reports an operation in logs, metrics and Events.
    pub(super) fn report(&mut self, operation: &Operation) {
        if let Operation::Announce(slot) = operation {
            self.metrics.count(slot.address, AddressEvent::Gratuitous);
        }

        let Operation::Report(slot, conflict) = operation else {
            tracing::debug!(%operation, "applied");
            return;
        };

        let address = slot.address;
        let link = self
            .core
            .links()
            .iter()
            .find(|link| link.index == slot.link)
            .map(|link| link.name.as_str());
        tracing::warn!(%address, link, reason = %conflict, "address in use");
        self.metrics.count(address, AddressEvent::Conflict);
        self.record_event(
            address,
            EventType::Warning,
            "AddressInUse",
            &format!("{address} is {conflict}"),
        );
    }

    /// Reports the addresses that this node has started or stopped to announce.
    fn report_changes(&mut self, announced: &BTreeMap<IpAddr, String>) {
        let node = &self.engine.node;
        self.reported.retain(|address| {
            let is_announced = announced.contains_key(address);
            if !is_announced {
                let reason = self.core.status(*address).err().map(|r| r.to_string());
                tracing::info!(%address, reason, "no longer announcing");
                self.metrics.release(*address);
            }
            is_announced
        });

        for &address in announced.keys() {
            if let Some(desired) = self.core.desired().addresses.get(&address) {
                self.metrics.announce(address, &desired.services);
            }
            if !self.reported.insert(address) {
                continue;
            }

            let links = self.core.status(address).ok().map(ToString::to_string);
            tracing::info!(%address, links, "announcing");
            metrics::record_takeover();
            // Use MetalLB's message.
            let message = format!("announcing from node {node:?} with protocol \"layer2\"");
            self.record_event(address, EventType::Normal, "nodeAssigned", &message);
        }
    }

    fn services(&self, address: IpAddr) -> &[Target] {
        match self.core.desired().addresses.get(&address) {
            Some(desired) => &desired.services,
            None => &[],
        }
    }

    fn record_event(&self, address: IpAddr, event_type: EventType, reason: &'static str, message: &str) {
        for service in self.services(address) {
            let object = reference::<Service>(&service.key, &*service.uid);
            match event_type {
                EventType::Normal => self.engine.recorder.normal(object, reason, message),
                EventType::Warning => self.engine.recorder.warning(object, reason, message),
            }
        }
    }

    pub(super) fn publish(&mut self) {
        // Rules and statuses stay as they are until it is clear whether an interrupted ownership resumes.
        if self.core.is_resuming() {
            return;
        }

        let mut announced = BTreeMap::new();
        let mut statuses = Statuses::new();
        for (address, desired) in &self.core.desired().addresses {
            let Ok(links) = self.core.status(*address) else {
                continue;
            };

            let names: Vec<String> = desired.services.iter().map(|s| s.key.to_string()).collect();
            announced.insert(*address, names.join(", "));

            // As in MetalLB, report the links of a Service's first address.
            for service in &desired.services {
                statuses
                    .entry(service.key.clone())
                    .or_insert_with(|| statuses::interfaces(links));
            }
        }

        self.report_changes(&announced);
        publish(&self.engine.statuses, Some(statuses));
        self.publish_rules(announced);
    }

    fn publish_rules(&mut self, announced: BTreeMap<IpAddr, String>) {
        let rules = DesiredRules {
            announced,
            takeovers: self.core.ownership().contested().collect(),
            needs_usage: self.core.needs_usage(),
        };

        let takeovers = self.core.ownership().takeovers();
        let is_known = takeovers.is_empty()
            || self
                .engine
                .rules
                .borrow()
                .as_ref()
                .is_some_and(|before| before.takeovers.is_superset(takeovers));
        if !is_known && !self.engine.rules.is_closed() {
            self.core.delay_claims(Some(Instant::now() + RULES_WAIT_MAX));
        }

        publish(&self.engine.rules, Some(rules));
    }

    pub(super) fn log_peers(&mut self) {
        let alive: BTreeSet<Box<str>> = self.core.membership().alive().map(Into::into).collect();
        for node in alive.difference(&self.alive) {
            tracing::info!(node = %node, "peer is up");
        }
        for node in self.alive.difference(&alive) {
            tracing::info!(node = %node, "peer is down or deleted");
        }

        self.alive = alive;
    }
}
