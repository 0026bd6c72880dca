//! The kinds that the picture depends on. Secrets are not among them.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, NetworkPolicy};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::de::DeserializeOwned;
use svcnet_api::types::Pod;
use svcnet_api::wellknown::{NAMESPACE_METALLB, NAMESPACE_NODE_LEASE};
use svcnet_api::{gateway, metallb};
use svcnet_ingress::gateway_view::{GATEWAYS, LISTENER_SETS, RouteKind};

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

fn typed<K: DeserializeOwned + Send + Sync + 'static>(json: &str) -> serde_json::Result<Object> {
    Ok(Arc::new(serde_json::from_str::<K>(json)?))
}

pub(crate) fn all() -> Vec<Kind> {
    use WatchPriority::{Background, Balancing, Essential, Optional, Shown};
    let kind = |(group, version): (&str, &str), plural, purpose, decode| Kind {
        plural,
        // Request paths do not contain the name of the kind, and only routes are told apart by it.
        resource: ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, ""), plural),
        namespace: None,
        decode,
        purpose,
    };
    let unread = |_: &str| Ok(Arc::new(()) as Object);
    let route = |json: &str| Ok(Arc::new(GatewayRoute(serde_json::from_str(json)?)) as Object);
    let gateway = |json: &str| Ok(Arc::new(Gateway(serde_json::from_str(json)?)) as Object);
    let set = |json: &str| Ok(Arc::new(ListenerSet(serde_json::from_str(json)?)) as Object);
    let (core, networking) = (("", "v1"), ("networking.k8s.io", "v1"));
    let gateways = (gateway::GROUP, "v1");
    let metallb = (metallb::GROUP, metallb::VERSION);

    let mut kinds = vec![
        kind(core, "services", Essential, typed::<Service> as fn(&str) -> _),
        kind(
            ("discovery.k8s.io", "v1"),
            "endpointslices",
            Essential,
            typed::<EndpointSlice>,
        ),
        kind(core, "nodes", Essential, typed::<Node>),
        kind(core, "pods", Shown, typed::<Pod>),
        kind(networking, "networkpolicies", Shown, typed::<NetworkPolicy>),
        kind(networking, "ingressclasses", Optional, typed::<IngressClass>),
        kind(networking, "ingresses", Shown, typed::<Ingress>),
        kind(gateways, GATEWAYS.plural, Optional, gateway),
        kind(gateways, LISTENER_SETS.plural, Optional, set),
        Kind {
            namespace: Some(NAMESPACE_NODE_LEASE),
            ..kind(
                ("coordination.k8s.io", "v1"),
                "leases",
                Background,
                typed::<Lease>,
            )
        },
        kind(core, "namespaces", Balancing, unread),
        Kind {
            namespace: Some(NAMESPACE_METALLB),
            ..kind(core, "configmaps", Balancing, unread)
        },
        kind(metallb, "ipaddresspools", Balancing, unread),
        kind(metallb, "l2advertisements", Balancing, unread),
        kind(metallb, "bgpadvertisements", Balancing, unread),
        kind(metallb, "servicel2statuses", Balancing, unread),
    ];
    kinds.extend(RouteKind::ALL.map(|of| Kind {
        resource: of.resource().into(),
        ..kind(gateways, of.resource().plural, Optional, route)
    }));
    kinds
}
