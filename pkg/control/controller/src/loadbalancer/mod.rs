//! Assigns LoadBalancer addresses from the pools to `status.loadBalancer.ingress`. The announcer announces
//! them.
//!
//! The status of Services is the source of truth. The table of addresses in use is rebuilt from it at startup
//! and whenever the pools change. A Service keeps its address as long as the configuration allows.

mod addresses;
mod allocation;
mod apply;
mod configuration;
mod explain;
pub(crate) mod node_addresses;
mod node_default;
mod pool;
mod pool_warnings;
mod pools;
mod reservations;
mod service;
mod upgrade;
mod usage;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Service};
use kube::api::DynamicObject;
use svcnet_model::address_annotations;
use svcnet_model::metallb::IPAddressPool;
use svcnet_model::types::{Family, ObjectKey};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::{Change, Index, Informers, Scope, Update};

use crate::versioned_index::{Version, VersionedIndex};

use addresses::{Addresses, quoted_list};
use allocation::{allocate, may_keep};
use configuration::{Configuration, config_map_key};
pub use explain::{AddressObjects, MissingAddress, missing_addresses};
pub(crate) use node_default::NodeDefault;
use pool::Requester;
pub use pool_warnings::{ObjectWarning, PoolWarning, object_warnings};
use pools::{PoolSet, ReportedObject, Warning, WarningReason};
use service::{LbService, Record, Request};
use svcnet_text::terminal::printable;
use upgrade::OldRequests;
pub(crate) use usage::UsageController;

pub(crate) enum Event {
    Service(Change<Service>),
    Pool(Change<IPAddressPool>),
    ConfigMap(Change<ConfigMap>),
    Namespace(Change<Namespace>),
    Node(Change<Node>),
    /// The ConfigMap with the addresses that servers reserve.
    Reserved(Change<DynamicObject>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    service: ObjectKey,
    version: Version,
    before: Record,
    /// The new record, if it differs.
    record: Option<Record>,
    /// Whether the status has hostnames, which another controller wrote.
    has_hostnames: bool,
    /// Why there is no address, unless that was already reported.
    failure: Option<String>,
    /// Whether the controller of the nodes' addresses takes over.
    moves_to_node: bool,
}

impl Plan {
    fn changes_addresses(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.addresses != self.before.addresses || self.has_hostnames)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.record {
            _ if self.moves_to_node => f.write_str("use the address of a node")?,
            Some(record) if !self.changes_addresses() => match &record.pool {
                Some(pool) => write!(f, "record the pool {pool}")?,
                None => f.write_str("keep the address")?,
            },
            Some(record) if record.addresses.is_empty() => f.write_str("remove the address")?,
            Some(record) => write!(f, "assign {}", quoted_list(&record.addresses))?,
            None => f.write_str("keep the status")?,
        }

        if let Some(reason) = &self.failure {
            write!(f, "; report: {reason}")?;
        }
        Ok(())
    }
}

pub(crate) struct LoadBalancerController {
    recorder: Recorder,
    /// The `loadBalancerClass` of the Services that get addresses.
    class: Option<String>,
    /// Whether other controllers also write Service statuses.
    is_external_cluster: bool,
    node_default: NodeDefault,
    services: VersionedIndex<LbService>,
    /// The labels of each namespace.
    namespaces: Index<BTreeMap<String, String>>,
    configuration: Configuration,
    pools: PoolSet,
    /// Warnings that were reported and still apply.
    reported: HashSet<Warning>,
    config_changed: bool,
    addresses: Addresses,
    /// Services without an address, with the reported reason.
    waiting: BTreeMap<ObjectKey, String>,
    /// Services that prefer two families and have an address of one.
    partial: BTreeSet<ObjectKey>,
    old_requests: OldRequests,
    has_planned: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// The status is correct, or belongs to another controller.
    Keep,
    Assign(Vec<IpAddr>),
    /// The `loadBalancerIP` is the address of a node.
    UseNode,
    Reject {
        reason: String,
        /// Whether the Service keeps its current address.
        keeps_address: bool,
    },
}

