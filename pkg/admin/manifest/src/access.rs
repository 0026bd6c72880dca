//! The RBAC permissions of the agent and of the controller: only what their requests need.

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role as NamespacedRole, RoleBinding, RoleRef, Subject,
};

use svcnet_api::gateway::GROUP as GATEWAY;
use svcnet_api::reserved_addresses;
use svcnet_api::wellknown::CONFIG_MAP_NAMES;

use crate::meta::{NAMESPACE, named};
use crate::role::Role::{self, Announcer, Cni, Dns, Ingress, Overlay, Policy, Proxy};
use crate::role::Roles;

const RBAC: &str = "rbac.authorization.k8s.io";
const COORDINATION: &str = "coordination.k8s.io";

/// A permission for objects of a kind.
struct Permission {
    group: &'static str,
    resources: &'static [&'static str],
    /// Only objects with these names; empty for all.
    names: &'static [&'static str],
    verbs: &'static [&'static str],
}

const fn allow(
    group: &'static str,
    resources: &'static [&'static str],
    names: &'static [&'static str],
    verbs: &'static [&'static str],
) -> Permission {
    Permission {
        group,
        resources,
        names,
        verbs,
    }
}

const WATCH: &[&str] = &["list", "watch"];
const LIST: &[&str] = &["list"];
const ALL: &[Role] = &[Overlay, Policy, Cni, Proxy, Dns, Announcer, Ingress];

/// The permissions of the agent, with the roles that need them.
#[rustfmt::skip]
const AGENT: [(&[Role], Permission); 35] = [
    (ALL, allow("", &["nodes"], &[], WATCH)),
    // The conditions PodNetworkReady and ProxyMode.
    (ALL, allow("", &["nodes/status"], &[], &["patch"])),
    (&[Overlay, Proxy, Dns, Announcer, Ingress], allow("", &["services"], &[], WATCH)),
    // The proxy is ready when this address routes to the API server.
    (&[Proxy], allow("", &["services"], &["kubernetes"], &["get"])),
    (&[Proxy, Dns, Announcer, Ingress], allow("discovery.k8s.io", &["endpointslices"], &[], WATCH)),
    (&[Policy, Dns, Announcer, Ingress], allow("", &["namespaces"], &[], WATCH)),
    (&[Policy, Dns], allow("", &["pods"], &[], WATCH)),
    // With the pods, `svcnet status` and `svcnet why` explain why a Service has no endpoints.
    (&[Policy, Dns], allow("", &["events", "persistentvolumeclaims", "replicationcontrollers"], &[], LIST)),
    (&[Policy, Dns], allow("apps", &["daemonsets", "deployments", "replicasets", "statefulsets"], &[], LIST)),
    (&[Policy, Dns], allow("batch", &["jobs"], &[], LIST)),
    (&[Policy], allow("networking.k8s.io", &["networkpolicies"], &[], WATCH)),
    (&[Cni], allow("", &["pods"], &[], &["get", "list"])),
    (&[Cni], allow("", &["pods/status"], &[], &["patch"])),
    (&[Overlay], allow("networking.k8s.io", &["servicecidrs"], &[], WATCH)),
    (&[Proxy], allow("", &["configmaps"], &["kube-proxy"], WATCH)),
    (&[Dns], allow("", &["configmaps"], &["coredns-custom"], WATCH)),
    (&[Announcer], allow("", &["configmaps"], &["config"], WATCH)),
    // A repeated Event increments the count of the first one.
    (&[Proxy, Dns, Announcer, Ingress], allow("", &["events"], &[], &["create", "patch"])),
    (&[Announcer], allow("metallb.io", &["ipaddresspools", "l2advertisements"], &[], WATCH)),
    (&[Announcer], allow("metallb.io", &["bgpadvertisements", "bgppeers", "communities"], &[], WATCH)),
    (&[Announcer], allow("metallb.io", &["servicel2statuses"], &[], &["list", "create", "delete"])),
    (&[Announcer], allow("metallb.io", &["servicel2statuses/status"], &[], &["patch"])),
    // The host names that `--mdns` and `--lan-zone` publish, and their holders.
    (&[Announcer], allow("", &["configmaps"], &[CONFIG_MAP_NAMES], WATCH)),
    (&[Announcer], allow("networking.k8s.io", &["ingresses"], &[], WATCH)),
    (&[Announcer], allow(GATEWAY, &["gateways", "grpcroutes", "httproutes", "listenersets", "tlsroutes"], &[], WATCH)),
    (&[Ingress], allow("networking.k8s.io", &["ingresses", "ingressclasses"], &[], WATCH)),
    (&[Ingress], allow("networking.k8s.io", &["ingresses/status"], &[], &["patch"])),
    // The ConfigMaps and Secrets that Ingresses and Gateways refer to may be in any namespace.
    (&[Ingress], allow("", &["configmaps", "secrets"], &[], WATCH)),
    (&[Ingress], allow(GATEWAY, &["gatewayclasses"], &[], &["create"])),
    (&[Ingress], allow(GATEWAY, &["backendtlspolicies", "gatewayclasses", "gateways", "listenersets", "referencegrants"], &[], WATCH)),
    (&[Ingress], allow(GATEWAY, &["grpcroutes", "httproutes", "tcproutes", "tlsroutes", "udproutes"], &[], WATCH)),
    (&[Ingress], allow(GATEWAY, &["backendtlspolicies/status", "gatewayclasses/status", "gateways/status", "listenersets/status"], &[], &["patch"])),
    (&[Ingress], allow(GATEWAY, &["grpcroutes/status", "httproutes/status", "tcproutes/status", "tlsroutes/status", "udproutes/status"], &[], &["patch"])),
    // The Service behind each Gateway, in its namespace.
    (&[Ingress], allow("", &["services"], &[], &["get", "create", "patch", "delete"])),
    (&[Ingress], allow("discovery.k8s.io", &["endpointslices"], &[], &["create", "patch", "delete"])),
];

