//! The permissions of nodes: Kubernetes' Node authorizer (plugin/pkg/auth/authorizer/node) and its admission
//! plugin NodeRestriction.
//!
//! A node's credential serves both its kubelet and its agent, so a node has the permissions of a kubelet and,
//! in addition, those that kube-proxy, a CNI plugin, DNS, an announcer and an ingress controller would have:
//! it reads the network objects of the whole cluster.

mod ingress_config_maps;
mod ingress_secrets;
mod node_object;
mod pod;
mod references;
mod restriction;
mod token;
mod used;

use std::sync::LazyLock;

use serde_json::Value;
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::{
    CLAIMS_DIR, CONFIG_MAP_CUSTOM_DNS, CONFIG_MAP_NAMES, GROUP_GATEWAY, NAMESPACE_METALLB,
    NAMESPACE_NODE_LEASE, NAMESPACE_SYSTEM,
};
use svcnet_api::{Fields as _, cluster_policy, metallb};
use svcnet_apiserver_object::{Subresource, Verb};
use svcnet_store::{Entry, Key, Range, Store};

pub(crate) use self::pod::MARKERS;
pub use self::pod::{has_identity, refers_to_secrets};
pub(super) use self::restriction::restrict;
pub(super) use self::token::restrict_token;
use self::used::UsedObjects;
use super::attributes::Attributes;
use super::index::{Index, Reflector};
use super::rbac::{self, PolicyRule, READ};

const LEASES: &str = "coordination.k8s.io";
const STORAGE: &str = "storage.k8s.io";

/// The permissions of every node. `restriction` limits the writes to the node's own objects.
static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(|| {
    let mut rules = vec![
        // Permissions of a kubelet.
        PolicyRule::new(&["create"], "", &["nodes", "pods", "pods/eviction"]),
        PolicyRule::new(
            &["patch", "update"],
            "",
            &["nodes", "nodes/status", "pods/status"],
        ),
        PolicyRule::new(&["delete"], "", &["pods"]),
        PolicyRule::new(&["create", "patch", "update"], "", &["events"]),
        PolicyRule::new(&["create", "patch", "update"], "events.k8s.io", &["events"]),
        PolicyRule::new(&["get"], "", &["endpoints"]),
        PolicyRule::new(READ, STORAGE, &["csidrivers"]),
        PolicyRule::new(READ, "node.k8s.io", &["runtimeclasses"]),
        // Permissions of the agent's roles. The CNI daemon adds a runtime's labels to the Pods that it has
        // registered.
        PolicyRule::new(READ, "", &["namespaces", "nodes", "pods", "services"]),
        PolicyRule::new(READ, "discovery.k8s.io", &["endpointslices"]),
        PolicyRule::new(
            READ,
            "networking.k8s.io",
            &["ingressclasses", "ingresses", "networkpolicies", "servicecidrs"],
        ),
        PolicyRule::new(READ, cluster_policy::GROUP, &[cluster_policy::PLURAL]),
        PolicyRule::new(READ, "apiextensions.k8s.io", &["customresourcedefinitions"])
            .with_name(cluster_policy::DEFINITION),
        PolicyRule::new(&["patch"], "", &["pods"]),
        PolicyRule::new(
            &["create", "delete", "patch", "update"],
            metallb::GROUP,
            &["servicel2statuses", "servicel2statuses/status"],
        ),
        // `svcnet status` and `svcnet why` on the node explain why a Service has no endpoints.
        PolicyRule::new(
            &["list"],
            "",
            &["events", "persistentvolumeclaims", "replicationcontrollers"],
        ),
        PolicyRule::new(
            &["list"],
            "apps",
            &["daemonsets", "deployments", "replicasets", "statefulsets"],
        ),
        PolicyRule::new(&["list"], "batch", &["jobs"]),
    ];
    rules.extend(rbac::for_kinds(READ, |kind| {
        [GROUP_GATEWAY, metallb::GROUP].contains(&kind.group)
    }));
    rules.extend(rbac::reviewer());
    rules
});

