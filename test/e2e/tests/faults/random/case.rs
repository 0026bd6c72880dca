//! Runs one case, and compares `svcnet why` and `svcnet status` with real connections.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use serde::Deserialize;
use serde_json::Value;
use svcnet_api::Fields as _;

use super::Random;
use super::catalog::random_faults;
use super::connection::{Connection, Source};
use super::fault::{Class, Fault, Impact, perform};
use super::world::{Fixture, JsonOutput};

/// A connection without a response within this time has probably failed.
const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
/// Timeout for rechecking a wrong verdict, since the machine may be slow.
const LONG_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for the agents to apply a change of the API, or to repair a link.
const PROPAGATION_DELAY: Duration = Duration::from_millis(400);
/// Generous: the probes of the nodes take several rounds to change their result.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
const COMPARISONS_MAX: usize = 10;

/// The result of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grade {
    WorksConfirmed,
    WorksUnverified,
    FailsWithTrueCause,
    /// The verdict is "unverified", and names the true cause as a suspicion.
    FailsWithTrueSuspicion,
    FailsWithOtherCause,
    FailsUnverified,
    WrongVerdict,
}

impl Grade {
    pub(super) fn has_true_cause(self) -> bool {
        matches!(self, Self::FailsWithTrueCause | Self::FailsWithTrueSuspicion)
    }
}

pub(super) struct Outcome {
    pub(super) grade: Grade,
    /// Whether a verdict was wrong at first, and right when the comparison was repeated.
    pub(super) was_repeated: bool,
    /// `None` if the faults allow either exit status.
    pub(super) is_status_correct: Option<bool>,
    pub(super) report: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Works,
    Fails,
    Unverified,
}

/// A verdict, and the result of the connections before and after it.
struct Comparison {
    connection: anyhow::Result<()>,
    verdict: Verdict,
    why: Value,
}

struct Case<'a> {
    fixture: &'a Fixture,
    connection: Connection,
    /// The active faults.
    faults: Vec<Fault>,
    report: String,
}

pub(super) fn run(fixture: &Fixture, seed: u64) -> Outcome {
    let mut random = Random::seed_from_u64(seed);
    let connection = Connection::random(&mut random);
    let faults = random_faults(&mut random, fixture, &connection);
    let mut report = format!("case {seed}: {connection}\n");
    for fault in &faults {
        _ = writeln!(report, "  {fault}");
    }

    let mut case = Case {
        fixture,
        connection,
        faults,
        report,
    };

    case.await_health(false);
    for fault in &case.faults {
        perform(fixture, &fault.inject);
    }
    std::thread::sleep(PROPAGATION_DELAY);

    let mut comparison = case.compare(SHORT_TIMEOUT);
    let was_wrong_at_first = comparison.is_wrong();
    if was_wrong_at_first {
        case.record(&comparison);
        comparison = case.compare(LONG_TIMEOUT);
    }
    case.record(&comparison);
    let grade = case.grade(&comparison);
    let is_status_correct = case.check_status(grade);

    case.revert_all_faults();
    case.await_health(true);
    Outcome {
        grade,
        was_repeated: was_wrong_at_first && grade != Grade::WrongVerdict,
        is_status_correct,
        report: case.report,
    }
}

impl Comparison {
    fn is_wrong(&self) -> bool {
        match self.verdict {
            Verdict::Works => self.connection.is_err(),
            Verdict::Fails => self.connection.is_ok(),
            Verdict::Unverified => false,
        }
    }

    /// The cause that the verdict gives, without the steps that lead to it.
    fn cause(&self) -> String {
        let mut cause = self.why.clone();
        for key in ["from", "to", "steps", "checks", "endpoints"] {
            cause.as_object_mut().unwrap().remove(key);
        }
        cause.to_string()
    }
}

