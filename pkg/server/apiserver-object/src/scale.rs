//! The subresource `scale` of workloads and custom resources: an `autoscaling/v1` Scale, which has the same
//! form for all of them.

use anyhow::anyhow;
use serde_json::{Value, json};
use svcnet_api::registry::SCALE;
use svcnet_api::selector::LabelSelector;
use svcnet_api::{ApiError, FieldError, FieldPath, Kind, Reason};
use svcnet_crd::definition::Scale as Paths;
use svcnet_crd::schema::Part;

use super::managed::{go_text, go_type};
use super::{meta_text, metadata};

/// The Scale of a workload. `paths` locates the fields of a custom resource.
pub fn of(workload: &Value, paths: Option<&Paths>) -> Value {
    let metadata = copy_metadata(
        workload,
        &["name", "namespace", "uid", "resourceVersion", "creationTimestamp"],
    );

    let status_path = paths.map_or(".status.replicas", |paths| &paths.status_replicas_path);
    let mut status = json!({"replicas": field(workload, status_path).as_i64().unwrap_or_default()});
    let selector = match paths.map(|paths| paths.label_selector_path.as_ref()) {
        None => selector(&workload["spec"]["selector"]),
        Some(path) => path
            .and_then(|path| field(workload, path).as_str())
            .unwrap_or_default()
            .to_string(),
    };
    if !selector.is_empty() {
        status["selector"] = selector.into();
    }

    // Go omits a zero.
    let spec = match field(workload, replicas_path(paths)).as_i64().unwrap_or_default() {
        0 => json!({}),
        replicas => json!({"replicas": replicas}),
    };

    json!({
        "kind": SCALE.kind,
        "apiVersion": SCALE.api_version(),
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

fn copy_metadata(object: &Value, names: &[&str]) -> Value {
    names
        .iter()
        .filter_map(|name| {
            let value = object["metadata"].get(name)?;
            Some((name.to_string(), value.clone()))
        })
        .collect()
}

/// Fails if a field of the Scale has another type in a custom resource, as one that was written in another
/// version or under an earlier schema can have.
pub fn check_types(workload: &Value, paths: Option<&Paths>) -> Result<(), ApiError> {
    let Some(paths) = paths else {
        return Ok(());
    };

    read_count(workload, &paths.spec_replicas_path)
        .and_then(|_| read_count(workload, &paths.status_replicas_path))
        .and_then(|_| check_selector(workload, paths))
        .map_err(|error| ApiError::new(Reason::Unknown, error.to_string()))
}

/// Fails if a custom resource has no replica count.
pub fn check_present(workload: &Value, paths: Option<&Paths>) -> Result<(), ApiError> {
    match paths.map(|paths| &paths.spec_replicas_path) {
        Some(path) if field(workload, path).is_null() => {
            let cause = format!("the spec replicas field {path:?} does not exist");
            Err(ApiError {
                details: Some(json!({"causes": [{"message": cause}]})),
                ..ApiError::internal(&cause)
            })
        }
        _ => Ok(()),
    }
}

/// Validates the fields of a custom resource that its Scale shows.
pub fn validate(object: &Value, paths: &Paths, part: Part) -> Vec<FieldError> {
    let counts: &[&str] = if part == Part::Object {
        &[&paths.spec_replicas_path, &paths.status_replicas_path]
    } else {
        &[&paths.status_replicas_path]
    };

    let mut errors = Vec::new();
    for &path in counts {
        let (value, detail) = match read_count(object, path) {
            Ok(count) if count < 0 => (count, "should be a non-negative integer".to_string()),
            Ok(count) if count > i32::MAX.into() => {
                (count, format!("should be less than or equal to {}", i32::MAX))
            }
            Ok(_) => continue,
            Err(error) => (0, error.to_string()),
        };
        errors.push(FieldError::invalid(FieldPath::new(path), value, detail));
    }

    if let Some(path) = &paths.label_selector_path
        && let Err(error) = check_selector(object, paths)
    {
        errors.push(FieldError::invalid(FieldPath::new(path), "", error.to_string()));
    }
    errors
}

/// A missing count is zero.
fn read_count(object: &Value, path: &str) -> anyhow::Result<i64> {
    match field(object, path) {
        Value::Null => Ok(0),
        value => value.as_i64().ok_or_else(|| type_error(path, value, "int64")),
    }
}

fn check_selector(object: &Value, paths: &Paths) -> anyhow::Result<()> {
    let Some(path) = &paths.label_selector_path else {
        return Ok(());
    };

    match field(object, path) {
        Value::Null | Value::String(_) => Ok(()),
        value => Err(type_error(path, value, "string")),
    }
}

/// The error of `unstructured.NestedInt64` and `NestedString` in Kubernetes.
fn type_error(path: &str, value: &Value, expected: &str) -> anyhow::Error {
    let text = go_text(value);
    let found = go_type(value);
    anyhow!("{path} accessor error: {text} is of the type {found}, expected {expected}")
}

pub fn replicas_path(paths: Option<&Paths>) -> &str {
    paths.map_or(".spec.replicas", |paths| &paths.spec_replicas_path)
}

/// The value at a path such as `.spec.replicas`.
fn field<'a>(object: &'a Value, path: &str) -> &'a Value {
    path.split('.').skip(1).fold(object, |value, name| &value[name])
}

/// Sets the value at a path, unless an ancestor is not an object.
fn set_field(object: &mut Value, path: &str, new: Value) -> Result<(), ApiError> {
    let mut value = object;
    for name in path.split('.').skip(1) {
        if !(value.is_object() || value.is_null()) {
            return Err(ApiError::bad_request(format!(
                "{path} cannot be set: the parent of {name} is not an object"
            )));
        }
        value = &mut value[name];
    }

    *value = new;
    Ok(())
}

/// The selector as a string. A ReplicationController's selector is a map of labels.
fn selector(selector: &Value) -> String {
    let is_typed = ["matchLabels", "matchExpressions"]
        .iter()
        .any(|field| selector[*field].is_object() || selector[*field].is_array());

    let parsed = if is_typed {
        LabelSelector::from_json(selector)
    } else {
        LabelSelector::from_json(&json!({"matchLabels": selector}))
    };
    parsed.map(|selector| selector.to_string()).unwrap_or_default()
}

/// The workload with the replica count from a Scale.
pub fn apply(workload: &Value, scale: &Value, paths: Option<&Paths>) -> Result<Value, ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or_default();
    // A custom resource gets the error for its own field instead.
    if paths.is_none() {
        validate_built_in(meta_text(workload, "name"), scale)?;
    }

    let mut new = workload.clone();
    set_field(&mut new, replicas_path(paths), replicas.into())?;

    // The write fails if the client has seen another revision.
    for field in ["resourceVersion", "uid"] {
        let precondition = meta_text(scale, field);
        if !precondition.is_empty() {
            metadata(&mut new).insert(field.to_string(), precondition.into());
        }
    }

    Ok(new)
}

