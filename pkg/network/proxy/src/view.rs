//! A compact form of the API objects. The objects themselves are not kept.

mod ports;
mod service;
mod slice;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::node_addresses::{self, Grants};
use svcnet_runtime::Change;
use svcnet_runtime::ops::shrink::Shrink as _;

use self::ports::PortDecision;
use crate::node_ports::NodePortAddresses;

pub use service::{Service, ServicePort, Skipped};
pub use slice::{Names, NodeFacts, NodeHint, Slice, SliceEndpoint};

/// `namespace/name`
pub type Name = Arc<str>;

#[derive(Debug, Default)]
pub struct View {
    node_name: Box<str>,
    /// Services are boxed to keep rehashing fast. With 100,000 Services, it would otherwise delay a change.
    services: HashMap<Name, Box<Service>>,
    /// The slices of each Service. Most have one or two.
    slices: HashMap<Name, Vec<NamedSlice>>,
    slice_owner: HashMap<Name, Name>,
    names: Names,
    node: NodeFacts,
    /// The ports that forward to LoadBalancer Services, according to the Node's annotation.
    grants: Grants,
    decision: Option<PortDecision>,
    /// The value of `--nodeport-addresses`.
    address_limit: NodePortAddresses,
    services_listed: bool,
    slices_listed: bool,
    node_awaited: bool,
}

/// The slices of a Service are ordered by name, so that all nodes resolve conflicts between them in the same
/// way.
#[derive(Debug)]
struct NamedSlice {
    name: Name,
    slice: Slice,
}

impl View {
    pub fn new(node_name: &str) -> Self {
        Self {
            node_name: node_name.into(),
            ..Self::default()
        }
    }

    /// Whether the initial lists have been received. Until then, a missing object may simply not have arrived
    /// yet.
    pub fn is_complete(&self) -> bool {
        self.services_listed && self.slices_listed && !self.node_awaited
    }

    /// Makes [`Self::is_complete`] wait for the Node too.
    pub fn await_node(&mut self) {
        self.node_awaited = true;
    }