impl LoadBalancerController {
    pub(crate) fn new(recorder: Recorder, class: Option<String>, is_external_cluster: bool) -> Self {
        Self {
            recorder,
            class,
            is_external_cluster,
            node_default: NodeDefault::default(),
            services: VersionedIndex::default(),
            namespaces: Index::default(),
            configuration: Configuration::default(),
            pools: PoolSet::default(),
            reported: HashSet::new(),
            config_changed: true,
            addresses: Addresses::default(),
            waiting: BTreeMap::new(),
            partial: BTreeSet::new(),
            old_requests: OldRequests::default(),
            has_planned: false,
        }
    }

    pub(crate) fn with_node_default(self, node_default: NodeDefault) -> Self {
        Self { node_default, ..self }
    }

    /// Applies changed pools, and decides which Services keep their addresses.
    fn reconfigure(&mut self) {
        self.config_changed = false;
        self.pools = self.configuration.pool_set();
        self.restore();

        let mut warnings: HashSet<Warning> = self.pools.warnings().iter().cloned().collect();
        warnings.extend(self.configuration.peers_warning());
        for (key, service) in self.services.iter() {
            warnings.extend(self.pools.warnings_for(key, service));
            if !self.has_planned && service.record.refusal.is_some() && self.requests_node(service) {
                self.old_requests.mark_refused(key);
            }
        }
        self.has_planned = true;

        let is_invalid = warnings
            .iter()
            .any(|warning| warning.reason == WarningReason::InvalidConfig);
        metrics::gauge!("svcnet_controller_pools_config_stale").set(if is_invalid { 1.0 } else { 0.0 });

        for warning in warnings.difference(&self.reported) {
            tracing::warn!(
                source = %warning.object,
                reason = warning.message,
                "invalid LoadBalancer address configuration"
            );

            let object = match &warning.object {
                ReportedObject::Pool(key) => reference::<IPAddressPool>(key, self.configuration.uid(key)),
                ReportedObject::ConfigMap => {
                    let key = config_map_key();
                    reference::<ConfigMap>(&key, self.configuration.uid(&key))
                }
                ReportedObject::Service(key) => {
                    let uid = self.services.get(key).map(|(version, _)| version.uid.as_str());
                    reference::<Service>(key, uid.unwrap_or_default())
                }
            };

            self.recorder
                .warning(object, warning.reason.as_str(), warning.message.as_str());
        }

        self.reported = warnings;
    }

    /// Rebuilds the table of addresses in use. Of two Services with the same address, the older one keeps it.
    fn restore(&mut self) {
        let before = std::mem::take(&mut self.addresses);
        let mut services: Vec<(&ObjectKey, &LbService)> = self
            .services
            .iter()
            .filter(|(key, service)| !before.current(key, service).is_empty())
            .collect();
        services.sort_by_key(|(key, service)| (service.created, *key));

        for (key, service) in services {
            let current_addresses = before.current(key, service);
            if may_keep(
                service,
                &self.requester(key, service),
                current_addresses,
                &self.pools,
            ) {
                // A Service that cannot keep its address is planned later.
                _ = self
                    .addresses
                    .assign(key, current_addresses, &service.usage, &self.pools);
            }
        }
    }

