//! Finds programs in the cluster that svcnet would duplicate.

use std::fmt;

use serde::Deserialize;

use crate::role::{Role, Roles};

/// A DaemonSet or Deployment in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Workload {
    kind: &'static str,
    namespace: String,
    name: String,
}

/// The names in a list of DaemonSets or Deployments.
#[derive(Debug, Deserialize)]
pub(crate) struct WorkloadList {
    items: Option<Vec<Item>>,
}

#[derive(Debug, Deserialize)]
struct Item {
    #[serde(default)]
    metadata: Metadata,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
}

/// Substrings of the names in the projects' own manifests.
const KNOWN: [(&str, &[Role]); 9] = [
    ("kube-proxy", &[Role::Proxy]),
    ("flannel", &[Role::Overlay, Role::Cni]),
    ("calico-node", &[Role::Overlay, Role::Cni, Role::Policy]),
    (
        "kube-router",
        &[Role::Overlay, Role::Cni, Role::Policy, Role::Proxy],
    ),
    ("coredns", &[Role::Dns]),
    ("speaker", &[Role::Announcer]),
    ("metallb-controller", &[Role::Controller]),
    ("ingress-nginx", &[Role::Ingress]),
    ("nginx-ingress", &[Role::Ingress]),
];

impl Workload {
    pub(crate) fn from_list(kind: &'static str, list: WorkloadList) -> Vec<Self> {
        let mut workloads = Vec::new();
        for item in list.items.unwrap_or_default() {
            workloads.push(Self {
                kind,
                namespace: item.metadata.namespace,
                name: item.metadata.name,
            });
        }
        workloads
    }

    /// The roles that provide the same function.
    pub(crate) fn roles(&self, enabled: &Roles) -> Vec<&'static str> {
        // MetalLB's manifest calls its Deployment `controller`.
        let name = match (self.namespace.as_str(), self.name.as_str()) {
            ("metallb-system", "controller") => "metallb-controller",
            (_, name) => name,
        };
        let Some((_, roles)) = KNOWN.iter().find(|(part, _)| name.contains(part)) else {
            return Vec::new();
        };

        roles
            .iter()
            .filter(|role| enabled.has(**role))
            .map(|role| role.name())
            .collect()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}
