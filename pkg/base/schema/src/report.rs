//! Error reporting: lazily formatted paths, a bounded list of errors, and values in Go's notation.

use std::fmt::{self, Write as _};

use serde_json::Value;
use svcnet_model::field::Problem;
use svcnet_model::{FieldError, FieldPath};

use crate::limits::{ERROR_TEXT_BYTES_MAX, ERRORS_MAX};
use crate::shape::{Keyword, Shape, Slot};

/// Longer keys are truncated in paths, because each error below a key repeats it.
const KEY_CHARS_MAX: usize = 1024;

#[derive(Clone, Copy)]
pub(crate) enum Location<'a> {
    Root,
    Field(&'a Location<'a>, &'a str),
    Key(&'a Location<'a>, &'a str),
    Index(&'a Location<'a>, usize),
    /// A subschema, with its keyword.
    Schema(&'a Location<'a>, Keyword, Slot<'a>),
}

/// The first [`ERRORS_MAX`] errors.
#[derive(Default)]
pub(crate) struct Report {
    errors: Vec<FieldError>,
    is_aborted: bool,
    /// The work that validation has taken so far.
    pub steps: usize,
}

impl<'a> Location<'a> {
    pub(crate) fn field(&'a self, name: &'a str) -> Self {
        Self::Field(self, name)
    }

    pub(crate) fn index(&'a self, index: usize) -> Self {
        Self::Index(self, index)
    }

    /// A property of `parent`, or else an entry of its map.
    pub(crate) fn member(&'a self, parent: &Shape, name: &'a str) -> Self {
        match parent.values() {
            Some(_) => Self::Key(self, name),
            None => Self::Field(self, name),
        }
    }

    pub(crate) fn path(&self) -> FieldPath {
        match self {
            // Go prints the path of the whole object like this.
            Self::Root => FieldPath::new("<nil>"),
            _ => FieldPath::new(&self.to_string()),
        }
    }

    pub(crate) fn child(&self, name: &str) -> FieldPath {
        self.field(name).path()
    }

    /// The path as Kubernetes' pruning prints it: with the keys of maps as fields.
    pub(crate) fn dotted(&self) -> String {
        match *self {
            Self::Field(Self::Root, name) | Self::Key(Self::Root, name) => format!("{name:.KEY_CHARS_MAX$}"),
            Self::Field(parent, name) | Self::Key(parent, name) => {
                format!("{}.{name:.KEY_CHARS_MAX$}", parent.dotted())
            }
            Self::Index(parent, index) => format!("{}[{index}]", parent.dotted()),
            Self::Root | Self::Schema(..) => self.to_string(),
        }
    }
}

impl fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, name) => write!(f, "{name:.KEY_CHARS_MAX$}"),
            Self::Field(parent, name) => write!(f, "{parent}.{name:.KEY_CHARS_MAX$}"),
            Self::Key(parent, key) => write!(f, "{parent}[{key:.KEY_CHARS_MAX$}]"),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
            Self::Schema(parent, keyword, Slot::Only) => write!(f, "{parent}.{keyword}"),
            Self::Schema(parent, keyword, Slot::Name(name)) => {
                write!(f, "{parent}.{keyword}[{name:.KEY_CHARS_MAX$}]")
            }
            Self::Schema(parent, keyword, Slot::Index(index)) => write!(f, "{parent}.{keyword}[{index}]"),
        }
    }
}

impl Report {
    pub(crate) fn push(&mut self, error: FieldError) {
        if !self.is_full() {
            self.errors.push(truncate_error(error));
        }
    }

    /// Adds an error after which validation does not continue.
    pub(crate) fn abort(&mut self, error: FieldError) {
        self.push(error);
        self.is_aborted = true;
    }

    pub(crate) fn extend(&mut self, other: Self) {
        for error in other.errors {
            self.push(error);
        }
        self.is_aborted |= other.is_aborted;
    }

    pub(crate) fn sort(&mut self) {
        self.errors.sort_by_key(ToString::to_string);
    }

    /// Reports an empty text as required, and any other text as invalid.
    pub(crate) fn required_or_invalid(&mut self, path: FieldPath, text: &str, detail: &str) {
        match text {
            "" => self.required(path, detail),
            _ => self.invalid(path, &text.into(), detail),
        }
    }

