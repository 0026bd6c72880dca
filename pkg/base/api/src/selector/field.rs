//! Field selectors (k8s.io/apimachinery, pkg/fields): exact matches on the selectable fields of a kind.

use std::borrow::Cow;
use std::fmt;

use serde_json::Value;

use crate::kind::Kind;

/// All terms must match. Without terms, it selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Term {
    field: String,
    equal: bool,
    value: String,
}

/// The messages are those of kube-apiserver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldSelectorError {
    #[error("invalid selector: '{selector}'; can't understand '{term}'")]
    Syntax { selector: String, term: String },
    #[error("invalid field selector: {0}: trailing or unknown escape")]
    Escape(String),
    #[error("field label not supported: {0}")]
    NotSupported(String),
    #[error("{0:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")]
    NotKnown(String),
}

impl FieldSelector {
    pub fn everything() -> Self {
        Self::default()
    }

    /// Parses the syntax of `kubectl get --field-selector` and of the query parameter `fieldSelector`.
    pub fn parse(text: &str, kind: &Kind) -> Result<Self, FieldSelectorError> {
        Self::parse_with(text, &|field| check_field(field, kind))
    }

    /// Like [`parse`](Self::parse), for a kind whose selectable fields are unknown.
    pub fn parse_any(text: &str) -> Result<Self, FieldSelectorError> {
        Self::parse_with(text, &|_| Ok(()))
    }

    fn parse_with(
        text: &str,
        check: &dyn Fn(&str) -> Result<(), FieldSelectorError>,
    ) -> Result<Self, FieldSelectorError> {
        let mut terms = Vec::new();
        for part in split_terms(text).into_iter().filter(|p| !p.is_empty()) {
            let term = split_term(part).ok_or_else(|| FieldSelectorError::Syntax {
                selector: text.to_string(),
                term: part.to_string(),
            })?;
            check(term.field)?;

            let value = unescape(term.escaped_value)?;
            terms.push(Term {
                field: term.field.to_string(),
                equal: term.equal,
                value,
            });
        }

        Ok(Self { terms })
    }

    pub fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }

    /// The value that the selector requires for a field. With one for `metadata.name`, a list is a single
    /// lookup.
    pub fn required(&self, field: &str) -> Option<&str> {
        self.terms
            .iter()
            .find(|t| t.equal && t.field == field)
            .map(|t| t.value.as_str())
    }

    /// The dotted paths of the fields that [`matches`](Self::matches) reads.
    pub fn paths(&self) -> Vec<&str> {
        let mut paths = Vec::new();
        for term in &self.terms {
            paths.push(term.field.as_str());
            // See `field_value`.
            if term.field == "source" {
                paths.push("reportingComponent");
            }
        }

        paths
    }

    pub fn matches(&self, object: &Value) -> bool {
        self.terms.iter().all(|term| {
            let is_equal = field_value(object, &term.field) == term.value.as_str();
            if term.equal { is_equal } else { !is_equal }
        })
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Term { field, equal, value }) in self.terms.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            let sign = if *equal { "=" } else { "!=" };
            write!(f, "{comma}{field}{sign}{}", escape(value))?;
        }
        Ok(())
    }
}

/// The value at a dotted path, as a selector compares it. Empty for missing fields.
pub fn field_value<'a>(object: &'a Value, path: &str) -> Cow<'a, str> {
    // The only computed field (pkg/registry/core/event, ToSelectableFields).
    if path == "source" && object.get("source").is_some_and(Value::is_object) {
        let component = field_value(object, "source.component");
        return if component.is_empty() {
            field_value(object, "reportingComponent")
        } else {
            component
        };
    }

    let value = path.split('.').try_fold(object, |value, name| value.get(name));
    match value {
        Some(Value::String(text)) => Cow::Borrowed(text),
        Some(value @ (Value::Bool(_) | Value::Number(_))) => Cow::Owned(value.to_string()),
        _ if matches!(path, "spec.unschedulable" | "spec.hostNetwork") => Cow::Borrowed("false"),
        _ => Cow::Borrowed(""),
    }
}

