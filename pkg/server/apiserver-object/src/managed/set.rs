//! Sets of fields, as stored in `fieldsV1` (structured-merge-diff, fieldpath/set.go, serialize.go).

use std::ops::ControlFlow;

use serde_json::{Map, Value, json};

use super::children::Children;
use super::path::{Path, PathElement};
use super::shape::Shape;

/// A set of paths, as a tree. A path does not include the paths below it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Set(Children<PathElement, Node>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Node {
    member: bool,
    below: Set,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a set of fields: {0}")]
pub(crate) struct SetError(String);

impl Node {
    fn non_empty(self) -> Option<Self> {
        if self.member || !self.below.is_empty() {
            Some(self)
        } else {
            None
        }
    }
}

impl Set {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a path. The empty path, which is the whole object, has no owner and is ignored.
    pub(crate) fn insert(&mut self, path: &Path) {
        self.insert_steps(&path.0);
    }

    fn insert_steps(&mut self, steps: &[PathElement]) {
        let Some((first, rest)) = steps.split_first() else {
            return;
        };

        let node = self.0.get_or_default(first);
        if rest.is_empty() {
            node.member = true;
        } else {
            node.below.insert_steps(rest);
        }
    }

    /// Adds a step that the set does not have yet: the step itself if it is a `member`, and the paths below it.
    pub(crate) fn attach(&mut self, step: &PathElement, member: bool, below: Self) {
        if let Some(node) = (Node { member, below }).non_empty() {
            self.0.insert(step.clone(), node);
        }
    }

    /// Whether it contains the path of this single step.
    pub(crate) fn has(&self, step: &PathElement) -> bool {
        self.0.get(step).is_some_and(|node| node.member)
    }

    pub(crate) fn has_path(&self, path: &Path) -> bool {
        let Some((last, before)) = path.0.split_last() else {
            return false;
        };

        before
            .iter()
            .try_fold(self, |set, step| set.below(step))
            .is_some_and(|parent| parent.has(last))
    }

    /// The members below a step.
    pub(crate) fn below(&self, step: &PathElement) -> Option<&Self> {
        self.0
            .get(step)
            .map(|node| &node.below)
            .filter(|below| !below.is_empty())
    }

    #[must_use]
    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut all = self.clone();
        all.add_all(other);
        all
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (step, theirs) in other.0.iter() {
            let node = self.0.get_or_default(step);
            node.member |= theirs.member;
            node.below.add_all(&theirs.below);
        }
    }

    /// Like [`add_all`](Self::add_all), but moves subtrees instead of copying them.
    pub(crate) fn append(&mut self, other: Self) {
        if self.is_empty() {
            *self = other;
            return;
        }

        for (step, theirs) in other.0.into_entries() {
            let node = self.0.get_or_default(&step);
            node.member |= theirs.member;
            node.below.append(theirs.below);
        }
    }

    #[must_use]
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let both = self.0.iter().filter_map(|(step, ours)| {
            let theirs = other.0.get(step)?;
            let node = Node {
                member: ours.member && theirs.member,
                below: ours.below.intersection(&theirs.below),
            };
            Some((step.clone(), node.non_empty()?))
        });
        Self(both.collect())
    }

    /// The members that are not in `other`.
    #[must_use]
    pub(crate) fn difference(&self, other: &Self) -> Self {
        self.without(other, false)
    }

    /// The members that are neither in `other` nor below one of its members.
    #[must_use]
    pub(crate) fn recursive_difference(&self, other: &Self) -> Self {
        self.without(other, true)
    }

    /// [`difference`](Self::difference) in place.
    pub(crate) fn remove_all(&mut self, other: &Self) {
        self.subtract(other, false);
    }

    /// [`recursive_difference`](Self::recursive_difference) in place.
    pub(crate) fn remove_subtrees(&mut self, other: &Self) {
        self.subtract(other, true);
    }

    fn subtract(&mut self, other: &Self, recursive: bool) {
        if other.is_empty() {
            return;
        }

        self.0.retain(|step, ours| {
            let Some(theirs) = other.0.get(step) else {
                return true;
            };
            if recursive && theirs.member {
                return false;
            }

            ours.member &= !theirs.member;
            ours.below.subtract(&theirs.below, recursive);
            ours.member || !ours.below.is_empty()
        });
    }

    fn without(&self, other: &Self, recursive: bool) -> Self {
        let left = self.0.iter().filter_map(|(step, ours)| {
            let Some(theirs) = other.0.get(step) else {
                return Some((step.clone(), ours.clone()));
            };
            if recursive && theirs.member {
                return None;
            }

            let node = Node {
                member: ours.member && !theirs.member,
                below: ours.below.without(&theirs.below, recursive),
            };
            Some((step.clone(), node.non_empty()?))
        });
        Self(left.collect())
    }

    /// Adds the struct fields that have members below them (`EnsureNamedFieldsAreMembers`): the owner of
    /// `.spec.type` also owns `.spec`, but the owner of one label does not own the map of labels.
    #[must_use]
    pub(crate) fn with_named_members(&self, schema: Option<Shape>) -> Self {
        let all = self.0.iter().map(|(step, node)| {
            let (named, below) = match step {
                PathElement::Field(name) => (
                    schema.and_then(|s| s.property(name)).is_some(),
                    schema.and_then(|s| s.child(name)),
                ),
                _ => (false, schema.and_then(Shape::items)),
            };
            let node = Node {
                member: node.member || named,
                below: node.below.with_named_members(below),
            };
            (step.clone(), node)
        });
        Self(all.collect())
    }

    /// Replaces the members inside atomic maps and lists with those maps and lists. They date from before a
    /// change of the schema (typed/reconcile_schema.go).
    pub(crate) fn collapse_atomic(&mut self, schema: Shape) {
        for (step, node) in self.0.iter_mut().filter(|(_, node)| !node.below.is_empty()) {
            let inner = match step {
                PathElement::Field(name) => schema.child(name),
                _ => schema.items(),
            };
            match inner {
                Some(inner) if inner.is_atomic() => {
                    node.member = true;
                    node.below = Self::default();
                }
                Some(inner) => node.below.collapse_atomic(inner),
                None => {}
            }
        }
    }

    /// The number of members.
    pub(crate) fn len(&self) -> usize {
        let mut count = 0;
        for (_, node) in self.0.iter() {
            if node.member {
                count += 1;
            }
            count += node.below.len();
        }
        count
    }

    /// All members, in order.
    #[cfg(test)]
    pub(crate) fn paths(&self) -> Vec<Path> {
        let mut found = Vec::new();
        _ = self.visit(&mut Path::default(), &mut |path| {
            found.push(path.clone());
            ControlFlow::Continue(())
        });
        found
    }

    /// Calls `visit` for each member in order. `at` is the path of this set.
    pub(crate) fn visit(
        &self,
        at: &mut Path,
        visit: &mut dyn FnMut(&Path) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for (step, node) in self.0.iter() {
            at.within(step.clone(), |at| {
                if node.member {
                    visit(at)?;
                }
                node.below.visit(at, visit)
            })?;
        }
        ControlFlow::Continue(())
    }

    /// Writes `fieldsV1`.
    pub(crate) fn encode(&self) -> Value {
        let mut fields = Map::new();
        for (step, node) in self.0.iter() {
            let mut below = node.below.encode();
            if node.member && !node.below.is_empty() {
                below["."] = json!({});
            }
            fields.insert(step.encode(), below);
        }

        Value::Object(fields)
    }

    /// Reads `fieldsV1`.
    pub(crate) fn decode(fields: &Value) -> Result<Self, SetError> {
        let entries = fields.as_object().ok_or_else(|| SetError(fields.to_string()))?;
        let mut set = Self::default();
        for (name, value) in entries {
            if name == "." {
                continue;
            }

            let step = PathElement::decode(name).ok_or_else(|| SetError(name.clone()))?;
            let below = Self::decode(value)?;
            let member = value
                .as_object()
                .is_some_and(|inside| inside.is_empty() || inside.contains_key("."));
            if let Some(node) = (Node { member, below }).non_empty() {
                set.0.insert(step, node);
            }
        }

        Ok(set)
    }
}

