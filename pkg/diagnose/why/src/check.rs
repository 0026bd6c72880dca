//! One step of a connection, with its result and the evidence for it.

use serde::Serialize;
use serde::ser::{SerializeStruct as _, Serializer};

use crate::explain::{Mark, Step, StepKind};
use crate::reason::Reason;

/// The stage of a connection that a step checks. It is finer than [`StepKind`]: each kind of step has its own
/// stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    Source,
    Name,
    Frontend,
    /// The node that announces a LoadBalancer address.
    Announce,
    /// Traffic policies, the scheduler and source ranges.
    Balance,
    Endpoint,
    /// NetworkPolicies.
    Policy,
    Kernel,
    Affinity,
    Route,
    /// The path of the client's first packet.
    Request,
    /// The return path.
    Reply,
    Seen,
    Now,
    /// The agents' own probes of the pod network.
    Pings,
    /// How the ingress routes an HTTP request.
    Ingress,
    /// The path from the ingress to a backend.
    Backend,
    /// The return path from a backend to the ingress.
    Response,
    /// The ingress's recent responses.
    Traffic,
    Probe,
}

impl Stage {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Announce => "announce",
            Self::Balance => "balance",
            Self::Request => "request",
            Self::Reply => "reply",
            Self::Pings => "pings",
            Self::Ingress => "ingress",
            Self::Backend => "backend",
            Self::Response => "response",
            Self::Traffic => "traffic",
            other => other.kind().word(),
        }
    }

    /// The coarser value of the JSON field `step`.
    pub const fn kind(self) -> StepKind {
        match self {
            Self::Source => StepKind::Source,
            Self::Name => StepKind::Name,
            Self::Frontend | Self::Announce | Self::Ingress => StepKind::Frontend,
            Self::Balance | Self::Policy => StepKind::Policy,
            Self::Endpoint => StepKind::Endpoint,
            Self::Kernel => StepKind::Kernel,
            Self::Affinity => StepKind::Affinity,
            Self::Route | Self::Request | Self::Reply | Self::Backend | Self::Response => StepKind::Route,
            Self::Seen => StepKind::Seen,
            Self::Now | Self::Traffic => StepKind::Now,
            Self::Pings | Self::Probe => StepKind::Probe,
        }
    }

    const fn of(kind: StepKind) -> Self {
        match kind {
            StepKind::Source => Self::Source,
            StepKind::Name => Self::Name,
            StepKind::Frontend => Self::Frontend,
            StepKind::Policy => Self::Policy,
            StepKind::Endpoint => Self::Endpoint,
            StepKind::Kernel => Self::Kernel,
            StepKind::Affinity => Self::Affinity,
            StepKind::Route => Self::Route,
            StepKind::Seen => Self::Seen,
            StepKind::Now => Self::Now,
            StepKind::Probe => Self::Probe,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Evidence {
    /// Read from the kernel, the pod or the role that handles the step.
    Observed,
    /// Derived from the API's objects, or from a stated assumption.
    Inferred,
    Unchecked,
}

impl Evidence {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Observed => "observed",
            Self::Inferred => "inferred",
            Self::Unchecked => "unchecked",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Check {
    pub stage: Stage,
    pub mark: Mark,
    pub evidence: Evidence,
    pub text: String,
    /// Why an unchecked step could not be checked.
    pub doubt: Option<Reason>,
    /// Why a failed step fails.
    pub(crate) fault: Option<FaultKey>,
}

/// Identifies the reason for a failed step, whose text and hint may be extended later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FaultKey {
    pub(crate) kind: &'static str,
    is_suspected: bool,
}

impl FaultKey {
    pub(crate) fn of(reason: &Reason) -> Self {
        Self {
            kind: reason.kind,
            is_suspected: reason.is_suspected(),
        }
    }
}

impl Check {
    pub(crate) fn ok(stage: Stage, text: impl Into<String>) -> Self {
        Self {
            stage,
            mark: Mark::Ok,
            evidence: Evidence::Observed,
            text: text.into(),
            doubt: None,
            fault: None,
        }
    }

    pub(crate) fn failed(stage: Stage, reason: &Reason) -> Self {
        let check = Self {
            mark: Mark::No,
            fault: Some(FaultKey::of(reason)),
            ..Self::ok(stage, reason.to_string())
        };
        check.inferred_if(reason.is_suspected())
    }

    pub(crate) fn unchecked(stage: Stage, reason: Reason) -> Self {
        Self {
            stage,
            mark: Mark::Unseen,
            evidence: Evidence::Unchecked,
            text: reason.to_string(),
            doubt: Some(reason),
            fault: None,
        }
    }

    pub(crate) fn not_checked(stage: Stage, why: impl Into<String>) -> Self {
        Self::unchecked(stage, Reason::not_checked(why))
    }

    pub(crate) fn probe_skipped(why: &str) -> Self {
        Self::not_checked(Stage::Probe, format!("skipped: {why}"))
    }

    pub(crate) fn inferred(self) -> Self {
        self.inferred_if(true)
    }

    pub(crate) fn inferred_if(mut self, is_inferred: bool) -> Self {
        if is_inferred {
            self.evidence = Evidence::Inferred;
        }
        self
    }

    /// Converts a step of a [`crate::Trace`], which is inferred from the API.
    pub(crate) fn of(step: Step) -> Self {
        Self {
            mark: step.mark,
            ..Self::ok(Stage::of(step.step), step.text).inferred()
        }
    }

    pub(crate) fn step(&self) -> Step {
        Step {
            step: self.stage.kind(),
            mark: self.mark,
            text: self.text.clone(),
        }
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("Check", 5)?;
        out.serialize_field("name", self.stage.name())?;
        out.serialize_field("step", &self.stage.kind())?;
        out.serialize_field("mark", &self.mark)?;
        out.serialize_field("evidence", &self.evidence)?;
        out.serialize_field("text", &self.text)?;
        out.end()
    }
}