    fn requester<'a>(&'a self, key: &'a ObjectKey, service: &'a LbService) -> Requester<'a> {
        Requester {
            namespace: &key.namespace,
            namespace_labels: self.namespaces.get(&ObjectKey::new("", &key.namespace)),
            labels: &service.labels,
        }
    }

    /// Whether another controller wrote the status: it has addresses, but neither from our pools nor our
    /// annotation.
    fn is_foreign(&self, service: &LbService) -> bool {
        self.is_external_cluster
            && service.has_status
            && service.record.pool.is_none()
            && !service
                .record
                .addresses
                .iter()
                .any(|address| self.pools.of(*address).is_some())
    }

    /// Whether a Service requests the address of a node. An address in a pool stays reserved instead.
    fn requests_node(&self, service: &LbService) -> bool {
        service.node_address.is_some_and(|address| {
            self.pools.of(address).is_none() && self.configuration.node_of(address).is_some()
        })
    }

    /// Writes an Event if a Service keeps addresses that differ from its annotation.
    fn report_difference(&mut self, key: &ObjectKey, uid: &str, service: &LbService, decision: &Decision) {
        let is_kept = match decision {
            Decision::Keep => !service.is_candidate() || !self.is_foreign(service),
            Decision::Assign(addresses) => *addresses == service.record.addresses,
            Decision::UseNode => false,
            Decision::Reject { keeps_address, .. } => *keeps_address,
        };
        let difference = if is_kept {
            service.difference.as_deref()
        } else {
            None
        };

        if let Some(difference) = self.old_requests.report(key, difference) {
            let message = format!("The Service {difference}: {}", address_annotations::REMEDY);
            self.recorder
                .warning(reference::<Service>(key, uid), "AddressKept", message);
        }
    }

    fn decide(&mut self, key: &ObjectKey, service: &LbService) -> Decision {
        if self.is_foreign(service) {
            return Decision::Keep;
        }

        match &service.request {
            Request::NotRequired if service.has_status || service.record != Record::default() => {
                return Decision::Assign(Vec::new());
            }
            Request::NotRequired | Request::OtherClass => return Decision::Keep,
            Request::Invalid(_) | Request::Address(_) => {}
        }

        let uses_node = self.requests_node(service) && !self.old_requests.is_refused(key);
        let namespace_labels = self.namespaces.get(&ObjectKey::new("", &key.namespace));
        let requester = Requester {
            namespace: &key.namespace,
            namespace_labels,
            labels: &service.labels,
        };
        let table = &mut self.addresses;
        let pools = &self.pools;

        let mut current_addresses = table.current(key, service).to_vec();
        let keeps_address = !current_addresses.is_empty()
            && may_keep(service, &requester, &current_addresses, pools)
            && table
                .assign(key, &current_addresses, &service.usage, pools)
                .is_ok();
        let is_undecided = !keeps_address
            && current_addresses
                .iter()
                .any(|address| pools.may_be_in_invalid_pool(*address));

        let request = match &service.request {
            Request::Address(_) if is_undecided => return Decision::Keep,
            Request::Address(request) => request,
            Request::Invalid(reason) => {
                let keeps_address = keeps_address || is_undecided || current_addresses.is_empty();
                if !keeps_address {
                    table.release(key);
                }

                return Decision::Reject {
                    reason: reason.clone(),
                    keeps_address,
                };
            }
            Request::NotRequired | Request::OtherClass => return Decision::Keep,
        };

        if keeps_address {
            let missing = request
                .families
                .iter()
                .find(|family| current_addresses.iter().all(|ip| Family::of(*ip) != **family));
            if let Some(family) = missing
                && let Some(added) = table.extend(key, *family, pools)
            {
                current_addresses.push(added);
            }

            return Decision::Assign(current_addresses);
        }

        table.release(key);
        if uses_node {
            return Decision::UseNode;
        }

        match allocate(table, key, service, request, &requester, pools) {
            Ok(addresses) => Decision::Assign(addresses),
            Err(reason) => Decision::Reject {
                reason: reason.to_string(),
                keeps_address: false,
            },
        }
    }

    fn observe_services(&mut self, change: Change<Service>, mark: Mark<'_, ObjectKey>) {
        let class = self.class.as_deref();
        let updates = self.services.take(change, |object| {
            let mut service = LbService::from_object(object, class);
            if self.node_default.is_requested(object) {
                service.request = Request::OtherClass;
            }
            Some(service)
        });

        for Update { key, old } in updates {
            let new = self.services.get(&key).map(|(_, service)| service);
            if old.as_ref() == new {
                continue;
            }

            self.old_requests.observe(&key, old.as_ref(), new);
            if !new.is_some_and(LbService::is_candidate) {
                self.waiting.remove(&key);
                self.partial.remove(&key);
                self.addresses.release(&key);
            }

            mark(key);
        }
    }
}

