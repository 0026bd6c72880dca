//! Identifies the svcnet binary that a node runs, as a part of the node's report.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;
use svcnet_runtime::{ComponentStatus, Status, reported};

/// The key of the build among the roles of a report.
const COMPONENT: &str = "build";

/// Identifies a binary, apart from its architecture and from whether it is the core build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Build {
    version: String,
    /// The Git commit, which debug builds lack.
    commit: Option<String>,
    /// The date of the commit, in RFC 3339 format and UTC.
    commit_date: Option<String>,
    /// The version of its API server, as `MAJOR.MINOR`.
    pub(crate) kubernetes: String,
}

impl Build {
    /// Describes this program.
    pub fn new(version: &str, commit: Option<&str>, commit_date: Option<&str>) -> Self {
        Self {
            version: version.to_string(),
            commit: commit.map(str::to_string),
            commit_date: commit_date.map(str::to_string),
            kubernetes: svcnet_model::kubernetes_version!().to_string(),
        }
    }

    /// Adds this build to the roles of a node's report.
    pub fn add_to(&self, roles: &mut Status) {
        let status = ComponentStatus {
            ready: true,
            reason: None,
            facts: json!(self),
        };
        roles.insert(COMPONENT.to_string(), status);
    }

    /// Reads the build from a report. Returns `None` for older releases, which also lack `svcnet upgrade`.
    pub(crate) fn reported(roles: &Status) -> Option<Self> {
        reported(roles, COMPONENT)
    }

    /// Orders builds from older to newer.
    pub(crate) fn version_key(&self) -> (Vec<u64>, Option<&str>) {
        let numbers = self
            .version
            .split(['.', '-', '+'])
            .map_while(|part| part.parse().ok())
            .collect();
        (numbers, self.commit_date.as_deref())
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "svcnet {:.40}", self.version)?;

        let Some(commit) = &self.commit else {
            return Ok(());
        };
        let modified = if commit.ends_with("-modified") {
            ", modified"
        } else {
            ""
        };
        write!(f, " (commit {commit:.8}{modified})")
    }
}
