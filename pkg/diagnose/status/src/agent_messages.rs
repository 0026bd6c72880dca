//! Parses the parts of an agent's report that are plain text. The agent may be of an older release, so their
//! format cannot change.

use crate::finding::ObjectRef;
use crate::missing_resources::DISK_PREFIX;

/// A line of `NodeReport::missing_resources`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingResource {
    Disk,
    PodNetwork,
}

/// An entry of the ingress's `certificateProblems`, from `status/certificate_status.rs` in `svcnet-ingress`.
pub(crate) struct CertificateProblem<'a> {
    pub(crate) object: ObjectRef,
    pub(crate) cause: &'a str,
    pub(crate) remedy: Option<String>,
}

impl MissingResource {
    pub(crate) fn parse(line: &str) -> Self {
        if line.starts_with(DISK_PREFIX) {
            Self::Disk
        } else {
            Self::PodNetwork
        }
    }
}

impl<'a> CertificateProblem<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        let (cause, remedy) = match text.split_once(". To create") {
            Some((cause, rest)) => (cause, Some(format!("to create{rest}"))),
            None => (text, None),
        };

        Self {
            object: ObjectRef::leading(text),
            cause,
            remedy,
        }
    }
}

/// Why a WireGuard peer is unreachable, from `wireguard/report.rs` in `svcnet-overlay`, without its reference to
/// another node's status.
pub(crate) fn wireguard_cause(text: &str) -> &str {
    text.split_once(": see svcnet status")
        .map_or(text, |(cause, _)| cause)
}