    pub(crate) fn invalid(&mut self, path: FieldPath, value: &Value, detail: impl Into<String>) {
        if !self.is_full() {
            self.push(FieldError::invalid_struct(path, go_value(value), detail));
        }
    }

    pub(crate) fn required(&mut self, path: FieldPath, detail: &str) {
        self.push(FieldError::required(path, detail));
    }

    pub(crate) fn forbidden(&mut self, path: FieldPath, detail: &str) {
        self.push(FieldError::forbidden(path, detail));
    }

    pub(crate) fn duplicate(&mut self, path: FieldPath, value: &Value) {
        self.push(FieldError {
            path,
            problem: Problem::DuplicateStruct(go_value(value)),
            detail: String::new(),
        });
    }

    pub(crate) fn len(&self) -> usize {
        self.errors.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_aborted || self.errors.len() >= ERRORS_MAX
    }

    /// Whether the object may lack the types and size bounds that rules and their cost estimates rely on.
    pub(crate) fn blocks_rules(&self) -> bool {
        self.is_full()
            || self.errors.iter().any(|error| {
                error.is_type_invalid()
                    || matches!(
                        error.problem,
                        Problem::NotSupported(..)
                            | Problem::Required
                            | Problem::TooLong(_)
                            | Problem::TooMany(..)
                    )
            })
    }

    pub(crate) fn into_errors(self) -> Vec<FieldError> {
        self.errors
    }
}

/// Truncates the long parts of an error.
pub(crate) fn truncate_error(mut error: FieldError) -> FieldError {
    let path = error.path.to_string();
    if path.len() > ERROR_TEXT_BYTES_MAX {
        error.path = FieldPath::new(&truncate(path));
    }

    // A type error is recognized by the end of its detail, so it must not be truncated.
    let is_type_invalid = error.is_type_invalid();
    match &mut error.problem {
        Problem::InvalidStruct(text) | Problem::DuplicateStruct(text) if !is_type_invalid => {
            *text = truncate(std::mem::take(text));
        }
        Problem::Invalid(value) | Problem::NotFound(value) | Problem::Duplicate(value) => {
            *value = truncate_value(value);
        }
        _ => {}
    }

    if !is_type_invalid {
        error.detail = truncate(error.detail);
    }

    error
}

/// A copy of a small value, or the start of a large one as a string.
pub(crate) fn truncate_value(value: &Value) -> Value {
    // Parsed objects take up to a hundred times the memory of their text.
    const STRUCTURED_BYTES_MAX: usize = 512;

    if let Value::String(text) = value {
        return truncate(text.clone()).into();
    }

    let json = value.to_string();
    if json.len() <= STRUCTURED_BYTES_MAX {
        value.clone()
    } else {
        truncate(json).into()
    }
}

pub(crate) fn truncate(text: String) -> String {
    const ELLIPSIS: &str = "...";

    if text.len() <= ERROR_TEXT_BYTES_MAX {
        return text;
    }

    let end = (0..=ERROR_TEXT_BYTES_MAX - ELLIPSIS.len()).rfind(|end| text.is_char_boundary(*end));
    [&text[..end.unwrap_or(0)], ELLIPSIS].concat()
}

/// Formats the value of a field error.
pub(crate) fn go_value(value: &Value) -> String {
    match value {
        Value::String(text) => go_quote(text),
        Value::Number(number) if !number.is_i64() => go_float(number.as_f64().unwrap_or_default()),
        _ => go_json(value),
    }
}

/// Go's JSON encoder escapes the special characters of HTML.
pub fn go_json(value: &Value) -> String {
    value
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

/// Go's `%q`.
pub(crate) fn go_quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\x07' => quoted.push_str("\\a"),
            '\x08' => quoted.push_str("\\b"),
            '\x0c' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\x0b' => quoted.push_str("\\v"),
            _ if c.is_ascii_control() => {
                let _ = write!(quoted, "\\x{:02x}", u32::from(c));
            }
            _ if c != ' ' && (c.is_control() || c.is_whitespace()) => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(c));
            }
            _ => quoted.push(c),
        }
    }

    quoted + "\""
}

/// Go's `%v`.
pub fn go_float(number: f64) -> String {
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}
