//! `spec.podFailurePolicy` and `spec.successPolicy`.

use serde::Deserialize;

use super::indexes::Indexes;
use crate::object::pod::PodView;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct FailurePolicy {
    rules: Vec<FailureRule>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FailureRule {
    action: Action,
    pub(crate) on_exit_codes: Option<ExitCodes>,
    pub(crate) on_pod_conditions: Vec<PodCondition>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
enum Action {
    FailJob,
    FailIndex,
    Ignore,
    #[default]
    #[serde(other)]
    Count,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ExitCodes {
    pub(crate) container_name: Option<String>,
    operator: Operator,
    pub(crate) values: Vec<i32>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
enum Operator {
    In,
    #[default]
    #[serde(other)]
    NotIn,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PodCondition {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) status: String,
}

/// What a failed pod means for its Job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    Counts,
    Ignored,
    /// The index of the pod has failed permanently.
    FailsIndex,
    /// The Job has failed, with this message.
    FailsJob(String),
}

impl FailurePolicy {
    /// Evaluates a failed pod. The first matching rule applies.
    pub(crate) fn evaluate(&self, pod: &PodView) -> Failure {
        for (index, rule) in self.rules.iter().enumerate() {
            let Some(reason) = rule.matches(pod) else { continue };
            return match rule.action {
                Action::FailJob => {
                    Failure::FailsJob(format!("{reason} matching FailJob rule at index {index}"))
                }
                Action::FailIndex => Failure::FailsIndex,
                Action::Ignore => Failure::Ignored,
                Action::Count => Failure::Counts,
            };
        }
        Failure::Counts
    }
}

impl FailureRule {
    pub(crate) fn matches(&self, pod: &PodView) -> Option<String> {
        let name = format!("{}/{}", pod.meta.key.namespace, pod.meta.key.name);
        if let Some(codes) = &self.on_exit_codes {
            let (container, code) = pod
                .details()
                .exit_codes
                .iter()
                .find(|(name, code)| codes.matches(name, **code))?;
            return Some(format!(
                "Container {container} for pod {name} failed with exit code {code}"
            ));
        }

        let condition = self
            .on_pod_conditions
            .iter()
            .find(|condition| pod.details().conditions.get(&condition.type_) == Some(&condition.status))?;
        Some(format!("Pod {name} has condition {}", condition.type_))
    }
}

impl ExitCodes {
    pub(crate) fn matches(&self, container: &str, code: i32) -> bool {
        if code == 0 || self.container_name.as_ref().is_some_and(|name| name != container) {
            return false;
        }

        match self.operator {
            Operator::In => self.values.contains(&code),
            Operator::NotIn => !self.values.contains(&code),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct SuccessPolicy {
    rules: Vec<SuccessRule>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SuccessRule {
    pub(crate) succeeded_indexes: Option<String>,
    pub(crate) succeeded_count: Option<i32>,
}

impl SuccessPolicy {
    /// The rule that the succeeded indexes satisfy.
    pub(crate) fn matching_rule(&self, succeeded: &Indexes, completions: i32) -> Option<usize> {
        self.rules.iter().position(|rule| {
            let listed = rule
                .succeeded_indexes
                .as_ref()
                .map(|text| Indexes::parse(text, completions));
            let (count, total) = match &listed {
                Some(listed) => (listed.intersection_len(succeeded), listed.len()),
                None => (succeeded.len(), completions),
            };
            count >= rule.succeeded_count.unwrap_or(total)
        })
    }
}
