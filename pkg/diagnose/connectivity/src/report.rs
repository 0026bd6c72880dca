//! The results, as tables or as JSON.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;
use svcnet_text::table;

use crate::checks::CheckKind;

/// The maximum number of failures of each kind in the text output.
const LISTED_FAILURES_MAX: usize = 6;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Whether the test passed. This determines the exit status.
    pub passed: bool,
    pub(crate) nodes: Vec<String>,
    /// Nodes that could not take part, and why. They count as a failure.
    pub(crate) untested_nodes: BTreeMap<String, String>,
    pub(crate) checks: Vec<KindResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) throughput: Vec<Throughput>,
    /// Why the test namespace could not be deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cleanup_error: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct KindResult {
    pub(crate) kind: CheckKind,
    pub(crate) passed: usize,
    pub(crate) failures: Vec<Failure>,
    /// Why the kind was skipped, or another remark.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) note: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Failure {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) error: String,
    /// The cause according to `svcnet why`. Only the first failures have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cause: Option<String>,
}

/// The throughput of one TCP connection between the pods of two nodes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Throughput {
    pub(crate) from: String,
    pub(crate) to: String,
    /// `None` if the connection failed.
    pub(crate) bits_per_second: Option<f64>,
}

impl KindResult {
    pub(crate) fn skipped(kind: CheckKind, reason: &str) -> Self {
        Self {
            kind,
            passed: 0,
            failures: Vec::new(),
            note: Some(reason.to_string()),
        }
    }

    pub(crate) fn verdict(&self) -> &'static str {
        match (self.passed, self.failures.len()) {
            (0, 0) => "skipped",
            (_, 0) => "ok",
            _ => "FAILED",
        }
    }
}

impl Report {
    pub(crate) fn compute_verdict(&mut self) {
        self.passed = self.untested_nodes.is_empty()
            && self.cleanup_error.is_none()
            && self.checks.iter().all(|result| result.failures.is_empty())
            && self.throughput.iter().all(|pair| pair.bits_per_second.is_some());
    }

    fn write_throughput(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self
            .nodes
            .iter()
            .map(String::len)
            .max()
            .unwrap_or(0)
            .max("FAILED".len());

        write!(
            f,
            "\nThroughput of one TCP connection in Gbit/s (rows: source, columns: destination):\n{:width$}",
            ""
        )?;
        for node in &self.nodes {
            write!(f, "   {node:>width$}")?;
        }

        for row in self.throughput.chunk_by(|a, b| a.from == b.from) {
            write!(f, "\n{:width$}", row[0].from)?;
            for pair in row {
                match pair.bits_per_second {
                    Some(rate) => write!(f, "   {:>width$.3}", rate / 1e9)?,
                    None => write!(f, "   {:>width$}", "FAILED")?,
                }
            }
        }

        writeln!(f)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = vec![["CHECK", "RESULT", "PASSED", "NOTE"].map(str::to_string)];
        for result in &self.checks {
            let passed = match result.passed + result.failures.len() {
                0 => "-".to_string(),
                total => format!("{}/{total}", result.passed),
            };
            let note = result.note.clone().unwrap_or_default();
            rows.push([result.kind.name().into(), result.verdict().into(), passed, note]);
        }
        f.write_str(&table(&rows))?;

        if !self.throughput.is_empty() {
            self.write_throughput(f)?;
        }

        for result in self.checks.iter().filter(|result| !result.failures.is_empty()) {
            writeln!(f, "\n{}:", result.kind.name())?;
            for failure in result.failures.iter().take(LISTED_FAILURES_MAX) {
                writeln!(f, "  from {} to {}: {}", failure.from, failure.to, failure.error)?;
                if let Some(cause) = &failure.cause {
                    writeln!(f, "    why: {cause}")?;
                }
            }
            let omitted = result.failures.len().saturating_sub(LISTED_FAILURES_MAX);
            if omitted > 0 {
                writeln!(f, "  and {omitted} more; -o json lists all")?;
            }
        }

        if !self.untested_nodes.is_empty() {
            writeln!(f, "\nNOT TESTED (use --nodes to exclude nodes):")?;
        }
        for (node, reason) in &self.untested_nodes {
            writeln!(f, "  {node}: {reason}")?;
        }

        if let Some(error) = &self.cleanup_error {
            writeln!(f, "\nNOT CLEANED UP: {error}")?;
        }

        let passed: usize = self.checks.iter().map(|result| result.passed).sum();
        let failed: usize = self.checks.iter().map(|result| result.failures.len()).sum();
        let plural = if self.nodes.len() == 1 { "" } else { "s" };
        writeln!(
            f,
            "\n{passed} connections as expected, {failed} not, on {} node{plural}",
            self.nodes.len()
        )
    }
}
