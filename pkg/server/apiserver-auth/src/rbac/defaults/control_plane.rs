//! The roles and bindings of kube-scheduler, and of kube-controller-manager with its autoscaler. Users may
//! run these beside svcnet.

use serde_json::{Value, json};
use svcnet_api::wellknown::NAMESPACE_SYSTEM;

use super::table::{CORE_EVENTS, EVENTS, READ, Rule, Rules, allow, rules};
use super::{Scope, binding, role, user};
use crate::rbac::PolicyRule;

const SCHEDULER: &str = "system:kube-scheduler";
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const AUTHENTICATION_READER: &str = "extension-apiserver-authentication-reader";
const COORDINATION: &str = "coordination.k8s.io";

const TOKEN_REVIEWS: Rule = allow(&["create"], "authentication.k8s.io", &["tokenreviews"]);
const ACCESS_REVIEWS: Rule = allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"]);

const SCHEDULER_RULES: Rules = &[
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
    TOKEN_REVIEWS,
    ACCESS_REVIEWS,
    allow(&["create"], COORDINATION, &["leases"]),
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

const VOLUME_SCHEDULER_RULES: Rules = &[
    allow(
        &["get", "list", "patch", "update", "watch"],
        "",
        &["persistentvolumeclaims", "persistentvolumes"],
    ),
    allow(READ, "storage.k8s.io", &["storageclasses"]),
];

/// The process itself only watches objects. With `--use-service-account-credentials`, each of its controllers
/// writes as a ServiceAccount.
const CONTROLLER_MANAGER_RULES: Rules = &[
    allow(&["list", "watch"], "*", &["*"]),
    allow(&["get"], "", &["configmaps", "namespaces"]),
    allow(&["create", "delete", "get", "update"], "", &["secrets"]),
    allow(&["create", "get", "update"], "", &["serviceaccounts"]),
    allow(&["create"], "", &["serviceaccounts/token"]),
    allow(&["create"], COORDINATION, &["leases"]),
    TOKEN_REVIEWS,
    ACCESS_REVIEWS,
    CORE_EVENTS,
    EVENTS,
];

const AUTOSCALER_RULES: Rules = &[
    allow(READ, "autoscaling", &["horizontalpodautoscalers"]),
    allow(&["update"], "autoscaling", &["horizontalpodautoscalers/status"]),
    allow(&["get", "update"], "*", &["*/scale"]),
    allow(&["list", "watch"], "", &["pods"]),
    allow(&["list", "watch"], "metrics.k8s.io", &["pods"]),
    allow(READ, "custom.metrics.k8s.io", &["*"]),
    allow(READ, "external.metrics.k8s.io", &["*"]),
    CORE_EVENTS,
    EVENTS,
];

const LEADER_LOCKING_RULES: Rules = &[allow(
    &["create", "get", "list", "update", "watch"],
    COORDINATION,
    &["leases"],
)];

pub(super) fn objects() -> Vec<Value> {
    let mut objects = cluster_objects();
    for mut object in namespaced_objects() {
        object["metadata"]["namespace"] = NAMESPACE_SYSTEM.into();
        objects.push(object);
    }
    objects
}

fn cluster_objects() -> Vec<Value> {
    let mut scheduler = rules(SCHEDULER_RULES);
    scheduler.push(lease_rule(&["get", "list", "update", "watch"], "kube-scheduler"));

    let mut controller_manager = rules(CONTROLLER_MANAGER_RULES);
    controller_manager.push(lease_rule(&["get", "update"], "kube-controller-manager"));

    let mut objects = Vec::new();
    for (name, granted, holder) in [
        (SCHEDULER, scheduler, user(SCHEDULER)),
        (
            "system:volume-scheduler",
            rules(VOLUME_SCHEDULER_RULES),
            user(SCHEDULER),
        ),
        (CONTROLLER_MANAGER, controller_manager, user(CONTROLLER_MANAGER)),
        (
            "system:controller:horizontal-pod-autoscaler",
            rules(AUTOSCALER_RULES),
            account("horizontal-pod-autoscaler"),
        ),
    ] {
        objects.push(role(Scope::Cluster, name, &granted));
        objects.push(binding(Scope::Cluster, name, name, &[holder]));
    }
    objects
}

/// The objects in `kube-system`.
fn namespaced_objects() -> Vec<Value> {
    let reader = PolicyRule::new(READ, "", &["configmaps"]).with_name("extension-apiserver-authentication");
    let mut objects = vec![
        role(Scope::Namespace, AUTHENTICATION_READER, &[reader]),
        binding(
            Scope::Namespace,
            AUTHENTICATION_READER,
            &format!("system::{AUTHENTICATION_READER}"),
            &[user(CONTROLLER_MANAGER), user(SCHEDULER)],
        ),
    ];

    for program in ["kube-controller-manager", "kube-scheduler"] {
        let name = format!("system::leader-locking-{program}");
        let subjects = [user(&format!("system:{program}")), account(program)];
        objects.push(role(Scope::Namespace, &name, &rules(LEADER_LOCKING_RULES)));
        objects.push(binding(Scope::Namespace, &name, &name, &subjects));
    }
    objects
}

fn lease_rule(verbs: &[&str], name: &str) -> PolicyRule {
    PolicyRule::new(verbs, COORDINATION, &["leases"]).with_name(name)
}

fn account(name: &str) -> Value {
    json!({"kind": "ServiceAccount", "name": name, "namespace": NAMESPACE_SYSTEM})
}
