//! Label selectors (k8s.io/apimachinery, pkg/labels).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::Deserialize as _;
use serde_json::Value;

use super::parse::parse;
use crate::names;

/// All requirements must match. Without requirements, it selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Requirement {
    key: String,
    operator: Operator,
    values: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operator {
    Equals,
    /// Also selects objects without the label.
    NotEquals,
    In,
    /// Also selects objects without the label.
    NotIn,
    Exists,
    DoesNotExist,
    /// The label must be an integer.
    GreaterThan,
    /// The label must be an integer.
    LessThan,
}

/// The messages are those of kube-apiserver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub(super) String);

impl LabelSelector {
    pub fn everything() -> Self {
        Self::default()
    }

    /// Selects objects with all of the labels, like `spec.selector` of a Service. An empty selector there
    /// means that the Service has none, which the caller has to check.
    pub fn from_labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        labels
            .into_iter()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                operator: Operator::Equals,
                values: vec![value.clone()],
            })
            .collect()
    }

    /// A `metav1.LabelSelector` in JSON. A missing one selects everything here, which callers have to check.
    pub fn from_json(selector: &Value) -> Result<Self, SelectorError> {
        Self::try_from(&meta::LabelSelector::deserialize(selector).unwrap_or_default())
    }

    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }

    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// `get` returns the value of a label.
    pub fn matches<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements.iter().all(|r| r.matches(get(&r.key)))
    }

    pub fn matches_labels(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
        self.matches(|key| labels.and_then(|l| l.get(key)).map(String::as_str))
    }

    pub fn matches_object(&self, object: &Value) -> bool {
        if self.is_everything() {
            return true;
        }

        let labels = object.get("metadata").and_then(|m| m.get("labels"));
        self.matches(|key| labels.and_then(|l| l.get(key)).and_then(Value::as_str))
    }
}

impl Requirement {
    /// Checks the key, the values, and their number.
    pub fn new(key: &str, operator: Operator, values: &[String]) -> Result<Self, SelectorError> {
        check_key(key)?;
        check_value_count(operator, values)?;

        let is_number = matches!(operator, Operator::GreaterThan | Operator::LessThan);
        for (index, value) in values.iter().enumerate() {
            let quoted = format!("\"{value}\"");
            if is_number && value.parse::<i64>().is_err() {
                let detail = "for 'Gt', 'Lt' operators, the value must be an integer";
                return Err(invalid_value("values[0]", &quoted, detail));
            }
            if let Some(detail) = names::label_value(value).first() {
                return Err(invalid_value(&format!("values[{index}][{key}]"), &quoted, detail));
            }
        }

        let mut values = values.to_vec();
        values.sort();
        values.dedup();
        Ok(Self {
            key: key.to_string(),
            operator,
            values,
        })
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    pub fn operator(&self) -> Operator {
        self.operator
    }

    pub fn values(&self) -> &[String] {
        &self.values
    }

    fn matches(&self, label: Option<&str>) -> bool {
        match self.operator {
            Operator::Equals | Operator::In => self.contains(label),
            Operator::NotEquals | Operator::NotIn => !self.contains(label),
            Operator::Exists => label.is_some(),
            Operator::DoesNotExist => label.is_none(),
            Operator::GreaterThan => self.compare(label) == Some(Ordering::Greater),
            Operator::LessThan => self.compare(label) == Some(Ordering::Less),
        }
    }

    fn contains(&self, label: Option<&str>) -> bool {
        label.is_some_and(|label| self.values.iter().any(|value| value == label))
    }

    /// Compares the label with the requirement's value. `None` unless both are integers.
    fn compare(&self, label: Option<&str>) -> Option<Ordering> {
        let label: i64 = label?.parse().ok()?;
        let value: i64 = self.values.first()?.parse().ok()?;
        Some(label.cmp(&value))
    }
}

fn check_value_count(operator: Operator, values: &[String]) -> Result<(), SelectorError> {
    let detail = match (operator, values.len()) {
        (Operator::In | Operator::NotIn, 0) => "for 'in', 'notin' operators, values set can't be empty",
        (Operator::Equals | Operator::NotEquals, 0 | 2..) => {
            "exact-match compatibility requires one single value"
        }
        (Operator::Exists | Operator::DoesNotExist, 1..) => {
            "values set must be empty for exists and does not exist"
        }
        (Operator::GreaterThan | Operator::LessThan, 0 | 2..) => {
            "for 'Gt', 'Lt' operators, exactly one value is required"
        }
        _ => return Ok(()),
    };

    Err(invalid_value(
        "values",
        &format!("[]string{{{}}}", quote_all(values)),
        detail,
    ))
}

fn invalid_value(path: &str, value: &str, detail: &str) -> SelectorError {
    SelectorError(format!("{path}: Invalid value: {value}: {detail}"))
}

pub(super) fn check_key(key: &str) -> Result<(), SelectorError> {
    match names::qualified_name(key).first() {
        Some(detail) => Err(SelectorError(format!("key: Invalid value: \"{key}\": {detail}"))),
        None => Ok(()),
    }
}

fn quote_all(values: &[String]) -> String {
    values
        .iter()
        .map(|v| format!("\"{v}\""))
        .collect::<Vec<_>>()
        .join(", ")
}

impl FromStr for LabelSelector {
    type Err = SelectorError;

