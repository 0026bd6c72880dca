//! Determines why a Service has no pods: its workload does not create them, or gives them other labels.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use serde::Serialize;

use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::kubernetes_messages::{EventReason, PodRejection};
use crate::reason::{Diagnosis, Reason, labels_text, reason};
use crate::workload::{Controller, NoPodsReason, Workload, display_kind, is_built_in};

type Labels = BTreeMap<String, String>;

/// The JSON field `cause` of a [`ReasonKind::NoPodMatches`].
#[derive(Clone, Copy, Serialize)]
enum Cause {
    ScaledToZero,
    Suspended,
    Finished,
    SelectsNoNode,
    PodsRefused,
    NoPodsYet,
    OtherLabels,
}

/// Why no pod with the labels that a Service selects is meant to run, or why none was created. Returns `None`
/// if nothing in the namespace creates such pods, or if the pods' own status explains it. `has_no_pods` is
/// true if not even a terminated pod exists.
pub(crate) fn missing_pods(
    cluster: &Cluster,
    service: &Service,
    selector: &Labels,
    has_no_pods: bool,
) -> Option<Diagnosis> {
    let namespace = namespace_of(&service.metadata);
    let workloads: Vec<&Workload> = cluster
        .workloads
        .iter()
        .filter(|workload| workload.namespace == namespace && represents_pods(cluster, workload))
        .collect();
    let matching = workloads
        .iter()
        .filter(|workload| shared_labels(selector, workload) == selector.len())
        .min_by_key(|workload| workload.idle.is_some());

    match matching {
        Some(workload) => {
            let workload = scaled_owner(cluster, workload).unwrap_or(workload);
            match diagnose_workload(cluster, service, selector, workload) {
                None if has_no_pods => Some(no_pods_yet(service, selector, workload).into()),
                diagnosis => diagnosis,
            }
        }
        None if has_no_pods => label_mismatch(service, selector, &workloads),
        None => None,
    }
}

/// Whether the workload is the topmost owner that has a pod template. The old ReplicaSets of a Deployment
/// have no pods, and must not be reported. A custom owner may have no template, and then its workloads
/// represent it.
fn represents_pods(cluster: &Cluster, workload: &Workload) -> bool {
    let owner = workload
        .controller
        .as_ref()
        .and_then(|controller| cluster.workload(&workload.namespace, controller));
    !workload.labels.is_empty() && owner.is_none_or(|owner| owner.labels.is_empty())
}

/// The number of the selector's labels that the workload's pods have.
fn shared_labels(selector: &Labels, workload: &Workload) -> usize {
    selector
        .iter()
        .filter(|(label, value)| workload.labels.get(*label) == Some(value))
        .count()
}

/// The topmost owner of a workload, if it has a custom kind. Its operator reverts changes to the workload.
fn custom_owner(cluster: &Cluster, workload: &Workload) -> Option<Controller> {
    cluster
        .owners(&workload.namespace, workload.controller.clone())
        .pop()
        .filter(|owner| !is_built_in(&owner.kind))
}

/// The custom owner of a workload, if it is scaled to 0.
fn scaled_owner<'a>(cluster: &'a Cluster, workload: &Workload) -> Option<&'a Workload> {
    let controller = custom_owner(cluster, workload)?;
    cluster
        .workload(&workload.namespace, &controller)
        .filter(|owner| owner.idle == Some(NoPodsReason::ScaledToZero))
}

fn diagnose_workload(
    cluster: &Cluster,
    service: &Service,
    selector: &Labels,
    workload: &Workload,
) -> Option<Diagnosis> {
    let kind = display_kind(workload.kind);
    let name = &workload.name;
    let namespace = &workload.namespace;
    let resource = workload.resource();

    let Some(idle) = workload.idle else {
        return rejected_pods(cluster, service, selector, workload);
    };

    let (cause, state) = match idle {
        NoPodsReason::ScaledToZero => (Cause::ScaledToZero, "is scaled to 0"),
        NoPodsReason::Suspended => (Cause::Suspended, "is suspended"),
        NoPodsReason::Finished => (Cause::Finished, "has finished"),
        NoPodsReason::SelectsNoNode => (Cause::SelectsNoNode, "cannot run on any node"),
    };
    let why = format!("its {kind} {name} {state}");
    let reason = no_endpoints(service, selector, workload, cause, &why);

    Some(match (custom_owner(cluster, workload), idle) {
        (Some(owner), _) => reason.hint_with_command(
            &format!(
                "change its owner, the {} {}",
                display_kind(&owner.kind),
                owner.name
            ),
            format!("kubectl -n {namespace} edit {}", owner.resource()),
        ),
        (None, NoPodsReason::ScaledToZero) => {
            reason.command(format!("kubectl -n {namespace} scale {resource} --replicas=1"))
        }
        (None, NoPodsReason::Suspended) => reason.command(format!(
            "kubectl -n {namespace} patch {resource} -p '{{\"spec\":{{\"suspend\":false}}}}'"
        )),
        (None, NoPodsReason::Finished) => reason
            .hint("a Service needs pods that keep running, such as those of a Deployment")
            .into(),
        (None, NoPodsReason::SelectsNoNode) => reason
            .hint("check its nodeSelector, affinity and tolerations")
            .into(),
    })
}

