//! Decodes request bodies into objects, and checks them against the schema of their kind.

use anyhow::bail;
use serde_json::{Map, Value};
use serde_saphyr::options::DuplicateKeyPolicy;
use svcnet_api::schema::Check;
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _, Kind, Reason, registry, schema};
use svcnet_crd::schema::Schema;
use svcnet_text::yaml;

use super::protobuf;

/// Metadata fields that are omitted when empty (`omitempty` of k8s.io/apimachinery's `ObjectMeta`). An empty
/// `managedFields` is kept here, because it requests a reset; it is removed afterwards.
const OMITTED_EMPTY: [&str; 4] = ["annotations", "finalizers", "labels", "ownerReferences"];

/// The maximum number of unknown fields that are reported, as in Kubernetes (sigs.k8s.io/json).
const UNKNOWN_FIELDS_MAX: usize = 100;

pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// The query parameter `fieldValidation`: how unknown and duplicate fields are treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

/// Decodes a body to JSON, and returns the strict decoding errors too.
pub fn value(media: &str, body: &[u8]) -> Result<(Value, Vec<String>), ApiError> {
    match media {
        "application/json" => schema::decode(body).map_err(|error| {
            ApiError::bad_request(format!("couldn't get version/kind; json parse error: {error}"))
        }),
        _ if is_yaml(media) => yaml(body),
        PROTOBUF => Ok((protobuf::decode(body)?, Vec::new())),
        _ => Err(unsupported(&["application/json", "application/yaml", PROTOBUF])),
    }
}

pub fn is_yaml(media: &str) -> bool {
    matches!(
        media,
        "application/yaml" | "application/apply-patch+yaml" | "application/x-yaml"
    )
}

/// Decodes YAML as Go does: the last of duplicate keys wins, and the first strict decoding error is returned.
fn yaml(body: &[u8]) -> Result<(Value, Vec<String>), ApiError> {
    // Most clients apply JSON, which its own parser reads five times as fast. Errors come from the YAML
    // parser.
    if let Ok((value, duplicates)) = schema::decode(body)
        && duplicates.is_empty()
    {
        return Ok((value, duplicates));
    }

    let text = std::str::from_utf8(body).map_err(|_| ApiError::bad_request("the body is not UTF-8"))?;
    let text = yaml::normalize(text);
    let error = match serde_saphyr::from_str_with_options(&text, yaml::options()) {
        Ok(value) => return Ok((value, Vec::new())),
        Err(error) => error,
    };

    let Some(strict_error) = duplicate_key_error(&error) else {
        // The YAML parser stops at 64 levels. Clients send server-side apply as JSON, which may be deeper.
        return schema::decode(body).map_err(|_| yaml_error(error));
    };

    let mut lenient = yaml::options();
    lenient.duplicate_keys = DuplicateKeyPolicy::LastWins;
    let value = serde_saphyr::from_str_with_options(&text, lenient).map_err(yaml_error)?;
    Ok((value, vec![strict_error]))
}

fn yaml_error(error: serde_saphyr::Error) -> ApiError {
    ApiError::bad_request(format!("error decoding YAML: {error}"))
}

/// Go's message about a duplicate key.
fn duplicate_key_error(error: &serde_saphyr::Error) -> Option<String> {
    match error.without_snippet() {
        serde_saphyr::Error::DuplicateMappingKey { key, location } => {
            let key = key.as_deref().unwrap_or_default();
            let line = location.line();
            Some(format!(
                "yaml: unmarshal errors:\n  line {line}: key {key:?} already set in map"
            ))
        }
        _ => None,
    }
}

/// 415 with kube-apiserver's message.
pub fn unsupported(accepted: &[&str]) -> ApiError {
    ApiError::new(
        Reason::UnsupportedMediaType,
        format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        ),
    )
}

/// Decodes an object of a kind, checks it against the schema, and drops unknown fields. Also returns
/// warnings. `custom` is the schema of a custom kind.
pub fn object(
    kind: &'static Kind,
    custom: Option<&Schema>,
    media: &str,
    body: &[u8],
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), ApiError> {
    if body.is_empty() {
        return Err(ApiError::bad_request("the request has no body"));
    }
    if custom.is_some() && media == PROTOBUF {
        return Err(unsupported(&["application/json", "application/yaml"]));
    }

    let (mut value, strict_errors) = value(media, body).map_err(|error| match error.reason {
        Reason::BadRequest => unrecognized_error(kind, body, &error.message),
        _ => error,
    })?;
    if !value.is_object() {
        let reason = "couldn't get version/kind; json parse error: not an object";
        return Err(unrecognized_error(kind, body, reason));
    }

    let version = value.text("apiVersion");
    if !version.is_empty() && version != kind.api_version() {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({})",
            kind.api_version()
        )));
    }

    let name = value.text("kind");
    if custom.is_some() && name.is_empty() {
        let reason = format!("Object 'Kind' is missing in '{}'", summary(body));
        return Err(unrecognized_error(kind, body, &reason));
    }
    if custom.is_some() && name != kind.kind {
        let error = FieldError::invalid(FieldPath::new("kind"), name, format!("must be {}", kind.kind));
        return Err(ApiError::invalid(
            kind,
            super::meta_text(&value, "name"),
            &[error],
        ));
    }
    if !name.is_empty() && name != kind.kind {
        return Err(ApiError::bad_request(kind_mismatch_message(kind, version, name)));
    }

    value["apiVersion"] = kind.api_version().into();
    value["kind"] = kind.kind.into();
    let warnings = checked(kind, custom, &mut value, &strict_errors, validation)?;
    Ok((value, warnings))
}

