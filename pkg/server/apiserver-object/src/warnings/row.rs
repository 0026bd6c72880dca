//! Applies a row of the table in `fields` to an object.

use serde_json::Value;
use svcnet_api::{FieldPath, Fields as _, Kind};

use super::address::{of_address, of_network};
use crate::pod_security::template_pointer;

#[derive(Debug)]
pub(super) struct Row {
    pub(super) kind: &'static str,
    /// `[]` after a name selects every item of the list.
    pub(super) path: &'static str,
    pub(super) rule: Rule,
}

/// When a field gets a warning.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    /// An IP address in a form that Kubernetes will refuse.
    Address,
    /// Like `Address`, for the `ip` of an entry. As in Kubernetes, the warning refers to the entry.
    EntryAddress,
    /// A network in a form that Kubernetes will refuse, or with host bits.
    Network,
    /// Any non-empty value.
    NoEffect(&'static str),
    NoEffectIf(Condition, &'static str),
    /// Like `NoEffectIf`, while svcnet's scheduler is enabled.
    NeedsKubeScheduler(Condition, &'static str),
}

/// Whether ignoring a field's value makes a difference.
pub(super) type Condition = fn(Subject<'_>, &Value) -> bool;

/// The object that a row is applied to.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) kind: &'a Kind,
    pub(super) object: &'a Value,
    /// Where the row's path starts: the object, or its pod template.
    pub(super) root: &'a Value,
}

impl Row {
    pub(super) const fn new(kind: &'static str, path: &'static str, rule: Rule) -> Self {
        Self { kind, path, rule }
    }

    pub(super) fn is_in_status(&self) -> bool {
        self.path.starts_with("status.")
    }

    /// The warning, if the row is about a field without effect.
    pub(super) fn message(&self) -> Option<&'static str> {
        match self.rule {
            Rule::NoEffect(message) | Rule::NoEffectIf(_, message) | Rule::NeedsKubeScheduler(_, message) => {
                Some(message)
            }
            Rule::Address | Rule::EntryAddress | Rule::Network => None,
        }
    }

    /// A Pod's fields without effect are also reported in templates, because only a controller sees the
    /// warnings about the pods that it creates.
    pub(super) fn applies_to(&self, kind: &Kind) -> bool {
        self.kind == kind.kind
            || (self.kind == "Pod" && self.message().is_some() && template_pointer(kind).is_some())
    }

    /// The warnings about a write. A field without effect gets one, however many items have it, and only
    /// from the write that sets it.
    pub(super) fn warnings<'a>(
        &self,
        kind: &Kind,
        old: impl FnOnce() -> Option<&'a Value>,
        new: &Value,
    ) -> Vec<String> {
        let Some(message) = self.message() else {
            return self.address_warnings(new);
        };

        let ignored = self.ignored_values(kind, new);
        match ignored.first() {
            Some((path, _)) if old().is_none_or(|old| self.ignored_values(kind, old) != ignored) => {
                vec![format!("{path}: {message}")]
            }
            _ => Vec::new(),
        }
    }

    fn address_warnings(&self, object: &Value) -> Vec<String> {
        let mut found = Vec::new();
        visit(object, self.path, &FieldPath::default(), &mut |path, value| {
            let text = value.as_str().unwrap_or_default();
            match self.rule {
                Rule::Address => found.extend(of_address(path, text)),
                Rule::EntryAddress => found.extend(of_address(path, value.text("ip"))),
                // kube-apiserver accepts white space around source ranges (pkg/apis/core/validation).
                Rule::Network => found.extend(of_network(path, text.trim())),
                Rule::NoEffect(_) | Rule::NoEffectIf(..) | Rule::NeedsKubeScheduler(..) => {}
            }
        });
        found
    }

    fn ignored_values<'a>(&self, kind: &Kind, object: &'a Value) -> Vec<(FieldPath, &'a Value)> {
        let mut root = object;
        let mut root_path = FieldPath::default();
        if self.kind != kind.kind
            && let Some(pointer) = template_pointer(kind)
        {
            for name in pointer.split('/').skip(1) {
                root = &root[name];
                root_path = root_path.child(name);
            }
        }

        let mut ignored = Vec::new();
        visit(root, self.path, &root_path, &mut |path, value| {
            let matters = match self.rule {
                Rule::NoEffect(_) => !is_empty(value),
                Rule::NoEffectIf(condition, _) | Rule::NeedsKubeScheduler(condition, _) => {
                    condition(Subject { kind, object, root }, value)
                }
                Rule::Address | Rule::EntryAddress | Rule::Network => false,
            };
            if matters {
                ignored.push((path.clone(), value));
            }
        });
        ignored
    }
}

/// Whether a value is what Go clients send for an unset field.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Calls `visitor` with the path and value of each field at `path`.
fn visit<'a>(
    value: &'a Value,
    path: &str,
    field_path: &FieldPath,
    visitor: &mut dyn FnMut(&FieldPath, &'a Value),
) {
    if path.is_empty() {
        visitor(field_path, value);
        return;
    }

    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let (name, is_list) = name.strip_suffix("[]").map_or((name, false), |name| (name, true));
    let Some(value) = value.get(name) else { return };
    let field_path = field_path.child(name);

    if is_list {
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            visit(item, rest, &field_path.index(index), visitor);
        }
    } else {
        visit(value, rest, &field_path, visitor);
    }
}
