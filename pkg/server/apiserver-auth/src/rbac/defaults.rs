//! The default roles and bindings of a cluster. Those of Kubernetes have its names and permissions
//! (plugin/pkg/auth/authorizer/rbac/bootstrappolicy), except for resources that svcnet will never serve.

use serde_json::{Value, json};
use svcnet_api::wellknown::{GROUP_GATEWAY, NAMESPACE_SYSTEM};
use svcnet_api::{Fields as _, registry};

use super::built_in::{self, DISCOVERY_PATHS, HEALTH_PATHS};
use super::{GROUP, PolicyRule, rules_of};
use crate::identity::{GROUP_ADMINS, GROUP_AUTHENTICATED, GROUP_CONTROLLERS, GROUP_VIEWERS};

pub(crate) const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
pub(super) const READ_WRITE: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];
/// Setting this annotation to `false` disables reconciliation of a default object.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// A [`PolicyRule`] for the resources of one API group, in a form that can be a constant.
struct Rule {
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
}

type Rules = &'static [Rule];

const fn allow(
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
) -> Rule {
    Rule {
        verbs,
        group,
        resources,
    }
}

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

const CORE_EVENTS: Rule = allow(&["create", "patch", "update"], "", &["events"]);
const EVENTS: Rule = allow(&["create", "patch", "update"], "events.k8s.io", &["events"]);

/// The ClusterRoles that the charts of add-ons bind to their ServiceAccounts.
const ADD_ON_ROLES: [(&str, Rules); 9] = [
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
    (
        "system:volume-scheduler",
        &[
            allow(
                &["get", "list", "patch", "update", "watch"],
                "",
                &["persistentvolumeclaims", "persistentvolumes"],
            ),
            allow(READ, "storage.k8s.io", &["storageclasses"]),
        ],
    ),
];

const SCHEDULER: Rules = &[
    allow(
        READ,
        "",
        &[
            "namespaces",
            "nodes",
            "persistentvolumeclaims",
            "persistentvolumes",
            "replicationcontrollers",
            "services",
        ],
    ),
    allow(&["delete", "get", "list", "watch"], "", &["pods"]),
    allow(&["create"], "", &["bindings", "pods/binding"]),
    allow(&["patch", "update"], "", &["pods/status"]),
    allow(READ, "apps", &["replicasets", "statefulsets"]),
    allow(&["create"], "authentication.k8s.io", &["tokenreviews"]),
    allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"]),
    allow(&["create"], "coordination.k8s.io", &["leases"]),
    allow(READ, "policy", &["poddisruptionbudgets"]),
    allow(
        READ,
        "storage.k8s.io",
        &[
            "csidrivers",
            "csinodes",
            "csistoragecapacities",
            "volumeattachments",
        ],
    ),
    CORE_EVENTS,
    EVENTS,
];

/// A ClusterRoleBinding that grants the ClusterRole of the same name to one subject.
struct Binding {
    role: &'static str,
    subject_kind: &'static str,
    subject: &'static str,
}

impl Binding {
    const fn group(role: &'static str, subject: &'static str) -> Self {
        Self {
            role,
            subject_kind: "Group",
            subject,
        }
    }

    const fn user(role: &'static str, subject: &'static str) -> Self {
        Self {
            role,
            subject_kind: "User",
            subject,
        }
    }
}

const BINDINGS: [Binding; 11] = [
    Binding::group("cluster-admin", GROUP_ADMINS),
    Binding::group("svcnet:controller", GROUP_CONTROLLERS),
    Binding::group("svcnet:viewer", GROUP_VIEWERS),
    Binding::group("system:basic-user", GROUP_AUTHENTICATED),
    Binding::group("system:discovery", GROUP_AUTHENTICATED),
    Binding::user("system:kube-scheduler", "system:kube-scheduler"),
    Binding::group("system:monitoring", "system:monitoring"),
    Binding::user("system:node-proxier", "system:kube-proxy"),
    Binding::group("system:public-info-viewer", GROUP_AUTHENTICATED),
    Binding::group(
        "system:service-account-issuer-discovery",
        "system:serviceaccounts",
    ),
    Binding::user("system:volume-scheduler", "system:kube-scheduler"),
];

/// All default objects.
pub fn objects() -> Vec<Value> {
    let mut objects = user_facing_roles();
    objects.extend(
        system_roles()
            .iter()
            .map(|(name, rules)| role("ClusterRole", name, rules)),
    );

    let reader = PolicyRule::new(READ, "", &["configmaps"]).with_name("extension-apiserver-authentication");
    let mut reader = role("Role", "extension-apiserver-authentication-reader", &[reader]);
    reader["metadata"]["namespace"] = NAMESPACE_SYSTEM.into();
    objects.push(reader);

    for Binding {
        role,
        subject_kind,
        subject,
    } in BINDINGS
    {
        let mut binding = object("ClusterRoleBinding", role);
        binding["roleRef"] = json!({"apiGroup": GROUP, "kind": "ClusterRole", "name": role});
        binding["subjects"] = json!([{"apiGroup": GROUP, "kind": subject_kind, "name": subject}]);
        objects.push(binding);
    }

    objects
}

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
            let mut role = role("ClusterRole", &format!("svcnet:legacy-{target}"), &rules(table));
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

