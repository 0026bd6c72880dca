//! The rules that groups have without a stored binding. They are compiled in, so that neither a deleted
//! binding nor a full disk locks out the cluster's own components. `defaults` publishes them as ClusterRoles.
//! `extensions` adds the permissions for custom and aggregated resources.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use svcnet_api::{Kind, metallb, registry};

use super::PolicyRule;
use super::defaults::{READ, READ_WRITE};
use crate::identity::{GROUP_ADMINS, GROUP_AUTHENTICATED, GROUP_CONTROLLERS, GROUP_VIEWERS, User};

pub(super) const HEALTH_PATHS: &[&str] = &[
    "/healthz",
    "/healthz/*",
    "/livez",
    "/livez/*",
    "/readyz",
    "/readyz/*",
    "/version",
    "/version/",
];
pub(super) const DISCOVERY_PATHS: &[&str] = &["/api", "/api/*", "/apis", "/apis/*", "/openapi", "/openapi/*"];

static PUBLIC_RULE: LazyLock<PolicyRule> = LazyLock::new(|| PolicyRule::for_paths(&["get"], HEALTH_PATHS));

static BY_GROUP: LazyLock<[(&str, Vec<PolicyRule>); 4]> = LazyLock::new(|| {
    [
        (GROUP_ADMINS, cluster_admin()),
        (GROUP_CONTROLLERS, controller()),
        (GROUP_VIEWERS, viewer()),
        (GROUP_AUTHENTICATED, authenticated()),
    ]
});

pub(super) fn rules(user: &User) -> impl Iterator<Item = &'static PolicyRule> {
    BY_GROUP
        .iter()
        .filter(|(group, _)| user.is_in(group))
        .flat_map(|(_, rules)| rules)
        .chain([&*PUBLIC_RULE])
}

pub(super) fn cluster_admin() -> Vec<PolicyRule> {
    vec![
        PolicyRule::new(&["*"], "*", &["*"]),
        PolicyRule::for_paths(&["*"], &["*"]),
    ]
}

pub(super) fn basic_user() -> Vec<PolicyRule> {
    vec![
        PolicyRule::new(
            &["create"],
            "authorization.k8s.io",
            &["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
        ),
        PolicyRule::new(&["create"], "authentication.k8s.io", &["selfsubjectreviews"]),
    ]
}

/// Reviews of other users' tokens and permissions.
pub(crate) fn reviewer() -> [PolicyRule; 2] {
    [
        PolicyRule::new(&["create"], "authentication.k8s.io", &["tokenreviews"]),
        PolicyRule::new(
            &["create"],
            "authorization.k8s.io",
            &["subjectaccessreviews", "localsubjectaccessreviews"],
        ),
    ]
}

/// The dashboard has no access of its own: it makes its requests as the caller.
fn authenticated() -> Vec<PolicyRule> {
    let mut rules = basic_user();
    rules.push(PolicyRule::for_paths(&["get"], DISCOVERY_PATHS));
    rules.push(PolicyRule::for_paths(
        &["get"],
        &["/.well-known/*", "/openid/*", "/ui", "/ui/*"],
    ));
    rules
}

/// Whether a built-in resource can contain credentials. A BGPPeer may have its password inline.
pub(super) fn holds_credentials(group: &str, resource: &str) -> bool {
    matches!((group, resource), ("", "secrets") | (metallb::GROUP, "bgppeers"))
}

/// Reads everything except credentials.
pub(super) fn viewer() -> Vec<PolicyRule> {
    let mut rules = for_kinds(READ, |kind| !holds_credentials(kind.group, kind.plural));
    rules.push(PolicyRule::new(READ, "", &["pods/log"]));
    rules.push(metrics_reader());
    rules.push(PolicyRule::for_paths(&["get"], &["/", "/metrics"]));
    rules
}

/// The rule of metrics-server's ClusterRole `system:aggregated-metrics-reader`, whose name is left to its
/// chart.
pub(super) fn metrics_reader() -> PolicyRule {
    PolicyRule::new(READ, "metrics.k8s.io", &["nodes", "pods"])
}

/// Reads and writes all objects, but does not act inside pods, request tokens, impersonate, or escalate.
pub(super) fn controller() -> Vec<PolicyRule> {
    let mut rules = for_kinds(READ_WRITE, |_| true);
    rules.push(PolicyRule::new(
        &["create"],
        "",
        &["pods/binding", "pods/eviction"],
    ));
    rules.push(PolicyRule::new(READ, "", &["pods/log"]));
    rules.extend(reviewer());
    rules.push(PolicyRule::for_paths(&["get"], &["*"]));
    rules
}

/// One rule per API group for the selected kinds, and for those of their subresources that are parts of the
/// object.
pub(crate) fn for_kinds(verbs: &[&str], is_selected: impl Fn(&Kind) -> bool) -> Vec<PolicyRule> {
    let mut by_group: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for kind in registry::kinds() {
        // Rules do not distinguish API versions.
        if kind.stored_version.is_some() || !is_selected(kind) {
            continue;
        }

        let subresources = [
            (true, ""),
            (kind.binds, "/ephemeralcontainers"),
            (kind.finalize, "/finalize"),
            (kind.scales, "/scale"),
            (kind.status, "/status"),
        ];
        let resources = by_group.entry(kind.group).or_default();
        for (is_served, suffix) in subresources {
            if is_served {
                resources.push(format!("{}{suffix}", kind.plural));
            }
        }
    }

    by_group
        .into_iter()
        .map(|(group, resources)| PolicyRule {
            resources,
            ..PolicyRule::new(verbs, group, &[])
        })
        .collect()
}
