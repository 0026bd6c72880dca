//! The engine's view of the cluster, shared with the evaluators of connections.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::RwLock;

use crate::model::{ObjectKey, Policy};
use crate::ref_counts::RefCounts;
use crate::tiers::Tiers;
use crate::verdict::ConnectionEnd;
use crate::view::{Labels, PodFacts, View};

/// A view that indexes pods by address, for evaluating individual connections.
#[derive(Debug, Default)]
pub struct IndexedView {
    view: View,
    /// The pods at each address. Two pods may briefly share an address when one replaces the other.
    pods_at: HashMap<IpAddr, BTreeSet<ObjectKey>>,
    /// The pod to which the CNI daemon has assigned an address, which tells such pods apart.
    pub(crate) owners: HashMap<IpAddr, ObjectKey>,
    pub(crate) tiers: Tiers,
    /// Addresses of pods that the API does not know yet.
    pub(crate) quarantined: RefCounts<IpAddr>,
    /// A version number that changes whenever the view does.
    pub(crate) version: u64,
}

impl Deref for IndexedView {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl IndexedView {
    pub(crate) fn end_at(&self, address: IpAddr) -> ConnectionEnd<'_> {
        let pod = self.local_pod_at(address).or_else(|| {
            let key = self.pods_at.get(&address)?.first()?;
            self.view.pods.get_key_value(key)
        });
        ConnectionEnd { address, pod }
    }

    /// The pod of this node that has an address.
    pub(crate) fn local_pod_at(&self, address: IpAddr) -> Option<(&ObjectKey, &PodFacts)> {
        let keys = self.pods_at.get(&address)?;
        let owner = self.owners.get(&address).filter(|owner| keys.contains(*owner));
        owner
            .into_iter()
            .chain(keys)
            .filter_map(|key| self.view.pods.get_key_value(key))
            .find(|(_, pod)| pod.local)
    }

    pub(crate) fn is_quarantined(&self, address: IpAddr) -> bool {
        self.quarantined.contains(&address)
    }

    /// Sets a namespace; `None` removes it.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        match labels {
            Some(labels) => self.view.namespaces.insert(name.to_string(), labels),
            None => self.view.namespaces.remove(name),
        };
    }

    /// Sets a pod; `None` removes it.
    pub(crate) fn set_pod(&mut self, key: &ObjectKey, pod: Option<PodFacts>) {
        if let Some(previous) = self.view.pods.remove(key) {
            for address in &previous.addresses {
                if let Some(keys) = self.pods_at.get_mut(address) {
                    keys.remove(key);
                    if keys.is_empty() {
                        self.pods_at.remove(address);
                        self.pods_at.shrink_if_sparse();
                    }
                }
            }
        }

        if let Some(pod) = pod {
            for address in &pod.addresses {
                self.pods_at.entry(*address).or_default().insert(key.clone());
            }
            self.view.pods.insert(key.clone(), pod);
        }
    }

    /// Sets a policy, and returns the previous one. `None` removes it.
    pub(crate) fn set_policy(&mut self, key: &ObjectKey, policy: Option<Policy>) -> Option<Policy> {
        match policy {
            Some(policy) => self.view.policies.insert(key.clone(), policy),
            None => self.view.policies.remove(key),
        }
    }
}

/// The shared view. Only the engine writes to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedView(Arc<RwLock<IndexedView>>);

impl SharedView {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, IndexedView> {
        self.0.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, IndexedView> {
        let mut view = self.0.write();
        view.version += 1;
        view
    }
}
