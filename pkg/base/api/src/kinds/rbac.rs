//! Roles and their bindings. Messages are those of kube-apiserver (pkg/apis/rbac/validation).

use serde_json::{Value, json};

use crate::columns::{AGE, CREATED_AT, NAME, column, wide};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, objects, set_default};

const GROUP: &str = "rbac.authorization.k8s.io";

const BASE: Kind = Kind {
    group: GROUP,
    name_rule: NameRule::PathSegment,
    create_on_update: true,
    ..Kind::BASE
};

pub(crate) const ROLE: Kind = Kind {
    kind: "Role",
    plural: "roles",
    singular: "role",
    columns: &ROLE_COLUMNS,
    validate: |new, _| validate_rules(&Field::of(new, "rules"), Scope::Namespace),
    ..BASE
};

pub(crate) const CLUSTER_ROLE: Kind = Kind {
    kind: "ClusterRole",
    plural: "clusterroles",
    singular: "clusterrole",
    namespaced: false,
    columns: &ROLE_COLUMNS,
    validate: |new, _| validate_cluster_role(new),
    ..BASE
};

pub(crate) const ROLE_BINDING: Kind = Kind {
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    columns: &BINDING_COLUMNS,
    default: |new, _| default_binding(new),
    validate: |new, old| validate_binding(new, old, Scope::Namespace),
    ..BASE
};

pub(crate) const CLUSTER_ROLE_BINDING: Kind = Kind {
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    namespaced: false,
    columns: &BINDING_COLUMNS,
    default: |new, _| default_binding(new),
    validate: |new, old| validate_binding(new, old, Scope::Cluster),
    ..BASE
};

/// Whether a role or binding applies to one namespace or to the whole cluster.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Namespace,
    Cluster,
}

const ROLE_COLUMNS: [Column; 2] = [NAME, CREATED_AT];

const BINDING_COLUMNS: [Column; 6] = [
    NAME,
    column(
        "Role",
        "The role that is granted to the subjects.",
        |binding, _| {
            let role = &binding["roleRef"];
            json!(format!("{}/{}", role.text("kind"), role.text("name")))
        },
    ),
    AGE,
    wide(column("Users", "Users in the binding", |binding, _| {
        subjects(binding, "User")
    })),
    wide(column("Groups", "Groups in the binding", |binding, _| {
        subjects(binding, "Group")
    })),
    wide(column(
        "ServiceAccounts",
        "ServiceAccounts in the binding",
        |binding, _| subjects(binding, "ServiceAccount"),
    )),
];

fn subjects(binding: &Value, kind: &str) -> Value {
    let names: Vec<String> = binding
        .list("subjects")
        .iter()
        .filter(|subject| subject.text("kind") == kind)
        .map(|subject| match kind {
            "ServiceAccount" => format!("{}/{}", subject.text("namespace"), subject.text("name")),
            _ => subject.text("name").to_string(),
        })
        .collect();
    json!(names.join(", "))
}

/// `ValidatePolicyRule`
fn validate_rules(rules: &Field<'_>, scope: Scope) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for rule in rules.items() {
        let verbs = rule.get("verbs");
        let urls = rule.get("nonResourceURLs");
        let groups = rule.get("apiGroups");
        let resources = rule.get("resources");

        if verbs.is_empty() {
            errors.push(verbs.required("verbs must contain at least one value"));
        }

        if !urls.is_empty() {
            if scope == Scope::Namespace {
                errors.push(urls.invalid_json("namespaced rules cannot apply to non-resource URLs"));
            }
            if !(groups.is_empty() && resources.is_empty()) {
                errors.push(
                    urls.invalid_json("rules cannot apply to both regular resources and non-resource URLs"),
                );
            }
            continue;
        }

        if groups.is_empty() {
            errors.push(groups.required("resource rules must supply at least one api group"));
        }
        if resources.is_empty() {
            errors.push(resources.required("resource rules must supply at least one resource"));
        }
    }

    errors
}

fn validate_cluster_role(role: &Value) -> Vec<FieldError> {
    let mut errors = validate_rules(&Field::of(role, "rules"), Scope::Cluster);
    let aggregation = Field::of(role, "aggregationRule");
    let selectors = aggregation.get("clusterRoleSelectors");
    if aggregation.is_set() && selectors.is_empty() {
        errors.push(
            selectors.required("at least one clusterRoleSelector required if aggregationRule is non-nil"),
        );
    }

    errors.extend(
        selectors
            .items()
            .flat_map(|selector| selector.check_label_selector()),
    );
    errors
}

fn default_binding(new: &mut Value) {
    set_default(ensure_object(new, "roleRef"), "apiGroup", GROUP);
    for subject in objects(new.get_mut("subjects")) {
        let kind = subject.get("kind").and_then(Value::as_str);
        if matches!(kind, Some("User" | "Group")) {
            set_default(subject, "apiGroup", GROUP);
        }
    }
}

/// `ValidateRoleBinding`, `ValidateClusterRoleBinding`
fn validate_binding(new: &Value, old: Option<&Value>, scope: Scope) -> Vec<FieldError> {
    let roles: &[&str] = match scope {
        Scope::Namespace => &["Role", "ClusterRole"],
        Scope::Cluster => &["ClusterRole"],
    };

    let role = Field::of(new, "roleRef");
    let mut errors: Vec<FieldError> = role
        .get("apiGroup")
        .check_optional_one_of(&[GROUP])
        .into_iter()
        .collect();
    errors.extend(role.get("kind").check_optional_one_of(roles));
    errors.extend(role.get("name").check_required(names::path_segment));

    for subject in Field::of(new, "subjects").items() {
        errors.extend(validate_subject(&subject, scope));
    }

    if old.is_some_and(|old| old["roleRef"] != *role.value) {
        errors.push(role.invalid("cannot change roleRef"));
    }

    errors
}

fn validate_subject(subject: &Field<'_>, scope: Scope) -> Vec<FieldError> {
    let name = subject.get("name");
    let namespace = subject.get("namespace");
    let group = subject.get("apiGroup");

    let mut errors = Vec::new();
    if name.is_empty() {
        errors.push(name.required(""));
    }

    let kind = subject.get("kind");
    match kind.text() {
        "ServiceAccount" => {
            errors.extend(name.check_optional(names::dns_subdomain));
            if !group.is_empty() {
                errors.push(FieldError::not_supported(group.path.clone(), group.text(), &[""]));
            }
            if scope == Scope::Cluster && namespace.is_empty() {
                errors.push(namespace.required(""));
            }
        }
        "User" | "Group" => errors.extend(group.check_optional_one_of(&[GROUP])),
        _ => errors.extend(kind.check_optional_one_of(&["ServiceAccount", "User", "Group"])),
    }

    errors
}
