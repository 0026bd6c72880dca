//! The RBAC permissions of the agent and of the controller: only what their requests need.

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role as NamespacedRole, RoleBinding, RoleRef, Subject,
};

use svcnet_api::cluster_policy;
use svcnet_api::gateway::GROUP as GATEWAY;
use svcnet_api::reserved_addresses;
use svcnet_api::wellknown::CONFIG_MAP_NAMES;

use crate::meta::{NAMESPACE, object_meta};
use crate::role::Role::{self, Announcer, Cni, Dns, Ingress, Overlay, Policy, Proxy};
use crate::role::Roles;

const RBAC: &str = "rbac.authorization.k8s.io";

const CORE: &str = "";
const APPS: &str = "apps";
const BATCH: &str = "batch";
const COORDINATION: &str = "coordination.k8s.io";
const DISCOVERY: &str = "discovery.k8s.io";
const METALLB: &str = "metallb.io";
const NETWORKING: &str = "networking.k8s.io";

const LIST_WATCH: &[&str] = &["list", "watch"];
const LIST: &[&str] = &["list"];

const ALL_ROLES: &[Role] = &[Overlay, Policy, Cni, Proxy, Dns, Announcer, Ingress];

/// A builder for a [`PolicyRule`].
struct Rule<'a> {
    verbs: &'a [&'a str],
    group: &'a str,
    resources: &'a [&'a str],
    names: Option<&'a [&'a str]>,
}

impl<'a> Rule<'a> {
    const fn allow(verbs: &'a [&'a str]) -> Self {
        Self {
            verbs,
            group: CORE,
            resources: &[],
            names: None,
        }
    }

    const fn resources(mut self, group: &'a str, resources: &'a [&'a str]) -> Self {
        self.group = group;
        self.resources = resources;
        self
    }

    /// Restricts the rule to the objects with these names.
    const fn names(mut self, names: &'a [&'a str]) -> Self {
        self.names = Some(names);
        self
    }

    fn build(&self) -> PolicyRule {
        PolicyRule {
            api_groups: Some(strings(&[self.group])),
            resources: Some(strings(self.resources)),
            resource_names: self.names.map(strings),
            verbs: strings(self.verbs),
            ..PolicyRule::default()
        }
    }
}

/// Rules that the agent is granted if it runs any of the roles in `needed_by`.
struct RoleRules {
    needed_by: &'static [Role],
    rules: &'static [Rule<'static>],
}

