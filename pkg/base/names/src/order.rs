//! Reads the recorded claims.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::DynamicObject;
use svcnet_model::read::config_map;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{CONFIG_MAP_NAMES, NAMESPACE_SYSTEM};
use svcnet_runtime::{Change, ResourceName, Scope};

use crate::claims::{CertificateStatus, Claimant, StoredClaims};

/// The key of the claims in the ConfigMap.
pub(crate) const KEY: &str = "claims";

/// The order in which objects have claimed each name. It is empty where no controller records it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClaimOrder(StoredClaims);

impl ClaimOrder {
    /// The scope for watching the ConfigMap. It is a dynamic watch, so that it yields an empty list if an
    /// earlier server or RBAC role forbids it.
    pub fn scope() -> Scope {
        Scope {
            namespace: Some(NAMESPACE_SYSTEM.to_string()),
            fields: Some(format!("metadata.name={CONFIG_MAP_NAMES}")),
            resource: Some(ResourceName {
                group: "",
                version: "v1",
                kind: "ConfigMap",
                plural: "configmaps",
            }),
            ..Scope::default()
        }
    }

    /// Reads an object of the watch [`Self::scope`].
    pub fn of(map: &DynamicObject) -> Self {
        Self::parse(config_map::entry(&map.data, KEY))
    }

    /// Reads the stored form: one line for each name, as in `shop.test Ingress/blue/web Ingress/red/web`.
    pub fn parse(text: &str) -> Self {
        let mut order = Self::default();
        order.0.update(text);
        order
    }

    /// Applies a change of the watch [`Self::scope`], and returns the names whose claims may differ.
    pub fn observe(&mut self, change: Change<DynamicObject>) -> Vec<String> {
        let key = ObjectKey::new(NAMESPACE_SYSTEM, CONFIG_MAP_NAMES);
        match change.into_updates([key]).pop() {
            Some((_, Some(map))) => self.0.update(config_map::entry(&map.data, KEY)),
            Some((_, None)) => self.0.update(""),
            None => Vec::new(),
        }
    }

    /// Reads the ConfigMap once. The order is empty for a user who may not read it.
    pub async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE_SYSTEM);
        let map = match maps.get_opt(CONFIG_MAP_NAMES).await {
            Err(kube::Error::Api(status)) if status.is_forbidden() => None,
            map => map?,
        };

        let text = map.and_then(|map| map.data?.remove(KEY));
        Ok(Self::parse(&text.unwrap_or_default()))
    }

    /// The objects that claim a name, the holder first.
    pub fn claimants(&self, name: &str) -> impl Iterator<Item = &Claimant> {
        self.0.claims.of(name).iter().map(|claim| &claim.claimant)
    }

    /// The holder of the wildcard directly above a name, if it was claimed before the name.
    pub fn earlier_wildcard(&self, name: &str) -> Option<&Claimant> {
        let first = self.0.claims.of(name).first()?;
        if first.certificate_status != CertificateStatus::BelowWildcard {
            return None;
        }
        self.0.claims.wildcard_holder(name)
    }
}
