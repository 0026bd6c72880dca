//! Conditions and their reasons, as the Gateway API defines them.

use std::fmt;

use serde_json::{Value, json};
use svcnet_model::read::gateway::Conditions;
use svcnet_text::terminal::printable;

use super::limits::{self, CONDITIONS_MAX, MESSAGE_CHARS_MAX};
use crate::gateway::attach::{Rejection, Unaccepted, Unresolved};
use crate::gateway::desired::Unusable;
use crate::gateway::tls_policies::PolicyError;
use crate::view::gateway::Object;

/// Conditions that are removed when they no longer hold.
const TEMPORARY: [&str; 2] = ["PartiallyInvalid", "InsecureFrontendValidationMode"];

/// A condition without its transition time.
pub(super) struct Condition {
    type_: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    /// Creates a true condition from `Ok` and a false one from `Err`. Both carry the reason.
    pub(super) fn new(
        type_: &'static str,
        reason: Result<&'static str, &'static str>,
        message: impl fmt::Display,
    ) -> Self {
        let message = message.to_string();
        Self {
            type_,
            is_true: reason.is_ok(),
            reason: reason.unwrap_or_else(|reason| reason),
            message: printable(&message).chars().take(MESSAGE_CHARS_MAX).collect(),
        }
    }
}

/// Merges these conditions with those of other controllers in `old`. The transition time changes only with
/// the status. If the list is full, no further conditions are added.
pub(super) fn conditions<T>(
    object: &Object<T>,
    old: Conditions<'_>,
    desired: &[Condition],
    now: &str,
) -> Vec<Value> {
    let mut all: Vec<Value> = old
        .iter()
        .filter(|condition| {
            let type_ = condition.type_();
            !TEMPORARY.contains(&type_) && desired.iter().all(|other| other.type_ != type_)
        })
        .map(|condition| condition.json().clone())
        .collect();

    let room = CONDITIONS_MAX.saturating_sub(all.len());
    let mut desired: Vec<&Condition> = desired.iter().collect();
    limits::truncate(&mut desired, room, |condition| {
        old.iter().any(|previous| previous.type_() == condition.type_)
    });

    for condition in desired {
        let status = if condition.is_true { "True" } else { "False" };
        let previous = old.iter().find(|previous| {
            previous.type_() == condition.type_ && previous.status() == Some(condition.is_true)
        });
        all.push(json!({
            "type": condition.type_,
            "status": status,
            "reason": condition.reason,
            "message": condition.message,
            "observedGeneration": object.generation,
            "lastTransitionTime": previous.map_or(now, |previous| previous.last_transition_time()),
        }));
    }

    all
}

impl Unaccepted {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::UnsupportedProtocol => "UnsupportedProtocol",
            Self::PortUnavailable => "PortUnavailable",
            Self::HostnameConflict => "HostnameConflict",
            Self::ProtocolConflict => "ProtocolConflict",
            Self::NoValidAuthority => "NoValidCACertificate",
            Self::Gateway(_) => "Invalid",
        }
    }
}

impl Unresolved {
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::InvalidRouteKinds => "InvalidRouteKinds",
            Self::InvalidCertificateRef(_) => "InvalidCertificateRef",
            Self::RefNotPermitted(_) | Self::AuthorityNotPermitted(_) => "RefNotPermitted",
            Self::InvalidAuthorityKind(_) => "InvalidCACertificateKind",
            Self::InvalidAuthority(_) => "InvalidCACertificateRef",
            Self::InvalidClientCertificate(_) => "InvalidClientCertificateRef",
        }
    }
}

impl PolicyError {
    /// The `Accepted` and `ResolvedRefs` conditions of a policy with this error.
    pub(super) fn conditions(&self) -> [Condition; 2] {
        let (accepted, resolved) = match self {
            Self::Unsupported(_) => ("Invalid", Ok("ResolvedRefs")),
            Self::InvalidKind(_) => ("NoValidCACertificate", Err("InvalidKind")),
            Self::InvalidAuthority(_) => ("NoValidCACertificate", Err("InvalidCACertificateRef")),
            Self::Conflicted(_) => ("Conflicted", Ok("ResolvedRefs")),
        };

        [
            Condition::new("Accepted", Err(accepted), self),
            Condition::new("ResolvedRefs", resolved, self),
        ]
    }
}

impl Rejection {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::NoMatchingParent => "NoMatchingParent",
            Self::NotAllowedByListeners => "NotAllowedByListeners",
            Self::NoMatchingListenerHostname => "NoMatchingListenerHostname",
        }
    }
}

impl Unusable {
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::InvalidKind(_) | Self::ExternalName(_) => "InvalidKind",
            Self::RefNotPermitted { .. } => "RefNotPermitted",
            Self::BackendNotFound(_) => "BackendNotFound",
        }
    }
}
