//! The watched objects in compact form.
//!
//! The view marks changed Services, namespaces and pod addresses as *dirty*. [`View::plan`] computes the
//! changes to the zone from these alone, so its cost depends on the size of the change, not of the cluster.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::read::pod;
use svcnet_model::types::Pod;
use svcnet_runtime::ops::shrink::Shrink as _;

use super::facts::{Key, ServiceFacts, SliceFacts, pod_aliases};
use super::plan::{self, Plan};
use super::{PodEntry, ServiceEntry, Zone, desired};

/// The namespace and name of a Pod or an EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Id {
    namespace: Box<str>,
    name: Box<str>,
}

/// The EndpointSlices of a Service, sorted by name.
type Slices = Vec<NamedSlice>;

#[derive(Debug)]
struct NamedSlice {
    name: Box<str>,
    facts: Arc<SliceFacts>,
}

#[derive(Debug, Default)]
pub struct View {
    services: HashMap<Key, Arc<ServiceFacts>>,
    slices: HashMap<Key, Slices>,
    /// The Service of each EndpointSlice.
    slice_owner: HashMap<Id, Key>,
    namespaces: HashSet<Key>,
    /// The number of Services per namespace. A namespace with a Service exists, even if its own watch is
    /// late.
    services_in: HashMap<Key, u32>,
    pods: HashMap<Id, Box<[IpAddr]>>,
    /// The number of pods per address: pods on the host network share one.
    pods_at: HashMap<(Key, IpAddr), u32>,
    /// Pod aliases, with the addresses of the pods that have them. Most pods have none.
    aliases: HashMap<Key, BTreeMap<Id, Box<[IpAddr]>>>,
    aliases_of: HashMap<Id, Box<[Key]>>,
    dirty: Dirty,
}

#[derive(Debug, Default)]
struct Dirty {
    services: HashSet<Key>,
    namespaces: HashSet<Key>,
    pods: HashSet<(Key, IpAddr)>,
}

