//! Problems of an Ingress, for Events, `svcnet ingress report` and `svcnet why`.

use std::fmt;

use svcnet_model::types::ObjectKey;

use crate::nginx::annotations::Finding;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// The annotation is refused.
    Annotation(Finding),
    /// An older Ingress has the same host, path and path type.
    Taken {
        host: String,
        path: String,
        by: ObjectKey,
    },
    /// The path is a regular expression that is not supported.
    Path { path: String, reason: String },
    /// The alias is the host of a rule, or an alias of another host.
    AliasTaken(String),
    /// A canary without an Ingress of the same namespace, host, path and path type.
    NoMainIngress { host: String, path: String },
    /// TLS connections are terminated despite `ssl-passthrough`.
    NoPassthrough { host: String, reason: String },
    /// The default certificate is used.
    Certificate { secret: String, reason: String },
    /// The paths are closed, because a Secret with the certificates that protect them is invalid.
    ClosingSecret { secret: String, reason: String },
    /// The paths are closed, because a ConfigMap cannot be used.
    ConfigMap { config_map: ObjectKey, reason: String },
    /// The paths are closed, because the Secret with the passwords cannot be used.
    Passwords { secret: String, reason: &'static str },
}

impl Problem {
    /// `reason` of the Event.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Annotation(_) => "AnnotationRefused",
            Self::Taken { .. } | Self::AliasTaken(_) => "HostTaken",
            Self::Path { .. } => "PathRefused",
            Self::NoMainIngress { .. } => "CanaryUnused",
            Self::NoPassthrough { .. } => "NoPassthrough",
            Self::Certificate { .. } => "CertificateUnusable",
            Self::Passwords { .. } => "AuthenticationUnusable",
            Self::ClosingSecret { .. } => "CertificateUnusable",
            Self::ConfigMap { .. } => "HeadersUnusable",
        }
    }
}

/// Formats a host and path as `w.test/path`, or `*/path` for an empty host.
pub(crate) fn format_rule(host: &str, path: &str) -> String {
    format!("{}{path}", if host.is_empty() { "*" } else { host })
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Annotation(finding) => finding.fmt(f),
            Self::Taken { host, path, by } => {
                write!(
                    f,
                    "{} is served by the older Ingress {by}",
                    format_rule(host, path)
                )
            }
            Self::Path { path, reason } => write!(f, "{path} is not served: {reason}"),
            Self::AliasTaken(alias) => write!(
                f,
                "server-alias {alias} is not served: another rule already uses this host"
            ),
            Self::NoMainIngress { host, path } => {
                let rule = format_rule(host, path);
                write!(
                    f,
                    "this canary receives no requests: no other Ingress in its namespace serves {rule}"
                )
            }
            Self::NoPassthrough { host, reason } => {
                write!(f, "TLS connections to {host} are not passed through: {reason}")
            }
            Self::Certificate { secret, reason } => {
                write!(f, "the default certificate is used: Secret {secret}: {reason}")
            }
            Self::ClosingSecret { secret, reason } => {
                write!(f, "the paths return 503: Secret {secret}: {reason}")
            }
            Self::ConfigMap { config_map, reason } => {
                write!(f, "the paths return 503: ConfigMap {config_map}: {reason}")
            }
            Self::Passwords { secret, reason } => {
                write!(f, "the paths return 503: Secret {secret}: {reason}")
            }
        }
    }
}