fn check_field(field: &str, kind: &Kind) -> Result<(), FieldSelectorError> {
    let is_metadata_field = field == "metadata.name" || (field == "metadata.namespace" && kind.namespaced);
    if is_metadata_field || kind.selectable_fields.contains(&field) {
        Ok(())
    } else if kind.selectable_fields.is_empty() && !kind.is_custom() {
        // The message of DefaultMetaV1FieldSelectorConversion, for kinds without a conversion of their own.
        Err(FieldSelectorError::NotKnown(field.to_string()))
    } else {
        Err(FieldSelectorError::NotSupported(field.to_string()))
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let mut start = 0;
    let mut escaped = false;

    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b',' => {
                terms.extend(text.get(start..offset));
                start = offset + 1;
            }
            _ => {}
        }
    }

    terms.extend(text.get(start..));
    terms
}

struct RawTerm<'a> {
    field: &'a str,
    equal: bool,
    escaped_value: &'a str,
}

/// Splits a term at its first operator: `=`, `==` or `!=`.
fn split_term(term: &str) -> Option<RawTerm<'_>> {
    let (left, right) = term.split_once('=')?;
    if let Some(field) = left.strip_suffix('!') {
        return Some(RawTerm {
            field,
            equal: false,
            escaped_value: right,
        });
    }

    Some(RawTerm {
        field: left,
        equal: true,
        escaped_value: right.strip_prefix('=').unwrap_or(right),
    })
}

fn unescape(text: &str) -> Result<String, FieldSelectorError> {
    let mut plain = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        match c {
            '\\' => match characters.next() {
                Some(c @ ('\\' | ',' | '=')) => plain.push(c),
                _ => return Err(FieldSelectorError::Escape(text.to_string())),
            },
            ',' | '=' => return Err(FieldSelectorError::Escape(text.to_string())),
            c => plain.push(c),
        }
    }

    Ok(plain)
}

fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if matches!(c, '\\' | ',' | '=') {
            escaped.push('\\');
        }
        escaped.push(c);
    }

    escaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::registry::by_kind;

    fn parse(kind: &str, text: &str) -> Result<FieldSelector, FieldSelectorError> {
        FieldSelector::parse(text, by_kind("v1", kind).unwrap())
    }

    #[test]
    fn fields_select() {
        let pod = json!({"metadata": {"name": "web-1", "namespace": "default"}, "spec": {"nodeName": "n2"}});
        for matching in [
            "",
            "metadata.name=web-1",
            "spec.nodeName==n2,metadata.namespace!=kube-system",
            "status.phase=",
        ] {
            assert!(parse("Pod", matching).unwrap().matches(&pod), "{matching}");
        }

        for mismatching in [
            "metadata.name=web",
            "spec.nodeName!=n2",
            "status.phase=Running",
            "status.podIP!=",
        ] {
            assert!(!parse("Pod", mismatching).unwrap().matches(&pod), "{mismatching}");
        }

        assert!(parse("Pod", "spec.hostNetwork=false").unwrap().matches(&pod));
        assert_eq!(
            parse("Pod", "metadata.name=web-1")
                .unwrap()
                .required("metadata.name"),
            Some("web-1")
        );
    }

    #[test]
    fn events_are_selected_by_their_object() {
        let event = json!({
            "involvedObject": {"kind": "Service", "name": "nginx", "namespace": "default", "uid": "1"},
            "type": "Warning",
            "source": {"component": "svcnet"},
        });
        let text = "involvedObject.name=nginx,involvedObject.namespace=default,\
                    involvedObject.kind=Service,source=svcnet";

        assert!(parse("Event", text).unwrap().matches(&event));
    }

    #[test]
    fn errors_are_those_of_kube_apiserver() {
        for (kind, text, expected) in [
            ("Pod", "spec.foo=1", "field label not supported: spec.foo"),
            (
                "Namespace",
                "metadata.namespace=a",
                "field label not supported: metadata.namespace",
            ),
            (
                "ConfigMap",
                "data.a=1",
                "\"data.a\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"",
            ),
            (
                "Pod",
                "status.phase",
                "invalid selector: 'status.phase'; can't understand 'status.phase'",
            ),
        ] {
            assert_eq!(parse(kind, text).unwrap_err().to_string(), expected);
        }
    }

    proptest! {
        #[test]
        fn what_is_printed_parses_back(value in "[a-z,=\\\\!.]{0,8}", equal: bool) {
            let term = Term { field: "status.phase".into(), equal, value };
            let selector = FieldSelector { terms: vec![term] };

            prop_assert_eq!(parse("Pod", &selector.to_string()).unwrap(), selector);
        }
    }
}
