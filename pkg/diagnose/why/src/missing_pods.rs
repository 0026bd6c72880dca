//! Determines why a Service has no pods: its workload does not create them, or gives them other labels.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;

use crate::cluster::{Cluster, key, name, namespace};
use crate::reason::{Reason, labels_text, reason};
use crate::workload::{Controller, NoPodsReason, Workload, is_built_in, shown_kind};

type Labels = BTreeMap<String, String>;

/// Why no pod with the labels that a Service selects is meant to run, or why none was created. Returns `None`
/// if nothing in the namespace creates such pods, or if the pods' own status explains it. `is_empty` is true
/// if not even a terminated pod exists.
pub(crate) fn missing_pods(
    cluster: &Cluster,
    service: &Service,
    selector: &Labels,
    is_empty: bool,
) -> Option<Reason> {
    let of_namespace = namespace(&service.metadata);
    let workloads = cluster.workloads.iter();
    // A ReplicaSet of a Deployment that was replaced has no pods either. A custom owner may not show the labels
    // of its pods, and then its workloads represent it.
    let is_own = |workload: &&Workload| {
        let controller = workload.controller.as_ref();
        let owner = controller.and_then(|controller| cluster.workload(of_namespace, controller));
        workload.namespace == of_namespace
            && !workload.labels.is_empty()
            && owner.is_none_or(|owner| owner.labels.is_empty())
    };
    let workloads: Vec<&Workload> = workloads.filter(is_own).collect();
    let has_labels = |workload: &&&Workload| {
        let mut selector = selector.iter();
        selector.all(|(label, value)| workload.labels.get(label) == Some(value))
    };
    let matching = workloads.iter().filter(has_labels);
    match matching.min_by_key(|workload| workload.idle.is_some()) {
        Some(workload) => {
            let workload = scaled_owner(cluster, workload).unwrap_or(workload);
            let reason = no_pods_of(cluster, service, selector, workload);
            reason.or_else(|| is_empty.then(|| no_pods_yet(service, selector, workload)))
        }
        None if is_empty => other_labels(service, selector, &workloads),
        None => None,
    }
}

/// The topmost owner of a workload, if it has a custom kind. Its operator reverts changes to the workload.
fn custom_owner(cluster: &Cluster, workload: &Workload) -> Option<Controller> {
    let owner = cluster
        .owners(&workload.namespace, workload.controller.clone())
        .pop()?;
    (!is_built_in(&owner.kind)).then_some(owner)
}

/// The custom owner of a workload, if it is scaled to 0.
fn scaled_owner<'a>(cluster: &'a Cluster, workload: &Workload) -> Option<&'a Workload> {
    let owner = cluster.workload(&workload.namespace, &custom_owner(cluster, workload)?)?;
    (owner.idle == Some(NoPodsReason::ScaledToZero)).then_some(owner)
}

fn no_pods_of(
    cluster: &Cluster,
    service: &Service,
    selector: &Labels,
    workload: &Workload,
) -> Option<Reason> {
    let kind = shown_kind(workload.kind);
    let called = &workload.name;
    let of_namespace = &workload.namespace;
    let resource = workload.resource();
    let (cause, why, hint) = match workload.idle {
        Some(NoPodsReason::ScaledToZero) => (
            "ScaledToZero",
            format!("its {kind} {called} is scaled to 0"),
            format!("kubectl -n {of_namespace} scale {resource} --replicas=1"),
        ),
        Some(NoPodsReason::Suspended) => (
            "Suspended",
            format!("its {kind} {called} is suspended"),
            format!("kubectl -n {of_namespace} patch {resource} -p '{{\"spec\":{{\"suspend\":false}}}}'"),
        ),
        Some(NoPodsReason::Finished) => (
            "Finished",
            format!("its {kind} {called} has finished"),
            "a Service needs pods that keep running, such as those of a Deployment".to_string(),
        ),
        Some(NoPodsReason::SelectsNoNode) => (
            "SelectsNoNode",
            format!("its {kind} {called} cannot run on any node"),
            "check its nodeSelector, affinity and tolerations".to_string(),
        ),
        None => {
            let why = refusal(cluster, workload)?;
            let hint = if why.contains("quota") {
                format!("raise the quota, or delete other pods: kubectl -n {of_namespace} describe quota")
            } else {
                let resource = custom_owner(cluster, workload).map_or(resource, |owner| owner.resource());
                format!("correct the pod template: kubectl -n {of_namespace} edit {resource}")
            };
            let why = format!("the API server rejects the pods of its {kind} {called}: {why}");
            ("PodsRefused", why, hint)
        }
    };

    let reason = no_endpoints(service, selector, workload, cause, &why);
    Some(match custom_owner(cluster, workload) {
        Some(owner) if workload.idle.is_some() => reason.hint(format!(
            "change its owner, the {} {}: kubectl -n {of_namespace} edit {}",
            shown_kind(&owner.kind),
            owner.name,
            owner.resource()
        )),
        _ => reason.hint(hint),
    })
}

