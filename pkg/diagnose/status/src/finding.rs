//! One result of the diagnosis, as every output shows it.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use svcnet_model::types::ObjectKey;
use svcnet_why::findings::Diagnosis;

use crate::catalogue::{FindingId, Severity};
use crate::host_health::{DiskUse, Failure};

/// The object that a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[non_exhaustive]
pub struct ObjectRef {
    /// A kind of the API, or `Cluster`.
    pub kind: String,
    /// `namespace/name` for namespaced kinds; empty for `Cluster`.
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Finding {
    pub id: FindingId,
    pub severity: Severity,
    /// A short title, which is the same for all findings with this identifier.
    pub title: &'static str,
    pub object: ObjectRef,
    pub cause: String,
    /// The complete remedy, including `command`.
    pub remedy: String,
    /// The shell command of the remedy. Commands other than `kubectl` and `svcnet` are run on `node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The node where the cause is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The affected Service, as `namespace/name`. It may not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The URL of the affected route, as a target for `svcnet why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Cause and remedy in one line, as `svcnet status` prints it.
    pub text: String,
    /// The length of the Service's name and the space after it, if `text` starts with them.
    #[serde(skip)]
    pub(crate) subject_len: usize,
    /// The root cause, if this finding is a consequence. In a list, consequences directly follow their cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<CauseRef>,
    #[serde(skip)]
    pub(crate) detail: Detail,
}

/// Refers to another finding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CauseRef {
    pub id: FindingId,
    pub object: ObjectRef,
}

/// What decides whether a finding explains another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Detail {
    None,
    Service(Failure),
    Settings {
        file: String,
        has_fallback: bool,
    },
    Disk(BTreeSet<DiskUse>),
    /// The resolvers that image pulls use.
    HostResolvers,
    /// Why these pods get no image.
    Pulls(PullFault, BTreeSet<ObjectKey>),
    /// The pods that do not start.
    Pods(BTreeSet<ObjectKey>),
    /// Nothing is known of the node's host, which may be off.
    SilentHost,
    /// A member of etcd accepts connections from its own host, but does not respond.
    HungMember,
    /// A member of etcd whose server has reported that it crashes at every start.
    CrashingMember,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PullFault {
    Disk,
    Runtime,
    Lookup,
    Proxy,
    UnknownHost,
    CertificateDate,
    Certificate,
    RateLimit,
    Access,
    UnknownImage,
    Connection,
    Other,
}

/// A remedy that is specific to one finding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Remedy {
    /// The complete remedy, including `command`.
    pub(crate) text: String,
    pub(crate) command: Option<String>,
}

impl Remedy {
    /// A remedy of the form `advice: command`.
    pub(crate) fn with_command(advice: &str, command: impl Into<String>) -> Self {
        let command = command.into();
        Self {
            text: format!("{advice}: {command}"),
            command: Some(command),
        }
    }

    pub(crate) fn of(diagnosis: &Diagnosis) -> Option<Self> {
        Some(Self {
            text: diagnosis.reason.hint.clone()?,
            command: diagnosis.command.clone(),
        })
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self { text, command: None }
    }
}

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        text.to_string().into()
    }
}

impl ObjectRef {
    pub(crate) fn new(kind: &str, name: impl ToString) -> Self {
        Self {
            kind: kind.to_string(),
            name: name.to_string(),
        }
    }

    pub(crate) fn cluster() -> Self {
        Self::new("Cluster", "")
    }

    fn name_if_kind(&self, kind: &str) -> Option<String> {
        if self.kind == kind {
            Some(self.name.clone())
        } else {
            None
        }
    }
}

/// `Service/default/web`, or `Cluster`.
impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => f.write_str(&self.kind),
            name => write!(f, "{}/{name}", self.kind),
        }
    }
}

