//! `view`, `edit` and `admin`, and the roles that they aggregate.

use serde_json::{Value, json};
use svcnet_api::wellknown::GROUP_GATEWAY;
use svcnet_api::{Fields as _, registry};

use super::table::{READ, READ_WRITE, Rules, WRITE, allow, rules};
use super::{AUTOUPDATE, Scope, object, role};
use crate::rbac::{GROUP, PolicyRule, built_in};

const VIEW: Rules = &[
    allow(
        READ,
        "",
        &[
            "bindings",
            "configmaps",
            "endpoints",
            "events",
            "limitranges",
            "namespaces",
            "namespaces/status",
            "persistentvolumeclaims",
            "persistentvolumeclaims/status",
            "pods",
            "pods/log",
            "pods/status",
            "replicationcontrollers",
            "replicationcontrollers/scale",
            "replicationcontrollers/status",
            "resourcequotas",
            "resourcequotas/status",
            "serviceaccounts",
            "services",
            "services/status",
        ],
    ),
    allow(
        READ,
        "apps",
        &[
            "controllerrevisions",
            "daemonsets",
            "daemonsets/status",
            "deployments",
            "deployments/scale",
            "deployments/status",
            "replicasets",
            "replicasets/scale",
            "replicasets/status",
            "statefulsets",
            "statefulsets/scale",
            "statefulsets/status",
        ],
    ),
    allow(
        READ,
        "autoscaling",
        &["horizontalpodautoscalers", "horizontalpodautoscalers/status"],
    ),
    allow(
        READ,
        "batch",
        &["cronjobs", "cronjobs/status", "jobs", "jobs/status"],
    ),
    allow(READ, "discovery.k8s.io", &["endpointslices"]),
    allow(READ, "events.k8s.io", &["events"]),
    // Not served, but the Roles of older charts list them, and a user can only grant permissions that it
    // holds.
    allow(
        READ,
        "extensions",
        &[
            "daemonsets",
            "daemonsets/status",
            "deployments",
            "deployments/scale",
            "deployments/status",
            "ingresses",
            "ingresses/status",
            "networkpolicies",
            "replicasets",
            "replicasets/scale",
            "replicasets/status",
            "replicationcontrollers/scale",
        ],
    ),
    allow(
        READ,
        "networking.k8s.io",
        &["ingresses", "ingresses/status", "networkpolicies"],
    ),
    allow(
        READ,
        "policy",
        &["poddisruptionbudgets", "poddisruptionbudgets/status"],
    ),
];

const EDIT: Rules = &[
    allow(
        READ_WRITE,
        "",
        &[
            "pods/attach",
            "pods/exec",
            "pods/portforward",
            "pods/proxy",
            "secrets",
            "services/proxy",
        ],
    ),
    allow(
        WRITE,
        "",
        &[
            "configmaps",
            "events",
            "persistentvolumeclaims",
            "pods",
            "replicationcontrollers",
            "replicationcontrollers/scale",
            "serviceaccounts",
            "services",
        ],
    ),
    allow(&["create"], "", &["pods/eviction", "serviceaccounts/token"]),
    allow(&["impersonate"], "", &["serviceaccounts"]),
    allow(
        WRITE,
        "apps",
        &[
            "daemonsets",
            "deployments",
            "deployments/rollback",
            "deployments/scale",
            "replicasets",
            "replicasets/scale",
            "statefulsets",
            "statefulsets/scale",
        ],
    ),
    allow(WRITE, "autoscaling", &["horizontalpodautoscalers"]),
    allow(WRITE, "batch", &["cronjobs", "jobs"]),
    allow(READ_WRITE, "coordination.k8s.io", &["leases"]),
    allow(WRITE, "events.k8s.io", &["events"]),
    allow(
        WRITE,
        "extensions",
        &[
            "daemonsets",
            "deployments",
            "deployments/rollback",
            "deployments/scale",
            "ingresses",
            "networkpolicies",
            "replicasets",
            "replicasets/scale",
            "replicationcontrollers/scale",
        ],
    ),
    allow(WRITE, "networking.k8s.io", &["ingresses", "networkpolicies"]),
    allow(WRITE, "policy", &["poddisruptionbudgets"]),
];