fn unrecognized_error(kind: &Kind, body: &[u8], reason: &str) -> ApiError {
    ApiError::bad_request(format!(
        "the object provided is unrecognized (must be of type {}): {reason} ({})",
        kind.kind,
        summary(body)
    ))
}

/// kube-apiserver's message for an object whose kind differs from the URL's, which results from its attempt
/// to convert the type.
fn kind_mismatch_message(kind: &Kind, version: &str, name: &str) -> String {
    let version = if version.is_empty() { kind.version } else { version };
    let reason = match registry::by_kind(version, name) {
        Some(other) => {
            let group = if kind.group.is_empty() {
                "core"
            } else {
                kind.group.split('.').next().unwrap_or_default()
            };
            let from = format!("({}.{name})", other.version);
            let to = format!("({group}.{})", kind.kind);
            format!("converting {from} to {to}: unknown conversion")
        }
        None => format!("no kind {name:?} is registered for version {version:?}"),
    };

    let version = version.rsplit('/').next().unwrap_or_default();
    format!(
        "{name} in version {version:?} cannot be handled as a {}: {reason}",
        kind.kind
    )
}

/// The first 30 bytes of a body: as text if they look like JSON, else in hexadecimal.
fn summary(body: &[u8]) -> String {
    let head = body.get(..30).unwrap_or(body);
    let mut text: String = if head.first() == Some(&b'{') {
        String::from_utf8_lossy(head).into_owned()
    } else {
        head.iter().map(|byte| format!("{byte:02x}")).collect()
    };

    if head.len() < body.len() {
        text.push_str(" ...");
    }
    text
}

/// Checks an object against the schema of its kind, and drops unknown fields. `strict_errors` come from the
/// decoder.
pub fn checked(
    kind: &'static Kind,
    custom: Option<&Schema>,
    value: &mut Value,
    strict_errors: &[String],
    validation: FieldValidation,
) -> Result<Vec<String>, ApiError> {
    check_schema(kind, custom, value, strict_errors, validation)
        .map_err(|reason| schema::encode_error(kind, &reason.to_string()))
}

/// Like [`checked`], but returns only the reason as the error.
pub fn check_schema(
    kind: &'static Kind,
    custom: Option<&Schema>,
    value: &mut Value,
    strict_errors: &[String],
    validation: FieldValidation,
) -> anyhow::Result<Vec<String>> {
    let mut check = match custom {
        Some(custom) => prune_custom(custom, value),
        None => schema::check(kind, value),
    };
    check.unknown.truncate(UNKNOWN_FIELDS_MAX);
    if let Some(error) = check.type_error {
        bail!(error);
    }

    let warnings = match validation {
        FieldValidation::Ignore => Vec::new(),
        FieldValidation::Warn => check.warnings(strict_errors),
        FieldValidation::Strict => match check.strict_error(strict_errors) {
            Some(error) => bail!(error),
            None => Vec::new(),
        },
    };

    if custom.is_none() {
        schema::prune(kind, value);
    }

    match value.get_mut("metadata") {
        Some(Value::Object(metadata)) => metadata.retain(|name, value| {
            let is_empty =
                value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty);
            !(is_empty && OMITTED_EMPTY.contains(&name.as_str()))
        }),
        _ => value["metadata"] = Value::Object(Map::new()),
    }

    Ok(warnings)
}

/// Removes the unknown fields of a custom resource, and reports them.
fn prune_custom(custom: &Schema, value: &mut Value) -> Check {
    let mut check = Check::default();

    // Any built-in kind provides the schema of the metadata.
    if let Some(config_map) = registry::by_kind("v1", "ConfigMap")
        && let Some(metadata) = value.get_mut("metadata")
    {
        let mut wrapper = Value::Object(Map::from_iter([("metadata".to_string(), metadata.take())]));
        check = schema::check(config_map, &wrapper);
        schema::prune(config_map, &mut wrapper);
        *metadata = wrapper["metadata"].take();
    }

    check.unknown.extend(custom.prune(value));
    check
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_integers_beyond_64_bits_are_floats() {
        for body in ["a: 100000000000000000000", "a: 1\na: 100000000000000000000"] {
            assert_eq!(yaml(body.as_bytes()).unwrap().0, json!({"a": 1e20}));
        }
    }

    #[test]
    fn yaml_with_too_many_nodes_is_refused() {
        assert!(yaml("- 0\n".repeat(250_000).as_bytes()).is_err());
    }
}
