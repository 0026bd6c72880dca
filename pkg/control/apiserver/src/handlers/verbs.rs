//! The verbs and subresources of kinds.

use svcnet_api::{Kind, registry, unstored};

use crate::object::{Subresource, Verb};

const VERBS: [Verb; 8] = [
    Verb::Create,
    Verb::Delete,
    Verb::DeleteCollection,
    Verb::Get,
    Verb::List,
    Verb::Patch,
    Verb::Update,
    Verb::Watch,
];

const CONNECT: &[Verb] = &[Verb::Create, Verb::Get];
const CREATE: &[Verb] = &[Verb::Create];
const MODIFY: &[Verb] = &[Verb::Get, Verb::Patch, Verb::Update];

/// All subresources, with their verbs.
static SUBRESOURCES: [(Subresource, &[Verb]); 14] = [
    (Subresource::Approval, MODIFY),
    (Subresource::Attach, CONNECT),
    (Subresource::Binding, CREATE),
    (Subresource::EphemeralContainers, MODIFY),
    (Subresource::Eviction, CREATE),
    (Subresource::Exec, CONNECT),
    (Subresource::Finalize, &[Verb::Update]),
    (Subresource::Log, &[Verb::Get]),
    (Subresource::PortForward, CONNECT),
    (
        Subresource::Proxy,
        &[Verb::Create, Verb::Delete, Verb::Get, Verb::Patch, Verb::Update],
    ),
    (Subresource::Resize, MODIFY),
    (Subresource::Scale, MODIFY),
    (Subresource::Status, MODIFY),
    (Subresource::Token, CREATE),
];

/// The kinds of the core group that have no stored objects, with their verbs. Reviews have their own routes.
static UNSTORED: [(&Kind, &[Verb]); 2] = [
    (&unstored::BINDING, &[Verb::Create]),
    (&unstored::COMPONENT_STATUS, &[Verb::Get, Verb::List]),
];

/// The kinds of a group version that are in neither the table of kinds nor the store.
pub(super) fn unstored(group: &str, version: &str) -> impl Iterator<Item = &'static Kind> {
    UNSTORED
        .iter()
        .map(|(kind, _)| *kind)
        .filter(move |kind| kind.group == group && kind.version == version)
}

fn of_objects(kind: &Kind) -> &'static [Verb] {
    match UNSTORED.iter().find(|(known, _)| std::ptr::eq(*known, kind)) {
        Some((_, verbs)) => verbs,
        None => &VERBS,
    }
}

/// The verbs in discovery.
pub(super) fn for_discovery(kind: &Kind) -> &'static [Verb] {
    match kind.always_empty {
        Some(_) => &[Verb::Get, Verb::List, Verb::Watch],
        None => of_objects(kind),
    }
}

/// The subresources of a kind, with their verbs.
pub(super) fn subresources(kind: &Kind) -> impl Iterator<Item = (&'static Subresource, &'static [Verb])> {
    SUBRESOURCES
        .iter()
        .map(|(subresource, verbs)| (subresource, *verbs))
        .filter(|(subresource, _)| has_subresource(kind, subresource))
}

fn has_subresource(kind: &Kind, subresource: &Subresource) -> bool {
    match subresource {
        Subresource::Approval => {
            kind.group == "certificates.k8s.io" && kind.kind == "CertificateSigningRequest"
        }
        Subresource::Attach
        | Subresource::Binding
        | Subresource::EphemeralContainers
        | Subresource::Eviction
        | Subresource::Exec
        | Subresource::Log
        | Subresource::PortForward
        | Subresource::Resize => kind.binds,
        Subresource::Finalize => kind.finalize,
        Subresource::Proxy => kind.forwards,
        Subresource::Scale => kind.scales,
        Subresource::Status => kind.status,
        Subresource::Token => kind.issues_tokens,
        _ => false,
    }
}

/// The kind of a subresource's objects, if it has a group of its own.
pub(super) fn subresource_kind(subresource: &Subresource) -> Option<&'static Kind> {
    match subresource {
        Subresource::Eviction => Some(&registry::EVICTION),
        Subresource::Scale => Some(&registry::SCALE),
        Subresource::Token => Some(&registry::TOKEN_REQUEST),
        _ => None,
    }
}

/// The kind of a subresource's objects.
pub(super) fn kind_of(kind: &Kind, subresource: &Subresource) -> &'static str {
    match subresource {
        Subresource::Binding => "Binding",
        Subresource::Token => "TokenRequest",
        Subresource::Attach => "PodAttachOptions",
        Subresource::Exec => "PodExecOptions",
        Subresource::PortForward => "PodPortForwardOptions",
        Subresource::Eviction => registry::EVICTION.kind,
        Subresource::Scale => registry::SCALE.kind,
        Subresource::Proxy if kind.is_pod() => "PodProxyOptions",
        Subresource::Proxy if kind.namespaced => "ServiceProxyOptions",
        Subresource::Proxy => "NodeProxyOptions",
        _ => kind.kind,
    }
}

/// The verbs of a subresource, if the kind has it.
pub(super) fn verbs(kind: &Kind, subresource: &Subresource) -> Option<&'static [Verb]> {
    if subresource.is_none() {
        return Some(of_objects(kind));
    }
    subresources(kind)
        .find(|(known, _)| *known == subresource)
        .map(|(_, verbs)| verbs)
}

/// Whether requests for the subresource are forwarded to a pod or kubelet.
pub(super) fn is_forwarded(kind: &Kind, subresource: &Subresource) -> bool {
    subresource.is_long_running() && verbs(kind, subresource).is_some()
}
