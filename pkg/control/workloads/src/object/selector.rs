//! Selectors of pods.

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use svcnet_model::selector::LabelSelector;

use super::meta::Labels;

/// A label selector. A missing one selects nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Selector(Option<LabelSelector>);

impl Selector {
    /// The selector of a ReplicationController. An empty one selects nothing.
    pub(crate) fn of_labels(labels: &Labels) -> Self {
        if labels.is_empty() {
            return Self(None);
        }
        Self(Some(LabelSelector::from_labels(labels)))
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.0
            .as_ref()
            .is_some_and(|selector| selector.matches_labels(Some(labels)))
    }
}

impl<'de> Deserialize<'de> for Selector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Some(raw) = Option::<meta::LabelSelector>::deserialize(deserializer)? else {
            return Ok(Self(None));
        };
        let selector = LabelSelector::try_from(&raw).map_err(D::Error::custom)?;

        // Cloning drops the spare capacity, which is most of the original's memory.
        Ok(Self(Some(selector.clone())))
    }
}
