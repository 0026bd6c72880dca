//! Entrances: IngressClasses with an address of their own. Code that takes an `Option` of an entrance's name
//! uses `None` for the default entrance, which all other classes share.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1::IngressClass;
use svcnet_model::ingress_class::{self, CONTROLLER_ENTRANCE, InvalidEntrance, Owner, entrance_nodes};
use svcnet_model::ingress_names::{LABEL_ENTRANCE, NAMESPACE, entrance_service};
use svcnet_model::read::service;
use svcnet_model::selector::LabelSelector;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Index;

use super::{Class, ClassName, View};

/// The prefixes of annotations that describe the class itself. Deployment tools would mistake a Service with
/// their annotations for one of their objects.
const NOT_FOR_SERVICE: [&str; 7] = [
    "argocd.argoproj.io/",
    "helm.sh/",
    "ingressclass.kubernetes.io/",
    "kubectl.kubernetes.io/",
    "kustomize.toolkit.fluxcd.io/",
    "meta.helm.sh/",
    ingress_class::ANNOTATION_NODE_SELECTOR,
];

/// The fields that decide where entrances are served. Their routes depend only on the [`View`].
#[derive(Debug, Default)]
pub(crate) struct Entrances {
    pub(crate) classes: Index<Entrance>,
    pub(crate) services: Index<EntranceService>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Entrance {
    pub(crate) uid: String,
    /// The nodes that serve the entrance, or why it is invalid.
    pub(crate) nodes: Result<LabelSelector, InvalidEntrance>,
    /// The annotations for the Service, which select its address.
    pub(crate) annotations: BTreeMap<String, String>,
}

/// A Service that svcnet has created for an entrance.
#[derive(Debug, PartialEq)]
pub(crate) struct EntranceService {
    pub(crate) class: String,
    /// The ClusterIPs, LoadBalancer addresses and external addresses.
    pub(crate) addresses: Vec<IpAddr>,
}

impl Entrances {
    /// Why an entrance is not served, if its class is invalid.
    pub(crate) fn problem(&self, name: &str) -> Option<String> {
        let entrance = self.classes.get(&ObjectKey::new("", name))?;
        let error = entrance.nodes.as_ref().err()?;
        Some(format!("the entrance {name} is invalid: {error}"))
    }
}

impl Entrance {
    /// Returns `None` for other classes.
    pub(crate) fn of(class: &IngressClass) -> Option<Self> {
        if ingress_class::owner(class) != Owner::Entrance {
            return None;
        }

        let mut annotations = class.metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|name, _| !NOT_FOR_SERVICE.iter().any(|prefix| name.starts_with(prefix)));

        Some(Self {
            uid: class.metadata.uid.clone().unwrap_or_default(),
            nodes: entrance_nodes(class),
            annotations,
        })
    }
}

impl EntranceService {
    /// Returns `None` for other Services.
    pub(crate) fn of(object: &core::Service) -> Option<Self> {
        let metadata = &object.metadata;
        if metadata.namespace.as_deref() != Some(NAMESPACE) {
            return None;
        }

        // The label has only a part of a long name.
        let label = metadata.labels.as_ref()?.get(LABEL_ENTRANCE)?;
        let owner = metadata.owner_references.iter().flatten().next();
        let class = owner.map_or(label, |owner| &owner.name);
        if entrance_service(class) != ObjectKey::of(metadata) {
            return None;
        }

        let addresses = service::cluster_ips(object)
            .chain(service::load_balancer_ips(object))
            .chain(service::external_ips(object));
        Some(Self {
            class: class.clone(),
            addresses: addresses.collect(),
        })
    }
}

impl View {
    /// The entrance that the Ingresses of a class belong to. An Ingress must name its entrance: one that
    /// relied on the default would become public when the entrance is deleted.
    pub fn entrance(&self, class: &ClassName) -> Option<&str> {
        match class {
            ClassName::Spec(name) | ClassName::Annotation(name) => {
                self.entrances().find(|entrance| *entrance == name.as_str())
            }
            ClassName::Default => None,
        }
    }

    /// An entrance that is marked as the default class. While there is one, Ingresses without a class are not
    /// served, because they may be meant to be private.
    pub(super) fn entrance_marked_as_default(&self) -> Option<&str> {
        let (key, _) = self.entrance_classes().find(|(_, class)| class.is_default)?;
        Some(&key.name)
    }

    pub(crate) fn entrances(&self) -> impl Iterator<Item = &str> {
        self.entrance_classes().map(|(key, _)| key.name.as_str())
    }

    pub(crate) fn serves_at(&self, entrance: Option<&str>, class: &ClassName) -> bool {
        match entrance {
            Some(_) => self.entrance(class) == entrance,
            None => self.serves(class),
        }
    }

    pub(crate) fn serves_anywhere(&self, class: &ClassName) -> bool {
        self.entrance(class).is_some() || self.serves(class)
    }

    /// The external addresses of an entrance. There are none while its Service is pending.
    pub(crate) fn entrance_addresses(&self, name: &str) -> &[String] {
        match self.services.get(&entrance_service(name)) {
            Some(service) => &service.external,
            None => &[],
        }
    }

    fn entrance_classes(&self) -> impl Iterator<Item = (&ObjectKey, &Class)> {
        self.classes
            .iter()
            .filter(|(_, class)| class.controller == CONTROLLER_ENTRANCE)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_model::read::service::ANNOTATION_SOURCE_RANGES;

    use super::*;

    /// Only svcnet's own API refuses such a class.
    #[test]
    fn invalid_source_ranges_close_an_entrance() {
        for (ranges, is_served) in [("192.0.2.0/24, fd00::/64", true), ("192.0.2.1", false)] {
            let class = json!({
                "metadata": {"name": "private", "annotations": {ANNOTATION_SOURCE_RANGES: ranges}},
                "spec": {"controller": CONTROLLER_ENTRANCE},
            });
            let nodes = entrance_nodes(&serde_json::from_value(class).unwrap());
            assert_eq!(nodes.is_ok(), is_served, "{ranges}");
        }
    }
}