impl Case<'_> {
    /// Repeats until the connection has the same result before and after the query: a fault may take
    /// effect late.
    fn compare(&self, timeout: Duration) -> Comparison {
        let source = self.connection.member();
        let target = self.connection.why_target(self.fixture);
        let mut arguments = vec!["why", &source, &target];
        // Pods connect to the address of the ingress without resolving the host.
        let via = format!("--via={}", self.connection.address(self.fixture).ip());
        if self.connection.is_through_ingress() && matches!(self.connection.source, Source::Pod(_)) {
            arguments.push(&via);
        }

        let mut before = self.connection.attempt(self.fixture, timeout);
        for _ in 0..COMPARISONS_MAX {
            let JsonOutput { ran, json: why } = self.fixture.svcnet(&arguments);
            let verdict = Verdict::deserialize(&why["verdict"]).unwrap_or_else(|_| panic!("{ran:?}"));
            if verdict != Verdict::Unverified {
                assert_eq!(ran.ok, verdict == Verdict::Works, "{ran:?}");
            }

            let after = self.connection.attempt(self.fixture, timeout);
            if after.is_ok() == before.is_ok() {
                return Comparison {
                    connection: after,
                    verdict,
                    why,
                };
            }
            before = after;
        }
        panic!("the connection keeps changing\n{}", self.report)
    }

    fn record(&mut self, comparison: &Comparison) {
        match &comparison.connection {
            Ok(()) => _ = writeln!(self.report, "  connection: works"),
            Err(error) => _ = writeln!(self.report, "  connection: {error:#}"),
        }
        for step in comparison.why.list("checks") {
            let mark = step.text("mark");
            let kind = step.text("name");
            let text = step.text("text");
            _ = writeln!(self.report, "    {mark:6} {kind:9} {text}");
        }
        _ = writeln!(self.report, "  why: {}", comparison.cause());
    }

    fn grade(&mut self, comparison: &Comparison) -> Grade {
        let is_unverified = comparison.verdict == Verdict::Unverified;
        match comparison.connection {
            _ if comparison.is_wrong() => Grade::WrongVerdict,
            Ok(()) if is_unverified => Grade::WorksUnverified,
            Ok(()) => Grade::WorksConfirmed,
            Err(_) if self.is_true_cause(&comparison.cause()) => {
                if is_unverified {
                    Grade::FailsWithTrueSuspicion
                } else {
                    Grade::FailsWithTrueCause
                }
            }
            Err(_) if is_unverified => Grade::FailsUnverified,
            Err(_) => Grade::FailsWithOtherCause,
        }
    }

    /// A cause is true if the connection still fails without the faults that it does not name.
    fn is_true_cause(&mut self, cause: &str) -> bool {
        let named = self
            .faults
            .iter()
            .filter(|fault| fault.is_named_in(cause))
            .count();
        if named == 0 {
            return false;
        }
        if named == self.faults.len() {
            return true;
        }

        // A link stays down only while its agent is stopped.
        let needs_agent = self
            .faults
            .iter()
            .any(|fault| fault.class == Class::Link && fault.is_named_in(cause));
        self.retain_faults(|fault| fault.is_named_in(cause) || (needs_agent && fault.stops_agent()));
        std::thread::sleep(PROPAGATION_DELAY * 2);
        self.connection.attempt(self.fixture, SHORT_TIMEOUT).is_err()
    }

    fn revert_all_faults(&mut self) {
        let faults = std::mem::take(&mut self.faults);
        self.revert(&faults);
    }

    /// Reverts the faults that are not kept.
    fn retain_faults(&mut self, is_kept: impl Fn(&Fault) -> bool) {
        let reverted: Vec<Fault> = self.faults.extract_if(.., |fault| !is_kept(fault)).collect();
        self.revert(&reverted);
    }

    fn revert(&self, faults: &[Fault]) {
        // In reverse order: a later fault may refuse the writes of an earlier one.
        for fault in faults.iter().rev() {
            perform(self.fixture, &fault.revert);
        }
    }

    fn check_status(&mut self, grade: Grade) -> Option<bool> {
        let impacts: Vec<Impact> = self.faults.iter().map(|fault| fault.impact).collect();
        if impacts.iter().all(|impact| *impact == Impact::Harmless) {
            let status = self.fixture.svcnet(&["status"]);
            _ = writeln!(self.report, "  status: {}", status.json["findings"]);
            return Some(status.ran.ok);
        }
        if !grade.has_true_cause()
            || impacts.contains(&Impact::Harmless)
            || impacts.contains(&Impact::Partial)
        {
            return None;
        }

        let is_reported = |status: JsonOutput| {
            impacts.iter().all(|impact| match impact {
                Impact::Reported(text) => status.json.list("findings").iter().any(|finding| {
                    finding.text("severity") == "warning" && finding.text("text").contains(text)
                }),
                _ => !status.ran.ok,
            })
        };
        let deadline = Instant::now() + STATUS_TIMEOUT;
        while !is_reported(self.fixture.svcnet(&["status"])) {
            // The agent has repaired it.
            if self.connection.attempt(self.fixture, SHORT_TIMEOUT).is_ok() {
                return None;
            }
            if Instant::now() > deadline {
                _ = writeln!(self.report, "  status does not report it");
                return Some(false);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        Some(true)
    }

    /// Without faults the connection works, and `status` succeeds.
    fn await_health(&self, with_status: bool) {
        let deadline = Instant::now() + STATUS_TIMEOUT * 2;
        loop {
            let problem = match self.connection.attempt(self.fixture, LONG_TIMEOUT) {
                Err(error) => format!("{error:#}"),
                Ok(()) if with_status => {
                    let status = self.fixture.svcnet(&["status"]);
                    if status.ran.ok {
                        return;
                    }
                    status.json["findings"].to_string()
                }
                Ok(()) => return,
            };

            assert!(
                Instant::now() < deadline,
                "without faults: {problem}\n{}",
                self.report
            );
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}
