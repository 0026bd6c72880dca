//! The default class of new objects, which an annotation of the class marks (kube-apiserver's admission
//! plugins `DefaultIngressClass` and `DefaultStorageClass`).

use std::cmp::Reverse;

use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::meta::annotation;
use svcnet_api::registry::by_kind;

use super::Registry;
use crate::object;

/// Gives a new object the default class if it specifies none. Among several defaults the newest wins, then
/// the first by name.
pub(super) fn set(registry: &Registry, kind: &Kind, new: &mut Value) {
    let Some(rule) = kind.class else {
        return;
    };
    let has_class = !new["spec"][rule.field].is_null();
    if has_class || annotation(new, rule.annotation).is_some() {
        return;
    }

    // StorageClasses may still have the annotation's beta name.
    let beta = rule.marked_by.replace("storageclass.", "storageclass.beta.");
    let (api_version, class_kind) = rule.class;
    let defaults = registry
        .objects(by_kind(api_version, class_kind), None)
        .filter(|class| {
            annotation(class, rule.marked_by) == Some("true") || annotation(class, &beta) == Some("true")
        });

    if let Some(name) = newest(defaults) {
        new["spec"][rule.field] = name.into();
    }
}

/// The name of the newest class. Timestamps in metadata have one format, so their text sorts by time.
fn newest(classes: impl Iterator<Item = Value>) -> Option<String> {
    classes
        .map(|class| {
            let created = object::meta_text(&class, "creationTimestamp").to_string();
            let name = object::meta_text(&class, "name").to_string();
            (Reverse(created), name)
        })
        .min()
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn class(name: &str, created: &str) -> Value {
        json!({"metadata": {"name": name, "creationTimestamp": created}})
    }

    #[test]
    fn the_newest_default_wins_then_the_first_by_name() {
        let old = "2026-01-01T00:00:00Z";
        let new = "2026-01-02T00:00:00Z";
        let all = [class("a", old), class("c", new), class("b", new)];

        assert_eq!(newest(all.into_iter()).as_deref(), Some("b"));
        assert_eq!(newest(std::iter::empty()), None);
    }
}
