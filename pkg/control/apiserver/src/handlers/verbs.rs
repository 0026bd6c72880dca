//! The verbs and subresources of kinds.

use svcnet_api::{Kind, registry, unstored};

use crate::auth::{self, LOG, PROXY, TOKEN};

const VERBS: [&str; 8] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

/// The subresource through which schedulers assign objects to nodes.
pub(super) const BINDING: &str = "binding";
/// The subresource that adds containers for debugging to a running Pod.
const EPHEMERAL_CONTAINERS: &str = "ephemeralcontainers";
/// The subresource that deletes a Pod unless a PodDisruptionBudget forbids it.
pub(super) const EVICTION: &str = "eviction";
/// The subresource with the number of replicas.
pub(super) const SCALE: &str = "scale";

/// The kinds of the core group that have no stored objects, with their verbs. Reviews have their own routes.
static UNSTORED: [(&Kind, &[&str]); 2] = [
    (&unstored::BINDING, &["create"]),
    (&unstored::COMPONENT_STATUS, &["get", "list"]),
];

/// The kinds of a group version that are in neither the table of kinds nor the store.
pub(super) fn unstored(group: &str, version: &str) -> impl Iterator<Item = &'static Kind> {
    UNSTORED
        .iter()
        .map(|(kind, _)| *kind)
        .filter(move |kind| kind.group == group && kind.version == version)
}

fn of_objects(kind: &Kind) -> &'static [&'static str] {
    match UNSTORED.iter().find(|(known, _)| std::ptr::eq(*known, kind)) {
        Some((_, verbs)) => verbs,
        None => &VERBS,
    }
}

/// The verbs in discovery.
pub(super) fn for_discovery(kind: &Kind) -> &'static [&'static str] {
    match kind.always_empty {
        Some(_) => &["get", "list", "watch"],
        None => of_objects(kind),
    }
}

/// The subresources of a kind, with their verbs.
pub(super) fn subresources(kind: &Kind) -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    const CONNECT: &[&str] = &["create", "get"];
    const CREATE: &[&str] = &["create"];
    const MODIFY: &[&str] = &["get", "patch", "update"];

    let all = [
        ("approval", MODIFY),
        ("attach", CONNECT),
        (BINDING, CREATE),
        (EPHEMERAL_CONTAINERS, MODIFY),
        (EVICTION, CREATE),
        ("exec", CONNECT),
        ("finalize", &["update"]),
        (LOG, &["get"]),
        ("portforward", CONNECT),
        (PROXY, &["create", "delete", "get", "patch", "update"]),
        ("resize", MODIFY),
        (SCALE, MODIFY),
        ("status", MODIFY),
        (TOKEN, CREATE),
    ];
    all.into_iter().filter(|(name, _)| has_subresource(kind, name))
}

fn has_subresource(kind: &Kind, subresource: &str) -> bool {
    match subresource {
        "approval" => kind.group == "certificates.k8s.io" && kind.kind == "CertificateSigningRequest",
        "attach" | BINDING | EPHEMERAL_CONTAINERS | EVICTION | "exec" | LOG | "portforward" | "resize" => {
            kind.binds
        }
        "finalize" => kind.finalize,
        PROXY => kind.forwards,
        SCALE => kind.scales,
        "status" => kind.status,
        TOKEN => kind.issues_tokens,
        _ => false,
    }
}

/// The kind of a subresource's objects, if it has a group of its own.
pub(super) fn subresource_kind(subresource: &str) -> Option<&'static Kind> {
    match subresource {
        EVICTION => Some(&registry::EVICTION),
        SCALE => Some(&registry::SCALE),
        TOKEN => Some(&registry::TOKEN_REQUEST),
        _ => None,
    }
}

/// The kind of a subresource's objects.
pub(super) fn kind_of(kind: &Kind, subresource: &str) -> &'static str {
    match subresource {
        BINDING => "Binding",
        TOKEN => "TokenRequest",
        "attach" => "PodAttachOptions",
        "exec" => "PodExecOptions",
        "portforward" => "PodPortForwardOptions",
        EVICTION => registry::EVICTION.kind,
        SCALE => registry::SCALE.kind,
        PROXY if kind.is_pod() => "PodProxyOptions",
        PROXY if kind.namespaced => "ServiceProxyOptions",
        PROXY => "NodeProxyOptions",
        _ => kind.kind,
    }
}

/// The verbs of a subresource, if the kind has it. The empty subresource is the object itself.
pub(super) fn verbs(kind: &Kind, subresource: &str) -> Option<&'static [&'static str]> {
    if subresource.is_empty() {
        return Some(of_objects(kind));
    }
    subresources(kind)
        .find(|(name, _)| *name == subresource)
        .map(|(_, verbs)| verbs)
}

/// Whether requests for the subresource are forwarded to a pod or kubelet.
pub(super) fn is_forwarded(kind: &Kind, subresource: &str) -> bool {
    auth::is_long_running(subresource) && verbs(kind, subresource).is_some()
}
