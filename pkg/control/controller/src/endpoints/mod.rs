//! Writes the EndpointSlices and Endpoints of Services.
//!
//! Combines three Kubernetes controllers, because they read and write the same objects: slices from
//! selectors, legacy Endpoints from selectors, and slices that mirror user-written Endpoints. All of them are
//! keyed by Service.

mod apply;
mod desired;
mod former_selector;
mod index;
mod model;
mod pack;
mod plan;
mod subsets;
mod topology;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::types::{self, ObjectKey};
use svcnet_model::wellknown::LABEL_SERVICE_NAME;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::{Change, Index, Informers, Scope, Update};

use crate::multimap::remove_member;
use crate::packed_version::PackedVersion;
use crate::pods::node_key;
use crate::requests::ignore_terminating_namespace;
use crate::versioned_index::VersionedIndex;

use desired::Desired;
use index::LabelIndex;
use model::{Distribution, Endpoints, Family, Labels, Pod, Service, ServiceSlice, Slice};
use plan::{Observed, Plan};
use topology::{HintsDisabledReason, NodeZone, ZoneCapacity};

pub(crate) enum Event {
    Service(Change<core::Service>),
    Pod(Change<types::Pod>),
    Node(Change<core::Node>),
    Endpoints(Change<core::Endpoints>),
    Slice(Change<EndpointSlice>),
}

pub(crate) struct EndpointsController {
    recorder: Recorder,
    services: VersionedIndex<Service>,
    pods: VersionedIndex<Pod, PackedVersion>,
    node_zones: Index<NodeZone>,
    zone_capacity: ZoneCapacity,
    endpoints: VersionedIndex<Endpoints>,
    slices: VersionedIndex<ServiceSlice>,
    slices_of: BTreeMap<ObjectKey, BTreeSet<String>>,
    pods_by_label: LabelIndex,
    /// Services by one label of their selector, which `indexed_by` holds.
    services_by_label: LabelIndex,
    indexed_by: BTreeMap<ObjectKey, (String, String)>,
    /// Uids of Endpoints whose Service was deleted.
    orphans: BTreeMap<ObjectKey, String>,
    /// The newest change that has been written for each Service.
    last_trigger_times: BTreeMap<ObjectKey, Timestamp>,
    /// The result that the last Event about topology hints reported.
    hints_reported: BTreeMap<ObjectKey, Result<(), HintsDisabledReason>>,
}

impl EndpointsController {
    pub(crate) fn new(recorder: Recorder) -> Self {
        Self {
            recorder,
            services: VersionedIndex::default(),
            pods: VersionedIndex::default(),
            node_zones: Index::default(),
            zone_capacity: ZoneCapacity::of([]),
            endpoints: VersionedIndex::default(),
            slices: VersionedIndex::default(),
            slices_of: BTreeMap::new(),
            pods_by_label: LabelIndex::default(),
            services_by_label: LabelIndex::default(),
            indexed_by: BTreeMap::new(),
            orphans: BTreeMap::new(),
            last_trigger_times: BTreeMap::new(),
            hints_reported: BTreeMap::new(),
        }
    }

    fn observe_services(&mut self, change: Change<core::Service>, mark: Mark<'_, ObjectKey>) {
        for Update { key, .. } in self.services.take(change, |s| Some(Service::from_object(s))) {
            let selector = self
                .services
                .get(&key)
                .map(|(_, service)| service.selector.clone());
            self.index_service(&key, selector.as_ref());

            let endpoints = self.endpoints.get(&key);
            if let Some(selector) = selector {
                // A Service with a selector adopts the Endpoints of its predecessor, and one without adopts
                // user-written Endpoints. Endpoints created from the predecessor's selector are obsolete.
                let from_selector = endpoints.is_some_and(|(_, endpoints)| endpoints.is_managed());
                if !selector.is_empty() || !from_selector {
                    self.orphans.remove(&key);
                }
            } else {
                self.last_trigger_times.remove(&key);
                self.hints_reported.remove(&key);
                if let Some((version, _)) = endpoints {
                    self.orphans.insert(key.clone(), version.uid.clone());
                }
            }

            mark(key);
        }
    }

    /// Indexes a Service by one label of its selector. The rarest label matches the fewest other pods.
    fn index_service(&mut self, key: &ObjectKey, selector: Option<&Labels>) {
        let index = &mut self.services_by_label;
        if let Some((label, value)) = self.indexed_by.remove(key) {
            index.remove(&key.namespace, &key.name, [(&label, &value)]);
        }

        if let Some((label, value)) = index.least_common(&key.namespace, selector.into_iter().flatten()) {
            index.insert(&key.namespace, &key.name, [(label, value)]);
            self.indexed_by
                .insert(key.clone(), (label.clone(), value.clone()));
        }
    }

