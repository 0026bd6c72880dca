//! The state of an optional feature, such as BGP or mDNS, for `svcnet status` and `svcnet check`.
//!
//! A feature is a component of [`Health`] only while it is in use, and never affects readiness: a router or a
//! CA that is down must not take the node out of service.

use serde::{Deserialize, Serialize};

use crate::ops::health::{Health, Status};

/// The key in the component's facts that marks it as a feature.
const KEY: &str = "feature";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Feature {
    /// Descriptions of what works, as complete sentences that include the node's name where it matters.
    pub states: Vec<String>,
    pub problems: Vec<Problem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Problem {
    pub id: ProblemId,
    /// The kind of the affected object.
    pub kind: String,
    /// The name of the affected object, as `namespace/name` if it has a namespace.
    pub name: String,
    pub cause: String,
    pub remedy: String,
    /// The host names that the problem affects, for `svcnet why`. Each may be a wildcard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
}

/// Identifies a problem. Each variant corresponds to the finding of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProblemId {
    DnsEntriesInvalid,
    DnsEntryIgnored,
    LanNameConflict,
    LanNamesUnavailable,
    BgpSessionDown,
    BgpMisconfigured,
    ApiAddressUnavailable,
    AcmeOrderFailed,
    AcmeSkipped,
    FastPathUnavailable,
    // `Unknown` must be the last variant, and keeps its released discriminant.
    NodeUpdateDenied = 11,
    ImageImportFailed = 12,
    ManifestFailed = 20,
    ManifestWarning = 21,
    SnapshotFailed = 22,
    CacheUnavailable = 23,
    ClusterPolicyInvalid = 30,
    DnsResolverFailed = 40,
    BgpAsnReserved = 41,
    AcmeDnsMisconfigured = 50,
    AcmeRecordNotRemoved = 51,
    /// A problem that a later release reports.
    #[serde(other)]
    Unknown = 10,
}

impl Problem {
    pub fn new(id: ProblemId, (kind, name): (&str, &str), cause: String, remedy: &str) -> Self {
        Self {
            id,
            kind: kind.to_string(),
            name: name.to_string(),
            cause,
            remedy: remedy.to_string(),
            hosts: Vec::new(),
        }
    }
}

impl Feature {
    pub fn new(states: Vec<String>, problems: Vec<Problem>) -> Self {
        Self { states, problems }
    }

    /// The features in use, by component name.
    pub fn all(status: &Status) -> impl Iterator<Item = (&str, Self)> {
        status.iter().filter_map(|(name, component)| {
            let feature = Self::deserialize(component.facts.get(KEY)?).ok()?;
            Some((name.as_str(), feature))
        })
    }

    /// Replaces the feature's state. An empty one removes its component.
    pub fn report(&self, health: &Health, name: &'static str) {
        let facts = if *self == Self::default() {
            None
        } else {
            Some(serde_json::json!({ KEY: self }))
        };
        health.set_optional(name, facts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_listed_while_it_is_in_use_and_is_always_ready() {
        let health = Health::default();
        let problem = Problem::new(
            ProblemId::BgpSessionDown,
            ("BGPPeer", "a/b"),
            "refused".into(),
            "start it",
        );
        let feature = Feature::new(Vec::new(), vec![problem]);

        feature.report(&health, "bgp");
        let (is_ready, _) = health.report();
        assert!(is_ready);
        assert_eq!(
            Vec::from_iter(Feature::all(&health.components())),
            [("bgp", feature)]
        );

        Feature::default().report(&health, "bgp");
        assert!(health.components().is_empty());
        assert_eq!(
            serde_json::from_str::<ProblemId>("\"New\"").unwrap(),
            ProblemId::Unknown
        );
    }
}