/// `view`, `edit` and `admin`, and the roles that they aggregate.
fn user_facing_roles() -> Vec<Value> {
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
    let mut add_on_reads = built_in::for_kinds(READ, |kind| kind.is_custom() && kind.namespaced);
    add_on_reads.push(built_in::metrics_reader());
    let routes: Vec<&str> = registry::kinds()
        .iter()
        .filter(|kind| kind.group == GROUP_GATEWAY && kind.namespaced && kind.stored_version.is_none())
        .map(|kind| kind.plural)
        .collect();
    let add_on_writes = [PolicyRule::new(WRITE, GROUP_GATEWAY, &routes)];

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
    let mut role = role("ClusterRole", &format!("{owner}:aggregate-to-{target}"), rules);
    role["metadata"]["labels"][label(target)] = "true".into();
    role
}

fn system_roles() -> Vec<(&'static str, Vec<PolicyRule>)> {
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
    let mut scheduler = rules(SCHEDULER);
    scheduler.push(
        PolicyRule::new(
            &["get", "list", "update", "watch"],
            "coordination.k8s.io",
            &["leases"],
        )
        .with_name("kube-scheduler"),
    );

    let mut roles = vec![
        ("cluster-admin", built_in::cluster_admin()),
        ("svcnet:controller", built_in::controller()),
        ("svcnet:viewer", built_in::viewer()),
        ("system:basic-user", built_in::basic_user()),
        ("system:discovery", vec![health.clone(), discovery]),
        ("system:kube-scheduler", scheduler),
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

fn rules(table: Rules) -> Vec<PolicyRule> {
    table
        .iter()
        .map(|rule| PolicyRule::new(rule.verbs, rule.group, rule.resources))
        .collect()
}

fn role(kind: &str, name: &str, rules: &[PolicyRule]) -> Value {
    let mut role = object(kind, name);
    role["rules"] = json!(rules);
    role
}

fn object(kind: &str, name: &str) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": kind,
        "metadata": {"name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}, "annotations": {AUTOUPDATE: "true"}},
    })
}

/// The stored object, plus whatever it lacks from the default. An administrator's additions are kept.
pub fn reconciled(stored: &Value, default: &Value) -> Value {
    let mut new = stored.clone();
    // A binding with the same name but another role belongs to a user: adding subjects would grant them that
    // role.
    if stored["metadata"]["annotations"][AUTOUPDATE] == "false" || stored["roleRef"] != default["roleRef"] {
        return new;
    }

    for map in ["labels", "annotations"] {
        for (key, value) in default["metadata"].entries(map) {
            if new["metadata"][map][key].is_null() {
                new["metadata"][map][key] = value.into();
            }
        }
    }

    let rules = rules_of(stored);
    for rule in rules_of(default).into_iter().filter(|rule| !rules.contains(rule)) {
        push(&mut new["rules"], json!(rule));
    }

    for subject in default.list("subjects") {
        if !stored.list("subjects").contains(subject) {
            push(&mut new["subjects"], subject.clone());
        }
    }

    for selector in default["aggregationRule"].list("clusterRoleSelectors") {
        if !stored["aggregationRule"]
            .list("clusterRoleSelectors")
            .contains(selector)
        {
            push(
                &mut new["aggregationRule"]["clusterRoleSelectors"],
                selector.clone(),
            );
        }
    }

    new
}

fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = json!([item]),
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::by_kind;

    use super::*;

    fn default(kind: &str, name: &str) -> Value {
        objects()
            .into_iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
            .unwrap()
    }

    #[test]
    fn default_objects_are_valid_and_reconciled() {
        for object in objects() {
            let kind = by_kind(object.text("apiVersion"), object.text("kind")).unwrap();
            assert_eq!(kind.validate(&object, None), [], "{object}");
            assert_eq!(reconciled(&object, &object), object);
        }
    }

    #[test]
    fn only_an_upgrade_creates_legacy_roles() {
        let old_view = json!({"metadata": {"name": "view"}, "rules": []});
        assert_eq!(legacy_roles(&old_view).len(), 2);

        let upgraded = reconciled(&old_view, &default("ClusterRole", "view"));
        assert!(legacy_roles(&upgraded).is_empty());
    }

    #[test]
    fn reconciliation_only_adds() {
        let delegator = default("ClusterRole", "system:auth-delegator");
        let custom = PolicyRule::new(&["get"], "", &["pods"]);
        let mut edited = json!({"metadata": {"name": "system:auth-delegator"}, "rules": [custom]});
        let rules = rules_of(&reconciled(&edited, &delegator));

        assert_eq!(rules, [vec![custom], rules_of(&delegator)].concat());

        edited["metadata"]["annotations"] = json!({AUTOUPDATE: "false"});
        assert_eq!(reconciled(&edited, &delegator), edited);
    }

    #[test]
    fn a_binding_of_another_role_gets_no_subjects() {
        let discovery = default("ClusterRoleBinding", "system:discovery");
        let mut custom = discovery.clone();
        custom["roleRef"]["name"] = "cluster-admin".into();
        custom["subjects"] = json!([]);

        assert_eq!(reconciled(&custom, &discovery), custom);
    }
}
