//! Checks what an informer saw against the acknowledged writes.
//!
//! Each name has one writer, so its writes are totally ordered. An informer that misses and repeats nothing
//! follows that order: its initial list determines where it starts, and each event is the next write. An
//! object absent from a list may be at any of several deletions; all candidate positions are kept until an
//! event decides.

use std::collections::{BTreeMap, BTreeSet};

/// A write that took effect: acknowledged, or found after its acknowledgement was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// `value` is unique among all writes.
    Put {
        value: u64,
        revision: u64,
    },
    Delete,
}

/// All writes, by name.
pub type Acknowledged = BTreeMap<String, Vec<Op>>;

/// The state of an object, as an informer sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    pub name: String,
    pub value: u64,
    pub revision: u64,
}

impl Object {
    /// The write that results in this state.
    fn write(&self) -> Op {
        Op::Put {
            value: self.value,
            revision: self.revision,
        }
    }
}

/// What an informer saw, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen {
    List {
        revision: u64,
        objects: Vec<Object>,
    },
    Added(Object),
    Modified(Object),
    /// `revision` is that of the deletion.
    Deleted {
        name: String,
        revision: u64,
    },
    Bookmark {
        revision: u64,
    },
}

/// The positions that an informer may have reached in a name's writes, as numbers of writes seen.
type Positions = BTreeSet<usize>;

/// Returns a description of each disagreement.
pub fn disagreements(acknowledged: &Acknowledged, seen: &[Seen]) -> Vec<String> {
    let mut checker = Checker {
        acknowledged,
        positions: BTreeMap::new(),
        revision: 0,
        errors: Vec::new(),
    };
    for observation in seen {
        checker.check(observation);
    }

    for (name, ops) in acknowledged {
        let positions = checker.positions.get(name).cloned().unwrap_or_default();
        if !positions.contains(&ops.len()) {
            let total = ops.len();
            checker.errors.push(format!(
                "{name}: {total} writes were acknowledged, it ends after {positions:?}"
            ));
        }
    }
    checker.errors
}

struct Checker<'a> {
    acknowledged: &'a Acknowledged,
    positions: BTreeMap<String, Positions>,
    revision: u64,
    errors: Vec<String>,
}

impl Checker<'_> {
    fn check(&mut self, seen: &Seen) {
        match seen {
            Seen::List { revision, objects } => self.check_list(*revision, objects),
            Seen::Added(object) | Seen::Modified(object) => {
                let is_added = matches!(seen, Seen::Added(_));
                self.check_event(seen, &object.name, object.revision, |previous, op| {
                    *op == object.write() && is_added == is_absent_after(previous)
                });
            }
            Seen::Deleted { name, revision } => {
                self.check_event(seen, name, *revision, |_, op| *op == Op::Delete);
            }
            Seen::Bookmark { revision } => self.advance_revision(seen, *revision, false),
        }
    }

    fn advance_revision(&mut self, seen: &Seen, revision: u64, must_increase: bool) {
        if revision < self.revision || (must_increase && revision == self.revision) {
            self.errors
                .push(format!("{seen:?} comes after revision {}", self.revision));
        }
        self.revision = self.revision.max(revision);
    }

    fn check_list(&mut self, revision: u64, objects: &[Object]) {
        if revision < self.revision {
            self.errors.push(format!(
                "a list of {revision} comes after revision {}",
                self.revision
            ));
        }
        self.revision = revision;

        for Object { name, .. } in objects {
            if !self.acknowledged.contains_key(name) {
                self.errors
                    .push(format!("{name} is in a list, but was never written"));
            }
        }

        for (name, ops) in self.acknowledged {
            let listed = objects.iter().find(|object| object.name == *name);
            let listed_write = listed.map(Object::write);
            let start = self
                .positions
                .get(name)
                .and_then(|positions| positions.first().copied())
                .unwrap_or(0);

            let positions: Positions = (start..=ops.len())
                .filter(|position| is_list_position(ops, *position, listed_write, revision))
                .collect();
            if positions.is_empty() {
                self.errors.push(format!(
                    "{name}: a list of {revision} shows {listed:?}, after {start} of {ops:?}"
                ));
            }
            self.positions.insert(name.clone(), positions);
        }
    }

    /// `matches_event` receives the previous write and the next one.
    fn check_event(
        &mut self,
        seen: &Seen,
        name: &str,
        revision: u64,
        matches_event: impl Fn(Option<&Op>, &Op) -> bool,
    ) {
        self.advance_revision(seen, revision, true);
        let Some(ops) = self.acknowledged.get(name) else {
            self.errors.push(format!("{seen:?}: never written"));
            return;
        };

        let positions = self.positions.entry(name.to_string()).or_default();
        let mut next_positions = Positions::new();
        for &position in positions.iter() {
            if let Some(op) = ops.get(position)
                && matches_event(ops[..position].last(), op)
            {
                next_positions.insert(position + 1);
            }
        }

        if next_positions.is_empty() {
            self.errors.push(format!(
                "{seen:?} is not the next of {name}, which is after {positions:?} of {ops:?}"
            ));
            return;
        }
        *positions = next_positions;
    }
}