/// Which Secrets nodes may read to serve Ingresses, besides those that an Ingress refers to.
#[derive(Debug, Clone, Default)]
pub struct IngressSecrets {
    /// `--default-ssl-certificate`
    pub default_certificate: Option<ObjectKey>,
    /// `--ingress-nodes`: only these nodes may read any of them. Empty for all.
    pub nodes: Vec<String>,
}

impl IngressSecrets {
    pub(crate) fn may_read(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|allowed| allowed == node)
    }
}

/// Why a node lacks a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denial {
    /// No rule for nodes covers the request.
    NoRule,
    /// Access depends on the object, and the request is not for a single one.
    NoName,
    Unrelated,
    OtherLeaseNamespace,
    OtherLease,
    OtherCsiNode,
}

impl Denial {
    /// The reason in kube-apiserver's words. Empty if there is no specific one.
    pub(super) fn reason(self, node: &str) -> String {
        match self {
            Self::NoRule => String::new(),
            Self::NoName => "No Object name found".to_string(),
            Self::Unrelated => format!("no relationship found between node '{node}' and this object"),
            Self::OtherLeaseNamespace => restriction::OWN_LEASE_NAMESPACE.to_string(),
            Self::OtherLease => restriction::OWN_LEASE.to_string(),
            Self::OtherCsiNode => restriction::OWN_CSI_NODE.to_string(),
        }
    }
}

/// Relates nodes to the objects that their pods and their ingress use.
#[derive(Debug)]
pub(super) struct NodeAuthorizer {
    store: Store,
    ingress: IngressSecrets,
    pods: Reflector<UsedObjects>,
    /// The claim of each PersistentVolume, by the [`references::key`] of each Secret that a mount needs.
    volumes: Index<ObjectKey>,
}

/// The permissions of a node that can be written as rules.
pub(super) fn rules(node: &str) -> Vec<PolicyRule> {
    let mut rules = RULES.clone();
    for (group, resource) in [(LEASES, "leases"), (STORAGE, "csinodes")] {
        rules.push(
            PolicyRule::new(
                &["create", "delete", "get", "patch", "update"],
                group,
                &[resource],
            )
            .with_name(node),
        );
    }
    rules
}

impl NodeAuthorizer {
    pub(super) fn new(store: &Store, ingress: IngressSecrets) -> Self {
        Self {
            store: store.clone(),
            ingress,
            pods: Reflector::with_table(store, "pods", UsedObjects::default()),
            volumes: Index::new(store, "persistentvolumes", references::index_volume),
        }
    }

    pub(super) async fn follow_pods(&self) {
        self.pods.follow().await;
    }

    pub(super) fn refresh(&self) {
        self.volumes.refresh();
    }

    /// Whether the node has the permission.
    pub(super) fn decide(&self, node: &str, attributes: &Attributes<'_>) -> Result<(), Denial> {
        if RULES.iter().any(|rule| rule.allows(attributes)) {
            return Ok(());
        }

        let Attributes {
            resource,
            namespace,
            name,
            ..
        } = *attributes;
        let verb = Verb::from_name(attributes.verb);
        let subresource = Subresource::from_name(attributes.subresource);

        let is_related = match (attributes.group, resource, subresource) {
            ("", "secrets", Subresource::None) if attributes.is_read() => {
                self.needs_secret(node, namespace, name)
            }
            ("", "configmaps", Subresource::None) if attributes.is_read() => {
                self.is_used(node, resource, namespace, name) || self.configures_agents(namespace, name)
            }
            ("", "persistentvolumeclaims", Subresource::None) if verb == Some(Verb::Get) => {
                self.is_used(node, resource, namespace, name)
            }
            ("", "persistentvolumeclaims", Subresource::Status)
                if matches!(verb, Some(Verb::Patch | Verb::Update)) =>
            {
                self.is_used(node, resource, namespace, name)
            }
            // An access review can name a namespace for any resource.
            ("", "persistentvolumes", Subresource::None) if !namespace.is_empty() => false,
            ("", "persistentvolumes", Subresource::None) if verb == Some(Verb::Get) => {
                self.needs_volume(node, name)
            }
            ("", "persistentvolumes", Subresource::None)
                if verb == Some(Verb::Delete) && self.has_released(node, name) =>
            {
                true
            }
            ("", "persistentvolumes", Subresource::None)
                if verb == Some(Verb::Patch) && self.has_directory(node, name) =>
            {
                true
            }
            ("", "serviceaccounts", Subresource::None) if verb == Some(Verb::Get) => {
                self.is_used(node, resource, namespace, name)
            }
            ("", "serviceaccounts", Subresource::Token) if verb == Some(Verb::Create) => {
                self.is_used(node, resource, namespace, name)
            }
            (STORAGE, "volumeattachments", Subresource::None) if verb == Some(Verb::Get) => {
                self.is_attached_to(node, namespace, name)
            }
            (LEASES, "leases", Subresource::None) => return decide_lease(node, attributes),
            (STORAGE, "csinodes", Subresource::None) => {
                return decide_own_object(node, attributes, Denial::OtherCsiNode);
            }
            _ => return Err(Denial::NoRule),
        };

        if is_related {
            Ok(())
        } else if name.is_empty() {
            Err(Denial::NoName)
        } else {
            Err(Denial::Unrelated)
        }
    }