impl Finding {
    /// A finding with the catalogue's general remedy, which the one-line text omits.
    pub(crate) fn new(id: FindingId, object: ObjectRef, cause: impl Into<String>) -> Self {
        let cause = cause.into();
        Self {
            id,
            severity: id.severity(),
            title: id.title(),
            remedy: id.remedy().to_string(),
            command: None,
            node: object.name_if_kind("Node"),
            service: object.name_if_kind("Service"),
            target: None,
            text: cause.clone(),
            subject_len: 0,
            caused_by: None,
            detail: Detail::None,
            cause,
            object,
        }
    }

    /// A finding whose text starts with the node's name.
    pub(crate) fn of_node(id: FindingId, node: &str, cause: impl Into<String>) -> Self {
        let mut finding = Self::new(id, ObjectRef::new("Node", node), cause);
        finding.text = format!("{node}: {}", finding.cause);
        finding
    }

    /// `predicate` continues a sentence whose subject is the Service.
    pub(crate) fn of_service(id: FindingId, service: impl fmt::Display, predicate: &str) -> Self {
        let service = service.to_string();
        let cause = format!("{service} {predicate}");
        Self {
            subject_len: service.len() + 1,
            ..Self::new(id, ObjectRef::new("Service", service), cause)
        }
    }

    /// The text without the Service that it starts with.
    pub(crate) fn predicate(&self) -> &str {
        &self.text[self.subject_len..]
    }

    pub(crate) fn text_without_remedy(&self) -> &str {
        let rest = self.text.strip_suffix(&self.remedy);
        rest.and_then(|rest| rest.strip_suffix("; "))
            .unwrap_or(&self.text)
    }

    pub(crate) fn detail(self, detail: Detail) -> Self {
        Self { detail, ..self }
    }

    /// Whether it is about a server that refuses to start until it rejoins etcd or is reset.
    pub(crate) fn prevents_server_start(&self) -> bool {
        matches!(
            self.id,
            FindingId::EtcdServerExcluded | FindingId::EtcdServerRestored
        )
    }

    pub(crate) fn is_disk_of(&self, use_: DiskUse) -> bool {
        matches!(&self.detail, Detail::Disk(uses) if uses.contains(&use_))
    }

    /// Replaces the catalogue's general remedy.
    pub(crate) fn remedy(mut self, remedy: impl Into<Remedy>) -> Self {
        let Remedy { text, command } = remedy.into();
        self.text = format!("{}; {text}", self.text);
        self.remedy = text;
        self.command = command;
        self
    }

    pub(crate) fn maybe_remedy(self, remedy: Option<impl Into<Remedy>>) -> Self {
        match remedy {
            Some(remedy) => self.remedy(remedy),
            None => self,
        }
    }

    /// Sets a remedy that is a command. `persist_hint` says how to make its effect permanent.
    pub(crate) fn command(mut self, command: &str, persist_hint: Option<&str>) -> Self {
        self.remedy = match persist_hint {
            Some(hint) => format!("{command} (to keep it: {hint})"),
            None => command.to_string(),
        };
        self.text = format!("{}; remedy: {}", self.text, self.remedy);
        self.command = Some(command.to_string());
        self
    }

    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

pub(crate) fn write_line(
    f: &mut fmt::Formatter<'_>,
    indent: &str,
    finding: &Finding,
    text: &str,
) -> fmt::Result {
    let prefix = match finding.severity {
        Severity::Error => "",
        Severity::Warning => "Warning: ",
        Severity::Note => "Note: ",
    };
    // Messages of conditions and backends must not control the terminal.
    let text = text.replace(char::is_control, " ");
    writeln!(f, "{indent}[{}] {prefix}{text}", finding.id)
}

/// Errors first, and causes before their effects.
pub(crate) fn sort(findings: &mut Vec<Finding>) {
    findings.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    findings.dedup();
}

fn sort_key(finding: &Finding) -> (Severity, u16, FindingId, &ObjectRef, &str) {
    let Finding {
        severity,
        id,
        object,
        text,
        ..
    } = finding;
    (*severity, id.rank(), *id, object, text)
}
