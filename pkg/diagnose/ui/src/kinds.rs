//! The kinds that the dashboard watches, and how it reacts to their changes.

use kube::api::DynamicObject;
use svcnet_ingress::gateway_view::LISTENER_SETS;
use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::ResourceName;
use svcnet_status::RoutingObjects;
use svcnet_why::gather::kinds::{BALANCING, CLUSTER, CLUSTER_POLICIES, LEASES};
use svcnet_why::gather::loader::{Kind, Resource};

const CONFIG_MAPS: ResourceName = ResourceName {
    group: "",
    version: "v1",
    kind: "ConfigMap",
    plural: "configmaps",
};

#[derive(Debug, Clone, Copy)]
pub(crate) struct WatchedKind {
    pub(crate) resource: Resource,
    pub(crate) on_change: OnChange,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnChange {
    Redraw,
    /// The objects change all the time, and only matter when something else does.
    Ignore,
    /// `svcnet_why::gather::balancing` must be read again. The objects are not kept.
    ReadBalancing,
}

const fn dynamic(name: ResourceName) -> Kind<DynamicObject> {
    Kind::optional(name)
}

pub(crate) fn all() -> Vec<WatchedKind> {
    let mut resources = CLUSTER.to_vec();
    resources.extend(RoutingObjects::resources());
    resources.push(dynamic(LISTENER_SETS).resource());
    resources.push(CLUSTER_POLICIES.resource());

    let mut kinds = Vec::new();
    for resource in resources {
        let on_change = if resource.name == LEASES.resource().name {
            OnChange::Ignore
        } else {
            OnChange::Redraw
        };
        kinds.push(WatchedKind { resource, on_change });
    }

    let legacy_config = dynamic(CONFIG_MAPS).in_namespace(NAMESPACE_METALLB).resource();
    for resource in BALANCING.into_iter().chain([legacy_config]) {
        kinds.push(WatchedKind {
            resource,
            on_change: OnChange::ReadBalancing,
        });
    }
    kinds
}
