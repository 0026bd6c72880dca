//! The compiled form of a schema.
//!
//! Generated schemas repeat large subtrees (label selectors, containers, TLS settings), so equal subtrees
//! share one node, and with it their compiled patterns and rules.

mod builder;

use std::fmt;
use std::sync::{Arc, OnceLock};

use serde_json::Value;
use svcnet_cel::{Pattern, Program, Type};
use svcnet_model::Fields;

pub(crate) use self::builder::build;
use crate::formats::Format;
use crate::host::Host;

pub(crate) const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
pub(crate) const EMBEDDED: &str = "x-kubernetes-embedded-resource";
pub(crate) const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub(crate) const LIST_TYPE: &str = "x-kubernetes-list-type";
pub(crate) const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
pub(crate) const MAP_TYPE: &str = "x-kubernetes-map-type";
pub(crate) const RULES: &str = "x-kubernetes-validations";

/// The fields that every resource has, whatever its schema says.
pub(crate) const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum JsonType {
    #[default]
    Unspecified,
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListType {
    Atomic,
    Set,
    Map,
}

pub(crate) enum AdditionalProperties {
    Unspecified,
    Allowed(bool),
    Schema(Arc<Shape>),
}

/// One node of a compiled schema.
pub(crate) struct Shape {
    pub host: &'static dyn Host,
    pub type_: JsonType,
    pub list_type: Option<ListType>,
    /// Whether `type` is set, but is no JSON type. Such a schema is refused.
    pub is_type_invalid: bool,
    pub is_nullable: bool,
    pub is_int_or_string: bool,
    pub is_embedded: bool,
    pub is_atomic_map: bool,
    pub preserves_unknown: bool,
    // The four `has_` flags describe the whole subtree, so that a walk can skip it.
    pub has_defaults: bool,
    pub has_embedded: bool,
    pub has_unique_lists: bool,
    pub has_rules: bool,
    /// Sorted by name.
    pub properties: Box<[(Box<str>, Arc<Shape>)]>,
    pub additional: AdditionalProperties,
    pub items: Option<Arc<Shape>>,
    pub required: Box<[String]>,
    /// The indexes of the properties that have a default.
    pub defaulted: Box<[usize]>,
    constraints: Option<Box<Constraints>>,
}

/// The keywords that most nodes do not have.
#[derive(Default)]
pub(crate) struct Constraints {
    pub default: Option<DefaultValue>,
    pub format_name: Box<str>,
    pub format: Option<Format>,
    pub pattern: Option<Arc<LazyPattern>>,
    pub allowed: Box<[Value]>,
    pub minimum: Option<Bound>,
    pub maximum: Option<Bound>,
    pub multiple_of: Option<f64>,
    pub length: Range,
    pub items: Range,
    pub properties: Range,
    pub list_keys: Box<[String]>,
    pub all_of: Box<[Arc<Shape>]>,
    pub any_of: Box<[Arc<Shape>]>,
    pub one_of: Box<[Arc<Shape>]>,
    pub not: Option<Arc<Shape>>,
    pub rules: Box<[Rule]>,
    pub compiled: OnceLock<Option<Box<CompiledRules>>>,
}

pub(crate) struct DefaultValue {
    pub value: Value,
    /// The length of the value as JSON text.
    pub json_bytes: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Bound {
    pub limit: f64,
    pub is_exclusive: bool,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Range {
    pub min: Option<i64>,
    pub max: Option<i64>,
}

pub(crate) struct LazyPattern {
    pub text: Box<str>,
    compiled: OnceLock<Result<Pattern, svcnet_regex::Error>>,
}

/// An entry of `x-kubernetes-validations`. Absent texts are empty.
pub(crate) struct Rule {
    pub expression: Box<str>,
    pub message: Box<str>,
    pub message_expression: Box<str>,
    /// `None` if it is missing or unknown.
    pub reason: Option<Reason>,
    pub field_path: Box<str>,
    pub optional_old_self: Option<bool>,
}

/// The type of the error that a violated rule causes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    Duplicate,
    Forbidden,
    Invalid,
    Required,
}

pub(crate) struct CompiledRules {
    pub declared: DeclType,
    /// One entry per rule.
    pub programs: Box<[Result<Programs, InvalidRule>]>,
}

/// The CEL type of a value.
pub(crate) struct DeclType {
    pub type_: Type,
    pub json_bytes_min: u64,
}

pub(crate) struct Programs {
    pub rule: Program,
    pub uses_old_self: bool,
    pub message: Option<Result<Program, InvalidRule>>,
}

/// A rule or `messageExpression` that does not compile.
pub(crate) struct InvalidRule {
    pub detail: String,
    pub uses_old_self: bool,
}

/// A keyword that has subschemas.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Keyword {
    AdditionalProperties,
    Properties,
    Not,
    AllOf,
    OneOf,
    AnyOf,
    Definitions,
    Items,
    Dependencies,
}

/// The position of a subschema under its keyword.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Slot<'a> {
    Only,
    Name(&'a str),
    Index(usize),
}

impl DeclType {
    pub(crate) fn new(type_: Type, json_bytes_min: u64) -> Self {
        Self {
            type_,
            json_bytes_min,
        }
    }
}

impl InvalidRule {
    pub(crate) fn new(detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
            uses_old_self: false,
        }
    }
}