/// Reports that the API server rejects the pods of a workload, if it does.
fn rejected_pods(
    cluster: &Cluster,
    service: &Service,
    selector: &Labels,
    workload: &Workload,
) -> Option<Diagnosis> {
    let namespace = &workload.namespace;
    let (message, advice, command) = match pod_rejection(cluster, workload)? {
        PodRejection::Quota(message) => {
            let command = format!("kubectl -n {namespace} describe quota");
            (message, "raise the quota, or free what uses it", command)
        }
        PodRejection::MissingAccount { message, name } => {
            let command = format!("kubectl -n {namespace} create serviceaccount {name}");
            (
                message,
                "correct serviceAccountName, or create the account",
                command,
            )
        }
        PodRejection::Other(message) => {
            let resource =
                custom_owner(cluster, workload).map_or_else(|| workload.resource(), |owner| owner.resource());
            let command = format!("kubectl -n {namespace} edit {resource}");
            (message, "correct the pod template", command)
        }
    };

    let kind = display_kind(workload.kind);
    let name = &workload.name;
    let why = format!("the API server rejects the pods of its {kind} {name}: {message}");
    let reason = no_endpoints(service, selector, workload, Cause::PodsRefused, &why);
    Some(reason.hint_with_command(advice, command))
}

fn no_pods_yet(service: &Service, selector: &Labels, workload: &Workload) -> Reason {
    let why = format!(
        "its {} {} has created no pods yet",
        display_kind(workload.kind),
        workload.name
    );
    let controller = if is_built_in(workload.kind) {
        "svcnet server (or kube-controller-manager)"
    } else {
        "its operator"
    };
    no_endpoints(service, selector, workload, Cause::NoPodsYet, &why)
        .hint(format!("if this persists, check that {controller} is running"))
}

fn no_endpoints(
    service: &Service,
    selector: &Labels,
    workload: &Workload,
    cause: Cause,
    why: &str,
) -> Reason {
    let service_key = key_of(&service.metadata);
    let selector = labels_text(selector);
    let workload = workload.resource();
    let near = Vec::<String>::new();

    reason!(
        NoPodMatches,
        {service: service_key, selector, near, cause, workload},
        "has no endpoints: {why}"
    )
}

/// The API server's message when it rejected the last pod.
fn pod_rejection<'a>(cluster: &'a Cluster, workload: &'a Workload) -> Option<PodRejection<'a>> {
    let from_event = cluster
        .events(workload.kind, &workload.namespace, &workload.name)
        .find(|event| event.reason == EventReason::FailedCreate)
        .map(|event| event.message);
    let message = workload
        .refusal
        .as_deref()
        .or(from_event)
        .or_else(|| owned_workload_rejection(cluster, workload))?;

    Some(PodRejection::parse(message))
}

/// The rejection that a workload of `owner` reports. Unlike a Deployment, a custom owner may not copy the
/// failure of its ReplicaSet.
fn owned_workload_rejection<'a>(cluster: &'a Cluster, owner: &Workload) -> Option<&'a str> {
    cluster.workloads.iter().find_map(|workload| {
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
fn label_mismatch(service: &Service, selector: &Labels, workloads: &[&Workload]) -> Option<Diagnosis> {
    let closest = workloads
        .iter()
        .filter(|workload| similarity(service, selector, workload) > Similarity::default())
        .max_by_key(|workload| similarity(service, selector, workload))?;
    let near: Vec<String> = selector
        .iter()
        .filter_map(|(label, value)| match closest.labels.get(label) {
            Some(own) if own == value => None,
            Some(own) => Some(format!("{label}={own}")),
            None => Some(format!("no label {label}")),
        })
        .collect();

    let service_key = key_of(&service.metadata);
    let labels = labels_text(selector);
    let workload = closest.resource();
    let reason = reason!(
        NoPodMatches,
        {service: service_key, selector: labels, near, cause: Cause::OtherLabels, workload},
        "has no endpoints: it selects pods with {labels}, but the pods of the {} {} have {}",
        display_kind(closest.kind),
        closest.name,
        near.join(" and ")
    );

    let corrected = if closest.selector.is_empty() {
        &closest.labels
    } else {
        &closest.selector
    };

    Some(reason.command(format!(
        "kubectl -n {} set selector service/{} {}",
        namespace_of(&service.metadata),
        name_of(&service.metadata),
        labels_text(corrected)
    )))
}

/// How closely a workload resembles the one that a Service is meant to select. The name takes precedence.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Similarity {
    /// Whether the Service or its selector has the workload's name.
    has_name: bool,
    shared_labels: usize,
}

fn similarity(service: &Service, selector: &Labels, workload: &Workload) -> Similarity {
    let has_name =
        workload.name == name_of(&service.metadata) || selector.values().any(|value| *value == workload.name);
    Similarity {
        has_name,
        shared_labels: shared_labels(selector, workload),
    }
}
