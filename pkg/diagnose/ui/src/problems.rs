//! The findings of `svcnet status` as rows of the view model.

use std::collections::BTreeMap;

use serde::Serialize;
use svcnet_status::{Finding, Problem, ProblemKind};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ProblemRow {
    #[serde(flatten)]
    pub(crate) finding: Finding,
    /// False for a warning or a note.
    pub(crate) fault: bool,
    kind: ProblemKind,
}

/// Converts the findings to rows. The keys sort as the findings do: errors first, and causes before their
/// effects.
pub(crate) fn problems(findings: &[Finding]) -> BTreeMap<String, ProblemRow> {
    let mut rows = BTreeMap::new();
    let mut cause_key = String::new();
    for finding in findings {
        let mut key = format!(
            "{}{:03}{:03} {}",
            finding.severity as u8,
            finding.id.rank(),
            finding.id as u16,
            finding.text
        );
        match finding.caused_by {
            // A tab sorts before any further character of another cause's text.
            Some(_) => key = format!("{cause_key}\t{key}"),
            None => cause_key.clone_from(&key),
        }

        let Problem { kind, fault, .. } = Problem::of(finding);
        let finding = finding.clone();
        rows.insert(key, ProblemRow { finding, fault, kind });
    }
    rows
}
