//! ListenerSets: listeners that other teams add to a Gateway.

use kube::api::DynamicObject;
use svcnet_model::read::gateway as read;
use svcnet_model::types::ObjectKey;

use super::{GATEWAYS, Gateway, Listener, Object, View, key_of_kind};

#[derive(Debug, Clone, PartialEq)]
pub struct ListenerSet {
    /// `None` if the parent is of another kind.
    pub gateway: Option<ObjectKey>,
    pub listeners: Vec<Listener>,
}

impl Object<ListenerSet> {
    pub fn listener_set(object: &DynamicObject, keep_status: bool) -> Self {
        let spec = read::ListenerSet::new(&object.metadata, &object.data);
        let set = ListenerSet {
            gateway: key_of_kind(spec.parent(), GATEWAYS),
            listeners: spec.listeners().map(Listener::of).collect(),
        };
        Self::new(object, keep_status, set)
    }
}

impl View {
    /// Whether a Gateway accepts ListenerSets from the namespace of this set.
    pub fn allows_set(&self, (key, gateway): (&ObjectKey, &Gateway), set: &ObjectKey) -> bool {
        gateway
            .allowed_listeners
            .as_ref()
            .is_some_and(|allowed| self.includes(allowed, &key.namespace, &set.namespace))
    }

    /// The listeners of a Gateway, each with its ListenerSet, by precedence: its own, then those of the
    /// oldest set.
    pub fn listeners<'v>(
        &'v self,
        key: &ObjectKey,
        gateway: &'v Gateway,
    ) -> impl Iterator<Item = (Option<&'v ObjectKey>, &'v Listener)> + use<'v> {
        let mut sets: Vec<_> = self
            .listener_sets
            .iter()
            .filter(|(name, set)| {
                set.spec.gateway.as_ref() == Some(key) && self.allows_set((key, gateway), name)
            })
            .collect();
        sets.sort_by_key(|(name, set)| (set.created, *name));

        let added = sets.into_iter().flat_map(|(name, set)| {
            set.spec
                .listeners
                .iter()
                .map(move |listener| (Some(name), listener))
        });
        gateway
            .listeners
            .iter()
            .map(|listener| (None, listener))
            .chain(added)
    }
}
