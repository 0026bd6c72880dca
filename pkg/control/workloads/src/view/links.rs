//! References between objects, indexed in both directions.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::types::ObjectKey;

static EMPTY: BTreeSet<ObjectKey> = BTreeSet::new();

/// Each source refers to any number of targets. Keys without a link take no memory.
#[derive(Debug, Default)]
pub(crate) struct Links {
    by_source: BTreeMap<ObjectKey, Vec<ObjectKey>>,
    by_target: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
}

impl Links {
    /// Replaces the targets of a source. Returns the previous and the new ones.
    pub(crate) fn set(&mut self, source: &ObjectKey, targets: Vec<ObjectKey>) -> Vec<ObjectKey> {
        if self.targets(source) == targets {
            return targets;
        }

        let mut affected = self.by_source.remove(source).unwrap_or_default();
        for target in &affected {
            if let Some(sources) = self.by_target.get_mut(target) {
                sources.remove(source);
                if sources.is_empty() {
                    self.by_target.remove(target);
                }
            }
        }

        for target in &targets {
            self.by_target
                .entry(target.clone())
                .or_default()
                .insert(source.clone());
        }

        affected.extend_from_slice(&targets);
        if !targets.is_empty() {
            self.by_source.insert(source.clone(), targets);
        }
        affected
    }

    pub(crate) fn targets(&self, source: &ObjectKey) -> &[ObjectKey] {
        self.by_source.get(source).map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn sources(&self, target: &ObjectKey) -> &BTreeSet<ObjectKey> {
        self.by_target.get(target).unwrap_or(&EMPTY)
    }

    pub(crate) fn all_sources(&self) -> impl Iterator<Item = &ObjectKey> {
        self.by_source.keys()
    }

    pub(crate) fn all_targets(&self) -> impl Iterator<Item = &ObjectKey> {
        self.by_target.keys()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("", name)
    }

    #[test]
    fn links_are_replaced_and_leave_nothing_behind() {
        let mut links = Links::default();
        links.set(&key("a"), vec![key("x"), key("x")]);
        links.set(&key("b"), vec![key("x")]);
        assert_eq!(*links.sources(&key("x")), BTreeSet::from([key("a"), key("b")]));

        assert_eq!(links.set(&key("b"), vec![key("y")]), [key("x"), key("y")]);
        assert_eq!(*links.sources(&key("x")), BTreeSet::from([key("a")]));
        assert_eq!(links.targets(&key("b")), [key("y")]);

        links.set(&key("a"), Vec::new());
        links.set(&key("b"), Vec::new());
        assert_eq!(links.all_sources().count(), 0);
        assert_eq!(links.all_targets().count(), 0);
    }
}
