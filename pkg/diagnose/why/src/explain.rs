//! The explanation of a connection: its steps and its outcome, as text and as JSON.

use std::fmt;
use std::net::SocketAddr;

use serde::ser::{SerializeStruct, Serializer};
use serde::{Deserialize, Serialize};
use svcnet_text::terminal::printable;

pub use crate::compat::explain::*;
use crate::reason::Reason;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StepKind {
    Source,
    /// Name resolution, and the DNS response.
    Name,
    /// The address and port of the Service.
    Frontend,
    /// Traffic policies and NetworkPolicies.
    Policy,
    Endpoint,
    /// Whether the kernel has the frontend.
    Kernel,
    /// The endpoint that session affinity binds the client to.
    Affinity,
    /// The path to an endpoint: route, link, neighbour.
    Route,
    /// The client address that the endpoint sees.
    Seen,
    Now,
    /// A real connection.
    Probe,
}

impl StepKind {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Name => "name",
            Self::Frontend => "frontend",
            Self::Policy => "policy",
            Self::Endpoint => "endpoint",
            Self::Kernel => "kernel",
            Self::Affinity => "affinity",
            Self::Route => "route",
            Self::Seen => "seen",
            Self::Now => "now",
            Self::Probe => "probe",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mark {
    Ok,
    No,
    /// The step could not be checked.
    Unseen,
}

impl Mark {
    pub(crate) const fn sign(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::No => "NO",
            Self::Unseen => "--",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    pub step: StepKind,
    pub mark: Mark,
    pub text: String,
}

impl Step {
    pub fn ok(step: StepKind, text: impl Into<String>) -> Self {
        Self {
            step,
            mark: Mark::Ok,
            text: text.into(),
        }
    }

    pub fn no(step: StepKind, reason: &Reason) -> Self {
        Self {
            step,
            mark: Mark::No,
            text: reason.to_string(),
        }
    }

    pub fn not_tried(why: &str) -> Self {
        Self::unseen(StepKind::Probe, format!("skipped: {why}"))
    }

    pub fn unseen(step: StepKind, why: impl Into<String>) -> Self {
        Self {
            step,
            mark: Mark::Unseen,
            text: why.into(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    pub at: SocketAddr,
    /// `namespace/name` of the pod, if it is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.pod {
            // The namespace is the same as that of the Service.
            Some(pod) => write!(f, "{}", pod.rsplit('/').next().unwrap_or(pod))?,
            None => self.at.fmt(f)?,
        }
        if let Some(node) = &self.node {
            write!(f, " on {node}")?;
        }
        Ok(())
    }
}

/// An endpoint that does not receive the connections sent to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokenEndpoint {
    pub endpoint: Endpoint,
    pub reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The connection reaches one of these endpoints. Connections to the broken ones fail.
    Reaches {
        endpoints: Vec<Endpoint>,
        broken: Vec<BrokenEndpoint>,
        /// The client's open connections that go elsewhere.
        stale: Vec<Reason>,
    },
    /// The connection goes to something other than the cluster's Services and pods.
    Leads(String),
    NotReached(Reason),
}

impl Outcome {
    /// Whether all connections arrive.
    pub fn is_healthy(&self) -> bool {
        match self {
            Self::Reaches { broken, stale, .. } => broken.is_empty() && stale.is_empty(),
            Self::Leads(_) => true,
            Self::NotReached(_) => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub from: String,
    pub to: String,
    pub steps: Vec<Step>,
    pub outcome: Outcome,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "from  {}\nto    {}\n", self.from, self.to)?;
        for step in &self.steps {
            writeln!(
                f,
                "  {}  {:8}  {}",
                step.mark.sign(),
                step.step.word(),
                printable(&step.text)
            )?;
        }

        writeln!(f)?;
        write_outcome(f, &self.outcome)
    }
}

pub(crate) fn write_outcome(f: &mut fmt::Formatter<'_>, outcome: &Outcome) -> fmt::Result {
    match outcome {
        Outcome::Reaches {
            endpoints,
            broken,
            stale,
        } => {
            write_reached(f, endpoints, broken)?;
            for reason in stale {
                writeln!(f, "but {}", printable(&reason.to_string()))?;
                write_hint(f, reason)?;
            }
            Ok(())
        }
        Outcome::Leads(to) => writeln!(f, "routes to {to}"),
        Outcome::NotReached(reason) => {
            writeln!(f, "not reached: {}", printable(&reason.to_string()))?;
            write_hint(f, reason)
        }
    }
}

fn write_reached(
    f: &mut fmt::Formatter<'_>,
    endpoints: &[Endpoint],
    broken: &[BrokenEndpoint],
) -> fmt::Result {
    /// The maximum number of endpoints to list individually.
    const LISTED_MAX: usize = 4;

    let total = endpoints.len() + broken.len();
    let named: Vec<String> = endpoints
        .iter()
        .take(LISTED_MAX)
        .map(ToString::to_string)
        .collect();

    f.write_str("reaches ")?;
    f.write_str(&named.join(" or "))?;
    if endpoints.len() > LISTED_MAX {
        write!(f, " or {} others", endpoints.len() - LISTED_MAX)?;
    }
    if total > 1 {
        write!(f, " (one of {total})")?;
    }

    writeln!(f)?;
    for BrokenEndpoint { endpoint, reason } in broken {
        writeln!(f, "but not {endpoint}: {reason}")?;
        write_hint(f, reason)?;
    }
    Ok(())
}

pub(crate) fn write_hint(f: &mut fmt::Formatter<'_>, reason: &Reason) -> fmt::Result {
    match &reason.hint {
        Some(hint) => writeln!(f, "hint: {hint}"),
        None => Ok(()),
    }
}

/// A reason with its texts, for JSON.
#[derive(Serialize)]
pub(crate) struct ReasonJson<'a> {
    reason: &'a Reason,
    text: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<&'a str>,
}

impl<'a> ReasonJson<'a> {
    pub(crate) fn of(reason: &'a Reason) -> Self {
        Self {
            reason,
            text: &reason.text,
            hint: reason.hint.as_deref(),
        }
    }
}

impl Serialize for Explanation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct BrokenJson<'a> {
            endpoint: &'a Endpoint,
            #[serde(flatten)]
            reason: ReasonJson<'a>,
        }

        let mut out = serializer.serialize_struct("Explanation", 10)?;
        out.serialize_field("from", &self.from)?;
        out.serialize_field("to", &self.to)?;
        out.serialize_field("reached", &self.outcome.is_healthy())?;
        out.serialize_field("steps", &self.steps)?;

        match &self.outcome {
            Outcome::Reaches {
                endpoints,
                broken,
                stale,
            } => {
                out.serialize_field("endpoints", endpoints)?;

                let broken: Vec<BrokenJson<'_>> = broken
                    .iter()
                    .map(|BrokenEndpoint { endpoint, reason }| BrokenJson {
                        endpoint,
                        reason: ReasonJson::of(reason),
                    })
                    .collect();
                out.serialize_field("broken", &broken)?;

                if !stale.is_empty() {
                    let stale: Vec<ReasonJson<'_>> = stale.iter().map(ReasonJson::of).collect();
                    out.serialize_field("staleConnections", &stale)?;
                }
            }
            Outcome::Leads(to) => out.serialize_field("leadsTo", to)?,
            Outcome::NotReached(reason) => {
                out.serialize_field("reason", reason)?;
                out.serialize_field("text", &reason.to_string())?;

                if let Some(hint) = &reason.hint {
                    out.serialize_field("hint", hint)?;
                }
            }
        }

        out.end()
    }
}