    /// Parses the syntax of `kubectl get -l` and of the query parameter `labelSelector`.
    fn from_str(text: &str) -> Result<Self, SelectorError> {
        Ok(Self {
            requirements: parse(text)?,
        })
    }
}

impl FromIterator<Requirement> for LabelSelector {
    fn from_iter<I: IntoIterator<Item = Requirement>>(requirements: I) -> Self {
        Self {
            requirements: requirements.into_iter().collect(),
        }
    }
}

impl TryFrom<&meta::LabelSelector> for LabelSelector {
    type Error = SelectorError;

    /// An empty `metav1.LabelSelector` selects everything. A missing one selects nothing, which the caller
    /// has to check.
    fn try_from(selector: &meta::LabelSelector) -> Result<Self, SelectorError> {
        let mut requirements = Vec::new();
        for (key, value) in selector.match_labels.iter().flatten() {
            let requirement = Requirement::new(key, Operator::Equals, std::slice::from_ref(value))?;
            requirements.push(requirement);
        }

        for expression in selector.match_expressions.iter().flatten() {
            let operator = match expression.operator.as_str() {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                other => {
                    return Err(SelectorError(format!(
                        "\"{other}\" is not a valid label selector operator"
                    )));
                }
            };

            let values = expression.values.as_deref().unwrap_or_default();
            let requirement = Requirement::new(&expression.key, operator, values)?;
            requirements.push(requirement);
        }

        // kube-apiserver sorts the requirements by key too.
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(Self { requirements })
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{requirement}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            key,
            operator,
            values,
        } = self;
        let values = values.join(",");
        match operator {
            Operator::Equals => write!(f, "{key}={values}"),
            Operator::NotEquals => write!(f, "{key}!={values}"),
            Operator::In => write!(f, "{key} in ({values})"),
            Operator::NotIn => write!(f, "{key} notin ({values})"),
            Operator::Exists => write!(f, "{key}"),
            Operator::DoesNotExist => write!(f, "!{key}"),
            Operator::GreaterThan => write!(f, "{key}>{values}"),
            Operator::LessThan => write!(f, "{key}<{values}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn selects(selector: &str, labels: Value) -> bool {
        let object = json!({"metadata": {"labels": labels}});
        selector.parse::<LabelSelector>().unwrap().matches_object(&object)
    }

    fn labels() -> Value {
        json!({"app": "nginx", "n": "5"})
    }

    #[test]
    fn every_operator_selects() {
        for selector in [
            "",
            "app=nginx",
            "app==nginx",
            "app!=x",
            "app in (a, nginx)",
            "app notin (a,b)",
            "app",
            "!x",
        ] {
            assert!(selects(selector, labels()), "{selector}");
        }

        for selector in [
            "x!=1",
            "x notin (1)",
            "app=nginx,n",
            "n>4",
            "n lt 6",
            "n gt 4",
            " app = nginx , n = 5 ",
        ] {
            assert!(selects(selector, labels()), "{selector}");
        }

        for selector in [
            "app=x",
            "app in (a)",
            "app notin (nginx)",
            "x",
            "!app",
            "x=",
            "n<5",
            "x>1",
            "app=nginx,x",
        ] {
            assert!(!selects(selector, labels()), "{selector}");
        }

        assert!(selects("x=", json!({"x": ""})));
    }

    #[test]
    fn operators_may_be_keys_and_values() {
        assert!(selects("in in (in,notin)", json!({"in": "notin"})));
        assert!(selects("notin=in", json!({"notin": "in"})));
    }

    #[test]
    fn errors_are_those_of_kube_apiserver() {
        for (text, expected) in [
            ("a=b=c", "found '=', expected: ',' or 'end of string'"),
            ("a in b", "unable to parse requirement: found 'b' expected: '('"),
            ("=a", "found '=', expected: !, identifier, or 'end of string'"),
            ("a,", "found '', expected: identifier after ','"),
            (
                "a ? b",
                "unable to parse requirement: found '?', expected: in, notin, =, ==, !=, gt, lt",
            ),
            (
                "a=_b",
                "unable to parse requirement: values[0][a]: Invalid value: \"_b\": a valid label must be an \
                 empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end \
                 with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for \
                 validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')",
            ),
        ] {
            assert_eq!(
                text.parse::<LabelSelector>().unwrap_err().to_string(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn typed_selectors_convert() {
        let typed: meta::LabelSelector = serde_json::from_value(json!({
            "matchLabels": {"app": "nginx"},
            "matchExpressions": [
                {"key": "tier", "operator": "In", "values": ["b", "a"]},
                {"key": "x", "operator": "DoesNotExist"},
            ],
        }))
        .unwrap();
        let selector = LabelSelector::try_from(&typed).unwrap();

        assert_eq!(selector.to_string(), "app=nginx,tier in (a,b),!x");

        let invalid: meta::LabelSelector =
            serde_json::from_value(json!({"matchExpressions": [{"key": "a", "operator": "Is"}]})).unwrap();
        let error = LabelSelector::try_from(&invalid).unwrap_err().to_string();
        assert_eq!(error, "\"Is\" is not a valid label selector operator");
    }

    fn requirement() -> impl Strategy<Value = Requirement> {
        let text = "[a-z]{1,4}";
        let operators = proptest::sample::select(vec![
            Operator::Equals,
            Operator::NotEquals,
            Operator::In,
            Operator::NotIn,
            Operator::Exists,
            Operator::DoesNotExist,
            Operator::GreaterThan,
            Operator::LessThan,
        ]);
        let texts = proptest::collection::vec(text, 1..3);

        (text, operators, texts, 0i64..99).prop_map(|(key, operator, texts, number)| {
            let values = match operator {
                Operator::Equals | Operator::NotEquals => texts[..1].to_vec(),
                Operator::In | Operator::NotIn => texts,
                Operator::Exists | Operator::DoesNotExist => Vec::new(),
                Operator::GreaterThan | Operator::LessThan => vec![number.to_string()],
            };
            Requirement::new(&key, operator, &values).unwrap()
        })
    }

    proptest! {
        #[test]
        fn what_is_printed_parses_back(requirements in proptest::collection::vec(requirement(), 0..4)) {
            let selector = LabelSelector { requirements };
            prop_assert_eq!(selector.to_string().parse::<LabelSelector>().unwrap(), selector);
        }

        #[test]
        fn no_text_breaks_the_parser(text in ".{0,40}") {
            let _ = text.parse::<LabelSelector>();
        }
    }
}