impl FromIterator<Path> for Set {
    fn from_iter<T: IntoIterator<Item = Path>>(paths: T) -> Self {
        let mut set = Self::default();
        for path in paths {
            set.insert(&path);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_set() -> impl Strategy<Value = Set> {
        let step = prop_oneof![
            "[a-c]".prop_map(PathElement::Field),
            (1..3_i64).prop_map(|n| PathElement::Key(json!({"port": n}).to_string())),
            "[a-b]".prop_map(|v| PathElement::Value(json!(v).to_string())),
        ];
        let path = prop::collection::vec(step, 1..4).prop_map(Path);
        prop::collection::vec(path, 0..8).prop_map(Set::from_iter)
    }

    fn has(set: &Set, path: &Path) -> bool {
        set.paths().contains(path)
    }

    #[test]
    fn sets_are_encoded_as_in_kubernetes() {
        let written = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}, "f:type": {}},
        });
        let set = Set::decode(&written).unwrap();
        let paths: Vec<String> = set.paths().iter().map(ToString::to_string).collect();
        assert_eq!(
            paths,
            [
                ".metadata.labels",
                ".metadata.labels.app",
                ".spec.ports[port=80,protocol=\"TCP\"]",
                ".spec.ports[port=80,protocol=\"TCP\"].port",
                ".spec.type",
            ]
        );
        assert_eq!(set.encode(), written);
        assert!(Set::decode(&json!({"spec": {}})).is_err() && Set::decode(&json!({"f:spec": 1})).is_err());
    }

    proptest! {
        #[test]
        fn operations_in_place_equal_those_that_copy(a in any_set(), b in any_set()) {
            let mut all = a.clone();
            all.append(b.clone());
            prop_assert_eq!(all, a.union(&b));

            let mut left = a.clone();
            left.remove_all(&b);
            prop_assert_eq!(left, a.difference(&b));

            let mut deep = a.clone();
            deep.remove_subtrees(&b);
            prop_assert_eq!(deep, a.recursive_difference(&b));
        }

        #[test]
        fn operations_are_those_of_sets(a in any_set(), b in any_set()) {
            prop_assert_eq!(&Set::decode(&a.encode()).unwrap(), &a);
            let (all, both, left) = (a.union(&b), a.intersection(&b), a.difference(&b));
            let deep = a.recursive_difference(&b);
            for path in all.paths() {
                let (in_a, in_b) = (has(&a, &path), has(&b, &path));
                prop_assert!(in_a || in_b);
                prop_assert_eq!(all.has_path(&path), true);
                prop_assert_eq!(has(&both, &path), in_a && in_b);
                prop_assert_eq!(has(&left, &path), in_a && !in_b);
                let covered = (1..=path.0.len()).any(|n| has(&b, &Path(path.0[..n].to_vec())));
                prop_assert_eq!(has(&deep, &path), in_a && !covered);
            }
            prop_assert_eq!(left.union(&both), a);
            prop_assert_eq!(all.paths().is_empty(), all.is_empty());
        }
    }
}