    fn observe_pods(&mut self, change: Change<types::Pod>, mark: Mark<'_, ObjectKey>) {
        for Update { key, old } in self.pods.take(change, |pod| Some(Pod::from_object(pod))) {
            let new = self.pods.get(&key).map(|(_, pod)| pod);
            if old.as_ref() == new {
                continue;
            }

            let is_relabelled = old.as_ref().map(|pod| &pod.labels) != new.map(|pod| &pod.labels);
            if is_relabelled && let Some(old) = old {
                self.pods_by_label.remove(&key.namespace, &key.name, &*old.labels);
                self.mark_services(&key.namespace, &old.labels, mark);
            }

            if let Some(new) = new {
                if is_relabelled {
                    self.pods_by_label.insert(&key.namespace, &key.name, &*new.labels);
                }
                self.mark_services(&key.namespace, &new.labels, mark);
            }
        }
    }

    fn mark_services(&self, namespace: &str, labels: &Labels, mark: Mark<'_, ObjectKey>) {
        for name in self.services_by_label.with_any_label(namespace, labels) {
            let key = ObjectKey::new(namespace, name);
            let service = self.services.get(&key);
            if service.is_some_and(|(_, service)| service.selects(labels)) {
                mark(key);
            }
        }
    }

    fn observe_nodes(&mut self, change: Change<core::Node>, mark: Mark<'_, ObjectKey>) {
        for Update { key, old } in self.node_zones.take(change, |node| Some(NodeZone::of(node))) {
            let new = self
                .node_zones
                .get(&key)
                .and_then(|node_zone| node_zone.zone.as_ref());
            if old.and_then(|node_zone| node_zone.zone).as_ref() != new {
                // Zones rarely change, so iterating over all pods is acceptable.
                for (_, pod) in self.pods.iter() {
                    if pod.node.as_ref() == Some(&key.name) {
                        self.mark_services(&pod.target.namespace, &pod.labels, mark);
                    }
                }
            }
        }

        let zone_capacity = ZoneCapacity::of(self.node_zones.iter().map(|(_, node_zone)| node_zone));
        if zone_capacity != self.zone_capacity {
            self.zone_capacity = zone_capacity;
            for (key, service) in self.services.iter() {
                if service.distribution == Distribution::TopologyAware {
                    mark(key.clone());
                }
            }
        }
    }

    fn observe_slices(&mut self, change: Change<EndpointSlice>, mark: Mark<'_, ObjectKey>) {
        if let Change::Delete(object) = &change {
            // A user may have removed our label earlier, and the name may be needed again.
            let labels = object.metadata.labels.as_ref();
            if let Some(service) = labels.and_then(|labels| labels.get(LABEL_SERVICE_NAME)) {
                mark(ObjectKey::new(ObjectKey::of(&object.metadata).namespace, service));
            }
        }

        for Update { key, old } in self.slices.take(change, Slice::from_object) {
            if let Some(ServiceSlice { service, .. }) = old {
                let service = ObjectKey::new(&key.namespace, service);
                remove_member(&mut self.slices_of, &service, &key.name);
                mark(service);
            }

            if let Some((_, ServiceSlice { service, .. })) = self.slices.get(&key) {
                let service = ObjectKey::new(&key.namespace, service);
                mark(service.clone());
                self.slices_of.entry(service).or_default().insert(key.name);
            }
        }
    }

    fn desired(&self, key: &ObjectKey) -> Desired {
        let Some((_, service)) = self.services.get(key) else {
            return Desired::Nothing;
        };
        if service.selector.is_empty() {
            return self.without_selector(key, service);
        }

        let mut pods: Vec<&Pod> = self
            .pods_by_label
            .candidates(&key.namespace, &service.selector)
            .filter_map(|name| self.pods.get(&ObjectKey::new(&key.namespace, name)))
            .map(|(_, pod)| pod)
            .filter(|pod| service.selects(&pod.labels))
            .collect();
        pods.sort_by(|a, b| a.target.name.cmp(&b.target.name));

        desired::selected(
            service,
            &pods,
            |node| self.zone_of(node),
            |groups, family| {
                topology::assign_hints(
                    groups,
                    family,
                    &self.zone_capacity,
                    &self.observed_hints(key, family),
                )
            },
        )
    }

    fn zone_of(&self, node: &str) -> Option<&str> {
        self.node_zones.get(&node_key(node))?.zone.as_deref()
    }

    /// The zones in the current hints of a Service's endpoints.
    fn observed_hints(&self, key: &ObjectKey, family: Family) -> topology::Zones {
        self.observed(key)
            .slices
            .into_values()
            .map(|(_, slice)| slice)
            .filter(|slice| slice.family == family)
            .flat_map(|slice| &slice.endpoints)
            .filter_map(|endpoint| Some((endpoint.address, endpoint.hints.zones.first()?.clone())))
            .collect()
    }

