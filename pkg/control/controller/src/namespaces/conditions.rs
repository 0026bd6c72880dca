//! The conditions of a namespace that is being deleted (pkg/controller/namespace/deletion,
//! status_condition_utils.go).

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::NamespaceCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use svcnet_text::terminal::printable;

/// The remaining content of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RemainingContent {
    /// Number of objects by `resource.group`.
    pub(super) objects: BTreeMap<String, usize>,
    /// Number of objects by finalizer.
    pub(super) finalizers: BTreeMap<String, usize>,
    /// Errors of kinds that could not be deleted.
    pub(super) failures: Vec<String>,
    /// Group versions whose kinds are unknown, and which may have objects.
    pub(super) undiscovered: Vec<String>,
}

impl RemainingContent {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_content() && self.undiscovered.is_empty()
    }

    pub(super) fn has_content(&self) -> bool {
        !self.objects.is_empty() || !self.failures.is_empty()
    }

    /// Reason and message.
    fn discovery(&self) -> (&'static str, String) {
        if self.undiscovered.is_empty() {
            return (
                "ResourcesDiscovered",
                "All resources successfully discovered".to_string(),
            );
        }
        let describe = |version| format!("{version}: stale GroupVersion discovery: {version}");
        let failures: Vec<String> = self.undiscovered.iter().map(describe).collect();
        let message = format!(
            "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
            failures.len(),
            failures.join(", ")
        );
        ("DiscoveryFailed", message)
    }

    /// The conditions of the namespace, if they differ from the current ones. Those of other types are kept.
    pub(super) fn conditions(
        &self,
        present: &[NamespaceCondition],
        now: Timestamp,
    ) -> Option<Vec<NamespaceCondition>> {
        let mut desired = present.to_vec();
        for (type_, is_problem, (reason, message)) in self.states() {
            let status = if is_problem { "True" } else { "False" };
            let before = present.iter().find(|c| c.type_ == type_ && c.status == status);
            let since = before.and_then(|before| before.last_transition_time.clone());
            let condition = NamespaceCondition {
                type_: type_.to_string(),
                status: status.to_string(),
                reason: Some(reason.to_string()),
                message: Some(printable(&message).into_owned()),
                last_transition_time: Some(since.unwrap_or(Time(now))),
            };
            match desired.iter_mut().find(|known| known.type_ == type_) {
                Some(known) => *known = condition,
                None => desired.push(condition),
            }
        }

        if desired == present { None } else { Some(desired) }
    }

    /// Type, whether there is a problem, and reason and message of each condition.
    fn states(&self) -> [(&'static str, bool, (&'static str, String)); 5] {
        let has_objects = !self.objects.is_empty();
        let has_finalizers = !self.finalizers.is_empty();
        let removed = "All content successfully removed".to_string();
        let finished = "All content-preserving finalizers finished".to_string();
        let parsed = "All legacy kube types successfully parsed".to_string();
        let content = match self.failures.len() {
            0 => {
                let text = "All content successfully deleted, may be waiting on finalization";
                ("ContentDeleted", text.to_string())
            }
            count => {
                let why = self.failures.join(", ");
                let text = format!("Failed to delete all resource types, {count} remaining: {why}");
                ("ContentDeletionFailed", text)
            }
        };
        let objects = has_objects.then(|| {
            let text = format!("Some resources are remaining: {}", counted(&self.objects, "has"));
            ("SomeResourcesRemain", text)
        });
        let finalizers = has_finalizers.then(|| {
            let text = counted(&self.finalizers, "in");
            let text = format!("Some content in the namespace has finalizers remaining: {text}");
            ("SomeFinalizersRemain", text)
        });
        [
            (
                "NamespaceDeletionDiscoveryFailure",
                !self.undiscovered.is_empty(),
                self.discovery(),
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                false,
                ("ParsedGroupVersions", parsed),
            ),
            (
                "NamespaceDeletionContentFailure",
                !self.failures.is_empty(),
                content,
            ),
            (
                "NamespaceContentRemaining",
                has_objects,
                objects.unwrap_or(("ContentRemoved", removed)),
            ),
            (
                "NamespaceFinalizersRemaining",
                has_finalizers,
                finalizers.unwrap_or(("ContentHasNoFinalizers", finished)),
            ),
        ]
    }
}

fn counted(counts: &BTreeMap<String, usize>, verb: &str) -> String {
    let counts = counts
        .iter()
        .map(|(name, count)| format!("{name} {verb} {count} resource instances"));
    counts.collect::<Vec<String>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unavailable_api_blocks_the_deletion() {
        let remaining = RemainingContent {
            undiscovered: vec!["fish.example.com/v1".to_string()],
            ..RemainingContent::default()
        };

        let condition = &remaining.conditions(&[], Timestamp::UNIX_EPOCH).unwrap()[0];

        assert!(!remaining.is_empty() && !remaining.has_content());
        assert_eq!(condition.status, "True");
        assert!(condition.message.as_ref().unwrap().contains("1 failing"));
    }

    #[test]
    fn the_conditions_of_other_controllers_are_kept() {
        let foreign = NamespaceCondition {
            type_: "example.com/BackedUp".to_string(),
            status: "True".to_string(),
            ..NamespaceCondition::default()
        };
        let remaining = RemainingContent::default();

        let written = remaining
            .conditions(std::slice::from_ref(&foreign), Timestamp::UNIX_EPOCH)
            .unwrap();

        assert_eq!(written[0], foreign);
        let reasons: Vec<&str> = written.iter().filter_map(|c| c.reason.as_deref()).collect();
        assert_eq!(
            reasons.join(" "),
            "ResourcesDiscovered ParsedGroupVersions ContentDeleted ContentRemoved ContentHasNoFinalizers"
        );
        assert_eq!(remaining.conditions(&written, Timestamp::MAX), None);
    }

    #[test]
    fn conditions_keep_their_time_until_they_change() {
        let mut remaining = RemainingContent {
            objects: [("configmaps.".to_string(), 2)].into(),
            finalizers: [("example.com/hold".to_string(), 2)].into(),
            ..RemainingContent::default()
        };
        let at = |second| Timestamp::from_second(second).unwrap();
        let first = remaining.conditions(&[], at(1)).unwrap();
        let problems: Vec<String> = first
            .iter()
            .filter(|condition| condition.status == "True")
            .map(|condition| format!("{}: {}", condition.type_, condition.message.as_deref().unwrap()))
            .collect();
        assert_eq!(
            problems,
            [
                "NamespaceContentRemaining: Some resources are remaining: configmaps. has 2 resource instances",
                "NamespaceFinalizersRemaining: Some content in the namespace has finalizers remaining: \
                 example.com/hold in 2 resource instances",
            ]
        );
        assert_eq!(remaining.conditions(&first, at(2)), None, "nothing has changed");
        remaining.objects.insert("configmaps.".to_string(), 1);
        let second = remaining.conditions(&first, at(2)).unwrap();
        assert_eq!(second[3].last_transition_time, Some(Time(at(1))));
        assert!(second[3].message.as_ref().unwrap().contains("has 1 resource"));
    }
}