    /// Whether a pod of the node refers to the object.
    fn is_used(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let key = references::key(resource, namespace, name);
        self.pods.read(|used| used.contains(node, &key))
    }

    fn needs_secret(&self, node: &str, namespace: &str, name: &str) -> bool {
        if namespace.is_empty() || name.is_empty() {
            return false;
        }

        self.is_used(node, "secrets", namespace, name)
            || self.is_volume_secret(node, namespace, name)
            || (self.ingress.may_read(node) && self.is_ingress_secret(namespace, name))
            || (namespace == NAMESPACE_METALLB && self.is_bgp_password(name))
    }

    /// Whether a pod of the node mounts a PersistentVolume that refers to the Secret.
    fn is_volume_secret(&self, node: &str, namespace: &str, name: &str) -> bool {
        let key = references::key("secrets", namespace, name);
        self.volumes.any(&key, |claim| {
            self.is_used(node, "persistentvolumeclaims", &claim.namespace, &claim.name)
        })
    }

    fn is_bgp_password(&self, secret: &str) -> bool {
        self.objects("bgppeers.metallb.io", Some(NAMESPACE_METALLB))
            .any(|peer| peer["spec"]["passwordSecret"].text("name") == secret)
    }

    /// The cause for a denied read of a Secret. Without it, the node's ingress assumes that `--ingress-nodes`
    /// excludes it.
    pub(super) fn denial_cause(&self, node: &str, attributes: &Attributes<'_>) -> Option<Value> {
        let reads_secret =
            attributes.group.is_empty() && attributes.resource == "secrets" && attributes.is_read();
        if !reads_secret || attributes.name.is_empty() || !self.ingress.may_read(node) {
            return None;
        }

        Some(serde_json::json!({
            "reason": svcnet_api::wellknown::CAUSE_SECRET_NOT_REFERENCED,
            "message": "no pod of the node, Ingress, Gateway or --default-ssl-certificate of the server \
                        refers to the Secret",
        }))
    }

    fn is_ingress_secret(&self, namespace: &str, name: &str) -> bool {
        let default = self.ingress.default_certificate.as_ref();
        if default.is_some_and(|key| key.namespace == namespace && key.name == name) {
            return true;
        }
        if svcnet_api::acme::wildcard_secret() == ObjectKey::new(namespace, name) {
            return true;
        }

        let ingresses = self
            .entries("ingresses.networking.k8s.io", Some(namespace))
            .filter(|entry| ingress_secrets::may_refer_to(&entry.value, name))
            .filter_map(|entry| serde_json::from_slice(&entry.value).ok());
        ingress_secrets::is_needed_to_serve(
            ingresses,
            self.objects("ingressclasses.networking.k8s.io", None),
            name,
        ) || ingress_secrets::is_certificate(
            self.gateway_objects("gateways", None),
            self.gateway_objects("listenersets", None),
            self.gateway_objects("gatewayclasses", None),
            self.gateway_objects("referencegrants", Some(namespace)),
            namespace,
            name,
        )
    }

