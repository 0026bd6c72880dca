//! The objects in memory, and reads of them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::history::{Compacted, Event, History};
use crate::key::{Collection, Key};
use crate::value::Entry;

/// A part of a collection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Range {
    pub namespace: Option<String>,
    /// Start after this path.
    pub after: Option<String>,
    /// The maximum number of objects.
    pub limit: Option<usize>,
}

/// A consistent list at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub revision: u64,
    /// Path and object, ordered by path.
    pub entries: Vec<(Arc<str>, Entry)>,
    /// The number of objects beyond the limit.
    pub remaining: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    /// The revision is no longer in the history.
    #[error(transparent)]
    Compacted(Compacted),
    /// The revision is in the future.
    #[error("Too large resource version: {asked}, current: {current}")]
    Future { asked: u64, current: u64 },
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) entries: BTreeMap<Arc<str>, Entry>,
    pub(crate) history: History,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) revision: u64,
    pub(crate) tables: Vec<Table>,
}

impl State {
    pub(crate) fn table(&self, collection: Collection) -> &Table {
        &self.tables[usize::from(collection.0)]
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Entry> {
        self.entry(key.collection, key.path())
    }

    pub(crate) fn entry(&self, collection: Collection, path: &str) -> Option<&Entry> {
        self.table(collection).entries.get(path)
    }

    pub(crate) fn apply(&mut self, collection: Collection, event: Event) {
        self.revision = event.revision;
        let table = &mut self.tables[usize::from(collection.0)];
        if event.deleted {
            table.entries.remove(&event.path);
        } else {
            let entry = Entry {
                revision: event.revision,
                value: event.value.clone(),
            };
            table.entries.insert(event.path.clone(), entry);
        }
        table.history.push(Arc::new(event));
    }

    pub(crate) fn list(
        &self,
        collection: Collection,
        prefix: &str,
        range: &Range,
        at: Option<u64>,
    ) -> Result<Snapshot, ListError> {
        let current = self.revision;
        let table = self.table(collection);
        let (start, end) = bounds(prefix, range);
        let limit = range.limit.unwrap_or(usize::MAX);

        let bounds = (bound(&start), bound(&end));

        let entries = table.entries.range::<str, _>(bounds);
        let at = at.unwrap_or(current);
        if at == current {
            return Ok(snapshot(current, entries, limit));
        }
        if at > current {
            return Err(ListError::Future { asked: at, current });
        }

        let mut later = table
            .history
            .after(at)
            .map_err(ListError::Compacted)?
            .rev()
            .peekable();
        if later.peek().is_none() {
            return Ok(snapshot(at, entries, limit));
        }

        // Undoes the later changes, newest first.
        let mut earlier: BTreeMap<Arc<str>, Entry> = entries.map(owned).collect();
        for event in later {
            match &event.previous {
                Some(entry) => earlier.insert(event.path.clone(), entry.clone()),
                None => earlier.remove(&event.path),
            };
        }
        Ok(snapshot(at, earlier.range::<str, _>(bounds), limit))
    }
}

fn snapshot<'a>(
    revision: u64,
    mut all: impl Iterator<Item = (&'a Arc<str>, &'a Entry)>,
    limit: usize,
) -> Snapshot {
    Snapshot {
        revision,
        entries: all.by_ref().take(limit).map(owned).collect(),
        remaining: all.count(),
    }
}

fn owned((path, entry): (&Arc<str>, &Entry)) -> (Arc<str>, Entry) {
    (path.clone(), entry.clone())
}

fn bound(bound: &Bound<String>) -> Bound<&str> {
    match bound {
        Bound::Included(s) => Bound::Included(s),
        Bound::Excluded(s) => Bound::Excluded(s),
        Bound::Unbounded => Bound::Unbounded,
    }
}