impl View {
    /// Replaces all Services.
    pub fn reset_services<'a>(&mut self, list: impl IntoIterator<Item = &'a Service>) {
        for key in std::mem::take(&mut self.services).into_keys() {
            self.dirty.services.insert(key);
        }
        let counted = std::mem::take(&mut self.services_in).into_keys();
        self.dirty.namespaces.extend(counted);

        for service in list {
            self.apply_service(service);
        }
    }

    pub fn apply_service(&mut self, service: &Service) {
        let Some(key) = service_key(&service.metadata) else {
            return;
        };

        let facts = Arc::new(ServiceFacts::read(service));
        let previous = self.services.insert(key.clone(), facts);
        if previous.is_none() {
            let namespace = key.parent();
            *self.services_in.entry(namespace.clone()).or_default() += 1;
            self.dirty.namespaces.insert(namespace);
        }
        self.dirty.services.insert(key);
    }

    pub fn delete_service(&mut self, service: &Service) {
        let Some(key) = service_key(&service.metadata) else {
            return;
        };
        if self.services.remove(&key).is_some() {
            let namespace = key.parent();
            decrement(&mut self.services_in, &namespace);
            self.dirty.namespaces.insert(namespace);
            self.dirty.services.insert(key);
        }
    }

    /// Replaces all EndpointSlices.
    pub fn reset_slices<'a>(&mut self, list: impl IntoIterator<Item = &'a EndpointSlice>) {
        self.slice_owner.clear();
        for key in std::mem::take(&mut self.slices).into_keys() {
            self.dirty.services.insert(key);
        }
        for slice in list {
            self.apply_slice(slice);
        }
    }

    pub fn apply_slice(&mut self, slice: &EndpointSlice) {
        let Some(id) = id(&slice.metadata) else { return };
        let Some((key, facts)) = SliceFacts::read(slice) else {
            self.delete_slice(slice);
            return;
        };
        if self.slice_owner.get(&id).is_some_and(|owner| *owner != key) {
            self.delete_slice(slice);
        }

        // Nearly all Services have one slice.
        let service_slices = self
            .slices
            .entry(key.clone())
            .or_insert_with(|| Vec::with_capacity(1));
        let facts = Arc::new(facts);
        match service_slices.binary_search_by(|slice| slice.name.cmp(&id.name)) {
            Ok(at) => service_slices[at].facts = facts,
            Err(at) => service_slices.insert(
                at,
                NamedSlice {
                    name: id.name.clone(),
                    facts,
                },
            ),
        }

        self.slice_owner.insert(id, key.clone());
        self.dirty.services.insert(key);
    }

    pub fn delete_slice(&mut self, slice: &EndpointSlice) {
        let Some(id) = id(&slice.metadata) else { return };
        let Some(key) = self.slice_owner.remove(&id) else {
            return;
        };

        if let Some(service_slices) = self.slices.get_mut(&key) {
            service_slices.retain(|slice| slice.name != id.name);
            if service_slices.is_empty() {
                self.slices.remove(&key);
            }
        }
        self.dirty.services.insert(key);
    }

    /// Replaces all namespaces.
    pub fn reset_namespaces<'a>(&mut self, list: impl IntoIterator<Item = &'a Namespace>) {
        self.dirty.namespaces.extend(std::mem::take(&mut self.namespaces));
        for namespace in list {
            self.apply_namespace(namespace);
        }
    }

    pub fn apply_namespace(&mut self, namespace: &Namespace) {
        let Some(key) = namespace.metadata.name.as_deref().and_then(Key::namespace) else {
            return;
        };
        self.namespaces.insert(key.clone());
        self.dirty.namespaces.insert(key);
    }

    pub fn delete_namespace(&mut self, namespace: &Namespace) {
        let Some(key) = namespace.metadata.name.as_deref().and_then(Key::namespace) else {
            return;
        };
        self.namespaces.remove(&key);
        self.dirty.namespaces.insert(key);
    }

    /// Replaces all pods.
    pub fn reset_pods<'a>(&mut self, list: impl IntoIterator<Item = &'a Pod>) {
        self.pods.clear();
        self.aliases_of.clear();
        let aliases = std::mem::take(&mut self.aliases).into_keys();
        self.dirty.services.extend(aliases);
        self.dirty
            .pods
            .extend(std::mem::take(&mut self.pods_at).into_keys());
        for pod in list {
            self.apply_pod(pod);
        }
    }

    pub fn apply_pod(&mut self, pod: &Pod) {
        self.set_pod(pod, pod::addresses(pod).into());
        self.set_aliases(pod, pod_aliases(pod));
    }

    pub fn delete_pod(&mut self, pod: &Pod) {
        self.set_pod(pod, [].into());
        self.set_aliases(pod, [].into());
    }

    fn set_aliases(&mut self, pod: &Pod, aliases: Box<[Key]>) {
        let Some(id) = id(&pod.metadata) else { return };
        for key in self.aliases_of.remove(&id).into_iter().flatten() {
            if let Some(pods) = self.aliases.get_mut(&key) {
                pods.remove(&id);
                if pods.is_empty() {
                    self.aliases.remove(&key);
                }
            }
            self.dirty.services.insert(key);
        }

        // A pod without an address has no names.
        let Some(addresses) = self.pods.get(&id) else {
            return;
        };
        if aliases.is_empty() {
            return;
        }

        for key in &aliases {
            let pods = self.aliases.entry(key.clone()).or_default();
            pods.insert(id.clone(), addresses.clone());
            self.dirty.services.insert(key.clone());
        }
        self.aliases_of.insert(id, aliases);
    }

    fn set_pod(&mut self, pod: &Pod, addresses: Box<[IpAddr]>) {
        let Some(id) = id(&pod.metadata) else { return };
        let Some(namespace) = Key::namespace(&id.namespace) else {
            return;
        };

        let before = if addresses.is_empty() {
            self.pods.remove(&id)
        } else {
            self.pods.insert(id, addresses.clone())
        };
        if before.as_ref() == Some(&addresses) {
            return;
        }

        for address in before.into_iter().flatten() {
            let at = (namespace.clone(), address);
            decrement(&mut self.pods_at, &at);
            self.dirty.pods.insert(at);
        }
        for address in addresses {
            let at = (namespace.clone(), address);
            *self.pods_at.entry(at.clone()).or_default() += 1;
            self.dirty.pods.insert(at);
        }
    }

    /// The changes to `zone` since the last plan, which must have been applied to it.
    pub fn plan(&mut self, zone: &Zone) -> Plan {
        self.shrink();
        let dirty = std::mem::take(&mut self.dirty);

        let services = dirty.services.into_iter().filter_map(|key| {
            let desired = self.service(&key);
            plan::service(key, desired, zone)
        });
        let namespaces = dirty.namespaces.into_iter().filter_map(|key| {
            let desired = self.namespaces.contains(&key) || self.services_in.contains_key(&key);
            plan::namespace(key, desired, zone)
        });
        let pods = dirty.pods.into_iter().filter_map(|pod| {
            let desired = self.pods_at.contains_key(&pod);
            let (namespace, address) = pod;
            plan::pod(PodEntry::new(&namespace, address), desired, zone)
        });

        Plan {
            services: services.collect(),
            namespaces: namespaces.collect(),
            pods: pods.collect(),
        }
    }

    fn shrink(&mut self) {
        self.services.shrink_if_sparse();
        self.slices.shrink_if_sparse();
        self.slice_owner.shrink_if_sparse();
        self.namespaces.shrink_if_sparse();
        self.services_in.shrink_if_sparse();
        self.pods.shrink_if_sparse();
        self.pods_at.shrink_if_sparse();
        self.aliases.shrink_if_sparse();
        self.aliases_of.shrink_if_sparse();
    }

    fn service(&self, key: &Key) -> Option<ServiceEntry> {
        let Some(facts) = self.services.get(key) else {
            let pods = self.aliases.get(key)?;
            return Some(desired::alias(key.clone(), pods.values().flatten().copied()));
        };

        let slices = self.slices.get(key).map(Vec::as_slice).unwrap_or_default();
        Some(desired::service(
            key.clone(),
            facts.clone(),
            slices.iter().map(|slice| slice.facts.clone()),
        ))
    }
}

fn id(metadata: &ObjectMeta) -> Option<Id> {
    Some(Id {
        namespace: metadata.namespace.as_deref()?.into(),
        name: metadata.name.as_deref()?.into(),
    })
}

fn service_key(metadata: &ObjectMeta) -> Option<Key> {
    let namespace = metadata.namespace.as_deref()?;
    let name = metadata.name.as_deref()?;
    Key::service(namespace, name)
}

fn decrement<K: std::hash::Hash + Eq>(counts: &mut HashMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