fn is_absent_after(last_write: Option<&Op>) -> bool {
    matches!(last_write, None | Some(Op::Delete))
}

/// Whether a list at `list_revision` can be the result of the first `position` writes. `listed` is the write
/// that it contains, if any.
fn is_list_position(ops: &[Op], position: usize, listed: Option<Op>, list_revision: u64) -> bool {
    let (applied, pending) = ops.split_at(position);
    let matches_object = match listed {
        Some(write) => applied.last() == Some(&write),
        None => is_absent_after(applied.last()),
    };

    matches_object
        && put_revisions(applied).all(|revision| revision <= list_revision)
        && put_revisions(pending).all(|revision| revision > list_revision)
}

fn put_revisions(ops: &[Op]) -> impl Iterator<Item = u64> {
    ops.iter().filter_map(|op| match op {
        Op::Put { revision, .. } => Some(*revision),
        Op::Delete => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: u64, revision: u64) -> Op {
        Op::Put { value, revision }
    }

    fn object(name: &str, value: u64, revision: u64) -> Object {
        Object {
            name: name.to_string(),
            value,
            revision,
        }
    }

    fn list(revision: u64, objects: &[Object]) -> Seen {
        Seen::List {
            revision,
            objects: objects.to_vec(),
        }
    }

    fn deleted(name: &str, revision: u64) -> Seen {
        Seen::Deleted {
            name: name.to_string(),
            revision,
        }
    }

    fn acknowledged() -> Acknowledged {
        let a = vec![put(1, 10), put(2, 12), Op::Delete, put(3, 16), Op::Delete];
        BTreeMap::from([("a".to_string(), a), ("b".to_string(), vec![put(4, 11)])])
    }

    fn complete_history() -> Vec<Seen> {
        vec![
            list(10, &[object("a", 1, 10)]),
            Seen::Added(object("b", 4, 11)),
            Seen::Modified(object("a", 2, 12)),
            deleted("a", 13),
            Seen::Bookmark { revision: 15 },
            Seen::Added(object("a", 3, 16)),
            deleted("a", 17),
        ]
    }

    #[test]
    fn a_complete_informer_agrees() {
        assert_eq!(
            disagreements(&acknowledged(), &complete_history()),
            Vec::<String>::new()
        );

        // A later list may skip any number of writes.
        let mut later = complete_history();
        later.splice(2..5, [list(14, &[object("b", 4, 11)])]);
        assert_eq!(disagreements(&acknowledged(), &later), Vec::<String>::new());
        assert_eq!(
            disagreements(&acknowledged(), &[list(20, &[object("b", 4, 11)])]),
            Vec::<String>::new()
        );
    }

    #[test]
    fn missed_repeated_and_reordered_events_are_reported() {
        for index in 1..complete_history().len() {
            let mut missed = complete_history();
            let is_bookmark = matches!(missed.remove(index), Seen::Bookmark { .. });
            assert_eq!(
                disagreements(&acknowledged(), &missed).is_empty(),
                is_bookmark,
                "without {index}"
            );

            let mut duplicated = complete_history();
            duplicated.insert(index, duplicated[index].clone());
            assert_eq!(
                disagreements(&acknowledged(), &duplicated).is_empty(),
                is_bookmark,
                "twice {index}"
            );

            let mut reordered = complete_history();
            reordered.swap(index, index - 1);
            assert!(
                !disagreements(&acknowledged(), &reordered).is_empty(),
                "{index} too early"
            );
        }
    }

    #[test]
    fn lists_that_go_back_in_time_are_reported() {
        let rewound = [
            complete_history(),
            vec![
                list(12, &[object("a", 2, 12), object("b", 4, 11)]),
                list(20, &[object("b", 4, 11)]),
            ],
        ]
        .concat();
        assert!(!disagreements(&acknowledged(), &rewound).is_empty());

        let stale = [list(20, &[object("a", 3, 16), object("b", 4, 11)])];
        assert!(!disagreements(&acknowledged(), &stale).is_empty());

        let lost = [list(20, &[])];
        assert!(!disagreements(&acknowledged(), &lost).is_empty());

        let unknown = [list(20, &[object("b", 4, 11), object("c", 9, 19)])];
        assert!(!disagreements(&acknowledged(), &unknown).is_empty());
    }
}
