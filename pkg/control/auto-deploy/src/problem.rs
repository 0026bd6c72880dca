//! The problems of a manifest file, and their messages in `svcnet status`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use http::StatusCode;
use svcnet_runtime::feature::{self, ProblemId};
use tokio::time::Instant;

use crate::cluster::Error;
use crate::contents::Obstacle;
use crate::manifest::{ObjectRef, Truncation};

/// Limits the size of the node's report: a rejected object can have hundreds of errors.
const CAUSE_CHARS_MAX: usize = 600;
/// How long transient failures are not reported. It covers the reboot of a server and the next retry.
const TRANSIENT_GRACE: Duration = Duration::from_secs(120);
const RETRIED: &str = "svcnet keeps retrying";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    Unreadable(String),
    Invalid(String),
    /// The file's record cannot be read or written.
    RecordUnavailable(Error),
    NotApplied {
        document: String,
        object: ObjectRef,
        error: Error,
    },
    NotDeleted(ObjectRef, Error),
    Kept(ObjectRef, Obstacle),
    DeletionsSuspended(Truncation, usize),
    /// A removed object may now be in this other file, which is unusable.
    MayHaveMoved(ObjectRef, String),
    /// The other server, or `None` if no server has the applied version.
    SupersededBy(Option<String>),
    /// A warning of the API server about a document.
    Warning(String),
    Duplicate(ObjectRef, String),
}

impl Problem {
    /// Whether the problem can go away without a change of the file.
    pub(crate) fn is_retried(&self) -> bool {
        !matches!(
            self,
            Self::Invalid(_) | Self::DeletionsSuspended(..) | Self::Warning(_) | Self::Duplicate(..)
        )
    }

    fn is_transient(&self) -> bool {
        match self {
            Self::RecordUnavailable(Error::Transport(_)) => true,
            Self::NotApplied { error, .. } | Self::NotDeleted(_, error) => {
                matches!(error, Error::Transport(_))
            }
            Self::RecordUnavailable(Error::Status { code, .. }) => matches!(
                *code,
                StatusCode::CONFLICT | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
            ),
            _ => false,
        }
    }

    pub(crate) fn report(&self, node: &str, folder: &Path, file: &str) -> feature::Problem {
        let id = match self {
            Self::DeletionsSuspended(..)
            | Self::Kept(..)
            | Self::MayHaveMoved(..)
            | Self::SupersededBy(_)
            | Self::Warning(_)
            | Self::Duplicate(..) => ProblemId::ManifestWarning,
            _ => ProblemId::ManifestFailed,
        };
        let cause = self.cause();
        let cause = format!(
            "{node}: {}: {cause:.CAUSE_CHARS_MAX$}",
            folder.join(file).display()
        );
        feature::Problem::new(id, ("Manifest", file), cause, self.remedy())
    }

    fn cause(&self) -> String {
        match self {
            Self::Unreadable(reason) => format!("cannot be read: {reason}"),
            Self::Invalid(reason) | Self::Warning(reason) => reason.clone(),
            Self::RecordUnavailable(error) => format!("cannot record its objects: {error}"),
            // The server's message may quote a value.
            Self::NotApplied {
                document,
                object,
                error: Error::Status { code, .. },
            } if object.group().is_empty() && object.kind == "Secret" => format!(
                "{document}: {code}. The message may quote the Secret; to see it, pass the file to \
                 `kubectl apply --server-side --dry-run=server -f`"
            ),
            Self::NotApplied { document, error, .. } => format!("{document}: {error}"),
            Self::NotDeleted(object, error) => format!("cannot delete {object}: {error}"),
            Self::Kept(object, obstacle) => format!("{object} is kept, because {obstacle}"),
            Self::DeletionsSuspended(truncation, count) => {
                let sign = match truncation {
                    Truncation::NoObjects => "has no objects",
                    Truncation::NoFinalNewline => "does not end with a newline",
                };
                format!("the file {sign} and may be incomplete, so its former objects ({count}) are kept")
            }
            Self::MayHaveMoved(object, other) => {
                format!("{object} is kept, because it may have moved to {other}, which is unusable")
            }
            Self::SupersededBy(None) => {
                "not applied, because the cluster has another version or none, and this one may be older, \
                 as after a restore"
                    .to_string()
            }
            Self::SupersededBy(Some(server)) => {
                format!("not applied, because the server {server} has applied another version")
            }
            Self::Duplicate(object, other) => format!("{object} is also in {other}"),
        }
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::RecordUnavailable(Error::InvalidRecord(_)) => "delete that ConfigMap",
            Self::RecordUnavailable(_) | Self::NotDeleted(..) => RETRIED,
            Self::NotApplied { object, error, .. } => remedy_for(object, error),
            Self::Unreadable(_) | Self::Invalid(_) => {
                "correct or remove the file; its objects stay as they are"
            }
            Self::Warning(_) => "correct the file",
            Self::DeletionsSuspended(Truncation::NoFinalNewline, _) => "if it is complete, add the newline",
            Self::DeletionsSuspended(Truncation::NoObjects, _) => {
                "restore its content, or remove the file and delete the objects with kubectl"
            }
            Self::MayHaveMoved(..) => "correct or remove that file",
            Self::Kept(..) => {
                "to keep it, add it to a file, or run `kubectl annotate KIND NAME svcnet.io/manifest-`; to \
                 delete it with its contents, run `kubectl delete KIND NAME`"
            }
            Self::SupersededBy(None) => {
                "replace or remove the file if it is outdated; otherwise an edit applies this version"
            }
            Self::SupersededBy(Some(_)) => {
                "give all servers the same file, or keep it on one; an edit applies this version"
            }
            Self::Duplicate(..) => "remove it from one of the files",
        }
    }
}

