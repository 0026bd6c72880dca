//! The order of groups and versions in discovery. Clients resolve an ambiguous resource name to the first
//! group that has it, and prefer a group's first version.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use svcnet_api::{Kind, registry};

/// The group version of `kubectl top`.
pub(crate) const METRICS_GROUP: &str = "metrics.k8s.io";
pub(crate) const METRICS_VERSION: &str = "v1beta1";

/// The group versions that have only reviews, which are not in the table of kinds.
const REVIEWS: [(&str, &str); 3] = [
    ("authentication.k8s.io", "v1"),
    ("authentication.k8s.io", "v1beta1"),
    ("authorization.k8s.io", "v1"),
];

/// kube-apiserver's priorities. Other local groups have those of custom resources.
const GROUPS: [(&str, i64); 19] = [
    ("", 18_000),
    ("apiregistration.k8s.io", 18_000),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("admissionregistration.k8s.io", 16_700),
    ("apiextensions.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
];

/// A group version, with the priorities of its APIService.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Api {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(super) group_priority: i64,
    pub(super) version_priority: i64,
}

impl Api {
    /// The group versions of the built-in kinds, of reviews, and of these custom kinds.
    pub(super) fn local(custom: &[&Kind]) -> Vec<Self> {
        let mut all: Vec<(&str, &str)> = built_in().collect();
        all.extend(custom.iter().map(|kind| (kind.group, kind.version)));
        all.sort();
        all.dedup();

        all.into_iter()
            .map(|(group, version)| Self::with_local_priorities(group, version))
            .collect()
    }

    fn with_local_priorities(group: &str, version: &str) -> Self {
        let Some(&(_, group_priority)) = GROUPS.iter().find(|(name, _)| *name == group) else {
            return Self::new(group, version, 1000, 100);
        };

        let version_priority = match version {
            _ if group.is_empty() => 1,
            "v1" => 15,
            "v2" => 30,
            _ => 9,
        };
        Self::new(group, version, group_priority, version_priority)
    }

    /// The priorities are those of metrics-server.
    pub(super) fn metrics() -> Self {
        Self::new(METRICS_GROUP, METRICS_VERSION, 100, 100)
    }

    pub(super) fn new(group: &str, version: &str, group_priority: i64, version_priority: i64) -> Self {
        Self {
            group: group.to_string(),
            version: version.to_string(),
            group_priority,
            version_priority,
        }
    }

    pub(crate) fn is(&self, group: &str, version: &str) -> bool {
        self.group == group && self.version == version
    }

    /// The name of its APIService.
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.version, self.group)
    }

    /// `api/v1` or `apis/apps/v1`.
    pub(crate) fn path(&self) -> String {
        match self.group.as_str() {
            "" => format!("api/{}", self.version),
            group => format!("apis/{group}/{}", self.version),
        }
    }

    pub(super) fn is_built_in(&self) -> bool {
        built_in().any(|(group, version)| self.is(group, version))
    }

    /// Sorts the preferred version of a group first.
    fn version_rank(&self) -> impl Ord {
        Reverse((self.version_priority, parse_version(&self.version)))
    }
}

fn built_in() -> impl Iterator<Item = (&'static str, &'static str)> {
    registry::kinds()
        .iter()
        .map(|kind| (kind.group, kind.version))
        .chain(REVIEWS)
}

pub(super) fn is_built_in_group(group: &str) -> bool {
    built_in().any(|(own, _)| own == group)
}

/// Sorts groups by their highest priority, and the versions of each group by theirs.
pub(super) fn sort(apis: &mut [Api]) {
    let mut groups: BTreeMap<String, i64> = BTreeMap::new();
    for api in apis.iter() {
        let highest = groups.entry(api.group.clone()).or_default();
        *highest = api.group_priority.max(*highest);
    }

    apis.sort_by(|a, b| {
        let by_group = groups.get(&b.group).cmp(&groups.get(&a.group));
        by_group
            .then_with(|| a.group.cmp(&b.group))
            .then_with(|| a.version_rank().cmp(&b.version_rank()))
            .then_with(|| a.version.cmp(&b.version))
    });
}

/// A parsed version like `v2beta1`. The order of the fields is their precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KubeVersion {
    stability: Stability,
    major: u64,
    minor: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stability {
    Alpha,
    Beta,
    Stable,
}

/// Returns `None` for a version that does not follow Kubernetes' naming convention.
fn parse_version(version: &str) -> Option<KubeVersion> {
    let numbers = version.strip_prefix('v')?;
    for (stability, word) in [(Stability::Alpha, "alpha"), (Stability::Beta, "beta")] {
        if let Some((major, minor)) = numbers.split_once(word) {
            return Some(KubeVersion {
                stability,
                major: major.parse().ok()?,
                minor: minor.parse().ok()?,
            });
        }
    }

    Some(KubeVersion {
        stability: Stability::Stable,
        major: numbers.parse().ok()?,
        minor: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_as_in_kubernetes() {
        let expected = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
        ];
        let mut apis = expected.map(|version| Api::new("a", version, 1, 1));
        apis.reverse();

        sort(&mut apis);

        assert_eq!(apis.map(|api| api.version), expected);
    }

    #[test]
    fn a_group_has_the_highest_priority_of_its_versions() {
        let mut apis = [
            Api::new("a", "v1", 5, 1),
            Api::new("b", "v1", 9, 1),
            Api::new("b", "v1alpha1", 1, 2),
        ];

        sort(&mut apis);

        assert_eq!(apis.map(|api| api.name()), ["v1alpha1.b", "v1.b", "v1.a"]);
    }
}
