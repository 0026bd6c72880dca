//! Finds the pods of a Service, and the Services of a pod, by their labels.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::types::ObjectKey;
use svcnet_runtime::SharedKey;

#[derive(Debug, Default)]
pub(super) struct LabelIndex {
    /// Objects by namespace, then by `key=value` (a label contains no `=`). The object keys are shared with
    /// other indexes, so they need no additional memory.
    namespaces: BTreeMap<String, BTreeMap<String, BTreeSet<SharedKey>>>,
}

type Pair<'a> = (&'a String, &'a String);

impl LabelIndex {
    pub(super) fn insert<'a>(
        &mut self,
        namespace: &str,
        name: &str,
        labels: impl IntoIterator<Item = Pair<'a>>,
    ) {
        let object = SharedKey::of(&ObjectKey::new(namespace, name));
        for pair in labels {
            let lists = self.namespaces.entry(namespace.to_string()).or_default();
            lists.entry(entry(pair)).or_default().insert(object.clone());
        }
    }

    pub(super) fn remove<'a>(
        &mut self,
        namespace: &str,
        name: &str,
        labels: impl IntoIterator<Item = Pair<'a>>,
    ) {
        let Some(lists) = self.namespaces.get_mut(namespace) else {
            return;
        };

        let object = ObjectKey::new(namespace, name);
        for pair in labels {
            let key = entry(pair);
            let Some(names) = lists.get_mut(&key) else {
                continue;
            };
            names.remove(&object);
            if names.is_empty() {
                lists.remove(&key);
            }
        }

        if lists.is_empty() {
            self.namespaces.remove(namespace);
        }
    }

    /// Returns the label that the fewest objects have.
    pub(super) fn least_common<'a>(
        &self,
        namespace: &str,
        labels: impl IntoIterator<Item = Pair<'a>>,
    ) -> Option<Pair<'a>> {
        let lists = self.namespaces.get(namespace);
        labels.into_iter().min_by_key(|pair| {
            lists
                .and_then(|lists| lists.get(&entry(*pair)))
                .map_or(0, BTreeSet::len)
        })
    }

    /// Returns the names of the objects that have at least one of the labels.
    pub(super) fn with_any_label<'a>(
        &self,
        namespace: &str,
        labels: impl IntoIterator<Item = Pair<'a>>,
    ) -> BTreeSet<&str> {
        let Some(lists) = self.namespaces.get(namespace) else {
            return BTreeSet::new();
        };

        labels
            .into_iter()
            .filter_map(|pair| lists.get(&entry(pair)))
            .flatten()
            .map(|object| object.name.as_str())
            .collect()
    }

    /// Returns the names of the objects with the rarest of the labels. They include all that have every
    /// label.
    pub(super) fn candidates<'a>(
        &self,
        namespace: &str,
        labels: impl IntoIterator<Item = Pair<'a>>,
    ) -> impl Iterator<Item = &str> {
        let lists = self.namespaces.get(namespace);

        // If no object has one of the labels, there are no candidates.
        let found: Option<Vec<&BTreeSet<SharedKey>>> =
            labels.into_iter().map(|pair| lists?.get(&entry(pair))).collect();
        let shortest = found.and_then(|lists| lists.into_iter().min_by_key(|names| names.len()));
        shortest.into_iter().flatten().map(|object| object.name.as_str())
    }
}

fn entry((key, value): Pair<'_>) -> String {
    format!("{key}={value}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(k, v)| (k.to_string(), v.to_string()))
            .collect()
    }

    #[test]
    fn the_rarest_label_has_few_candidates() {
        let mut index = LabelIndex::default();
        for name in ["a", "b", "c"] {
            index.insert("ns", name, &labels(&[("tier", "front"), ("app", name)]));
        }

        let found: Vec<&str> = index
            .candidates("ns", &labels(&[("tier", "front"), ("app", "b")]))
            .collect();
        assert_eq!(found, ["b"]);
        assert_eq!(
            index
                .candidates("ns", &labels(&[("tier", "front"), ("app", "x")]))
                .count(),
            0
        );
        assert_eq!(
            index.candidates("other", &labels(&[("tier", "front")])).count(),
            0
        );

        assert_eq!(
            index
                .with_any_label("ns", &labels(&[("app", "a"), ("app2", "b"), ("tier", "front")]))
                .len(),
            3
        );

        let both = labels(&[("app", "new"), ("tier", "front")]);
        assert_eq!(
            index.least_common("ns", &both).map(|(key, _)| key.as_str()),
            Some("app")
        );

        for name in ["a", "b", "c"] {
            index.remove("ns", name, &labels(&[("tier", "front"), ("app", name)]));
        }
        assert!(index.namespaces.is_empty());
    }
}
