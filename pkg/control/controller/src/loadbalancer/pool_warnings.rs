//! Warnings about pools for `svcnet status` and `svcnet why`. The controller reports the same in Events.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use svcnet_model::metallb::{CONFIG_MAP_NAME, IPAddressPool};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::Change;

use super::Event;
use super::configuration::Configuration;
use super::pools::{ReportedObject, Warning, WarningReason};
use super::service::LbService;

/// A warning about a pool, the legacy ConfigMap, or a Service's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolWarning {
    /// The message, which starts with the affected object.
    pub text: String,
    /// Whether it breaks something.
    pub is_fault: bool,
}

/// A [`PoolWarning`], with the object that it is about.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectWarning {
    pub kind: &'static str,
    pub key: ObjectKey,
    pub warning: PoolWarning,
}

/// Returns the warnings about the pools, the legacy ConfigMap, and the addresses of the Services.
pub fn object_warnings<'a>(
    pools: &[IPAddressPool],
    config_map: Option<&ConfigMap>,
    nodes: &[Node],
    services: impl IntoIterator<Item = &'a Service>,
) -> Vec<ObjectWarning> {
    let mut configuration = Configuration::default();
    configuration.observe(Event::Pool(reset(pools)));
    configuration.observe(Event::ConfigMap(reset(config_map)));
    configuration.observe(Event::Node(reset(nodes)));
    let set = configuration.pool_set();

    let of_services = services.into_iter().flat_map(|service| {
        let key = ObjectKey::of(&service.metadata);
        set.warnings_for(&key, &LbService::from_object(service, None))
    });
    set.warnings()
        .iter()
        .cloned()
        .chain(configuration.peers_warning())
        .chain(of_services)
        .map(object_warning)
        .collect()
}

fn object_warning(warning: Warning) -> ObjectWarning {
    let pool_warning = PoolWarning {
        text: format!("{}: {}", warning.object, warning.message),
        // A pool that contains a node's address works, without that address.
        is_fault: warning.reason == WarningReason::InvalidConfig
            || matches!(warning.object, ReportedObject::Service(_)),
    };

    let (kind, key) = match warning.object {
        ReportedObject::Pool(key) => ("IPAddressPool", key),
        ReportedObject::ConfigMap => ("ConfigMap", ObjectKey::new(NAMESPACE_METALLB, CONFIG_MAP_NAME)),
        ReportedObject::Service(key) => ("Service", key),
    };
    ObjectWarning {
        kind,
        key,
        warning: pool_warning,
    }
}

pub(super) fn reset<'a, K: Clone + 'a>(objects: impl IntoIterator<Item = &'a K>) -> Change<K> {
    Change::Reset(objects.into_iter().cloned().map(Arc::new).collect())
}
