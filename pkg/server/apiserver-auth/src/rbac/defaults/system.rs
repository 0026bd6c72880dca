//! The ClusterRoles of svcnet's built-in groups and of add-ons.

use super::table::{CORE_EVENTS, EVENTS, READ, Rules, allow, rules};
use crate::rbac::PolicyRule;
use crate::rbac::built_in::{self, DISCOVERY_PATHS, HEALTH_PATHS};

/// The ClusterRoles that the charts of add-ons bind to their ServiceAccounts.
const ADD_ON_ROLES: [(&str, Rules); 8] = [
    (
        "system:auth-delegator",
        &[
            allow(&["create"], "authentication.k8s.io", &["tokenreviews"]),
            allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"]),
        ],
    ),
    (
        "system:heapster",
        &[
            allow(READ, "", &["events", "namespaces", "nodes", "pods"]),
            allow(READ, "extensions", &["deployments"]),
        ],
    ),
    (
        "system:kube-aggregator",
        &[allow(READ, "", &["endpoints", "services"])],
    ),
    (
        "system:kube-dns",
        &[allow(&["list", "watch"], "", &["endpoints", "services"])],
    ),
    (
        "system:kubelet-api-admin",
        &[
            allow(&["get", "list", "proxy", "watch"], "", &["nodes"]),
            allow(
                &["*"],
                "",
                &[
                    "nodes/configz",
                    "nodes/healthz",
                    "nodes/log",
                    "nodes/metrics",
                    "nodes/pods",
                    "nodes/proxy",
                    "nodes/stats",
                ],
            ),
        ],
    ),
    (
        "system:node-problem-detector",
        &[
            allow(&["get"], "", &["nodes"]),
            allow(&["patch"], "", &["nodes/status"]),
            CORE_EVENTS,
            EVENTS,
        ],
    ),
    (
        "system:node-proxier",
        &[
            allow(&["list", "watch"], "", &["endpoints", "services"]),
            allow(READ, "", &["nodes"]),
            allow(&["list", "watch"], "discovery.k8s.io", &["endpointslices"]),
            allow(&["list", "watch"], "networking.k8s.io", &["servicecidrs"]),
            CORE_EVENTS,
            EVENTS,
        ],
    ),
    (
        "system:persistent-volume-provisioner",
        &[
            allow(
                &["create", "delete", "get", "list", "watch"],
                "",
                &["persistentvolumes"],
            ),
            allow(
                &["get", "list", "update", "watch"],
                "",
                &["persistentvolumeclaims"],
            ),
            allow(READ, "storage.k8s.io", &["storageclasses"]),
            allow(&["watch"], "", &["events"]),
            CORE_EVENTS,
            EVENTS,
        ],
    ),
];

pub(super) fn roles() -> Vec<(&'static str, Vec<PolicyRule>)> {
    let health = PolicyRule::for_paths(
        &["get"],
        &["/healthz", "/livez", "/readyz", "/version", "/version/"],
    );
    let discovery = PolicyRule::for_paths(&["get"], DISCOVERY_PATHS);
    let monitoring = vec![
        PolicyRule::for_paths(&["get"], HEALTH_PATHS),
        PolicyRule::for_paths(&["get"], &["/metrics", "/metrics/slis"]),
        PolicyRule::new(&["get"], "", &["nodes/metrics"]),
    ];
    let issuer = PolicyRule::for_paths(
        &["get"],
        &[
            "/.well-known/openid-configuration",
            "/.well-known/openid-configuration/",
            "/openid/v1/jwks",
            "/openid/v1/jwks/",
        ],
    );

    let mut roles = vec![
        ("cluster-admin", built_in::cluster_admin()),
        ("svcnet:controller", built_in::controller()),
        ("svcnet:viewer", built_in::viewer()),
        ("system:basic-user", built_in::basic_user()),
        ("system:discovery", vec![health.clone(), discovery]),
        ("system:monitoring", monitoring),
        ("system:public-info-viewer", vec![health]),
        ("system:service-account-issuer-discovery", vec![issuer]),
    ];

    let approver = PolicyRule::new(&["approve"], "certificates.k8s.io", &["signers"])
        .with_name("kubernetes.io/kube-apiserver-client");
    roles.push((
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        vec![approver],
    ));
    roles.extend(ADD_ON_ROLES.map(|(name, table)| (name, rules(table))));
    roles
}
