//! ControllerRevisions: the templates that a StatefulSet or DaemonSet has had, for rollouts and `kubectl
//! rollout undo`.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use svcnet_model::read::patch::replace_template;
use svcnet_model::types::ObjectKey;

use crate::kind::Kind;
use crate::object::Controller;
use crate::object::meta::Labels;
use crate::object::revision::Revision;
use crate::object::template::Template;
use crate::operation::{Operation, Outcome};
use crate::view::objects::Objects;

const REVISION_HISTORY_LIMIT_DEFAULT: i32 = 10;

/// The stored form of a template: a patch that restores it. Go clients such as `kubectl rollout` find the
/// current revision by comparing this with their own encoding of the template, byte by byte.
fn data(template: &Template) -> Value {
    replace_template(as_go_encodes(template))
}

/// The input of the hash in the name of a StatefulSet's revision. It must never change: pods whose revision
/// gets another name are replaced.
pub(crate) fn hashed_data(template: &Template) -> String {
    replace_template(template.value()).to_string()
}

/// Adds the empty fields that Go never omits: structs, and pointers that have an empty default.
fn as_go_encodes(template: &Template) -> Value {
    fn add_empty_fields(name: &str, value: &mut Value) {
        let fields = match value {
            Value::Array(items) => {
                for item in items {
                    add_empty_fields(name, item);
                }
                return;
            }
            Value::Object(fields) => fields,
            _ => return,
        };
        for (name, value) in fields.iter_mut() {
            add_empty_fields(name, value);
        }

        let (field, empty) = match name {
            "containers" | "initContainers" => ("resources", json!({})),
            "grpc" => ("service", json!("")),
            "hostPath" => ("type", json!("")),
            "httpHeaders" | "sysctls" => ("value", json!("")),
            "resourceFieldRef" => ("divisor", json!("0")),
            "volumeClaimTemplate" => ("metadata", json!({})),
            _ => return,
        };
        fields.entry(field).or_insert(empty);
    }

    let mut template = template.value();
    add_empty_fields("", &mut template);
    template
}

/// The revisions of a controller.
pub(crate) struct History<'a> {
    /// The revisions, ordered by number.
    revisions: Vec<&'a Revision>,
}

/// The revision of the current template.
pub(crate) enum CurrentRevision<'a> {
    Stored(&'a Revision),
    /// The revision has to be written first.
    Pending,
    /// The name is taken by another revision.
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

        revisions.retain(|revision| revision.meta.undecodable.is_none());
        revisions.sort_by_key(|revision| (revision.number, revision.meta.created, &revision.meta.key.name));
        Self { revisions }
    }

    pub(crate) fn named(&self, name: &str) -> Option<&'a Revision> {
        self.revisions
            .iter()
            .copied()
            .find(|revision| revision.meta.key.name == name)
    }

    /// The revision of `template`, which gets the highest number. If none has it yet, one with this name and
    /// these labels is created.
    pub(crate) fn current(
        &self,
        controller: &Controller<'_>,
        template: &Template,
        name: String,
        labels: Labels,
        objects: &Objects<Revision>,
        outcome: &mut Outcome,
    ) -> CurrentRevision<'a> {
        let last = self.revisions.last().map_or(0, |revision| revision.number);
        let next = last.saturating_add(1);

        let Some(revision) = self.with_template(template).next_back() else {
            let meta = controller.meta;
            if objects.get(&ObjectKey::new(&meta.key.namespace, &name)).is_some() {
                return CurrentRevision::Collision;
            }

            let mut annotations = meta.annotations.to_value();
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
            outcome.add(create(controller, &name, &labels, &annotations, template, next));
            return CurrentRevision::Pending;
        };

        if revision.number < last {
            let patch = json!({"revision": next});
            outcome.add(Operation::patch(
                Kind::ControllerRevision.resource(),
                &revision.meta,
                patch,
            ));
            return CurrentRevision::Pending;
        }

        // `data` is immutable. If the plan stops after the deletion, the next one creates the same name, so
        // no pod restarts.
        let meta = &revision.meta;
        if revision.is_abbreviated
            && meta.key.name == name
            && meta.finalizers.is_empty()
            && !controller.meta.is_terminating
        {
            outcome.add(Operation::delete(Kind::ControllerRevision, meta));
            outcome.add(create(
                controller,
                &name,
                &meta.labels,
                &meta.annotations,
                template,
                revision.number,
            ));
        }
        CurrentRevision::Stored(revision)
    }

    fn with_template(&self, template: &Template) -> impl DoubleEndedIterator<Item = &'a Revision> {
        let forms = [template.clone(), Template::from(as_go_encodes(template))];
        self.revisions
            .iter()
            .copied()
            .filter(move |revision| forms.contains(&revision.template))
    }

    /// The hashes of all revisions with this template: users and other controllers may have written some.
    pub(crate) fn hashes_of(&self, template: &Template, label: &str) -> BTreeSet<&'a str> {
        self.with_template(template)
            .filter_map(|revision| revision.meta.labels.get(label))
            .map(String::as_str)
            .collect()
    }

    /// Deletes the oldest revisions beyond the limit. Revisions in use, by name or by hash, do not count.
    pub(crate) fn truncate(
        &self,
        limit: Option<i32>,
        used: &BTreeSet<&str>,
        label: &str,
        outcome: &mut Outcome,
    ) {
        let unused: Vec<_> = self
            .revisions
            .iter()
            .filter(|revision| {
                let hash = revision.meta.labels.get(label).map_or("", String::as_str);
                !used.contains(revision.meta.key.name.as_str()) && !used.contains(hash)
            })
            .collect();

        let limit = usize::try_from(limit.unwrap_or(REVISION_HISTORY_LIMIT_DEFAULT)).unwrap_or(usize::MAX);
        let surplus = unused.len().saturating_sub(limit);
        for revision in unused.into_iter().take(surplus) {
            outcome.add(Operation::delete(Kind::ControllerRevision, &revision.meta));
        }
    }
}

fn create(
    controller: &Controller<'_>,
    name: &str,
    labels: &Labels,
    annotations: &Labels,
    template: &Template,
    number: i64,
) -> Operation {
    let object = json!({
        "metadata": {
            "name": name,
            "namespace": controller.meta.key.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": [controller.reference()],
        },
        "data": data(template),
        "revision": number,
    });
    Operation::create(Kind::ControllerRevision, object)
}
