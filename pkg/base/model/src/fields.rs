//! Accessors for the fields of JSON objects.

use std::collections::HashSet;

use serde_json::{Map, Value};

use crate::field::{FieldError, FieldPath};

/// Reads fields that may be missing. Their types are correct, because validation runs after the schema check.
pub trait Fields {
    fn text(&self, name: &str) -> &str;
    fn list(&self, name: &str) -> &[Value];
    /// 0 for a missing field, like Go's zero value.
    fn number(&self, name: &str) -> i64;
    fn flag(&self, name: &str) -> bool;
    /// Whether a field is present and not null.
    fn has(&self, name: &str) -> bool;
    /// The entries of a map of strings.
    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &str)>;
    /// The objects in a list.
    fn objects_mut(&mut self, name: &str) -> impl Iterator<Item = &mut Map<String, Value>>;
}

impl Fields for Value {
    fn text(&self, name: &str) -> &str {
        self[name].as_str().unwrap_or_default()
    }

    fn list(&self, name: &str) -> &[Value] {
        self[name].as_array().map(Vec::as_slice).unwrap_or_default()
    }

    fn number(&self, name: &str) -> i64 {
        self[name].as_i64().unwrap_or_default()
    }

    fn flag(&self, name: &str) -> bool {
        self[name] == true
    }

    fn has(&self, name: &str) -> bool {
        !self[name].is_null()
    }

    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &str)> {
        self[name]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| (key, value.as_str().unwrap_or_default()))
    }

    fn objects_mut(&mut self, name: &str) -> impl Iterator<Item = &mut Map<String, Value>> {
        self.get_mut(name)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
    }
}

/// A value of an object together with its path, for validation. Missing values are null.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Field<'a> {
    pub path: FieldPath,
    pub value: &'a Value,
}

impl<'a> Field<'a> {
    pub fn new(path: FieldPath, value: &'a Value) -> Self {
        Self { path, value }
    }

    /// A field at the top of an object.
    pub fn of(object: &'a Value, name: &str) -> Self {
        Self {
            path: FieldPath::new(name),
            value: &object[name],
        }
    }

    pub fn get(&self, name: &str) -> Self {
        Self {
            path: self.path.child(name),
            value: &self.value[name],
        }
    }

    /// Like [`Self::get`], for a field whose errors kube-apiserver reports below another path.
    pub fn get_below(&self, parent: &FieldPath, name: &str) -> Self {
        Self {
            path: parent.child(name),
            value: &self.value[name],
        }
    }

    pub fn items(&self) -> impl Iterator<Item = Self> {
        self.value
            .as_array()
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(index, value)| Self {
                path: self.path.index(index),
                value,
            })
    }

    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub fn number(&self) -> i64 {
        self.value.as_i64().unwrap_or_default()
    }

    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Whether the value is missing, or an empty text or list.
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Array(items) => items.is_empty(),
            value => value.is_null() || value == "",
        }
    }

    pub fn invalid(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid(self.path.clone(), self.value.clone(), detail)
    }

    /// Like [`Self::invalid`], but reports a missing value as an empty string.
    pub fn invalid_text(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid(self.path.clone(), self.text(), detail)
    }

    /// Like [`Self::invalid`], where kube-apiserver reports an empty string in place of the value.
    pub fn invalid_without_value(&self, detail: &str) -> FieldError {
        FieldError::invalid(self.path.clone(), "", detail)
    }

    /// Like [`Self::invalid`], for a list that Go prints as JSON.
    pub fn invalid_json(&self, detail: &str) -> FieldError {
        FieldError::invalid_struct(self.path.clone(), self.value.to_string(), detail)
    }

    pub fn required(&self, detail: &str) -> FieldError {
        FieldError::required(self.path.clone(), detail)
    }

    pub fn forbidden(&self, detail: &str) -> FieldError {
        FieldError::forbidden(self.path.clone(), detail)
    }

    pub fn duplicate(&self) -> FieldError {
        FieldError::duplicate(self.path.clone(), self.value.clone())
    }

    /// An error for each item of a list that equals an earlier one.
    pub fn duplicates(&self) -> Vec<FieldError> {
        let mut seen = HashSet::new();
        let mut errors = Vec::new();
        for item in self.items() {
            let is_new = seen.insert(item.value);
            if !is_new {
                errors.push(item.duplicate());
            }
        }

        errors
    }

    pub fn check_count(&self, max: usize) -> Option<FieldError> {
        let count = self.value.as_array().map_or(0, Vec::len);
        if count <= max {
            return None;
        }
        Some(FieldError::too_many(self.path.clone(), count, max))
    }
}