/// The rules of the agent, in the order in which they appear in the manifest.
const AGENT_RULES: &[RoleRules] = &[
    RoleRules {
        needed_by: ALL_ROLES,
        rules: &[
            Rule::allow(LIST_WATCH).resources(CORE, &["nodes"]),
            // The agent sets the conditions PodNetworkReady and ProxyMode.
            Rule::allow(&["patch"]).resources(CORE, &["nodes/status"]),
        ],
    },
    RoleRules {
        needed_by: &[Overlay, Proxy, Dns, Announcer, Ingress],
        rules: &[Rule::allow(LIST_WATCH).resources(CORE, &["services"])],
    },
    RoleRules {
        needed_by: &[Proxy],
        rules: &[
            // The proxy is ready when this address routes to the API server.
            Rule::allow(&["get"])
                .resources(CORE, &["services"])
                .names(&["kubernetes"]),
        ],
    },
    RoleRules {
        needed_by: &[Proxy, Dns, Announcer, Ingress],
        rules: &[Rule::allow(LIST_WATCH).resources(DISCOVERY, &["endpointslices"])],
    },
    RoleRules {
        needed_by: &[Policy, Dns, Announcer, Ingress],
        rules: &[Rule::allow(LIST_WATCH).resources(CORE, &["namespaces"])],
    },
    RoleRules {
        needed_by: &[Policy, Dns],
        rules: &[
            Rule::allow(LIST_WATCH).resources(CORE, &["pods"]),
            // `svcnet status` and `svcnet why` use these and the pods to explain missing endpoints.
            Rule::allow(LIST).resources(
                CORE,
                &["events", "persistentvolumeclaims", "replicationcontrollers"],
            ),
            Rule::allow(LIST).resources(
                APPS,
                &["daemonsets", "deployments", "replicasets", "statefulsets"],
            ),
            Rule::allow(LIST).resources(BATCH, &["jobs"]),
        ],
    },
    RoleRules {
        needed_by: &[Policy],
        rules: &[
            Rule::allow(LIST_WATCH).resources(NETWORKING, &["networkpolicies"]),
            Rule::allow(LIST_WATCH).resources(cluster_policy::GROUP, &[cluster_policy::PLURAL]),
            // The agent watches ClusterNetworkPolicies only while they are defined.
            Rule::allow(LIST_WATCH)
                .resources("apiextensions.k8s.io", &["customresourcedefinitions"])
                .names(&[cluster_policy::DEFINITION]),
        ],
    },
    RoleRules {
        needed_by: &[Cni],
        rules: &[
            Rule::allow(&["get", "list"]).resources(CORE, &["pods"]),
            Rule::allow(&["patch"]).resources(CORE, &["pods/status"]),
        ],
    },
    RoleRules {
        needed_by: &[Overlay],
        rules: &[Rule::allow(LIST_WATCH).resources(NETWORKING, &["servicecidrs"])],
    },
    RoleRules {
        needed_by: &[Proxy],
        rules: &[Rule::allow(LIST_WATCH)
            .resources(CORE, &["configmaps"])
            .names(&["kube-proxy"])],
    },
    RoleRules {
        needed_by: &[Dns],
        rules: &[Rule::allow(LIST_WATCH)
            .resources(CORE, &["configmaps"])
            .names(&["coredns-custom"])],
    },
    RoleRules {
        needed_by: &[Announcer],
        rules: &[Rule::allow(LIST_WATCH)
            .resources(CORE, &["configmaps"])
            .names(&["config"])],
    },
    RoleRules {
        needed_by: &[Proxy, Dns, Announcer, Ingress],
        rules: &[
            // A repeated Event increments the count of the first one.
            Rule::allow(&["create", "patch"]).resources(CORE, &["events"]),
        ],
    },
    RoleRules {
        needed_by: &[Announcer],
        rules: &[
            Rule::allow(LIST_WATCH).resources(METALLB, &["ipaddresspools", "l2advertisements"]),
            Rule::allow(LIST_WATCH).resources(METALLB, &["bgpadvertisements", "bgppeers", "communities"]),
            Rule::allow(&["list", "create", "delete"]).resources(METALLB, &["servicel2statuses"]),
            Rule::allow(&["patch"]).resources(METALLB, &["servicel2statuses/status"]),
            // `--mdns` and `--lan-zone` read the host names to publish, and their holders, from these.
            Rule::allow(LIST_WATCH)
                .resources(CORE, &["configmaps"])
                .names(&[CONFIG_MAP_NAMES]),
            Rule::allow(LIST_WATCH).resources(NETWORKING, &["ingresses"]),
            Rule::allow(LIST_WATCH).resources(
                GATEWAY,
                &[
                    "gateways",
                    "grpcroutes",
                    "httproutes",
                    "listenersets",
                    "tlsroutes",
                ],
            ),
        ],
    },
    RoleRules {
        needed_by: &[Ingress],
        rules: &[
            Rule::allow(LIST_WATCH).resources(NETWORKING, &["ingresses", "ingressclasses"]),
            Rule::allow(&["patch"]).resources(NETWORKING, &["ingresses/status"]),
            // The ConfigMaps and Secrets that Ingresses and Gateways refer to may be in any namespace.
            Rule::allow(LIST_WATCH).resources(CORE, &["configmaps", "secrets"]),
            Rule::allow(&["create"]).resources(GATEWAY, &["gatewayclasses"]),
            Rule::allow(LIST_WATCH).resources(
                GATEWAY,
                &[
                    "backendtlspolicies",
                    "gatewayclasses",
                    "gateways",
                    "listenersets",
                    "referencegrants",
                ],
            ),
            Rule::allow(LIST_WATCH).resources(
                GATEWAY,
                &["grpcroutes", "httproutes", "tcproutes", "tlsroutes", "udproutes"],
            ),
            Rule::allow(&["patch"]).resources(
                GATEWAY,
                &[
                    "backendtlspolicies/status",
                    "gatewayclasses/status",
                    "gateways/status",
                    "listenersets/status",
                ],
            ),
            Rule::allow(&["patch"]).resources(
                GATEWAY,
                &[
                    "grpcroutes/status",
                    "httproutes/status",
                    "tcproutes/status",
                    "tlsroutes/status",
                    "udproutes/status",
                ],
            ),
            // The ingress manages a Service for each Gateway, in the Gateway's namespace.
            Rule::allow(&["get", "create", "patch", "delete"]).resources(CORE, &["services"]),
            Rule::allow(&["create", "patch", "delete"]).resources(DISCOVERY, &["endpointslices"]),
        ],
    },
];