/// The bounds of a range. `0` is the character after `/`. A range that would end before its start (a token of
/// another namespace) is empty, since `BTreeMap` panics on those.
fn bounds(prefix: &str, range: &Range) -> (Bound<String>, Bound<String>) {
    let (first, end) = match &range.namespace {
        Some(ns) => (
            Bound::Included(format!("{prefix}{ns}/")),
            Bound::Excluded(format!("{prefix}{ns}0")),
        ),
        None if prefix.is_empty() => (Bound::Unbounded, Bound::Unbounded),
        None => (
            Bound::Included(prefix.to_string()),
            Bound::Excluded(format!("{prefix}{}", char::MAX)),
        ),
    };

    let start = match (&first, &range.after) {
        (Bound::Included(first), Some(after)) if after < first => Bound::Included(first.clone()),
        (_, Some(after)) => Bound::Excluded(after.clone()),
        (_, None) => first,
    };

    if let Bound::Excluded(low) | Bound::Included(low) = &start
        && let Bound::Excluded(high) = &end
        && low >= high
    {
        return (Bound::Included(high.clone()), Bound::Excluded(high.clone()));
    }

    (start, end)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    const COLLECTION: Collection = Collection(0);

    fn empty_state() -> State {
        let table = Table {
            entries: BTreeMap::new(),
            history: History::new(0),
        };
        State {
            revision: 0,
            tables: vec![table],
        }
    }

    fn list_paths(state: &State, prefix: &str, namespace: Option<&str>, after: Option<&str>) -> Vec<String> {
        let range = Range {
            namespace: namespace.map(str::to_string),
            after: after.map(str::to_string),
            limit: None,
        };
        let entries = state.list(COLLECTION, prefix, &range, None).unwrap().entries;
        entries.iter().map(|(path, _)| path.to_string()).collect()
    }

    #[test]
    fn a_prefix_selects_only_its_own_paths() {
        let mut state = empty_state();
        for path in ["a:/x", "a:n/x", "a:o/x", "a.b:n/x", "ab:n/x", "b:n/x"] {
            apply_change(&mut state, path, false);
        }

        assert_eq!(list_paths(&state, "a:", None, None), ["a:/x", "a:n/x", "a:o/x"]);
        assert_eq!(list_paths(&state, "a:", Some("n"), None), ["a:n/x"]);
        assert_eq!(list_paths(&state, "a:", None, Some("a:n/x")), ["a:o/x"]);
        assert_eq!(list_paths(&state, "a:", None, Some("/")).len(), 3);
        assert_eq!(list_paths(&state, "a:", None, Some("ab:")), [""; 0]);
    }

    fn apply_change(state: &mut State, path: &str, deleted: bool) {
        let previous = state.table(COLLECTION).entries.get(path).cloned();
        if deleted && previous.is_none() {
            return;
        }
        let revision = state.revision + 1;
        let value = Bytes::from(revision.to_string());
        let event = Event {
            revision,
            path: path.into(),
            value,
            deleted,
            previous,
        };
        state.apply(COLLECTION, event);
    }

    proptest! {
        /// A list at an earlier revision is the same as the list at that time.
        #[test]
        fn lists_go_back_in_time(changes in prop::collection::vec((0..3u8, 0..4u8, any::<bool>()), 1..60)) {
            let mut state = empty_state();
            let mut snapshots = Vec::new();
            for (ns, name, deleted) in changes {
                apply_change(&mut state, &format!("n{ns}/{name}"), deleted);
                snapshots.push(state.list(COLLECTION, "", &Range::default(), None).unwrap());
            }

            for snapshot in snapshots {
                let at = Some(snapshot.revision);
                let replayed = state.list(COLLECTION, "", &Range::default(), at).unwrap();
                prop_assert_eq!(replayed, snapshot);
            }
        }

        /// All pages together are the whole list.
        #[test]
        fn pages_add_up_to_the_full_list(
            names in prop::collection::btree_set((0..3u8, 0..9u8), 0..20),
            limit in 1..5usize,
        ) {
            let mut state = empty_state();
            for (ns, name) in &names {
                apply_change(&mut state, &format!("n{ns}/{name}"), false);
            }

            for namespace in [None, Some("n1".to_string()), Some("n".to_string())] {
                let all = Range { namespace, ..Range::default() };
                let full_list = state.list(COLLECTION, "", &all, None).unwrap().entries;

                let mut pages = Vec::new();
                let mut after = None;
                loop {
                    let range = Range { after: after.clone(), limit: Some(limit), ..all.clone() };
                    let page = state.list(COLLECTION, "", &range, None).unwrap();
                    let Some((last, _)) = page.entries.last() else { break };
                    after = Some(last.to_string());
                    pages.extend(page.entries);
                    prop_assert_eq!(pages.len() + page.remaining, full_list.len());
                }
                prop_assert_eq!(pages, full_list);
            }
        }
    }

    #[test]
    fn namespaces_with_a_common_prefix_are_separate() {
        let mut state = empty_state();
        for path in ["a/x", "a-b/x", "ab/x", "/x"] {
            apply_change(&mut state, path, false);
        }

        assert_eq!(list_paths(&state, "", Some("a"), None), ["a/x"]);
        assert_eq!(list_paths(&state, "", Some(""), None), ["/x"]);
        assert_eq!(list_paths(&state, "", Some("a"), Some("zzz/x")), [] as [&str; 0]);
        assert_eq!(list_paths(&state, "", Some("ab"), Some("a/x")), ["ab/x"]);
    }
}