impl Controller for LoadBalancerController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "loadbalancer";
    const PERIOD: Duration = Duration::from_secs(60);

    fn watch(informers: &Informers) -> Events<Event> {
        let mut events = usage::watch(informers);
        events.push(changes(informers, Scope::default(), Event::Namespace));
        events
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Service(change) => self.observe_services(change, mark),
            Event::Namespace(change) => {
                let updates = self
                    .namespaces
                    .take(change, |namespace| namespace.metadata.labels.clone());
                let changed: HashSet<String> = updates.into_iter().map(|update| update.key.name).collect();

                // The namespace's new labels may change which pools its Services can use.
                for (key, service) in self.services.iter() {
                    if !changed.is_empty() && service.is_candidate() && changed.contains(&key.namespace) {
                        mark(key.clone());
                    }
                }
            }
            event => {
                if self.configuration.observe(event) {
                    self.config_changed = true;
                    for (key, _) in self.services.iter() {
                        mark(key.clone());
                    }
                }
            }
        }

        self.mark_dependents(mark);
    }

    /// An address, port or sharing key that one Service releases becomes available to waiting Services,
    /// oldest first.
    fn mark_dependents(&mut self, mark: Mark<'_, ObjectKey>) {
        if !self.addresses.take_released() {
            return;
        }

        let mut waiting: Vec<(i64, &ObjectKey)> = self
            .waiting
            .keys()
            .chain(&self.partial)
            .filter_map(|key| {
                let (_, service) = self.services.get(key)?;
                Some((service.created, key))
            })
            .collect();
        waiting.sort();

        for (_, key) in waiting {
            mark(key.clone());
        }
    }

    fn is_synced(&self) -> bool {
        self.services.is_synced() && self.namespaces.is_synced() && self.configuration.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        if self.config_changed {
            self.reconfigure();
        }

        let (version, service) = self.services.get(key)?;
        let version = version.clone();
        let mut service = service.clone();
        if self.old_requests.follows_annotation(key) {
            service.earlier_request = None;
        }

        let decision = self.decide(key, &service);
        self.report_difference(key, &version.uid, &service, &decision);

        let moves_to_node = decision == Decision::UseNode;
        let before = service.record;
        let (desired, failure, keeps_address) = match decision {
            Decision::Keep => return None,
            Decision::UseNode => (Record::default(), None, false),
            Decision::Assign(addresses) => {
                self.waiting.remove(key);

                let is_partial = match &service.request {
                    Request::Address(request) => addresses.len() < request.families.len(),
                    _ => false,
                };
                if is_partial {
                    self.partial.insert(key.clone());
                } else {
                    self.partial.remove(key);
                }

                let owner = addresses.first().and_then(|address| self.pools.of(*address));
                let record = Record {
                    pool: owner.map(|entry| entry.pool.name().to_string()),
                    addresses,
                    refusal: None,
                };
                (record, None, false)
            }
            Decision::Reject {
                reason,
                keeps_address,
            } => {
                self.partial.remove(key);
                let reported = self.waiting.insert(key.clone(), reason.clone());
                let failure = if reported.as_ref() == Some(&reason) {
                    None
                } else {
                    Some(reason.clone())
                };

                let kept = if keeps_address {
                    before.clone()
                } else {
                    Record::default()
                };
                let refusal = Some(printable(&reason).into_owned());
                (Record { refusal, ..kept }, failure, keeps_address)
            }
        };

        let has_hostnames = service.has_status && before.addresses.is_empty() && !keeps_address;
        let is_up_to_date = desired == before && !has_hostnames && !moves_to_node;
        if is_up_to_date && failure.is_none() {
            return None;
        }

        Some(Plan {
            service: key.clone(),
            version,
            record: if is_up_to_date { None } else { Some(desired) },
            before,
            has_hostnames,
            failure,
            moves_to_node,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }
}

#[cfg(test)]
mod tests;