    /// Whether the proxy, the DNS server, the announcer, LAN names or the ingress read the ConfigMap.
    fn configures_agents(&self, namespace: &str, name: &str) -> bool {
        match (namespace, name) {
            (NAMESPACE_METALLB | ingress_config_maps::NAMESPACE, _)
            | (NAMESPACE_SYSTEM, "kube-proxy" | CONFIG_MAP_CUSTOM_DNS | CONFIG_MAP_NAMES) => true,
            ("", _) | (_, "") => false,
            _ => ingress_config_maps::is_referenced(self, namespace, name),
        }
    }

    /// A node also reads the volumes of the built-in provisioner: it deletes their directories after their
    /// pods are gone.
    fn needs_volume(&self, node: &str, name: &str) -> bool {
        let Some(volume) = self.object("persistentvolumes", "", name) else {
            return false;
        };

        let spec = &volume["spec"];
        let claim = &spec["claimRef"];
        std::path::Path::new(spec["hostPath"].text("path")).starts_with(CLAIMS_DIR)
            || restriction::is_provisioned_on(&volume, node)
            || self.is_used(
                node,
                "persistentvolumeclaims",
                claim.text("namespace"),
                claim.text("name"),
            )
    }

    /// Whether the VolumeAttachment is for the node.
    fn is_attached_to(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.object("volumeattachments.storage.k8s.io", namespace, name)
            .is_some_and(|attachment| attachment["spec"].text("nodeName") == node)
    }

    fn has_directory(&self, node: &str, volume: &str) -> bool {
        self.object("persistentvolumes", "", volume)
            .is_some_and(|volume| restriction::is_provisioned_on(&volume, node))
    }

    fn has_released(&self, node: &str, volume: &str) -> bool {
        self.object("persistentvolumes", "", volume)
            .is_some_and(|volume| restriction::is_released_on(&volume, node))
    }

    /// `resource` is the name of a collection.
    fn object(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        let key = Key::new(self.store.collection(resource)?, namespace, name);
        serde_json::from_slice(&self.store.get(&key)?.value).ok()
    }

    fn objects(&self, resource: &str, namespace: Option<&str>) -> impl Iterator<Item = Value> + use<> {
        self.entries(resource, namespace)
            .filter_map(|entry| serde_json::from_slice(&entry.value).ok())
    }

    fn entries(&self, resource: &str, namespace: Option<&str>) -> impl Iterator<Item = Entry> + use<> {
        let range = Range {
            namespace: namespace.map(str::to_string),
            ..Range::default()
        };
        self.store
            .collection(resource)
            .and_then(|collection| self.store.list(collection, &range, None).ok())
            .into_iter()
            .flat_map(|snapshot| snapshot.entries)
            .map(|(_, entry)| entry)
    }

    fn gateway_objects(&self, plural: &str, namespace: Option<&str>) -> impl Iterator<Item = Value> + use<> {
        self.objects(&format!("{plural}.{GROUP_GATEWAY}"), namespace)
    }
}

/// `svcnet status` on a node reads the Leases of all nodes.
fn decide_lease(node: &str, attributes: &Attributes<'_>) -> Result<(), Denial> {
    if attributes.namespace != NAMESPACE_NODE_LEASE {
        return Err(Denial::OtherLeaseNamespace);
    }
    if attributes.is_read() {
        return Ok(());
    }
    decide_own_object(node, attributes, Denial::OtherLease)
}

/// Allows requests for the one object with the node's name. The name of a new object is checked with its
/// body.
fn decide_own_object(node: &str, attributes: &Attributes<'_>, denial: Denial) -> Result<(), Denial> {
    match Verb::from_name(attributes.verb) {
        Some(Verb::Create) => Ok(()),
        Some(Verb::Delete | Verb::Get | Verb::Patch | Verb::Update) if attributes.name == node => Ok(()),
        _ => Err(denial),
    }
}