    /// Users write the Endpoints and slices. Kubernetes mirrors the Endpoints even while slices from the
    /// removed selector exist, so that old and edited addresses serve together (kubernetes#111929). Here the
    /// mirror replaces those slices, and only once a user has edited the Endpoints.
    fn without_selector(&self, key: &ObjectKey, service: &Service) -> Desired {
        // The API server writes both the Endpoints and the slice of its own Service.
        if key.namespace == "default" && key.name == "kubernetes" {
            return Desired::Nothing;
        }

        let unchanged = Desired::Unchanged {
            owner: service.uid.clone(),
        };
        let observed = self.observed(key);
        let previous = former_selector::slices_of(service, &observed.slices);

        let Some((version, endpoints)) = observed.endpoints else {
            return if previous.is_empty() {
                Desired::Nothing
            } else {
                unchanged
            };
        };

        let is_orphan = observed.orphan == Some(version.uid.as_str());
        if service.external
            || is_orphan
            || !former_selector::is_edited(service, version, endpoints, &previous)
        {
            return unchanged;
        }

        desired::mirrored(&key.name, &version.uid, endpoints)
    }

    fn observed(&self, key: &ObjectKey) -> Observed<'_> {
        let mut slices = BTreeMap::new();
        for name in self.slices_of.get(key).into_iter().flatten() {
            if let Some((version, ServiceSlice { slice, .. })) =
                self.slices.get(&ObjectKey::new(&key.namespace, name))
            {
                slices.insert(name.as_str(), (version, slice));
            }
        }

        Observed {
            slices,
            endpoints: self.endpoints.get(key),
            orphan: self.orphans.get(key).map(String::as_str),
        }
    }

    /// Records an Event for the Service when it gains or loses topology hints, as Kubernetes does.
    fn report_hints(&mut self, key: &ObjectKey, desired: &Desired) {
        let Desired::Selected {
            hints_result: Some(hints_result),
            owner,
            ..
        } = desired
        else {
            self.hints_reported.remove(key);
            return;
        };

        let reported = self.hints_reported.insert(key.clone(), *hints_result);
        if reported == Some(*hints_result) {
            return;
        }

        let object_ref = reference::<core::Service>(key, owner.uid.as_str());
        match hints_result {
            Ok(()) => {
                let message = "Topology Aware Hints has been enabled";
                self.recorder
                    .normal(object_ref, "TopologyAwareHintsEnabled", message);
            }
            Err(reason) => {
                let message = reason.to_string();
                self.recorder
                    .warning(object_ref, "TopologyAwareHintsDisabled", message);
            }
        }
    }

    /// The time of the newest change that caused a write, unless an earlier write already has it.
    fn trigger(&mut self, key: &ObjectKey, desired: &Desired) -> Option<Timestamp> {
        let Desired::Selected { newest, .. } = desired else {
            return None;
        };
        let newest = (*newest)?;

        let previous = self.last_trigger_times.insert(key.clone(), newest);
        match previous {
            Some(previous) if previous >= newest => None,
            _ => Some(newest),
        }
    }
}

impl Controller for EndpointsController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "endpoints";
    const PERIOD: Duration = Duration::from_secs(60);

    fn watch(informers: &Informers) -> Events<Event> {
        Events::from_iter([
            changes(informers, Scope::default(), Event::Service),
            changes(informers, Scope::default(), Event::Pod),
            changes(informers, Scope::default(), Event::Node),
            changes(informers, Scope::default(), Event::Endpoints),
            changes(informers, Scope::default(), Event::Slice),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Service(change) => self.observe_services(change, mark),
            Event::Pod(change) => self.observe_pods(change, mark),
            Event::Node(change) => self.observe_nodes(change, mark),
            Event::Endpoints(change) => {
                for Update { key, .. } in self.endpoints.take(change, |e| Some(Endpoints::from_object(e))) {
                    if self.endpoints.get(&key).is_none() {
                        self.orphans.remove(&key);
                    }
                    mark(key);
                }
            }
            Event::Slice(change) => self.observe_slices(change, mark),
        }
    }

    fn is_synced(&self) -> bool {
        self.services.is_synced()
            && self.pods.is_synced()
            && self.node_zones.is_synced()
            && self.endpoints.is_synced()
            && self.slices.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        if self.services.is_unknown(key) || self.endpoints.is_unknown(key) {
            return None;
        }

        let desired = self.desired(key);
        self.report_hints(key, &desired);
        let ops = plan::plan(key, &desired, &self.observed(key));
        if ops.is_empty() {
            return None;
        }

        let trigger = self.trigger(key, &desired);
        Some(Plan {
            service: key.clone(),
            trigger,
            ops,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        ignore_terminating_namespace(apply::apply(plan, writer).await)
    }
}

#[cfg(test)]
mod tests;