impl Keyword {
    /// In the order in which Kubernetes validates them.
    const ALL: [Self; 9] = [
        Self::AdditionalProperties,
        Self::Properties,
        Self::Not,
        Self::AllOf,
        Self::OneOf,
        Self::AnyOf,
        Self::Definitions,
        Self::Items,
        Self::Dependencies,
    ];

    pub(crate) fn is_junctor(self) -> bool {
        matches!(self, Self::AllOf | Self::AnyOf | Self::OneOf | Self::Not)
    }

    fn name(self) -> &'static str {
        match self {
            Self::AdditionalProperties => "additionalProperties",
            Self::Properties => "properties",
            Self::Not => "not",
            Self::AllOf => "allOf",
            Self::OneOf => "oneOf",
            Self::AnyOf => "anyOf",
            Self::Definitions => "definitions",
            Self::Items => "items",
            Self::Dependencies => "dependencies",
        }
    }
}

impl fmt::Display for Keyword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl JsonType {
    const NAMED: [Self; 6] = [
        Self::Array,
        Self::Boolean,
        Self::Integer,
        Self::Number,
        Self::Object,
        Self::String,
    ];

    /// Returns `Unspecified` if the type is missing or unknown.
    pub(crate) fn of(schema: &Value) -> Self {
        let name = schema.text("type");
        Self::NAMED
            .into_iter()
            .find(|type_| type_.name() == name)
            .unwrap_or_default()
    }

    pub(crate) fn names() -> [&'static str; 6] {
        Self::NAMED.map(Self::name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Array => "array",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Object => "object",
            Self::String => "string",
        }
    }
}

impl ListType {
    /// Returns `None` if the list type is missing or unknown.
    pub(crate) fn of(schema: &Value) -> Option<Self> {
        match schema.text(LIST_TYPE) {
            "atomic" => Some(Self::Atomic),
            "set" => Some(Self::Set),
            "map" => Some(Self::Map),
            _ => None,
        }
    }
}

impl Shape {
    pub(crate) fn property(&self, name: &str) -> Option<&Self> {
        let index = self
            .properties
            .binary_search_by(|(candidate, _)| (**candidate).cmp(name))
            .ok()?;
        self.properties.get(index).map(|(_, shape)| &**shape)
    }

    /// The schema of a map's values.
    pub(crate) fn values(&self) -> Option<&Self> {
        match &self.additional {
            AdditionalProperties::Schema(shape) => Some(shape),
            _ => None,
        }
    }

