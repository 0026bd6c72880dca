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
    let kinds = UNSTORED.iter().map(|(kind, _)| *kind);
    kinds.filter(move |kind| kind.group == group && kind.version == version)
}

fn of_objects(kind: &Kind) -> &'static [&'static str] {
    match UNSTORED.iter().find(|(known, _)| std::ptr::eq(*known, kind)) {
        Some((_, verbs)) => verbs,
        None => &VERBS,
    }
}

/// The verbs in discovery.
pub(super) fn discovered(kind: &Kind) -> &'static [&'static str] {
    match kind.always_empty {
        Some(_) => &["get", "list", "watch"],
        None => of_objects(kind),
    }
}

/// The subresources of a kind, with their verbs.
pub(super) fn subresources(kind: &Kind) -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    let binding: (&str, &[&str]) = (BINDING, &["create"]);
    let ephemeral: (&str, &[&str]) = (EPHEMERAL_CONTAINERS, &["get", "patch", "update"]);
    let connecting = |name: &'static str| -> (&str, &[&str]) { (name, &["create", "get"]) };
    let log: (&str, &[&str]) = (LOG, &["get"]);
    let token: (&str, &[&str]) = (TOKEN, &["create"]);
    let proxy: (&str, &[&str]) = (PROXY, &["create", "delete", "get", "patch", "update"]);
    let eviction: (&str, &[&str]) = (EVICTION, &["create"]);
    let scale: (&str, &[&str]) = (SCALE, &["get", "patch", "update"]);
    let finalize: (&str, &[&str]) = ("finalize", &["update"]);
    let status: (&str, &[&str]) = ("status", &["get", "patch", "update"]);
    let resize: (&str, &[&str]) = ("resize", &["get", "patch", "update"]);
    let approval: (&str, &[&str]) = ("approval", &["get", "patch", "update"]);
    let is_signing_request = (kind.group, kind.kind) == ("certificates.k8s.io", "CertificateSigningRequest");
    let has = [
        (is_signing_request, approval),
        (kind.binds, connecting("attach")),
        (kind.binds, binding),
        (kind.binds, ephemeral),
        (kind.binds, eviction),
        (kind.binds, connecting("exec")),
        (kind.finalize, finalize),
        (kind.binds, log),
        (kind.binds, connecting("portforward")),
        (kind.forwards, proxy),
        (kind.binds, resize),
        (kind.scales, scale),
        (kind.status, status),
        (kind.issues_tokens, token),
    ];
    has.into_iter().filter(|(has, _)| *has).map(|(_, it)| it)
}

/// The kind of a subresource's objects, if it has a group of its own.
pub(super) fn foreign_kind(subresource: &str) -> Option<&'static Kind> {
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
    subresources(kind).find_map(|(name, verbs)| (name == subresource).then_some(verbs))
}

/// Whether requests for the subresource are forwarded to a pod or kubelet.
pub(super) fn is_forwarded(kind: &Kind, subresource: &str) -> bool {
    auth::is_long_running(subresource) && verbs(kind, subresource).is_some()
}
