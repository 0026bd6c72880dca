//! The kinds that the picture depends on. Secrets are not among them.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, NetworkPolicy};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::de::DeserializeOwned;
use svcnet_ingress::gateway_view::{GATEWAYS, LISTENER_SETS, RouteKind};
use svcnet_model::types::Pod;
use svcnet_model::wellknown::{NAMESPACE_METALLB, NAMESPACE_NODE_LEASE};
use svcnet_model::{gateway, metallb};

pub(crate) type Object = Arc<dyn Any + Send + Sync>;

#[derive(Debug, Clone)]
pub(crate) struct Kind {
    pub(crate) plural: &'static str,
    pub(crate) resource: ApiResource,
    /// `None` for all namespaces.
    pub(crate) namespace: Option<&'static str>,
    /// From JSON text, as the roles do: another source would put a second decoder of each kind into the
    /// binary.
    pub(crate) decode: fn(&str) -> serde_json::Result<Object>,
    pub(crate) purpose: WatchPriority,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchPriority {
    /// Without these objects, there is no picture.
    Essential,
    /// Without these, a part of the picture is missing, and the viewer is told so.
    Shown,
    /// Objects of the Gateway API, which many clusters and roles lack.
    Optional,
    /// They change all the time, and only matter when something else does.
    Background,
    /// A change means that `svcnet_why::gather::balancing` must be read again.
    Balancing,
}

/// A route of the Gateway API.
pub(crate) struct GatewayRoute(pub(crate) DynamicObject);
pub(crate) struct Gateway(pub(crate) DynamicObject);
pub(crate) struct ListenerSet(pub(crate) DynamicObject);

/// An API group and its version.
type GroupVersion = (&'static str, &'static str);

const CORE: GroupVersion = ("", "v1");
const COORDINATION: GroupVersion = ("coordination.k8s.io", "v1");
const DISCOVERY: GroupVersion = ("discovery.k8s.io", "v1");
const NETWORKING: GroupVersion = ("networking.k8s.io", "v1");
const GATEWAY_API: GroupVersion = (gateway::GROUP, "v1");
const METALLB: GroupVersion = (metallb::GROUP, metallb::VERSION);

impl GatewayRoute {
    pub(crate) fn kind(&self) -> Option<RouteKind> {
        let name = &self.0.types.as_ref()?.kind;
        RouteKind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

impl Kind {
    fn new(
        (group, version): GroupVersion,
        plural: &'static str,
        purpose: WatchPriority,
        decode: fn(&str) -> serde_json::Result<Object>,
    ) -> Self {
        Self {
            plural,
            // Request paths do not contain the name of the kind, and only routes are told apart by it.
            resource: ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, ""), plural),
            namespace: None,
            decode,
            purpose,
        }
    }

    fn in_namespace(mut self, namespace: &'static str) -> Self {
        self.namespace = Some(namespace);
        self
    }
}

fn typed<K: DeserializeOwned + Send + Sync + 'static>(json: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(serde_json::from_str::<K>(json)?))
}

/// For kinds whose changes matter, but not their contents.
fn discard(_: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(()))
}

fn decode_route(json: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(GatewayRoute(serde_json::from_str(json)?)))
}

fn decode_gateway(json: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(Gateway(serde_json::from_str(json)?)))
}

fn decode_listener_set(json: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(ListenerSet(serde_json::from_str(json)?)))
}

pub(crate) fn all() -> Vec<Kind> {
    use WatchPriority::{Background, Balancing, Essential, Optional, Shown};

    let mut kinds = vec![
        Kind::new(CORE, "services", Essential, typed::<Service>),
        Kind::new(DISCOVERY, "endpointslices", Essential, typed::<EndpointSlice>),
        Kind::new(CORE, "nodes", Essential, typed::<Node>),
        Kind::new(CORE, "pods", Shown, typed::<Pod>),
        Kind::new(NETWORKING, "networkpolicies", Shown, typed::<NetworkPolicy>),
        Kind::new(NETWORKING, "ingressclasses", Optional, typed::<IngressClass>),
        Kind::new(NETWORKING, "ingresses", Shown, typed::<Ingress>),
        Kind::new(GATEWAY_API, GATEWAYS.plural, Optional, decode_gateway),
        Kind::new(GATEWAY_API, LISTENER_SETS.plural, Optional, decode_listener_set),
        Kind::new(COORDINATION, "leases", Background, typed::<Lease>).in_namespace(NAMESPACE_NODE_LEASE),
        Kind::new(CORE, "namespaces", Balancing, discard),
        Kind::new(CORE, "configmaps", Balancing, discard).in_namespace(NAMESPACE_METALLB),
        Kind::new(METALLB, "ipaddresspools", Balancing, discard),
        Kind::new(METALLB, "l2advertisements", Balancing, discard),
        Kind::new(METALLB, "bgpadvertisements", Balancing, discard),
        Kind::new(METALLB, "servicel2statuses", Balancing, discard),
    ];

    for route in RouteKind::ALL {
        kinds.push(Kind {
            resource: route.resource().into(),
            ..Kind::new(GATEWAY_API, route.resource().plural, Optional, decode_route)
        });
    }
    kinds
}
