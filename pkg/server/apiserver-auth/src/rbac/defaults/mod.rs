//! The default roles and bindings of a cluster. Those of Kubernetes have its names and permissions
//! (plugin/pkg/auth/authorizer/rbac/bootstrappolicy), except for resources that svcnet will never serve.

mod control_plane;
mod system;
mod table;
mod user_facing;

use serde_json::{Value, json};
use svcnet_api::Fields as _;

pub(crate) use self::table::{READ, READ_WRITE};
pub use self::user_facing::legacy_roles;
use super::{GROUP, PolicyRule, rules_of};
use crate::identity::{GROUP_ADMINS, GROUP_AUTHENTICATED, GROUP_CONTROLLERS, GROUP_VIEWERS};

/// Setting this annotation to `false` disables reconciliation of a default object.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Where a role and its bindings apply.
#[derive(Clone, Copy)]
enum Scope {
    Cluster,
    Namespace,
}

impl Scope {
    fn role_kind(self) -> &'static str {
        match self {
            Self::Cluster => "ClusterRole",
            Self::Namespace => "Role",
        }
    }

    fn binding_kind(self) -> &'static str {
        match self {
            Self::Cluster => "ClusterRoleBinding",
            Self::Namespace => "RoleBinding",
        }
    }
}

/// The roles in which earlier releases let readers see the inline passwords of BGPPeers.
const ROLES_WITHOUT_BGP_PEERS: [&str; 2] = ["svcnet:viewer", "svcnet:aggregate-to-view"];

/// All default objects.
pub fn objects() -> Vec<Value> {
    let mut objects = user_facing::roles();
    for (name, rules) in system::roles() {
        objects.push(role(Scope::Cluster, name, &rules));
    }

    // Each of these bindings grants the ClusterRole of the same name.
    for (name, subject) in [
        ("cluster-admin", group(GROUP_ADMINS)),
        ("svcnet:controller", group(GROUP_CONTROLLERS)),
        ("svcnet:viewer", group(GROUP_VIEWERS)),
        ("system:basic-user", group(GROUP_AUTHENTICATED)),
        ("system:discovery", group(GROUP_AUTHENTICATED)),
        ("system:monitoring", group("system:monitoring")),
        ("system:node-proxier", user("system:kube-proxy")),
        ("system:public-info-viewer", group(GROUP_AUTHENTICATED)),
        (
            "system:service-account-issuer-discovery",
            group("system:serviceaccounts"),
        ),
    ] {
        objects.push(binding(Scope::Cluster, name, name, &[subject]));
    }

    objects.extend(control_plane::objects());
    objects
}

/// A binding with the scope of its role.
fn binding(scope: Scope, role: &str, name: &str, subjects: &[Value]) -> Value {
    let mut binding = object(scope.binding_kind(), name);
    binding["roleRef"] = json!({"apiGroup": GROUP, "kind": scope.role_kind(), "name": role});
    binding["subjects"] = subjects.into();
    binding
}

fn user(name: &str) -> Value {
    json!({"apiGroup": GROUP, "kind": "User", "name": name})
}

fn group(name: &str) -> Value {
    json!({"apiGroup": GROUP, "kind": "Group", "name": name})
}

fn role(scope: Scope, name: &str, rules: &[PolicyRule]) -> Value {
    let mut role = object(scope.role_kind(), name);
    role["rules"] = json!(rules);
    role
}

fn object(kind: &str, name: &str) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": kind,
        "metadata": {
            "name": name,
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
            "annotations": {AUTOUPDATE: "true"},
        },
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

    if ROLES_WITHOUT_BGP_PEERS.contains(&default["metadata"].text("name")) {
        revoke_bgp_peers(&mut new);
    }

    let rules = rules_of(&new);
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

/// Removes BGPPeers from the rule for MetalLB's kinds. A rule that an administrator has added for them alone
/// stays.
fn revoke_bgp_peers(role: &mut Value) {
    for rule in role.objects_mut("rules") {
        if let Some(Value::Array(resources)) = rule.get_mut("resources")
            && resources.iter().any(|resource| resource == "l2advertisements")
        {
            resources.retain(|resource| resource != "bgppeers" && resource != "bgppeers/status");
        }
    }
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
    fn an_upgrade_hides_bgp_passwords_from_readers() {
        for name in ROLES_WITHOUT_BGP_PEERS {
            let current = default("ClusterRole", name);
            assert!(!current.to_string().contains("bgppeers"), "{name}");

            let earlier = current.to_string().replace(
                r#""l2advertisements""#,
                r#""bgppeers","bgppeers/status","l2advertisements""#,
            );
            let earlier: Value = serde_json::from_str(&earlier).unwrap();
            assert_ne!(earlier, current);
            assert_eq!(reconciled(&earlier, &current), current);
        }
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
