//! The default class of new objects, which an annotation of the class marks (kube-apiserver's admission
//! plugins `DefaultIngressClass` and `DefaultStorageClass`).

use std::cmp::Reverse;

use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::registry::by_kind;

use super::Registry;
use crate::object;

/// Gives a new object the default class if it specifies none. Among several defaults the newest wins, then
/// the first by name.
pub(super) fn set(registry: &Registry, kind: &Kind, new: &mut Value) {
    let Some(rule) = kind.class else {
        return;
    };
    let named = !new["spec"][rule.field].is_null();
    if named || annotation(new, rule.annotation).is_some() {
        return;
    }
    let classes = registry.objects(by_kind(rule.class.0, rule.class.1), None);
    // StorageClasses may still have the annotation's beta name.
    let beta = rule.marked_by.replace("storageclass.", "storageclass.beta.");
    let is_default = |class: &Value| {
        [rule.marked_by, &beta]
            .iter()
            .any(|name| annotation(class, name) == Some("true"))
    };
    if let Some(name) = newest(classes.filter(is_default)) {
        new["spec"][rule.field] = name.into();
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object.get("metadata")?.get("annotations")?.get(name)?.as_str()
}

/// Timestamps in metadata have one format, so their text sorts by time.
fn newest(classes: impl Iterator<Item = Value>) -> Option<String> {
    let text = |class: &Value, field| object::meta_text(class, field).to_string();
    let all = classes.map(|class| (Reverse(text(&class, "creationTimestamp")), text(&class, "name")));
    all.min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_default_wins_then_the_first_by_name() {
        let class = |name: &str, at: &str| json!({"metadata": {"name": name, "creationTimestamp": at}});
        let (old, new) = ("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z");
        let all = [class("a", old), class("c", new), class("b", new)];
        assert_eq!(newest(all.into_iter()).as_deref(), Some("b"));
        assert_eq!(newest(std::iter::empty()), None);
    }
}
