//! Rules out most objects for a field selector without parsing them.
//!
//! Each kubelet watches the pods of its node and its own Node, so every change is tested once per node.

use memchr::memmem::Finder;
use svcnet_api::Kind;
use svcnet_api::selector::FieldSelector;

/// Text that the JSON of every selected object contains.
#[derive(Debug, Clone)]
pub struct RequiredText(Box<Finder<'static>>);

impl RequiredText {
    /// `None` if the selector requires no such text.
    pub fn of(selector: &FieldSelector, kind: &Kind) -> Option<Self> {
        // In a custom kind, `spec.nodeName` need not be a string.
        let (key, value) = match selector.required("spec.nodeName") {
            Some(node) if kind.defined.is_none() => ("nodeName", node),
            _ => ("name", selector.required("metadata.name")?),
        };

        // An empty value also selects objects without the field, and JSON may escape other characters.
        let is_literal = value
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.:".contains(&byte));
        if value.is_empty() || !is_literal {
            return None;
        }

        let text = format!(r#""{key}":"{value}""#);
        Some(Self(Box::new(Finder::new(&text).into_owned())))
    }

    /// `object` is compact JSON, as it is stored.
    pub fn is_in(&self, object: &[u8]) -> bool {
        self.0.find(object).is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry::by_kind;

    use super::*;

    #[test]
    fn only_objects_that_cannot_match_are_ruled_out() {
        let pods = by_kind("v1", "Pod").unwrap();
        let pod = json!({"metadata": {"name": "web"}, "spec": {"nodeName": "n10"}}).to_string();
        for (selector, may_match) in [
            ("spec.nodeName=n10", Some(true)),
            ("spec.nodeName=n1", Some(false)),
            ("status.phase!=Failed,metadata.name==web", Some(true)),
            ("metadata.name=n10", Some(false)),
            ("spec.nodeName=", None),
            ("spec.nodeName!=n1", None),
            ("metadata.name=a\"b", None),
        ] {
            let text = RequiredText::of(&FieldSelector::parse(selector, pods).unwrap(), pods);
            assert_eq!(
                text.map(|text| text.is_in(pod.as_bytes())),
                may_match,
                "{selector}"
            );
        }
    }
}
