//! The infrastructure writes that policies have denied recently, for `svcnet status`. Nodes and controllers
//! retry them, and no user sees the responses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use svcnet_sync::Mutex;

use super::configuration::Resource;
use crate::object::Subresource;
use crate::registry::WriteRequest;

/// Twice the longest interval at which a refused write is retried. A later success does not clear a denial,
/// because the policy may admit some changes of an object and deny others.
const RETENTION: Duration = Duration::from_secs(120);
/// Maximum denials that are kept for one policy.
const PER_POLICY_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum PolicyKind {
    #[serde(rename = "MutatingAdmissionPolicy")]
    Mutating,
    #[serde(rename = "ValidatingAdmissionPolicy")]
    Validating,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Denial {
    kind: PolicyKind,
    policy: String,
    /// With its subresource, as in `nodes/status`.
    resource: String,
    /// As `namespace/name` if the object has a namespace.
    name: String,
    /// The error that the writer got.
    message: String,
}

#[derive(Debug, Default)]
pub(super) struct Denials(Mutex<ByPolicy>);

type ByPolicy = BTreeMap<(PolicyKind, String), Vec<Entry>>;

#[derive(Debug)]
struct Entry {
    denial: Denial,
    last_attempt: Instant,
}

impl Denial {
    pub(super) fn new(kind: PolicyKind, policy: &str, write: &WriteRequest, message: &str) -> Self {
        let resource = match &write.subresource {
            Subresource::None => write.kind.plural.to_string(),
            subresource => format!("{}/{subresource}", write.kind.plural),
        };
        let name = match write.namespace.as_str() {
            "" => write.name.clone(),
            namespace => format!("{namespace}/{}", write.name),
        };

        Self {
            kind,
            policy: policy.to_string(),
            resource,
            name,
            message: message.to_string(),
        }
    }

    /// The resource of the policy.
    pub(crate) fn policy_resource(&self) -> &'static str {
        match self.kind {
            PolicyKind::Mutating => Resource::MutatingPolicies.plural(),
            PolicyKind::Validating => Resource::ValidatingPolicies.plural(),
        }
    }
}

impl Denials {
    pub(super) fn record(&self, denial: Denial, now: Instant) {
        let mut all = self.0.lock();
        let recent = all.entry((denial.kind, denial.policy.clone())).or_default();
        recent.retain(|entry| entry.denial.resource != denial.resource || entry.denial.name != denial.name);
        if recent.len() == PER_POLICY_MAX {
            recent.remove(0);
        }

        recent.push(Entry {
            denial,
            last_attempt: now,
        });
    }

    /// The denials of each policy, oldest first.
    pub(super) fn list(&self, now: Instant) -> Vec<Denial> {
        self.0
            .lock()
            .values()
            .flatten()
            .filter(|entry| now.saturating_duration_since(entry.last_attempt) < RETENTION)
            .map(|entry| entry.denial.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::by_resource;

    use super::*;
    use crate::object::Verb;

    fn denial(policy: &str, node: &str) -> Denial {
        let nodes = by_resource("", "v1", "nodes").unwrap();
        Denial::new(
            PolicyKind::Validating,
            policy,
            &WriteRequest::internal(Verb::Patch, nodes, "", node),
            "no",
        )
    }

    #[test]
    fn a_denial_expires_unless_it_is_repeated() {
        let denials = Denials::default();
        let start = Instant::now();
        denials.record(denial("a", "n1"), start);
        denials.record(denial("a", "n2"), start);
        denials.record(denial("a", "n1"), start + RETENTION / 2);

        assert_eq!(denials.list(start + RETENTION / 2).len(), 2);
        assert_eq!(denials.list(start + RETENTION), [denial("a", "n1")]);
    }

    #[test]
    fn many_denials_of_one_policy_displace_only_its_own() {
        let denials = Denials::default();
        let now = Instant::now();
        denials.record(denial("a", "n1"), now);
        for number in 0..2 * PER_POLICY_MAX {
            denials.record(denial("b", &format!("n{number}")), now);
        }

        let listed = denials.list(now);
        assert_eq!(listed.len(), 1 + PER_POLICY_MAX);
        assert_eq!(listed[0], denial("a", "n1"));
    }
}
