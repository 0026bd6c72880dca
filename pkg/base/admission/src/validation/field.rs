//! A value with its path, which collects the errors that are reported about it.

use std::cell::RefCell;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath};

use crate::expression::Expression;

/// Missing values are null.
pub(super) struct Field<'a> {
    pub(super) path: FieldPath,
    pub(super) value: &'a Value,
    errors: &'a RefCell<Vec<FieldError>>,
}

impl<'a> Field<'a> {
    pub(super) fn root(object: &'a Value, name: &str, errors: &'a RefCell<Vec<FieldError>>) -> Self {
        Self {
            path: FieldPath::new(name),
            value: &object[name],
            errors,
        }
    }

    pub(super) fn get(&self, name: &str) -> Self {
        Self {
            path: self.path.child(name),
            value: &self.value[name],
            errors: self.errors,
        }
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Self> {
        self.list().iter().enumerate().map(|(index, value)| Self {
            path: self.path.index(index),
            value,
            errors: self.errors,
        })
    }

    pub(super) fn list(&self) -> &'a [Value] {
        self.value.as_array().map(Vec::as_slice).unwrap_or_default()
    }

    pub(super) fn contains(&self, text: &str) -> bool {
        self.list().iter().any(|item| item == text)
    }

    pub(super) fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    pub(super) fn report(&self, error: FieldError) {
        self.errors.borrow_mut().push(error);
    }

    pub(super) fn invalid(&self, detail: &str) {
        self.report(match self.value {
            Value::Array(_) => FieldError::invalid_struct(self.path.clone(), self.value.to_string(), detail),
            Value::Null => FieldError::invalid(self.path.clone(), "", detail),
            value => FieldError::invalid(self.path.clone(), value.clone(), detail),
        });
    }

    /// Reports a part of the value, or something derived from it.
    pub(super) fn invalid_part(&self, part: &str, detail: &str) {
        self.report(FieldError::invalid(self.path.clone(), part, detail));
    }

    pub(super) fn required(&self, detail: &str) {
        self.report(FieldError::required(self.path.clone(), detail));
    }

    pub(super) fn duplicate(&self) {
        self.report(FieldError::duplicate(self.path.clone(), self.text()));
    }

    /// Applies a rule of `svcnet_api::names` to the text.
    pub(super) fn check(&self, rule: fn(&str) -> Vec<String>) {
        for message in rule(self.text()) {
            self.invalid(&message);
        }
    }

    pub(super) fn check_required(&self, rule: fn(&str) -> Vec<String>) {
        if self.text().is_empty() {
            self.required("");
        } else {
            self.check(rule);
        }
    }

    /// Requires one of the supported strings, if the field is set.
    pub(super) fn check_supported(&self, supported: &[&str]) {
        if self.is_set() && !supported.contains(&self.text()) {
            self.report(FieldError::not_supported(
                self.path.clone(),
                self.text(),
                supported,
            ));
        }
    }

    /// Reports the errors of the expression that was compiled from the text. `missing` is the error's detail
    /// if the text is blank.
    pub(super) fn check_expression(&self, compiled: &Expression, missing: &str) {
        if self.text().trim().is_empty() {
            self.required(missing);
        } else if let Err(error) = &compiled.program {
            self.invalid(&error.to_string());
        }
    }
}