    pub fn node(&self) -> &NodeFacts {
        &self.node
    }

    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(name).map(|service| &**service)
    }

    pub fn slices(&self, service: &str) -> impl Iterator<Item = &Slice> {
        self.slices
            .get(service)
            .into_iter()
            .flatten()
            .map(|named| &named.slice)
    }

    pub fn service_names(&self) -> impl Iterator<Item = &Name> {
        self.services.keys()
    }

    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Applies a change, and adds the affected Services to `dirty`.
    pub fn change_services(&mut self, change: Change<core::Service>, dirty: &mut BTreeSet<Name>) {
        match change {
            Change::Apply(service) => self.put_service(&service, dirty),
            Change::Delete(service) => self.remove_service(&name_of(&service.metadata), dirty),
            Change::Reset(services) => {
                let listed = services.iter().map(|service| name_of(&service.metadata));
                for name in missing(&self.services, listed) {
                    self.remove_service(&name, dirty);
                }

                for service in &services {
                    self.put_service(service, dirty);
                }

                self.services_listed = true;
            }
        }
    }

    /// Applies a change of this node's Node object, and adds the affected Services to `dirty`.
    pub fn change_node(&mut self, change: Change<core::Node>, dirty: &mut BTreeSet<Name>) {
        let nodes = match &change {
            Change::Apply(node) => std::slice::from_ref(node),
            Change::Reset(nodes) => {
                self.node_awaited = false;
                nodes.as_slice()
            }
            // A deleted Node keeps its last state.
            Change::Delete(_) => return,
        };
        let Some(node) = nodes
            .iter()
            .find(|node| node.metadata.name.as_deref() == Some(&*self.node_name))
        else {
            return;
        };

        let grants = node_addresses::grants(node);
        if grants != self.grants {
            dirty.extend(
                grants
                    .keys()
                    .chain(self.grants.keys())
                    .map(|name| name.as_str().into()),
            );
            self.grants = grants;
        }

        let facts = NodeFacts::new(node);
        if facts.zone != self.node.zone {
            for (service, slices) in &self.slices {
                if slices.iter().any(|named| has_zone_hints(&named.slice)) {
                    dirty.insert(service.clone());
                }
            }
        }

        if facts.addresses != self.node.addresses {
            for (name, service) in &self.services {
                if service.source_ranges.is_some() {
                    dirty.insert(name.clone());
                }
            }
            dirty.extend(self.grants.keys().map(|name| name.as_str().into()));
            self.mark_holders(dirty);
        }

        if facts.forwarded != self.node.forwarded {
            for (name, ..) in facts.forwarded.iter().chain(&self.node.forwarded) {
                dirty.insert(name.clone());
            }
        }

        self.node = facts;
    }

    /// Applies a change, and adds the affected Services to `dirty`.
    pub fn change_slices(&mut self, change: Change<discovery::EndpointSlice>, dirty: &mut BTreeSet<Name>) {
        match change {
            Change::Apply(slice) => self.put_slice(&slice, dirty),
            Change::Delete(slice) => self.remove_slice(&name_of(&slice.metadata), dirty),
            Change::Reset(slices) => {
                let listed = slices.iter().map(|slice| name_of(&slice.metadata));
                for name in missing(&self.slice_owner, listed) {
                    self.remove_slice(&name, dirty);
                }

                for slice in &slices {
                    self.put_slice(slice, dirty);
                }

                self.names.remove_unused();
                self.slices_listed = true;
            }
        }
    }

    fn put_service(&mut self, service: &core::Service, dirty: &mut BTreeSet<Name>) {
        let name = name_of(&service.metadata);
        match Service::new(service) {
            Ok(service) => {
                if self.service(&name) != Some(&service) {
                    dirty.insert(name.clone());
                    let had_host_address = self.has_host_address(&name);
                    self.services.insert(name.clone(), Box::new(service));

                    if had_host_address || self.has_host_address(&name) {
                        self.find_service_addresses(dirty);
                    }
                }
            }
            Err(reason) => {
                tracing::trace!(object.name = %name, ?reason, "ignoring a Service");
                self.remove_service(&name, dirty);
            }
        }
    }

    fn remove_service(&mut self, name: &Name, dirty: &mut BTreeSet<Name>) {
        let had_host_address = self.has_host_address(name);
        if self.services.remove(name).is_some() {
            self.services.shrink_if_sparse();
            dirty.insert(name.clone());
        }
        if had_host_address {
            self.find_service_addresses(dirty);
        }
    }

    fn put_slice(&mut self, slice: &discovery::EndpointSlice, dirty: &mut BTreeSet<Name>) {
        let name = name_of(&slice.metadata);
        let Some(mut slice) = Slice::new(slice, &self.node_name, &mut self.names) else {
            self.remove_slice(&name, dirty);
            return;
        };

        if self
            .slice_owner
            .get(&name)
            .is_some_and(|owner| *owner != slice.service)
        {
            self.remove_slice(&name, dirty);
        }

        // Share the Service's name instead of storing a copy.
        if let Some((service, _)) = self.services.get_key_value(&slice.service) {
            slice.service = service.clone();
        }

        let slices = self.slices.entry(slice.service.clone()).or_default();
        match slices.binary_search_by(|named| named.name.cmp(&name)) {
            Ok(index) if slices[index].slice == slice => {}
            Ok(index) => {
                dirty.insert(slice.service.clone());
                let previous = std::mem::replace(&mut slices[index].slice, slice);
                self.names.release(&previous);
                self.names.remove_unused_if_due();
            }
            Err(index) => {
                dirty.insert(slice.service.clone());
                self.slice_owner.insert(name.clone(), slice.service.clone());
                slices.reserve_exact(1);
                slices.insert(index, NamedSlice { name, slice });
            }
        }
    }

    fn remove_slice(&mut self, name: &Name, dirty: &mut BTreeSet<Name>) {
        let Some(service) = self.slice_owner.remove(name) else {
            return;
        };

        if let Some(slices) = self.slices.get_mut(&service) {
            for removed in slices.extract_if(.., |named| named.name == *name) {
                self.names.release(&removed.slice);
            }
            if slices.is_empty() {
                self.slices.remove(&service);
            }
        }

        self.slices.shrink_if_sparse();
        self.slice_owner.shrink_if_sparse();
        self.names.remove_unused_if_due();
        dirty.insert(service);
    }
}

fn has_zone_hints(slice: &Slice) -> bool {
    slice
        .endpoints
        .iter()
        .any(|endpoint| !endpoint.for_zones.is_empty())
}

/// The known names that are not in a new list.
fn missing<V>(known: &HashMap<Name, V>, listed: impl Iterator<Item = Name>) -> Vec<Name> {
    let listed: HashSet<Name> = listed.collect();
    known
        .keys()
        .filter(|name| !listed.contains(*name))
        .cloned()
        .collect()
}

fn name_of(metadata: &ObjectMeta) -> Name {
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    format!("{namespace}/{}", metadata.name.as_deref().unwrap_or_default()).into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(number: usize) -> Arc<discovery::EndpointSlice> {
        let name = format!("s{number}");
        let slice = json!({
            "metadata": {"namespace": "a", "name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"name": name, "port": 80}],
            "endpoints": [{"addresses": ["10.244.0.2"], "nodeName": name}],
        });
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn slow_deleted_slices_leave_neither_names_nor_capacity() {
        let mut view = View::new("n1");
        let mut dirty = BTreeSet::new();
        for number in 0..500 {
            view.change_slices(Change::Apply(slice(number)), &mut dirty);
        }

        let last = view.slices("a/s499").next().unwrap();
        let node = Arc::downgrade(last.endpoints[0].node.as_ref().unwrap());

        for number in 0..500 {
            view.change_slices(Change::Delete(slice(number)), &mut dirty);
        }

        assert!(node.upgrade().is_none());
        assert!(view.slices.capacity() < 100);
        assert!(view.slice_owner.capacity() < 100);
    }
}
