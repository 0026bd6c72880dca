//! ControllerRevisions: the templates that a StatefulSet or DaemonSet has had, for rollouts and `kubectl rollout undo`.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use svcnet_api::types::ObjectKey;

use crate::kind::Kind;
use crate::object::Controller;
use crate::object::revision::Revision;
use crate::object::template::Template;
use crate::operation::{Operation, Outcome};
use crate::view::objects::Objects;

/// What a controller stores of a template: a patch that brings it back.
pub(crate) fn data(template: &Template) -> Value {
    let mut template = template.value();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// The revisions of a controller.
pub(crate) struct History<'a> {
    /// In the order of their numbers.
    revisions: Vec<&'a Revision>,
}

/// The revision of the present template.
pub(crate) enum CurrentRevision<'a> {
    Stored(&'a Revision),
    /// It is written first.
    Pending,
    /// Another revision has its name.
    Collision,
}

impl<'a> History<'a> {
    pub(crate) fn of(
        controller: &Controller<'_>,
        objects: &'a Objects<Revision>,
        outcome: &mut Outcome,
    ) -> Self {
        let (mut revisions, operations) = controller.claim(Kind::ControllerRevision.resource(), objects);
        outcome.operations.extend(operations);
        revisions.sort_by_key(|revision| (revision.number, revision.meta.created, &revision.meta.name));
        Self { revisions }
    }

    pub(crate) fn named(&self, name: &str) -> Option<&'a Revision> {
        self.revisions
            .iter()
            .copied()
            .find(|revision| revision.meta.name == name)
    }

    /// The revision of `template`, which gets the highest number. If none has it yet, one with this name and these labels is created.
    pub(crate) fn current(
        &self,
        controller: &Controller<'_>,
        template: &Template,
        (name, labels): (String, Value),
        objects: &Objects<Revision>,
        outcome: &mut Outcome,
    ) -> CurrentRevision<'a> {
        let last = self.revisions.last().map_or(0, |revision| revision.number);
        let equal = self
            .revisions
            .iter()
            .rfind(|revision| revision.template == *template);
        let Some(revision) = equal else {
            let meta = controller.meta;
            if objects.get(&ObjectKey::new(&meta.namespace, &name)).is_some() {
                return CurrentRevision::Collision;
            }
            let mut annotations = meta.annotations.clone();
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
            let object = json!({
                "metadata": {
                    "name": name, "namespace": meta.namespace, "labels": labels, "annotations": annotations,
                    "ownerReferences": [controller.reference()],
                },
                "data": data(template), "revision": last + 1,
            });
            outcome.add(Operation::create(Kind::ControllerRevision, object));
            return CurrentRevision::Pending;
        };
        if revision.number < last {
            let patch = json!({"revision": last + 1});
            outcome.add(Operation::patch(
                Kind::ControllerRevision.resource(),
                &revision.meta,
                patch,
            ));
            return CurrentRevision::Pending;
        }
        CurrentRevision::Stored(revision)
    }

    /// The hashes of all revisions with this template: users and other controllers may have written some.
    pub(crate) fn hashes_of(&self, template: &Template, label: &str) -> BTreeSet<&'a str> {
        let equal = self
            .revisions
            .iter()
            .filter(|revision| revision.template == *template);
        equal
            .filter_map(|revision| revision.meta.labels.get(label))
            .map(String::as_str)
            .collect()
    }

    /// Deletes the oldest revisions beyond the limit. Those in use, by name or by hash, do not count.
    pub(crate) fn truncate(&self, limit: usize, used: &BTreeSet<&str>, label: &str, outcome: &mut Outcome) {
        let is_unused = |revision: &&&Revision| {
            let hash = revision
                .meta
                .labels
                .get(label)
                .map(String::as_str)
                .unwrap_or_default();
            !used.contains(revision.meta.name.as_str()) && !used.contains(hash)
        };
        let unused: Vec<_> = self.revisions.iter().filter(is_unused).collect();
        let surplus = unused.len().saturating_sub(limit);
        for revision in unused.into_iter().take(surplus) {
            outcome.add(Operation::delete(Kind::ControllerRevision, &revision.meta));
        }
    }
}