const ADMIN: Rules = &[
    allow(
        &["create"],
        "authorization.k8s.io",
        &["localsubjectaccessreviews"],
    ),
    allow(READ_WRITE, GROUP, &["rolebindings", "roles"]),
];

/// The permissions that `view` and `edit` granted beyond Kubernetes' rules before they were aggregated.
const LEGACY_RULES: [(&str, Rules); 2] = [
    (
        "view",
        &[
            allow(READ, "", &["pods/ephemeralcontainers", "podtemplates"]),
            allow(READ, "coordination.k8s.io", &["leases"]),
        ],
    ),
    (
        "edit",
        &[
            allow(&["patch", "update"], "", &["pods/ephemeralcontainers"]),
            allow(WRITE, "", &["podtemplates"]),
            allow(WRITE, "apps", &["controllerrevisions"]),
        ],
    ),
];

/// The roles that let existing bindings keep their permissions, if an earlier release wrote the stored
/// ClusterRole `view`. They are created before `view` is reconciled, hence only once, and an administrator
/// may delete them.
pub fn legacy_roles(view: &Value) -> Vec<Value> {
    if view.has("aggregationRule") || view["metadata"]["annotations"].has(AUTOUPDATE) {
        return Vec::new();
    }

    LEGACY_RULES
        .iter()
        .map(|(target, table)| {
            let mut role = role(Scope::Cluster, &format!("svcnet:legacy-{target}"), &rules(table));
            role["metadata"]["labels"] = json!({label(target): "true"});
            role["metadata"]["annotations"] = json!({});
            role
        })
        .collect()
}

/// The label that adds a ClusterRole to `view`, `edit` or `admin`.
fn label(target: &str) -> String {
    format!("{GROUP}/aggregate-to-{target}")
}

pub(super) fn roles() -> Vec<Value> {
    let mut roles = Vec::new();
    for (name, parent) in [("view", Some("edit")), ("edit", Some("admin")), ("admin", None)] {
        let mut role = object("ClusterRole", name);
        role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label(name): "true"}}]});
        if let Some(parent) = parent {
            role["metadata"]["labels"][label(parent)] = "true".into();
        }
        roles.push(role);
    }

    // In Kubernetes these kinds are custom resources, whose charts add them to the roles in the same way.
    let mut add_on_reads = built_in::for_kinds(READ, |kind| {
        kind.is_custom() && kind.namespaced && !built_in::holds_credentials(kind.group, kind.plural)
    });
    add_on_reads.push(built_in::metrics_reader());
    let routes: Vec<&str> = registry::kinds()
        .iter()
        .filter(|kind| kind.group == GROUP_GATEWAY && kind.namespaced && kind.stored_version.is_none())
        .map(|kind| kind.plural)
        .collect();
    let mut add_on_writes = vec![PolicyRule::new(WRITE, GROUP_GATEWAY, &routes)];
    add_on_writes.extend(built_in::for_kinds(READ, |kind| {
        kind.is_custom() && built_in::holds_credentials(kind.group, kind.plural)
    }));

    roles.extend([
        aggregated_part("system", "view", &rules(VIEW)),
        aggregated_part("system", "edit", &rules(EDIT)),
        aggregated_part("system", "admin", &rules(ADMIN)),
        aggregated_part("svcnet", "view", &add_on_reads),
        aggregated_part("svcnet", "edit", &add_on_writes),
    ]);
    roles
}

/// A ClusterRole whose rules are aggregated into the role `target`.
fn aggregated_part(owner: &str, target: &str, rules: &[PolicyRule]) -> Value {
    let mut role = role(Scope::Cluster, &format!("{owner}:aggregate-to-{target}"), rules);
    role["metadata"]["labels"][label(target)] = "true".into();
    role
}