    /// The schema of a property or of a map's value.
    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.property(name).or_else(|| self.values())
    }

    pub(crate) fn constraints(&self) -> &Constraints {
        static NONE: OnceLock<Constraints> = OnceLock::new();
        self.constraints
            .as_deref()
            .unwrap_or_else(|| NONE.get_or_init(Constraints::default))
    }

    pub(crate) fn default_value(&self) -> Option<&Value> {
        let default = self.constraints.as_ref()?.default.as_ref()?;
        Some(&default.value)
    }

    /// The schemas of the properties, of a map's values and of a list's items.
    pub(crate) fn children(&self) -> impl Iterator<Item = &Self> {
        self.properties
            .iter()
            .map(|(_, shape)| &**shape)
            .chain(self.values())
            .chain(self.items.as_deref())
    }

    fn summarize(&mut self) {
        let is_unique = matches!(self.list_type, Some(ListType::Set | ListType::Map));
        self.has_defaults = self.default_value().is_some() || self.children().any(|child| child.has_defaults);
        self.has_embedded = self.is_embedded || self.children().any(|child| child.has_embedded);
        self.has_unique_lists = is_unique || self.children().any(|child| child.has_unique_lists);
        self.has_rules = !self.constraints().rules.is_empty() || self.children().any(|child| child.has_rules);

        self.defaulted = self
            .properties
            .iter()
            .enumerate()
            .filter(|(_, (_, shape))| shape.default_value().is_some())
            .map(|(index, _)| index)
            .collect();
    }
}

impl Bound {
    fn parse(schema: &Value, limit: &str, exclusive: &str) -> Option<Self> {
        Some(Self {
            limit: schema[limit].as_f64()?,
            is_exclusive: schema.flag(exclusive),
        })
    }
}

impl Range {
    fn parse(schema: &Value, min: &str, max: &str) -> Self {
        Self {
            min: schema[min].as_i64(),
            max: schema[max].as_i64(),
        }
    }

    /// The maximum, or 0 if it is negative.
    pub(crate) fn limit(self) -> Option<u64> {
        self.max.map(|max| u64::try_from(max).unwrap_or_default())
    }

    /// The minimum, if `count` is below it.
    pub(crate) fn violated_min(self, count: usize) -> Option<i64> {
        self.min.filter(|min| (count as i64) < *min)
    }

    /// The maximum, if `count` is above it.
    pub(crate) fn violated_max(self, count: usize) -> Option<usize> {
        let max = self.max.filter(|max| count as i64 > *max)?;
        Some(usize::try_from(max).unwrap_or_default())
    }
}

impl LazyPattern {
    pub(crate) fn get(&self) -> &Result<Pattern, svcnet_regex::Error> {
        self.compiled.get_or_init(|| {
            let (pattern, _) = Pattern::compile(&self.text);
            pattern
        })
    }
}

impl Reason {
    const ALL: [Self; 4] = [Self::Duplicate, Self::Forbidden, Self::Invalid, Self::Required];

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.name() == name)
    }

    pub(crate) fn names() -> [&'static str; 4] {
        Self::ALL.map(Self::name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Duplicate => "FieldValueDuplicate",
            Self::Forbidden => "FieldValueForbidden",
            Self::Invalid => "FieldValueInvalid",
            Self::Required => "FieldValueRequired",
        }
    }
}

impl Rule {
    pub(crate) fn parse(rule: &Value) -> Self {
        Self {
            expression: rule.text("rule").into(),
            message: rule.text("message").into(),
            message_expression: rule.text("messageExpression").into(),
            reason: Reason::from_name(rule.text("reason")),
            field_path: rule.text("fieldPath").into(),
            optional_old_self: rule["optionalOldSelf"].as_bool(),
        }
    }
}

/// The schemas directly within a schema, with their keywords, in the order in which Kubernetes validates
/// them.
pub(crate) fn subschemas(schema: &Value) -> impl Iterator<Item = (Keyword, Slot<'_>, &Value)> {
    let mut children = Vec::new();
    for keyword in Keyword::ALL {
        match (keyword, &schema[keyword.name()]) {
            (Keyword::Properties | Keyword::Definitions | Keyword::Dependencies, Value::Object(named)) => {
                for (name, child) in named {
                    children.push((keyword, Slot::Name(name), child));
                }
            }
            (Keyword::AllOf | Keyword::OneOf | Keyword::AnyOf | Keyword::Items, Value::Array(list)) => {
                for (index, child) in list.iter().enumerate() {
                    children.push((keyword, Slot::Index(index), child));
                }
            }
            (Keyword::AdditionalProperties | Keyword::Not | Keyword::Items, child @ Value::Object(_)) => {
                children.push((keyword, Slot::Only, child));
            }
            _ => {}
        }
    }

    children.into_iter()
}

pub(crate) fn is_atomic_map(schema: &Value) -> bool {
    schema.text(MAP_TYPE) == "atomic"
}
