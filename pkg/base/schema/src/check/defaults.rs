//! Each default must be valid, and must survive pruning.

use serde_json::{Value, json};
use svcnet_cel::Budget;
use svcnet_model::FieldError;

use crate::embedded::{self, Depth};
use crate::host::Host;
use crate::report::{Location, Report};
use crate::shape::{Keyword, META_FIELDS, Shape, Slot};
use crate::values::{self, Subject};
use crate::{pruning, rules};

pub(super) fn check(root: &Shape, location: &Location<'_>, report: &mut Report) {
    let mut checker = Checker {
        root,
        budget: Budget::new(Budget::PER_REQUEST),
        report,
    };
    checker.walk(root, location, None);
}

struct Checker<'a> {
    root: &'a Shape,
    /// Shared by the rules of all defaults.
    budget: Budget,
    report: &'a mut Report,
}

impl Checker<'_> {
    /// `in_meta` is set below a resource's `apiVersion`, `kind` or `metadata`, and is the path from that
    /// resource. As in Kubernetes, the defaults of a map's values are not checked.
    fn walk(&mut self, shape: &Shape, location: &Location<'_>, in_meta: Option<&Location<'_>>) {
        if !shape.has_defaults || self.report.is_full() {
            return;
        }

        let is_resource = shape.is_embedded || std::ptr::eq(shape, self.root);
        let in_meta = if is_resource { None } else { in_meta };
        if let Some(default) = shape.default_value() {
            self.check_default(shape, default, &location.field("default"), in_meta);
        }

        if let Some(items) = &shape.items {
            let position = in_meta.map(|parent| parent.index(0));
            self.walk(items, &location.field("items"), position.as_ref());
        }

        for (name, child) in &shape.properties {
            let parent = if is_resource && META_FIELDS.contains(&&**name) {
                Some(&Location::Root)
            } else {
                in_meta
            };
            let position = parent.map(|parent| parent.field(name));
            let child_location = Location::Schema(location, Keyword::Properties, Slot::Name(name));
            self.walk(child, &child_location, position.as_ref());
        }
    }

    fn check_default(
        &mut self,
        shape: &Shape,
        default: &Value,
        location: &Location<'_>,
        in_meta: Option<&Location<'_>>,
    ) {
        let is_root = std::ptr::eq(shape, self.root);
        if in_meta.is_none() && pruning::has_unknown_fields(shape, default, is_root) {
            self.report
                .invalid(location.path(), default, "must not have unknown fields");
        }

        let before = self.report.len();
        match (in_meta, default) {
            (Some(position), _) => check_in_meta(shape.host, default, position, location, self.report),
            (None, Value::Object(fields)) if is_root && !shape.is_embedded => {
                embedded::validate_resource(shape.host, fields, location, Depth::Contents, self.report);
                embedded::validate_children(shape, default, location, Depth::Contents, self.report);
            }
            (None, _) => embedded::validate(shape, default, location, Depth::Contents, self.report),
        }

        if self.report.len() == before {
            values::validate(shape, default, None, Subject::Default(location), self.report);
        }
        if self.report.len() == before {
            rules::validate_default(self.root, shape, location, &mut self.budget, self.report);
        }
    }
}

/// Validates a resource that consists of just this default.
fn check_in_meta(
    host: &dyn Host,
    default: &Value,
    mut position: &Location<'_>,
    location: &Location<'_>,
    report: &mut Report,
) {
    let mut resource = default.clone();
    loop {
        match *position {
            Location::Field(parent, name) => {
                resource = json!({name: resource});
                position = parent;
            }
            Location::Index(parent, _) => {
                resource = json!([resource]);
                position = parent;
            }
            _ => break,
        }
    }

    let Value::Object(mut fields) = resource else {
        return;
    };

    fields.entry("apiVersion").or_insert("validation/v1".into());
    fields.entry("kind").or_insert("Validation".into());

    let mut nested_report = Report::default();
    embedded::validate_resource(
        host,
        &fields,
        &Location::Root,
        Depth::Contents,
        &mut nested_report,
    );
    if !nested_report.is_empty() {
        let detail = format!(
            "must result in valid metadata: {}",
            FieldError::list(&nested_report.into_errors())
        );
        report.invalid(location.path(), default, detail);
    }
}
