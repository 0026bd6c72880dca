//! The conditions of a namespace that is being deleted (pkg/controller/namespace/deletion,
//! status_condition_utils.go).

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::NamespaceCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use svcnet_model::read::condition::ConditionStatus;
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

/// The content of one condition.
struct State {
    is_problem: bool,
    reason: &'static str,
    message: String,
}

impl State {
    fn ok(reason: &'static str, message: &str) -> Self {
        Self {
            is_problem: false,
            reason,
            message: message.to_string(),
        }
    }

    fn problem(reason: &'static str, message: String) -> Self {
        Self {
            is_problem: true,
            reason,
            message,
        }
    }
}

impl RemainingContent {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_content() && self.undiscovered.is_empty()
    }

    pub(super) fn has_content(&self) -> bool {
        !self.objects.is_empty() || !self.failures.is_empty()
    }

    /// The conditions of the namespace, if they differ from the current ones. Those of other types are kept.
    pub(super) fn conditions(
        &self,
        observed: &[NamespaceCondition],
        now: Timestamp,
    ) -> Option<Vec<NamespaceCondition>> {
        let mut desired = observed.to_vec();
        for (type_, state) in self.states() {
            let status = ConditionStatus::from(state.is_problem).as_str();
            let before = observed.iter().find(|c| c.type_ == type_ && c.status == status);
            let since = before.and_then(|before| before.last_transition_time.clone());

            let condition = NamespaceCondition {
                type_: type_.to_string(),
                status: status.to_string(),
                reason: Some(state.reason.to_string()),
                message: Some(printable(&state.message).into_owned()),
                last_transition_time: Some(since.unwrap_or(Time(now))),
            };

            match desired.iter_mut().find(|known| known.type_ == type_) {
                Some(known) => *known = condition,
                None => desired.push(condition),
            }
        }

        if desired == observed { None } else { Some(desired) }
    }

    /// The state of each condition, by type.
    fn states(&self) -> [(&'static str, State); 5] {
        let parsed = State::ok("ParsedGroupVersions", "All legacy kube types successfully parsed");
        [
            ("NamespaceDeletionDiscoveryFailure", self.discovery_state()),
            ("NamespaceDeletionGroupVersionParsingFailure", parsed),
            ("NamespaceDeletionContentFailure", self.deletion_state()),
            ("NamespaceContentRemaining", self.objects_state()),
            ("NamespaceFinalizersRemaining", self.finalizers_state()),
        ]
    }

    fn discovery_state(&self) -> State {
        if self.undiscovered.is_empty() {
            return State::ok("ResourcesDiscovered", "All resources successfully discovered");
        }

        let failures: Vec<String> = self
            .undiscovered
            .iter()
            .map(|version| format!("{version}: stale GroupVersion discovery: {version}"))
            .collect();
        let message = format!(
            "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server \
             APIs: {}",
            failures.len(),
            failures.join(", ")
        );
        State::problem("DiscoveryFailed", message)
    }

    fn deletion_state(&self) -> State {
        if self.failures.is_empty() {
            return State::ok(
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization",
            );
        }

        let message = format!(
            "Failed to delete all resource types, {} remaining: {}",
            self.failures.len(),
            self.failures.join(", ")
        );
        State::problem("ContentDeletionFailed", message)
    }

    fn objects_state(&self) -> State {
        if self.objects.is_empty() {
            return State::ok("ContentRemoved", "All content successfully removed");
        }

        let message = format!(
            "Some resources are remaining: {}",
            format_counts(&self.objects, "has")
        );
        State::problem("SomeResourcesRemain", message)
    }

    fn finalizers_state(&self) -> State {
        if self.finalizers.is_empty() {
            return State::ok(
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished",
            );
        }

        let message = format!(
            "Some content in the namespace has finalizers remaining: {}",
            format_counts(&self.finalizers, "in")
        );
        State::problem("SomeFinalizersRemain", message)
    }
}

fn format_counts(counts: &BTreeMap<String, usize>, verb: &str) -> String {
    let counts: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{name} {verb} {count} resource instances"))
        .collect();
    counts.join(", ")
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

        assert!(!remaining.is_empty());
        assert!(!remaining.has_content());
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
            reasons,
            [
                "ResourcesDiscovered",
                "ParsedGroupVersions",
                "ContentDeleted",
                "ContentRemoved",
                "ContentHasNoFinalizers"
            ]
        );
        assert_eq!(remaining.conditions(&written, Timestamp::MAX), None);
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn conditions_keep_their_time_until_they_change() {
        let mut remaining = RemainingContent {
            objects: [("configmaps.".to_string(), 2)].into(),
            finalizers: [("example.com/hold".to_string(), 2)].into(),
            ..RemainingContent::default()
        };

        let first = remaining.conditions(&[], at(1)).unwrap();
        let problems: Vec<String> = first
            .iter()
            .filter(|condition| condition.status == "True")
            .map(|condition| format!("{}: {}", condition.type_, condition.message.as_deref().unwrap()))
            .collect();
        assert_eq!(
            problems,
            [
                "NamespaceContentRemaining: Some resources are remaining: configmaps. has 2 resource \
                 instances",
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
