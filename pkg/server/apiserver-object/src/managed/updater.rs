//! Updates the owners of an object's fields for a write (structured-merge-diff, merge/update.go).

use std::collections::BTreeMap;

use serde_json::Value;

use super::emptied::{restore_applied, restore_owned};
use super::merge::{Comparison, compare, merge, remove};
use super::owners::{Conflict, ManagedFieldsEntry, Manager, Owners};
use super::set::Set;
use super::shape::Shape;
use super::walk::fields_of;

pub(crate) struct Updater<'a> {
    pub(crate) schema: Option<Shape<'a>>,
    pub(crate) api_version: &'a str,
    /// The schemas of the other versions in which owners have written, by API version. A field can be atomic
    /// in only some of them.
    pub(crate) other_schemas: BTreeMap<String, Shape<'a>>,
    /// Fields that a write of this (sub)resource cannot change.
    pub(crate) reset: Set,
    /// Whether `reset` protects only the owners in `api_version`. Each version of a custom kind has its own
    /// strategy, which does not know the others.
    pub(crate) resets_one_version: bool,
}

/// The changes of a write, as the owners in each version see them.
struct Changes<'a> {
    updater: &'a Updater<'a>,
    /// The changes without the reset fields.
    filtered: Comparison,
    /// The changes including the reset fields. `None` unless `resets_one_version` is set.
    unfiltered: Option<Comparison>,
    /// The changes according to each of `other_schemas`.
    by_version: BTreeMap<&'a str, Comparison>,
}

impl Changes<'_> {
    fn of(&self, entry: &ManagedFieldsEntry) -> &Comparison {
        if let Some(changes) = self.by_version.get(entry.api_version.as_str()) {
            changes
        } else if let Some(unfiltered) = &self.unfiltered
            && entry.api_version != self.updater.api_version
        {
            unfiltered
        } else {
            &self.filtered
        }
    }
}

pub(crate) struct ApplyOutcome {
    /// `None` if the object does not change.
    pub(crate) object: Option<Value>,
    pub(crate) owners: Owners,
}

impl Updater<'_> {
    /// The owners after a write other than an apply: the manager gets the fields that it added and changed,
    /// which others lose, and all managers lose the removed ones.
    pub(crate) fn update(&self, live: &Value, new: &Value, mut owners: Owners, manager: &Manager) -> Owners {
        self.reconcile(&mut owners);

        let changes = self.changes(live, new);
        owners.remove_fields(&|entry| &changes.of(entry).modified, Some(manager));
        owners.remove_fields(&|entry| &changes.of(entry).added, Some(manager));
        owners.remove_fields(&|entry| &changes.of(entry).removed, None);

        let changed = changes.filtered.into_changed();
        if !changed.is_empty() {
            let entry = owners
                .entries
                .entry(manager.clone())
                .or_insert_with(|| ManagedFieldsEntry {
                    fields: Set::default(),
                    api_version: self.api_version.to_string(),
                    time: None,
                });
            entry.fields.append(changed);
        }

        owners
    }

    /// Merges an applied configuration into an object, and removes the fields that the manager applied before
    /// and that have no owner now.
    ///
    /// # Errors
    /// The conflicts: fields of other managers that would change, unless `force` is set.
    pub(crate) fn apply(
        &self,
        live: &Value,
        applied: &Value,
        mut owners: Owners,
        manager: &Manager,
        force: bool,
    ) -> Result<ApplyOutcome, Vec<Conflict>> {
        self.reconcile(&mut owners);
        let merged = merge(live, applied, self.schema);

        let fields = fields_of(applied, self.schema).recursive_difference(&self.reset);
        let time = owners.entries.get(manager).and_then(|entry| entry.time.clone());
        let entry = ManagedFieldsEntry {
            fields,
            api_version: self.api_version.to_string(),
            time,
        };

        let last = owners.entries.insert(manager.clone(), entry);
        let new = match last {
            Some(last) if !last.fields.is_empty() => {
                let mut pruned = self.prune(merged, &owners, &last);
                restore_applied(&mut pruned, applied, self.schema);
                for (other, entry) in owners.entries.iter().filter(|(other, _)| *other != manager) {
                    restore_owned(&mut pruned, live, &entry.fields, other.operation, self.schema);
                }
                pruned
            }
            _ => merged,
        };

        let changes = self.changes(live, &new);
        let conflicts = owners.conflicts(manager, |entry| changes.of(entry).changed());
        if !force && !conflicts.is_empty() {
            return Err(conflicts);
        }

        owners.remove_fields(&|entry| &changes.of(entry).modified, Some(manager));
        owners.remove_fields(&|entry| &changes.of(entry).added, Some(manager));
        owners.remove_fields(&|entry| &changes.of(entry).removed, Some(manager));

        let object = if changes.filtered.is_same() {
            None
        } else {
            Some(new)
        };
        Ok(ApplyOutcome { object, owners })
    }

    fn changes(&self, live: &Value, new: &Value) -> Changes<'_> {
        let mut filtered = compare(live, new, self.schema);
        let unfiltered = if self.resets_one_version {
            Some(filtered.clone())
        } else {
            None
        };
        filtered.exclude(&self.reset);

        let mut by_version = BTreeMap::new();
        for (version, schema) in &self.other_schemas {
            let mut changes = compare(live, new, Some(*schema));
            if !self.resets_one_version {
                changes.exclude(&self.reset);
            }
            by_version.insert(version.as_str(), changes);
        }

        Changes {
            updater: self,
            filtered,
            unfiltered,
            by_version,
        }
    }

    /// Adapts the owners to the current schemas. Only those of custom kinds change.
    fn reconcile(&self, owners: &mut Owners) {
        let Some(current_schema @ Shape::Custom { .. }) = self.schema else {
            return;
        };

        for entry in owners.entries.values_mut() {
            let schema = self
                .other_schemas
                .get(&entry.api_version)
                .unwrap_or(&current_schema);
            entry.fields.collapse_atomic(*schema);
        }
    }

    /// Removes the fields that the manager applied last time and that have no owner now.
    fn prune(&self, merged: Value, owners: &Owners, last: &ManagedFieldsEntry) -> Value {
        let merged = &merged;
        let all = self.named_fields(merged);
        let last = last.named_fields(self.schema);

        // Keep the fields that other managers own or that this one still applies (`addBackOwnedItems`).
        let mut kept = self.named_fields(&remove(merged, &last, self.schema));
        kept.add_all(&owners.fields().with_named_members(self.schema));

        // Keep the fields that this manager never owned, even if their parent is removed
        // (`addBackDanglingItems`).
        let remaining = self.named_fields(&remove(merged, &all.difference(&kept), self.schema));
        drop(kept);

        remove(
            merged,
            &all.difference(&remaining).intersection(&last),
            self.schema,
        )
    }

    fn named_fields(&self, object: &Value) -> Set {
        fields_of(object, self.schema).with_named_members(self.schema)
    }
}