/// Hides failures that a file has not caused, unless they persist. Servers that get the same edit race for
/// its record, and an outage of the API has findings of its own, which end before the next retry.
#[derive(Debug, Default)]
pub(crate) struct TransientFilter {
    failing_since: BTreeMap<String, Instant>,
}

impl TransientFilter {
    /// `problems` are those of one pass, by file.
    pub(crate) fn apply(&mut self, problems: &mut BTreeMap<&str, Vec<Problem>>, now: Instant) {
        let earlier = std::mem::take(&mut self.failing_since);
        for (&file, of_file) in problems {
            if !of_file.iter().any(Problem::is_transient) {
                continue;
            }

            let since = earlier.get(file).copied().unwrap_or(now);
            self.failing_since.insert(file.to_string(), since);
            if now - since < TRANSIENT_GRACE {
                of_file.retain(|problem| !problem.is_transient());
            }
        }
    }
}

fn remedy_for(object: &ObjectRef, error: &Error) -> &'static str {
    match error {
        Error::NoSuchKind(_) if object.group() == "helm.cattle.io" => {
            "svcnet has no Helm controller: use `helm install`, or save the output of `helm template` here"
        }
        Error::NoSuchKind(_) => "install its CustomResourceDefinition, or correct apiVersion and kind",
        // The status code does not show whose fault it is: an unknown field and a failed webhook both give
        // 500.
        Error::Status { .. } => "correct the file or the cause; svcnet keeps retrying",
        _ => RETRIED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(kind: &str) -> String {
        let problem = Problem::NotApplied {
            document: "document 1".to_string(),
            object: ObjectRef {
                api_version: "v1".to_string(),
                kind: kind.to_string(),
                namespace: None,
                name: "a".to_string(),
            },
            error: Error::Status {
                code: http::StatusCode::BAD_REQUEST,
                message: "expected a string, got 123456".to_string(),
            },
        };
        problem.cause()
    }

    #[test]
    fn a_transient_failure_of_a_file_is_reported_only_if_it_persists() {
        let status = |code: u16| Error::Status {
            code: code.try_into().unwrap(),
            message: String::new(),
        };
        let start = Instant::now();

        for transient in [status(409), status(503), Error::Transport("refused".into())] {
            let mut filter = TransientFilter::default();
            let mut reported = |seconds: u64, errors: &[(&'static str, &Error)]| {
                let mut problems: BTreeMap<_, _> = errors
                    .iter()
                    .map(|&(file, error)| (file, vec![Problem::RecordUnavailable(error.clone())]))
                    .collect();
                filter.apply(&mut problems, start + Duration::from_secs(seconds));
                problems.retain(|_, of_file| !of_file.is_empty());
                problems.into_keys().collect::<String>()
            };

            assert_eq!(reported(0, &[("a", &transient)]), "");
            assert_eq!(reported(119, &[("a", &transient)]), "");
            assert_eq!(reported(120, &[("a", &transient), ("b", &transient)]), "a");
            assert_eq!(reported(121, &[("a", &status(500))]), "a");
            assert_eq!(reported(300, &[("a", &transient), ("b", &transient)]), "");
        }
    }

    #[test]
    fn the_message_about_a_secret_is_withheld() {
        assert!(cause("ConfigMap").contains("123456"));
        assert!(!cause("Secret").contains("123456"));
        assert!(cause("Secret").contains("400"));
    }
}
