//! Sets of fields, as stored in `fieldsV1` (structured-merge-diff, fieldpath/set.go, serialize.go).

use std::ops::ControlFlow;

use serde_json::{Map, Value, json};

use super::children::Children;
use super::path::{Path, PathElement};
use super::shape::Shape;

/// A set of paths, as a tree. A path does not include the paths below it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Set {
    children: Children<PathElement, Node>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Node {
    member: bool,
    subtree: Set,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a set of fields: {0}")]
pub(crate) struct SetError(String);

impl Node {
    fn non_empty(self) -> Option<Self> {
        if self.member || !self.subtree.is_empty() {
            Some(self)
        } else {
            None
        }
    }
}

impl Set {
    pub(crate) fn is_empty(&self) -> bool {
        self.children.is_empty()
    }

    /// Adds a path. The empty path, which is the whole object, has no owner and is ignored.
    pub(crate) fn insert(&mut self, path: &Path) {
        self.insert_elements(&path.elements);
    }

    fn insert_elements(&mut self, elements: &[PathElement]) {
        let Some((first, rest)) = elements.split_first() else {
            return;
        };

        let node = self.children.get_or_default(first);
        if rest.is_empty() {
            node.member = true;
        } else {
            node.subtree.insert_elements(rest);
        }
    }

    /// Adds an element that the set does not have yet: the element itself if it is a `member`, and the paths
    /// below it.
    pub(crate) fn attach(&mut self, element: &PathElement, member: bool, subtree: Self) {
        if let Some(node) = (Node { member, subtree }).non_empty() {
            self.children.insert(element.clone(), node);
        }
    }

    /// Whether it contains the path of this single element.
    pub(crate) fn has(&self, element: &PathElement) -> bool {
        self.children.get(element).is_some_and(|node| node.member)
    }

    pub(crate) fn has_path(&self, path: &Path) -> bool {
        let Some((last, before)) = path.elements.split_last() else {
            return false;
        };

        before
            .iter()
            .try_fold(self, |set, element| set.subtree(element))
            .is_some_and(|parent| parent.has(last))
    }

    /// The members below an element.
    pub(crate) fn subtree(&self, element: &PathElement) -> Option<&Self> {
        self.children
            .get(element)
            .map(|node| &node.subtree)
            .filter(|subtree| !subtree.is_empty())
    }

    #[must_use]
    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut all = self.clone();
        all.add_all(other);
        all
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (element, theirs) in other.children.iter() {
            let node = self.children.get_or_default(element);
            node.member |= theirs.member;
            node.subtree.add_all(&theirs.subtree);
        }
    }

    /// Like [`add_all`](Self::add_all), but moves subtrees instead of copying them.
    pub(crate) fn append(&mut self, other: Self) {
        if self.is_empty() {
            *self = other;
            return;
        }

        for (element, theirs) in other.children.into_entries() {
            let node = self.children.get_or_default(&element);
            node.member |= theirs.member;
            node.subtree.append(theirs.subtree);
        }
    }

    #[must_use]
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let intersection = self.children.iter().filter_map(|(element, ours)| {
            let theirs = other.children.get(element)?;
            let node = Node {
                member: ours.member && theirs.member,
                subtree: ours.subtree.intersection(&theirs.subtree),
            };
            Some((element.clone(), node.non_empty()?))
        });
        Self {
            children: intersection.collect(),
        }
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

        self.children.retain(|element, ours| {
            let Some(theirs) = other.children.get(element) else {
                return true;
            };
            if recursive && theirs.member {
                return false;
            }

            ours.member &= !theirs.member;
            ours.subtree.subtract(&theirs.subtree, recursive);
            ours.member || !ours.subtree.is_empty()
        });
    }

    fn without(&self, other: &Self, recursive: bool) -> Self {
        let remaining = self.children.iter().filter_map(|(element, ours)| {
            let Some(theirs) = other.children.get(element) else {
                return Some((element.clone(), ours.clone()));
            };
            if recursive && theirs.member {
                return None;
            }

            let node = Node {
                member: ours.member && !theirs.member,
                subtree: ours.subtree.without(&theirs.subtree, recursive),
            };
            Some((element.clone(), node.non_empty()?))
        });
        Self {
            children: remaining.collect(),
        }
    }

    /// Adds the struct fields that have members below them (`EnsureNamedFieldsAreMembers`): the owner of
    /// `.spec.type` also owns `.spec`, but the owner of one label does not own the map of labels.
    #[must_use]
    pub(crate) fn with_named_members(&self, schema: Option<Shape>) -> Self {
        let all = self.children.iter().map(|(element, node)| {
            let (is_named, child_schema) = match element {
                PathElement::Field(name) => (
                    schema.and_then(|s| s.property(name)).is_some(),
                    schema.and_then(|s| s.child(name)),
                ),
                _ => (false, schema.and_then(Shape::items)),
            };
            let node = Node {
                member: node.member || is_named,
                subtree: node.subtree.with_named_members(child_schema),
            };
            (element.clone(), node)
        });
        Self {
            children: all.collect(),
        }
    }

    /// Replaces the members inside atomic maps and lists with those maps and lists. They date from before a
    /// change of the schema (typed/reconcile_schema.go).
    pub(crate) fn collapse_atomic(&mut self, schema: Shape) {
        for (element, node) in self
            .children
            .iter_mut()
            .filter(|(_, node)| !node.subtree.is_empty())
        {
            let child_schema = match element {
                PathElement::Field(name) => schema.child(name),
                _ => schema.items(),
            };
            match child_schema {
                Some(child_schema) if child_schema.is_atomic() => {
                    node.member = true;
                    node.subtree = Self::default();
                }
                Some(child_schema) => node.subtree.collapse_atomic(child_schema),
                None => {}
            }
        }
    }

    /// The number of members.
    pub(crate) fn len(&self) -> usize {
        let mut count = 0;
        for (_, node) in self.children.iter() {
            if node.member {
                count += 1;
            }
            count += node.subtree.len();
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

    /// Calls `visit` for each member in order. `path` is the path of this set.
    pub(crate) fn visit(
        &self,
        path: &mut Path,
        visit: &mut dyn FnMut(&Path) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for (element, node) in self.children.iter() {
            path.with_element(element.clone(), |path| {
                if node.member {
                    visit(path)?;
                }
                node.subtree.visit(path, visit)
            })?;
        }
        ControlFlow::Continue(())
    }

    /// Writes `fieldsV1`.
    pub(crate) fn encode(&self) -> Value {
        let mut fields = Map::new();
        for (element, node) in self.children.iter() {
            let mut subtree = node.subtree.encode();
            if node.member && !node.subtree.is_empty() {
                subtree["."] = json!({});
            }
            fields.insert(element.encode(), subtree);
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

            let element = PathElement::decode(name).ok_or_else(|| SetError(name.clone()))?;
            let subtree = Self::decode(value)?;
            let member = value
                .as_object()
                .is_some_and(|fields| fields.is_empty() || fields.contains_key("."));
            if let Some(node) = (Node { member, subtree }).non_empty() {
                set.children.insert(element, node);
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
        let element = prop_oneof![
            "[a-c]".prop_map(PathElement::Field),
            (1..3_i64).prop_map(|n| PathElement::Key(json!({"port": n}).to_string())),
            "[a-b]".prop_map(|v| PathElement::Value(json!(v).to_string())),
        ];
        let path = prop::collection::vec(element, 1..4).prop_map(|elements| Path { elements });
        prop::collection::vec(path, 0..8).prop_map(Set::from_iter)
    }

    fn has(set: &Set, path: &Path) -> bool {
        set.paths().contains(path)
    }

    #[test]
    fn sets_are_encoded_as_in_kubernetes() {
        let encoded = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {
                "f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}},
                "f:type": {},
            },
        });
        let set = Set::decode(&encoded).unwrap();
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
        assert_eq!(set.encode(), encoded);
        assert!(Set::decode(&json!({"spec": {}})).is_err());
        assert!(Set::decode(&json!({"f:spec": 1})).is_err());
    }

    proptest! {
        #[test]
        fn operations_in_place_equal_those_that_copy(a in any_set(), b in any_set()) {
            let mut union = a.clone();
            union.append(b.clone());
            prop_assert_eq!(union, a.union(&b));

            let mut difference = a.clone();
            difference.remove_all(&b);
            prop_assert_eq!(difference, a.difference(&b));

            let mut recursive_difference = a.clone();
            recursive_difference.remove_subtrees(&b);
            prop_assert_eq!(recursive_difference, a.recursive_difference(&b));
        }

        #[test]
        fn operations_are_those_of_sets(a in any_set(), b in any_set()) {
            prop_assert_eq!(&Set::decode(&a.encode()).unwrap(), &a);

            let union = a.union(&b);
            let intersection = a.intersection(&b);
            let difference = a.difference(&b);
            let recursive_difference = a.recursive_difference(&b);

            for path in union.paths() {
                let in_a = has(&a, &path);
                let in_b = has(&b, &path);
                prop_assert!(in_a || in_b);
                prop_assert!(union.has_path(&path));
                prop_assert_eq!(has(&intersection, &path), in_a && in_b);
                prop_assert_eq!(has(&difference, &path), in_a && !in_b);

                let covered = b.paths().iter().any(|prefix| path.elements.starts_with(&prefix.elements));
                prop_assert_eq!(has(&recursive_difference, &path), in_a && !covered);
            }

            prop_assert_eq!(difference.union(&intersection), a);
            prop_assert_eq!(union.paths().is_empty(), union.is_empty());
        }
    }
}
