//! The BGP configuration: the last valid state of each object.

use std::collections::BTreeMap;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_model::FieldError;
use svcnet_model::metallb::bgp::{self, Advertisement, Community, CommunityRef, Peer};
use svcnet_model::metallb::{GROUP, VERSION};
use svcnet_model::read::node;
use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::{Change, Index, ResourceName, Scope, one_node};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Peer,
    Advertisement,
    Community,
}

#[derive(Debug, Default)]
pub(crate) struct Configuration {
    pub(super) peers: Index<ConfigEntry<Peer>>,
    pub(super) advertisements: Index<ConfigEntry<Advertisement>>,
    pub(super) communities: Index<ConfigEntry<BTreeMap<String, Community>>>,
    /// The community aliases that are defined, and deleted ones that advertisements still use.
    pub(super) aliases: BTreeMap<String, Community>,
    /// This node's pod CIDRs.
    pub(super) pod_cidrs: Vec<IpNet>,
}

/// The last valid state of an object, and the error in the current one.
#[derive(Debug, PartialEq)]
pub(super) struct ConfigEntry<T> {
    pub(super) valid: Option<T>,
    pub(super) error: Option<String>,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Peer, Self::Advertisement, Self::Community];

    pub(super) fn resource(self) -> ResourceName {
        let (version, kind, plural) = match self {
            Self::Peer => (bgp::PEER_VERSION, "BGPPeer", "bgppeers"),
            Self::Advertisement => (VERSION, "BGPAdvertisement", "bgpadvertisements"),
            Self::Community => (VERSION, "Community", "communities"),
        };
        ResourceName {
            group: GROUP,
            version,
            kind,
            plural,
        }
    }

    pub(crate) fn scope(self) -> Scope {
        Scope {
            namespace: Some(NAMESPACE_METALLB.to_string()),
            resource: Some(self.resource()),
            ..Scope::default()
        }
    }
}

impl Configuration {
    pub(crate) fn is_synced(&self) -> bool {
        self.peers.is_synced() && self.advertisements.is_synced() && self.communities.is_synced()
    }

    /// Returns whether the change may affect the sessions or their routes.
    pub(crate) fn observe(&mut self, kind: Kind, change: Change<DynamicObject>) -> bool {
        let was_synced = self.is_synced();
        let is_changed = match kind {
            Kind::Peer => update_index(&mut self.peers, change, Peer::read_stored),
            Kind::Advertisement => update_index(&mut self.advertisements, change, Advertisement::read),
            Kind::Community => update_index(&mut self.communities, change, bgp::aliases),
        };

        let used: Vec<&CommunityRef> = self
            .advertisements
            .iter()
            .filter_map(|(_, configured)| configured.valid.as_ref())
            .flat_map(|advertisement| &advertisement.communities)
            .collect();
        self.aliases
            .retain(|name, _| used.contains(&&CommunityRef::Alias(name.clone())));

        for (_, configured) in self.communities.iter() {
            if let Some(aliases) = &configured.valid {
                self.aliases.extend(aliases.clone());
            }
        }

        is_changed || was_synced != self.is_synced()
    }

    /// Returns whether this node's pod CIDRs have changed.
    pub(crate) fn observe_node(&mut self, change: &Change<Node>, name: &str) -> bool {
        let Some(Some(own)) = one_node(change, name) else {
            return false;
        };

        let cidrs: Vec<IpNet> = node::pod_cidrs(own).iter().map(|cidr| cidr.net()).collect();
        let is_changed = cidrs != self.pod_cidrs;
        self.pod_cidrs = cidrs;
        is_changed
    }
}

/// Applies a change to the index, and returns whether any entry has changed.
fn update_index<T: Clone + PartialEq>(
    index: &mut Index<ConfigEntry<T>>,
    change: Change<DynamicObject>,
    read: fn(&Value) -> Result<T, Vec<FieldError>>,
) -> bool {
    let updates = index.take_with(change, |object, last| {
        let json = serde_json::to_value(object).ok()?;
        let configured = match read(&json) {
            Ok(valid) => ConfigEntry {
                valid: Some(valid),
                error: None,
            },
            Err(errors) => ConfigEntry {
                valid: last.and_then(|last| last.valid.clone()),
                error: Some(FieldError::list(&errors)),
            },
        };
        Some(configured)
    });

    !updates.is_empty()
}