fn no_pods_yet(service: &Service, selector: &Labels, workload: &Workload) -> Reason {
    let why = format!(
        "its {} {} has created no pods yet",
        shown_kind(workload.kind),
        workload.name
    );
    let controller = if is_built_in(workload.kind) {
        "svcnet server (or kube-controller-manager)"
    } else {
        "its operator"
    };
    no_endpoints(service, selector, workload, "NoPodsYet", &why)
        .hint(format!("if this persists, check that {controller} is running"))
}

fn no_endpoints(service: &Service, selector: &Labels, workload: &Workload, cause: &str, why: &str) -> Reason {
    let (shown, selector, workload) = (key(&service.metadata), labels_text(selector), workload.resource());
    let near = Vec::<String>::new();
    reason!(
        "NoPodMatches",
        {service: shown, selector, near, cause, workload},
        "has no endpoints: {why}"
    )
}

/// The API server's message when it rejected the last pod.
fn refusal<'a>(cluster: &'a Cluster, workload: &'a Workload) -> Option<&'a str> {
    let mut events = cluster.events(workload.kind, &workload.namespace, &workload.name);
    let reported = events.find_map(|(reported, message)| (reported == "FailedCreate").then_some(message));
    let told = workload.refusal.as_deref().or(reported);
    let told = told.or_else(|| refusal_of_owned(cluster, workload))?;
    Some(told.split_once("is forbidden: ").map_or(told, |(_, why)| why))
}

/// Unlike a Deployment, a custom owner may not copy the failure of its ReplicaSet.
fn refusal_of_owned<'a>(cluster: &'a Cluster, owner: &Workload) -> Option<&'a str> {
    let mut workloads = cluster.workloads.iter();
    workloads.find_map(|workload| {
        let controller = workload.controller.as_ref()?;
        let is_owned = workload.namespace == owner.namespace
            && controller.kind == owner.kind
            && controller.name == owner.name;
        if is_owned && workload.idle.is_none() {
            workload.refusal.as_deref()
        } else {
            None
        }
    })
}

/// The workload that a Service is probably meant to select, if its pods have other labels.
fn other_labels(service: &Service, selector: &Labels, workloads: &[&Workload]) -> Option<Reason> {
    let is_named = |workload: &Workload| {
        workload.name == name(&service.metadata) || selector.values().any(|value| *value == workload.name)
    };
    let shared = |workload: &Workload| {
        let labels = selector.iter();
        labels
            .filter(|(label, value)| workload.labels.get(*label) == Some(value))
            .count()
    };
    let rank = |workload: &Workload| (is_named(workload), shared(workload));
    let meant = workloads.iter().filter(|workload| rank(workload) > (false, 0));
    let meant = meant.max_by_key(|workload| rank(workload))?;
    let differing = selector
        .iter()
        .filter_map(|(label, value)| match meant.labels.get(label) {
            Some(own) if own == value => None,
            Some(own) => Some(format!("{label}={own}")),
            None => Some(format!("no label {label}")),
        });
    let differing: Vec<String> = differing.collect();
    let (shown, labels, workload) = (key(&service.metadata), labels_text(selector), meant.resource());
    let near = &differing;
    let reason = reason!(
        "NoPodMatches",
        {service: shown, selector: labels, near, cause: "OtherLabels", workload},
        "has no endpoints: it selects pods with {labels}, but the pods of the {} {} have {}",
        shown_kind(meant.kind),
        meant.name,
        differing.join(" and ")
    );
    Some(reason.hint(format!(
        "kubectl -n {} set selector service/{} {}",
        namespace(&service.metadata),
        name(&service.metadata),
        labels_text(if meant.selector.is_empty() {
            &meant.labels
        } else {
            &meant.selector
        })
    )))
}