/// Validates the Scale of a built-in kind. Kubernetes also validates the metadata that it then discards.
fn validate_built_in(name: &str, scale: &Value) -> Result<(), ApiError> {
    let mut errors = SCALE.validate(scale, None);
    // The URL supplies these.
    errors.retain(|error| {
        !matches!(
            error.path.to_string().as_str(),
            "metadata.name" | "metadata.namespace"
        )
    });

    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or_default();
    if replicas < 0 {
        let path = FieldPath::new("spec").child("replicas");
        errors.push(FieldError::invalid(
            path,
            replicas,
            "must be greater than or equal to 0",
        ));
    }

    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(&SCALE, name, &errors))
    }
}

/// The applied configuration of a workload that has the fields of an applied Scale.
pub fn applied(kind: &Kind, scale: &Value, paths: Option<&Paths>) -> Result<Value, ApiError> {
    if paths.is_none() {
        validate_built_in(meta_text(scale, "name"), scale)?;
    }

    let metadata = copy_metadata(scale, &["name", "namespace", "uid", "resourceVersion"]);
    let mut workload = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata});

    if let Some(replicas) = scale["spec"].get("replicas") {
        set_field(&mut workload, replicas_path(paths), replicas.clone())?;
    }
    Ok(workload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_desired_replicas_are_omitted() {
        let scale = of(&json!({"metadata": {}, "spec": {"replicas": 0}}), None);
        assert_eq!(scale["spec"], json!({}));
        assert_eq!(scale["status"]["replicas"], json!(0));
    }

    fn workload_with_selector(selector: Value) -> Value {
        json!({
            "metadata": {"name": "web", "labels": {"a": "b"}, "resourceVersion": "7"},
            "spec": {"replicas": 3, "selector": selector},
            "status": {"replicas": 2},
        })
    }

    #[test]
    fn a_scale_has_the_selector_as_text() {
        let scale = of(
            &workload_with_selector(json!({"matchLabels": {"app": "web", "tier": "a"}})),
            None,
        );

        assert_eq!(
            scale,
            json!({
                "kind": "Scale",
                "apiVersion": "autoscaling/v1",
                "metadata": {"name": "web", "resourceVersion": "7"},
                "spec": {"replicas": 3},
                "status": {"replicas": 2, "selector": "app=web,tier=a"},
            })
        );

        let labels = of(&workload_with_selector(json!({"app": "web"})), None);
        assert_eq!(labels["status"]["selector"], "app=web");
    }

    #[test]
    fn replicas_change_alone() {
        let workload =
            json!({"metadata": {"name": "web", "resourceVersion": "7"}, "spec": {"replicas": 3, "a": 1}});
        let scale = json!({"metadata": {"resourceVersion": "6"}, "spec": {"replicas": 5}});
        assert_eq!(
            apply(&workload, &scale, None).unwrap(),
            json!({"metadata": {"name": "web", "resourceVersion": "6"}, "spec": {"replicas": 5, "a": 1}})
        );

        let error = apply(&workload, &json!({"spec": {"replicas": -1}}), None).unwrap_err();
        assert_eq!(
            error.message,
            "Scale.autoscaling \"web\" is invalid: spec.replicas: Invalid value: -1: must be greater than or \
             equal to 0"
        );
    }

    #[test]
    fn the_metadata_of_a_scale_is_validated() {
        let workload = json!({"metadata": {"name": "web"}, "spec": {"replicas": 3}});
        let scale = |label: &str| json!({"metadata": {"name": "web", "labels": {label: "a"}}});
        assert!(apply(&workload, &scale("a"), None).is_ok());

        let expected = "Scale.autoscaling \"web\" is invalid: metadata.labels: Invalid value: \"a b\"";
        let invalid = scale("a b");
        for result in [apply(&workload, &invalid, None), applied(&SCALE, &invalid, None)] {
            let message = result.unwrap_err().message;
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