const CONTROLLER: [Permission; 9] = [
    allow("", &["namespaces", "nodes", "services"], &[], WATCH),
    allow("", &["services/status"], &[], &["patch"]),
    allow(
        "",
        &["configmaps"],
        &["config", reserved_addresses::CONFIG_MAP],
        WATCH,
    ),
    allow("", &["events"], &[], &["create", "patch"]),
    allow("metallb.io", &["ipaddresspools"], &[], WATCH),
    allow("metallb.io", &["ipaddresspools/status"], &[], &["patch"]),
    // The claims to host names.
    allow(
        "",
        &["configmaps"],
        &[CONFIG_MAP_NAMES],
        &["list", "watch", "create", "patch"],
    ),
    allow("networking.k8s.io", &["ingresses"], &[], WATCH),
    allow(
        GATEWAY,
        &[
            "gateways",
            "grpcroutes",
            "httproutes",
            "listenersets",
            "tlsroutes",
        ],
        &[],
        WATCH,
    ),
];

fn strings(all: &[&str]) -> Vec<String> {
    all.iter().map(ToString::to_string).collect()
}

impl Permission {
    fn rule(&self) -> PolicyRule {
        policy_rule(self.group, self.resources, self.names, self.verbs)
    }
}

fn policy_rule(group: &str, resources: &[&str], names: &[&str], verbs: &[&str]) -> PolicyRule {
    PolicyRule {
        api_groups: Some(strings(&[group])),
        resources: Some(strings(resources)),
        resource_names: if names.is_empty() {
            None
        } else {
            Some(strings(names))
        },
        verbs: strings(verbs),
        ..PolicyRule::default()
    }
}

pub(crate) fn of_agent(account: &str, roles: &Roles) -> (ClusterRole, ClusterRoleBinding) {
    let rules = AGENT
        .iter()
        .filter(|(needed_by, _)| roles.has_any(needed_by))
        .map(|(_, permission)| permission.rule())
        .collect();
    cluster_wide(account, rules)
}

pub(crate) fn of_controller(account: &str) -> (ClusterRole, ClusterRoleBinding) {
    cluster_wide(account, CONTROLLER.iter().map(Permission::rule).collect())
}

fn cluster_wide(account: &str, rules: Vec<PolicyRule>) -> (ClusterRole, ClusterRoleBinding) {
    let role = ClusterRole {
        metadata: named(account, None),
        rules: Some(rules),
        ..ClusterRole::default()
    };
    let binding = ClusterRoleBinding {
        metadata: named(account, None),
        role_ref: role_ref("ClusterRole", account),
        subjects: Some(vec![subject(account)]),
    };
    (role, binding)
}

/// Grants access to the Lease with which replicas elect a leader.
pub(crate) fn lease_role(account: &str, namespace: &str, lease: &str) -> (NamespacedRole, RoleBinding) {
    let rules = vec![
        // A create request has no object name in its URL.
        policy_rule(COORDINATION, &["leases"], &[], &["create"]),
        policy_rule(COORDINATION, &["leases"], &[lease], &["get", "update"]),
    ];
    in_namespace(account, namespace, rules)
}

/// Grants permission to delete the Pod objects that earlier releases created for the ingress, which kubelets
/// try to start.
pub(crate) fn legacy_pod_role(account: &str, namespace: &str) -> (NamespacedRole, RoleBinding) {
    in_namespace(
        account,
        namespace,
        vec![allow("", &["pods"], &[], &["get", "delete"]).rule()],
    )
}

fn in_namespace(account: &str, namespace: &str, rules: Vec<PolicyRule>) -> (NamespacedRole, RoleBinding) {
    let role = NamespacedRole {
        metadata: named(account, Some(namespace)),
        rules: Some(rules),
    };
    let binding = RoleBinding {
        metadata: named(account, Some(namespace)),
        role_ref: role_ref("Role", account),
        subjects: Some(vec![subject(account)]),
    };
    (role, binding)
}

fn role_ref(kind: &str, name: &str) -> RoleRef {
    RoleRef {
        api_group: Some(RBAC.to_string()),
        kind: kind.to_string(),
        name: name.to_string(),
    }
}

fn subject(account: &str) -> Subject {
    Subject {
        kind: "ServiceAccount".to_string(),
        name: account.to_string(),
        namespace: Some(NAMESPACE.to_string()),
        ..Subject::default()
    }
}
