//! LimitRange: limits for single containers, pods and claims of a namespace. Messages are those of
//! kube-apiserver (pkg/apis/core/validation, ValidateLimitRange).

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::pod::{may_overcommit, validate_container_resource_name};
use super::resource_quota::is_standard;
use crate::columns::{CREATED_AT, NAME};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text, objects, without_known};
use crate::types::nano_quantity;

const TYPES: [&str; 3] = ["Container", "PersistentVolumeClaim", "Pod"];

pub(crate) const KIND: Kind = Kind {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    create_on_update: true,
    short_names: &["limits"],
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 2] = [NAME, CREATED_AT];

/// A container's limit defaults to the maximum, and its request to the limit.
fn default(new: &mut Value, _old: Option<&Value>) {
    let limits = new.get_mut("spec").and_then(|spec| spec.get_mut("limits"));
    for limit in objects(limits) {
        if limit.get("type").is_some_and(|kind| kind == "Container") {
            fill(limit, "default", "max");
            fill(limit, "defaultRequest", "default");
            fill(limit, "defaultRequest", "min");
        }
    }
}

fn fill(limit: &mut Map<String, Value>, field: &str, from: &str) {
    let Some(amounts) = limit.get(from).and_then(Value::as_object).cloned() else {
        return;
    };
    if amounts.is_empty() {
        return;
    }

    let filled = limit.entry(field).or_insert(Value::Null);
    if filled.is_null() {
        *filled = Map::new().into();
    }

    if let Value::Object(filled) = filled {
        for (name, amount) in amounts {
            filled.entry(name).or_insert(amount);
        }
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    without_known(validate_limits(new), || {
        old.map(validate_limits).unwrap_or_default()
    })
}

fn validate_limits(range: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut known = HashSet::new();
    for limit in Field::of(range, "spec").get("limits").items() {
        let type_ = limit.get("type");
        let mut type_errors = type_.check(names::qualified_name);
        if type_errors.is_empty() && !type_.text().contains('/') && !TYPES.contains(&type_.text()) {
            type_errors.push(type_.invalid("must be a standard limit type or fully qualified"));
        }
        errors.extend(type_errors);

        if !known.insert(type_.text()) {
            errors.push(type_.duplicate());
        }
        errors.extend(validate_limit(&limit));
    }

    errors
}

fn validate_limit(limit: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_names(limit);
    match limit.value.text("type") {
        "Pod" => {
            for name in ["default", "defaultRequest"] {
                let amounts = limit.get(name);
                if amounts.is_set() {
                    errors.push(amounts.forbidden("may not be specified when `type` is 'Pod'"));
                }
            }
        }
        "PersistentVolumeClaim" if !["min", "max"].iter().any(|name| limit.value[name].has("storage")) => {
            let detail = "either minimum or maximum storage value is required, but neither was provided";
            errors.push(limit.get("limits").required(detail));
        }
        _ => {}
    }

    for order in &ORDERS {
        errors.extend(validate_order(limit, order));
    }

    let ratios = limit.get("maxLimitRequestRatio");
    for (name, ratio) in limit.value.entries("maxLimitRequestRatio") {
        if nano_quantity(ratio).is_ok_and(|nano| nano < 1_000_000_000) {
            let detail = format!("ratio {ratio} is less than 1");
            errors.push(FieldError::invalid(ratios.path.key(name), ratio, detail));
        }

        let min = limit.value["min"].text(name);
        let max = limit.value["max"].text(name);
        let ratio_max = nano_or_zero(max) / nano_or_zero(min);
        if !min.is_empty() && !max.is_empty() && nano_or_zero(ratio) / 1e9 > ratio_max {
            let detail = format!("ratio {ratio} is greater than max/min = {ratio_max:.6}");
            errors.push(FieldError::invalid(ratios.path.key(name), ratio, detail));
        }
    }

    for (name, request) in limit.value.entries("defaultRequest") {
        let default = limit.value["default"].text(name);
        if !may_overcommit(name) && !default.is_empty() && nano_quantity(default) != nano_quantity(request) {
            let detail =
                format!("default value {default} must equal to defaultRequest value {request} in {name}");
            errors.push(FieldError::invalid(
                limit.path.child("defaultRequest").key(name),
                request,
                detail,
            ));
        }
    }

    errors
}

fn nano_or_zero(quantity: &str) -> f64 {
    nano_quantity(quantity).unwrap_or_default() as f64
}

/// Validates the resource names. A default with an invalid name would make every new pod invalid.
fn validate_names(limit: &Field<'_>) -> Vec<FieldError> {
    let is_of_containers = matches!(limit.value.text("type"), "Container" | "Pod");
    let mut errors = Vec::new();
    for field in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        for (name, _) in limit.value.entries(field) {
            let path = limit.path.child(field).key(name);
            if is_of_containers {
                errors.extend(validate_container_resource_name(&path, name));
            } else {
                errors.extend(check_text(&path, name, names::qualified_name));
                if !name.contains('/') && !is_standard(name) {
                    let detail = "must be a standard resource type or fully qualified";
                    errors.push(FieldError::invalid(path, name.as_str(), detail));
                }
            }
        }
    }

    errors
}

/// Two amounts, of which the first must not exceed the second, and the fields that supply the error's path
/// and value.
struct Order {
    less: (&'static str, &'static str),
    more: (&'static str, &'static str),
    at: (&'static str, &'static str),
}

const MIN: (&str, &str) = ("min", "min value");
const MAX: (&str, &str) = ("max", "max value");
const REQUEST: (&str, &str) = ("defaultRequest", "default request value");
const DEFAULT: (&str, &str) = ("default", "default value");

const ORDERS: [Order; 6] = [
    Order {
        less: MIN,
        more: MAX,
        at: ("min", "min"),
    },
    Order {
        less: MIN,
        more: REQUEST,
        at: ("defaultRequest", "defaultRequest"),
    },
    Order {
        less: REQUEST,
        more: MAX,
        at: ("defaultRequest", "defaultRequest"),
    },
    Order {
        less: REQUEST,
        more: ("default", "default limit value"),
        at: ("defaultRequest", "defaultRequest"),
    },
    Order {
        less: MIN,
        more: DEFAULT,
        at: ("default", "min"),
    },
    Order {
        less: DEFAULT,
        more: MAX,
        at: ("default", "max"),
    },
];

fn validate_order(limit: &Field<'_>, order: &Order) -> Vec<FieldError> {
    let (less, less_subject) = order.less;
    let (more, more_subject) = order.more;

    let mut errors = Vec::new();
    for (name, amount) in limit.value.entries(less) {
        let max = limit.value[more].text(name);
        if !max.is_empty()
            && let Ok(nano) = nano_quantity(amount)
            && let Ok(nano_max) = nano_quantity(max)
            && nano > nano_max
        {
            let (field, value) = order.at;
            let detail = format!("{less_subject} {amount} is greater than {more_subject} {max}");
            let path = limit.path.child(field).key(name);
            errors.push(FieldError::invalid(path, limit.value[value].text(name), detail));
        }
    }

    errors
}
