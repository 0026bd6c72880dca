//! The kubelet's eviction thresholds.
//!
//! Kubernetes' defaults evict all pods from a host with one disk when that is 85 % full, which is also where
//! image collection only begins. svcnet evicts at 95 %, as k3s does. Unlike k3s, it keeps the thresholds for
//! memory and inodes, and sets no minimum reclaim, which a disk with other data may never reach.

use std::collections::BTreeMap;

use serde_json::Value;
use svcnet_model::types::nano_quantity;

/// How long a node stays tainted after the pressure has ended. Kubernetes' default is 5 minutes.
pub(crate) const TRANSITION_PERIOD: &str = "30s";
pub(crate) const DEFAULTS: [(&str, &str); 5] = [
    ("imagefs.available", "5%"),
    ("imagefs.inodesFree", "5%"),
    ("memory.available", "100Mi"),
    ("nodefs.available", "5%"),
    ("nodefs.inodesFree", "5%"),
];
/// These apply to a configuration that an earlier release has written.
pub(crate) const KUBERNETES_DEFAULTS: [(&str, &str); 5] = [
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
    ("memory.available", "100Mi"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
];

/// The value of a threshold.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Limit {
    Disabled,
    Percent(f64),
    Absolute(u64),
}

impl Limit {
    /// Returns `None` for a value that the kubelet rejects.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if matches!(text, "0%" | "100%") {
            return Some(Self::Disabled);
        }
        if text.ends_with('%') {
            let percent = text.trim_end_matches('%').parse().ok()?;
            return (0.0..=100.0).contains(&percent).then_some(Self::Percent(percent));
        }

        quantity(text)
            .filter(|amount| *amount > 0.0)
            .map(|amount| Self::Absolute(amount as u64))
    }

    pub(crate) fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Disabled => 0,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
            Self::Absolute(amount) => amount,
        }
    }
}

pub(crate) fn quantity(text: &str) -> Option<f64> {
    Some(nano_quantity(text).ok()? as f64 / 1e9)
}

/// The hard thresholds of a configuration. As in Kubernetes, its own replace all defaults unless it merges
/// them.
pub(crate) fn hard<'a>(
    configuration: &'a Value,
    defaults: &[(&'a str, &'a str)],
) -> BTreeMap<&'a str, &'a str> {
    let own = &configuration["evictionHard"];
    let mut thresholds = BTreeMap::new();
    if own.is_null() || configuration["mergeDefaultEvictionSettings"] == true {
        thresholds.extend(defaults.iter().copied());
    }
    thresholds.extend(entries(own));
    thresholds
}

/// The entries of a mapping of strings, without those that are `null`.
pub(crate) fn entries(mapping: &Value) -> impl Iterator<Item = (&str, &str)> {
    let entries = mapping.as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_users_thresholds_replace_the_defaults_unless_they_are_merged() {
        assert_eq!(hard(&json!({"evictionHard": null}), &DEFAULTS), DEFAULTS.into());
        assert_eq!(hard(&json!({"evictionHard": {}}), &DEFAULTS), BTreeMap::new());

        let mut own = json!({"evictionHard": {"memory.available": "1Gi"}});
        assert_eq!(hard(&own, &DEFAULTS), [("memory.available", "1Gi")].into());

        own["mergeDefaultEvictionSettings"] = true.into();
        assert_eq!(hard(&own, &DEFAULTS)["memory.available"], "1Gi");
        assert_eq!(hard(&own, &DEFAULTS)["imagefs.available"], "5%");
    }
}
