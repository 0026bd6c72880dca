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
use crate::rules::{Checks as _, Field, Fields, check_text, objects, without_preexisting};
use crate::types::nano_quantity;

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

/// The standard types of limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LimitType {
    Container,
    PersistentVolumeClaim,
    Pod,
}

impl LimitType {
    /// Returns `None` if the type is missing or unknown.
    fn of(type_: &Value) -> Option<Self> {
        match type_.as_str()? {
            "Container" => Some(Self::Container),
            "PersistentVolumeClaim" => Some(Self::PersistentVolumeClaim),
            "Pod" => Some(Self::Pod),
            _ => None,
        }
    }
}

/// A container's limit defaults to the maximum, and its request to the limit.
fn default(new: &mut Value, _old: Option<&Value>) {
    let limits = new.get_mut("spec").and_then(|spec| spec.get_mut("limits"));
    for limit in objects(limits) {
        if limit.get("type").and_then(LimitType::of) == Some(LimitType::Container) {
            default_from(limit, "default", "max");
            default_from(limit, "defaultRequest", "default");
            default_from(limit, "defaultRequest", "min");
        }
    }
}

fn default_from(limit: &mut Map<String, Value>, field: &str, from: &str) {
    let Some(amounts) = limit.get(from).and_then(Value::as_object).cloned() else {
        return;
    };
    if amounts.is_empty() {
        return;
    }

    let target = limit.entry(field).or_insert(Value::Null);
    if target.is_null() {
        *target = Map::new().into();
    }

    if let Value::Object(target) = target {
        for (name, amount) in amounts {
            target.entry(name).or_insert(amount);
        }
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    without_preexisting(validate_limits(new), || {
        old.map(validate_limits).unwrap_or_default()
    })
}

fn validate_limits(range: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for limit in Field::of(range, "spec").get("limits").items() {
        let type_ = limit.get("type");
        let mut type_errors = type_.check(names::qualified_name);
        if type_errors.is_empty() && !type_.text().contains('/') && LimitType::of(type_.value).is_none() {
            type_errors.push(type_.invalid("must be a standard limit type or fully qualified"));
        }
        errors.extend(type_errors);

        if !seen.insert(type_.text()) {
            errors.push(type_.duplicate());
        }
        errors.extend(validate_limit(&limit));
    }

    errors
}

fn validate_limit(limit: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_names(limit);
    match LimitType::of(&limit.value["type"]) {
        Some(LimitType::Pod) => {
            for name in ["default", "defaultRequest"] {
                let amounts = limit.get(name);
                if amounts.is_set() {
                    errors.push(amounts.forbidden("may not be specified when `type` is 'Pod'"));
                }
            }
        }
        Some(LimitType::PersistentVolumeClaim)
            if !["min", "max"].iter().any(|name| limit.value[name].has("storage")) =>
        {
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
    let type_ = LimitType::of(&limit.value["type"]);
    let is_container_limit = matches!(type_, Some(LimitType::Container | LimitType::Pod));
    let mut errors = Vec::new();

    for field in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        for (name, _) in limit.value.entries(field) {
            let path = limit.path.child(field).key(name);
            if is_container_limit {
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

/// A field of a LimitRange item, and how error messages refer to it.
#[derive(Clone, Copy)]
struct Bound {
    field: &'static str,
    label: &'static str,
}

/// Requires that the amounts in `lower` do not exceed the amounts in `upper`.
struct Order {
    lower: Bound,
    upper: Bound,
    /// The field at which an error is reported.
    error_path: Bound,
    /// The field whose value the error shows.
    error_value: Bound,
}

const MIN: Bound = Bound {
    field: "min",
    label: "min value",
};
const MAX: Bound = Bound {
    field: "max",
    label: "max value",
};
const REQUEST: Bound = Bound {
    field: "defaultRequest",
    label: "default request value",
};
const DEFAULT: Bound = Bound {
    field: "default",
    label: "default value",
};
const DEFAULT_LIMIT: Bound = Bound {
    field: "default",
    label: "default limit value",
};

const ORDERS: [Order; 6] = [
    Order {
        lower: MIN,
        upper: MAX,
        error_path: MIN,
        error_value: MIN,
    },
    Order {
        lower: MIN,
        upper: REQUEST,
        error_path: REQUEST,
        error_value: REQUEST,
    },
    Order {
        lower: REQUEST,
        upper: MAX,
        error_path: REQUEST,
        error_value: REQUEST,
    },
    Order {
        lower: REQUEST,
        upper: DEFAULT_LIMIT,
        error_path: REQUEST,
        error_value: REQUEST,
    },
    Order {
        lower: MIN,
        upper: DEFAULT,
        error_path: DEFAULT,
        error_value: MIN,
    },
    Order {
        lower: DEFAULT,
        upper: MAX,
        error_path: DEFAULT,
        error_value: MAX,
    },
];

fn validate_order(limit: &Field<'_>, order: &Order) -> Vec<FieldError> {
    let Order {
        lower,
        upper,
        error_path,
        error_value,
    } = order;

    let mut errors = Vec::new();
    for (name, amount) in limit.value.entries(lower.field) {
        let max = limit.value[upper.field].text(name);
        if !max.is_empty()
            && let Ok(nano) = nano_quantity(amount)
            && let Ok(nano_max) = nano_quantity(max)
            && nano > nano_max
        {
            let detail = format!("{} {amount} is greater than {} {max}", lower.label, upper.label);
            let path = limit.path.child(error_path.field).key(name);
            let value = limit.value[error_value.field].text(name);
            errors.push(FieldError::invalid(path, value, detail));
        }
    }

    errors
}
