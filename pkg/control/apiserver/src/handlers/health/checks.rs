//! The health checks, under kube-apiserver's names.
//!
//! kube-apiserver's `poststarthook` checks pass once a startup step has completed, and never fail afterwards.
//! svcnet completes these steps before it accepts requests, so its checks test whether their results still
//! exist. These checks are informational: neither a restart nor another server repairs a deleted object.

use std::time::Duration;

use svcnet_api::registry::{SYSTEM_PRIORITY_CLASSES, by_resource};
use svcnet_api::wellknown::{DEFAULT_SERVICE_CIDR_NAME, NAMESPACE_SYSTEM};
use svcnet_runtime::output;

use crate::registry::Registry;
use crate::registry::replaced::definitions;
use crate::server::{Server, Task};
use crate::{aggregation, bootstrap};

/// As in kube-apiserver.
const LOG_TIMEOUT: Duration = Duration::from_secs(2 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    Healthz,
    Livez,
    Readyz,
}

/// The condition that a check tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Ping,
    Log,
    Store,
    Shutdown,
    Admission,
    Running(Task),
    ApiService,
    AuthenticationInfo,
    BuiltInDefinitions,
    DefaultRoles,
    LocalApiServices,
    PriorityClasses,
    ServiceRange,
    SystemNamespaces,
}

const AGGREGATION: Probe = Probe::Running(Task::Aggregation);
const DEFINITIONS: Probe = Probe::Running(Task::Definitions);
const POD_INDEX: Probe = Probe::Running(Task::PodIndex);

/// The checks of all endpoints.
#[rustfmt::skip]
const COMMON: [(&str, Probe); 23] = [
    ("ping", Probe::Ping),
    ("log", Probe::Log),
    ("store", Probe::Store),
    ("etcd", Probe::Store),
    ("poststarthook/start-apiserver-admission-initializer", Probe::Admission),
    ("poststarthook/generic-apiserver-start-informers", POD_INDEX),
    ("poststarthook/storage-readiness", Probe::Store),
    ("poststarthook/start-apiextensions-informers", DEFINITIONS),
    ("poststarthook/start-apiextensions-controllers", DEFINITIONS),
    ("poststarthook/crd-informer-synced", Probe::BuiltInDefinitions),
    ("poststarthook/start-system-namespaces-controller", Probe::SystemNamespaces),
    ("poststarthook/start-cluster-authentication-info-controller", Probe::AuthenticationInfo),
    ("poststarthook/start-service-ip-repair-controllers", Probe::ServiceRange),
    ("poststarthook/rbac/bootstrap-roles", Probe::DefaultRoles),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Probe::PriorityClasses),
    ("poststarthook/bootstrap-controller", Probe::ApiService),
    ("poststarthook/start-kube-aggregator-informers", AGGREGATION),
    ("poststarthook/apiservice-status-local-available-controller", AGGREGATION),
    ("poststarthook/apiservice-status-remote-available-controller", AGGREGATION),
    ("poststarthook/apiservice-registration-controller", AGGREGATION),
    ("poststarthook/apiservice-openapi-controller", AGGREGATION),
    ("poststarthook/kube-apiserver-autoregistration", Probe::LocalApiServices),
    ("autoregister-completion", Probe::LocalApiServices),
];

const READINESS: [(&str, Probe); 3] = [
    ("etcd-readiness", Probe::Store),
    ("informer-sync", POD_INDEX),
    ("shutdown", Probe::Shutdown),
];

impl Endpoint {
    pub(super) fn checks(self) -> impl Iterator<Item = (&'static str, Probe)> {
        let own: &[(&str, Probe)] = if self == Self::Readyz { &READINESS } else { &[] };
        COMMON.iter().chain(own).copied()
    }

    /// Whether a failure of the probe fails the endpoint.
    pub(super) fn depends_on(self, probe: Probe) -> bool {
        match probe {
            Probe::Ping | Probe::Shutdown => true,
            // A restart repairs neither a full disk nor etcd.
            Probe::Store => self != Self::Livez,
            // The others are informational. So is a blocked log, which drops lines but delays no request.
            _ => false,
        }
    }
}

impl Probe {
    /// Why the check fails. Anyone may read the text, so it must not name a user's object.
    pub(super) async fn failure(self, server: &Server) -> Option<String> {
        let registry = &server.registry;
        let (passes, failure) = match self {
            Self::Ping => return None,
            Self::Store => return super::store_failure(&registry.store).await,
            Self::Log => (output::blocked_for() < LOG_TIMEOUT, "logging is blocked"),
            Self::Shutdown => (
                !server.shutdown.is_cancelled() && !registry.servers.is_leaving(),
                "the server is shutting down",
            ),
            Self::Admission => (
                registry.interceptors.are_readable(),
                "a webhook configuration or policy cannot be read: see the server's log",
            ),
            Self::Running(task) => (server.is_running(task), "its task is not running"),
            Self::ApiService => (
                exists(registry, "", "services", "default", "kubernetes"),
                "the Service default/kubernetes does not exist",
            ),
            Self::AuthenticationInfo => (
                exists(
                    registry,
                    "",
                    "configmaps",
                    NAMESPACE_SYSTEM,
                    bootstrap::AUTHENTICATION_INFO,
                ),
                "the ConfigMap for extension API servers does not exist",
            ),
            Self::BuiltInDefinitions => (
                definitions::defined_kinds().all(|kind| definitions::exists(registry, kind)),
                "the definition of a built-in kind does not exist",
            ),
            Self::DefaultRoles => (
                exists(
                    registry,
                    "rbac.authorization.k8s.io",
                    "clusterroles",
                    "",
                    "cluster-admin",
                ),
                "the ClusterRole cluster-admin does not exist",
            ),
            Self::LocalApiServices => (
                aggregation::are_built_ins_registered(registry),
                "the APIService of a built-in group does not exist",
            ),
            Self::PriorityClasses => (
                has_priority_classes(registry),
                "a system PriorityClass does not exist",
            ),
            Self::ServiceRange => (
                exists(
                    registry,
                    "networking.k8s.io",
                    "servicecidrs",
                    "",
                    DEFAULT_SERVICE_CIDR_NAME,
                ),
                "the default ServiceCIDR does not exist",
            ),
            Self::SystemNamespaces => (has_namespaces(registry), "a default namespace does not exist"),
        };
        if passes { None } else { Some(failure.to_string()) }
    }
}

fn has_priority_classes(registry: &Registry) -> bool {
    SYSTEM_PRIORITY_CLASSES
        .iter()
        .all(|(name, _)| exists(registry, "scheduling.k8s.io", "priorityclasses", "", name))
}

fn has_namespaces(registry: &Registry) -> bool {
    bootstrap::NAMESPACES
        .iter()
        .all(|name| exists(registry, "", "namespaces", "", name))
}

fn exists(registry: &Registry, group: &str, plural: &str, namespace: &str, name: &str) -> bool {
    by_resource(group, "v1", plural).is_some_and(|kind| registry.get(kind, namespace, name).is_some())
}
