//! A write of one object, and its result.

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::{Kind, Operation, Request};

use super::AdmissionRecorder;
use crate::auth::{Attributes, User};
use crate::object::{Subresource, Verb};

/// Owner of the fields that the server itself writes.
const MANAGER: &str = "svcnet";

/// A write of one object, without its content.
#[derive(Debug, Clone)]
pub(crate) struct WriteRequest {
    pub(crate) user: User,
    pub(crate) verb: Verb,
    pub(crate) kind: &'static Kind,
    /// The kind that the client requested, which may be a view of the stored one.
    pub(crate) served: &'static Kind,
    pub(crate) namespace: String,
    /// Empty until a new object has its name.
    pub(crate) name: String,
    pub(crate) subresource: Subresource,
    pub(crate) dry_run: bool,
    /// Owner of the written fields.
    pub(crate) manager: String,
    /// Whether the object comes from a server-side apply, which has set its managed fields.
    pub(crate) applies: bool,
    /// `CreateOptions`, `UpdateOptions` or `DeleteOptions`, for admission. Null for the defaults.
    pub(crate) options: Value,
    /// Whether webhooks and policies are skipped: they have seen the request that causes the write, or it is
    /// [housekeeping](Self::housekeeping).
    pub(crate) is_admitted: bool,
    pub(crate) recorder: AdmissionRecorder,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WriteResult {
    pub(crate) outcome: Outcome,
    /// The object as stored, or as it was when it was deleted.
    pub(crate) object: Bytes,
    /// The object before an update.
    pub(crate) before: Option<Bytes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Created,
    Updated,
    Unchanged,
    Deleted,
    /// Marked for deletion, but held by a finalizer or its grace period.
    Terminating,
}

impl WriteRequest {
    /// A write by the server itself.
    pub(crate) fn internal(verb: Verb, kind: &'static Kind, namespace: &str, name: &str) -> Self {
        Self {
            user: User::apiserver(),
            verb,
            kind,
            served: kind,
            namespace: namespace.to_string(),
            name: name.to_string(),
            subresource: Subresource::None,
            dry_run: false,
            manager: MANAGER.to_string(),
            applies: false,
            options: Value::Null,
            is_admitted: false,
            recorder: AdmissionRecorder::default(),
        }
    }

    /// A write of an object that the server maintains for itself. Unlike the server's deletions on behalf of
    /// users, it depends on no webhook or policy.
    pub(crate) fn housekeeping(verb: Verb, kind: &'static Kind, namespace: &str, name: &str) -> Self {
        Self {
            is_admitted: true,
            ..Self::internal(verb, kind, namespace, name)
        }
    }

    pub(crate) fn attributes(&self) -> Attributes<'_> {
        Attributes::of(self.verb.as_str(), self.kind, &self.namespace, &self.name)
            .with_subresource(self.subresource.as_str())
    }

    /// The request as admission hooks see it.
    pub(super) fn admission<'a>(&'a self, operation: Operation, old: Option<&'a Value>) -> Request<'a> {
        Request {
            operation,
            kind: self.kind,
            namespace: &self.namespace,
            name: &self.name,
            old,
            dry_run: self.dry_run,
        }
    }
}

impl WriteResult {
    pub(super) fn new(outcome: Outcome, object: Bytes) -> Self {
        Self {
            outcome,
            object,
            before: None,
        }
    }
}
