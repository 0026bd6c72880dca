//! The kinds that `svcnet why`, `svcnet status` and the dashboard read. Secrets are not among them.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, NetworkPolicy};
use kube::api::DynamicObject;
use svcnet_model::metallb::{self, IPAddressPool, L2Advertisement};
use svcnet_model::types::Pod;
use svcnet_model::wellknown::{NAMESPACE_METALLB, NAMESPACE_NODE_LEASE};
use svcnet_runtime::ResourceName;

use super::loader::{Kind, Need, Resource};

/// The reason of [`ANNOUNCEMENTS`].
pub(super) const REASON_ANNOUNCED: &str = "nodeAssigned";

pub const SERVICES: Kind<Service> = Kind::typed(Need::Essential);
pub(super) const SLICES: Kind<EndpointSlice> = Kind::typed(Need::Essential);
pub(super) const NODES: Kind<Node> = Kind::typed(Need::Essential);
pub(super) const PODS: Kind<Pod> = Kind::typed(Need::Expected);
pub const POLICIES: Kind<NetworkPolicy> = Kind::typed(Need::Expected);
pub const CLUSTER_POLICIES: Kind<DynamicObject> = Kind::optional(svcnet_policy::tiers::RESOURCE);
pub const LEASES: Kind<Lease> = Kind::typed(Need::Optional).in_namespace(NAMESPACE_NODE_LEASE);
pub(super) const EVENTS: Kind<Event> = Kind::typed(Need::Optional);
/// The Events by which nodes report that they announce an address.
pub(super) const ANNOUNCEMENTS: Kind<Event> = EVENTS.with_fields("reason=nodeAssigned");

pub const INGRESSES: Kind<Ingress> = Kind::typed(Need::Expected);
pub const INGRESS_CLASSES: Kind<IngressClass> = Kind::typed(Need::Optional);

pub(super) const NAMESPACES: Kind<Namespace> = Kind::typed(Need::Optional);
pub(super) const POOLS: Kind<IPAddressPool> = Kind::typed(Need::Optional);
pub(super) const L2_ADVERTISEMENTS: Kind<L2Advertisement> = Kind::typed(Need::Optional);
pub(super) const BGP_ADVERTISEMENTS: Kind<DynamicObject> =
    of_metallb("BGPAdvertisement", "bgpadvertisements");
pub(super) const L2_STATUSES: Kind<DynamicObject> = of_metallb("ServiceL2Status", "servicel2statuses");

/// The input of a [`Cluster`](crate::Cluster).
pub const CLUSTER: [Resource; 6] = [
    SERVICES.resource(),
    SLICES.resource(),
    NODES.resource(),
    PODS.resource(),
    POLICIES.resource(),
    LEASES.resource(),
];

/// The input of [`Balancing`](super::balancing::Balancing), besides MetalLB's legacy ConfigMap.
pub const BALANCING: [Resource; 5] = [
    NAMESPACES.resource(),
    POOLS.resource(),
    L2_ADVERTISEMENTS.resource(),
    BGP_ADVERTISEMENTS.resource(),
    L2_STATUSES.resource(),
];

const fn of_metallb(kind: &'static str, plural: &'static str) -> Kind<DynamicObject> {
    let name = ResourceName {
        group: metallb::GROUP,
        version: metallb::VERSION,
        kind,
        plural,
    };
    Kind::optional(name).in_namespace(NAMESPACE_METALLB)
}