const CONTROLLER_RULES: &[Rule<'_>] = &[
    Rule::allow(LIST_WATCH).resources(CORE, &["namespaces", "nodes", "services"]),
    Rule::allow(&["patch"]).resources(CORE, &["services/status"]),
    Rule::allow(LIST_WATCH)
        .resources(CORE, &["configmaps"])
        .names(&["config", reserved_addresses::CONFIG_MAP]),
    Rule::allow(&["create", "patch"]).resources(CORE, &["events"]),
    Rule::allow(LIST_WATCH).resources(METALLB, &["ipaddresspools"]),
    Rule::allow(&["patch"]).resources(METALLB, &["ipaddresspools/status"]),
    // The controller records the claims to host names in this ConfigMap.
    Rule::allow(&["list", "watch", "create", "patch"])
        .resources(CORE, &["configmaps"])
        .names(&[CONFIG_MAP_NAMES]),
    Rule::allow(LIST_WATCH).resources(NETWORKING, &["ingresses"]),
    Rule::allow(LIST_WATCH).resources(
        GATEWAY,
        &[
            "gateways",
            "grpcroutes",
            "httproutes",
            "listenersets",
            "tlsroutes",
        ],
    ),
];

fn strings(values: &[&str]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

pub(crate) fn agent_cluster_role(account: &str, roles: &Roles) -> (ClusterRole, ClusterRoleBinding) {
    let rules = AGENT_RULES
        .iter()
        .filter(|entry| roles.has_any(entry.needed_by))
        .flat_map(|entry| entry.rules)
        .map(Rule::build)
        .collect();
    cluster_role_with_binding(account, rules)
}

pub(crate) fn controller_cluster_role(account: &str) -> (ClusterRole, ClusterRoleBinding) {
    cluster_role_with_binding(account, CONTROLLER_RULES.iter().map(Rule::build).collect())
}

fn cluster_role_with_binding(account: &str, rules: Vec<PolicyRule>) -> (ClusterRole, ClusterRoleBinding) {
    let role = ClusterRole {
        metadata: object_meta(account, None),
        rules: Some(rules),
        ..ClusterRole::default()
    };
    let binding = ClusterRoleBinding {
        metadata: object_meta(account, None),
        role_ref: role_ref("ClusterRole", account),
        subjects: Some(vec![subject(account)]),
    };
    (role, binding)
}

/// Grants access to the Lease with which replicas elect a leader.
pub(crate) fn lease_role(account: &str, namespace: &str, lease: &str) -> (NamespacedRole, RoleBinding) {
    let rules = vec![
        // A create request has no object name in its URL.
        Rule::allow(&["create"])
            .resources(COORDINATION, &["leases"])
            .build(),
        Rule::allow(&["get", "update"])
            .resources(COORDINATION, &["leases"])
            .names(&[lease])
            .build(),
    ];
    role_with_binding(account, namespace, rules)
}

/// Grants permission to delete the Pod objects that earlier releases created for the ingress, which kubelets
/// try to start.
pub(crate) fn legacy_pod_role(account: &str, namespace: &str) -> (NamespacedRole, RoleBinding) {
    let rule = Rule::allow(&["get", "delete"]).resources(CORE, &["pods"]);
    role_with_binding(account, namespace, vec![rule.build()])
}

fn role_with_binding(
    account: &str,
    namespace: &str,
    rules: Vec<PolicyRule>,
) -> (NamespacedRole, RoleBinding) {
    let role = NamespacedRole {
        metadata: object_meta(account, Some(namespace)),
        rules: Some(rules),
    };
    let binding = RoleBinding {
        metadata: object_meta(account, Some(namespace)),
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
