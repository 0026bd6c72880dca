//! One result of the diagnosis, as every output shows it.

use std::fmt;

use serde::Serialize;
use svcnet_sort::CompactSort as _;

use crate::catalogue::{FindingId, Severity};

/// Programs whose invocation at the end of a remedy is offered for copying.
const PROGRAMS: [&str; 4] = ["kubectl ", "svcnet ", "ip ", "sysctl "];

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

    /// The object that a message starts with, as in `Ingress default/shop: …`.
    pub(crate) fn leading(message: &str) -> Self {
        let subject = message.split_once(": ").map_or("", |(subject, _)| subject);
        match subject.split(' ').collect::<Vec<_>>()[..] {
            [kind, name] if kind.starts_with(char::is_uppercase) => Self::new(kind, name.trim_matches('"')),
            _ => Self::cluster(),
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
        let cause = format!("{service} {predicate}");
        Self::new(id, ObjectRef::new("Service", service), cause)
    }

    /// Sets a specific remedy. A command that ends it, alone or after a colon, becomes [`Self::command`].
    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self.text = format!("{}; {}", self.text, self.remedy);
        self.command = trailing_command(&self.remedy).map(str::to_string);
        self
    }

    pub(crate) fn maybe_remedy(self, remedy: Option<impl Into<String>>) -> Self {
        match remedy {
            Some(remedy) => self.remedy(remedy),
            None => self,
        }
    }

    /// Sets a remedy that is a command. `keep` says how to make its effect permanent.
    pub(crate) fn command(mut self, command: &str, keep: Option<&str>) -> Self {
        self.remedy = match keep {
            Some(how) => format!("{command} (to keep it: {how})"),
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

/// Errors first, and causes before their effects.
pub(crate) fn sort(findings: &mut Vec<Finding>) {
    findings.compact_sort_by(|a, b| {
        (a.severity, a.id, &a.object, &a.text).cmp(&(b.severity, b.id, &b.object, &b.text))
    });
    findings.dedup();
}

fn trailing_command(remedy: &str) -> Option<&str> {
    let after_colons = remedy.match_indices(": ").map(|(at, _)| &remedy[at + 2..]);
    std::iter::once(remedy)
        .chain(after_colons)
        .find(|rest| is_command(rest))
}

fn is_command(text: &str) -> bool {
    let has_prose = [", or ", ", and ", "; ", ". ", " shows ", " says "]
        .iter()
        .any(|word| text.contains(word));
    PROGRAMS.iter().any(|program| text.starts_with(program)) && !has_prose
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_command_is_offered_for_copying() {
        let scale = "kubectl -n default scale deployment/web --replicas=1";
        assert_eq!(trailing_command(scale), Some(scale));
        assert_eq!(trailing_command(&format!("start it: {scale}")), Some(scale));
        assert_eq!(trailing_command("kubectl logs web shows why"), None);
        assert_eq!(trailing_command("run a pod, or correct spec.selector"), None);
    }
}
