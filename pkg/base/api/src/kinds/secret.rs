//! Secret: binary data by key. `stringData` is write-only.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use super::config_map::{SIZE_MAX, validate_immutable_data};
use crate::columns::{AGE, NAME, column};
use crate::field::{FieldError, FieldPath};
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text, ensure_object, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "Secret",
    plural: "secrets",
    singular: "secret",
    selectable_fields: &["type"],
    columns: &COLUMNS,
    default,
    validate,
    encrypted: true,
    ..Kind::BASE
};

/// The annotation with the name of a token's ServiceAccount.
const ANNOTATION_SERVICE_ACCOUNT: &str = "kubernetes.io/service-account.name";

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Type",
        "Used to facilitate programmatic handling of secret data.",
        |secret, _| secret["type"].clone(),
    ),
    column("Data", "Data contains the secret data.", |secret, _| {
        json!(secret.entries("data").count())
    }),
    AGE,
];

/// The types of Secret that have their own validation rules.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SecretType {
    BasicAuth,
    Dockercfg,
    DockerConfigJson,
    ServiceAccountToken,
    SshAuth,
    Tls,
}

impl SecretType {
    /// Returns `None` for `Opaque` and for custom types.
    fn of(secret: &Value) -> Option<Self> {
        match secret.text("type") {
            "kubernetes.io/basic-auth" => Some(Self::BasicAuth),
            "kubernetes.io/dockercfg" => Some(Self::Dockercfg),
            "kubernetes.io/dockerconfigjson" => Some(Self::DockerConfigJson),
            "kubernetes.io/service-account-token" => Some(Self::ServiceAccountToken),
            "kubernetes.io/ssh-auth" => Some(Self::SshAuth),
            "kubernetes.io/tls" => Some(Self::Tls),
            _ => None,
        }
    }
}

fn default(new: &mut Value, _old: Option<&Value>) {
    let Value::Object(fields) = &mut *new else { return };
    set_default(fields, "type", "Opaque");

    if let Some(Value::Object(plain)) = fields.remove("stringData") {
        let data = ensure_object(new, "data");
        for (key, value) in plain {
            let bytes = STANDARD.encode(value.as_str().unwrap_or_default());
            data.insert(key, bytes.into());
        }
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let data = FieldPath::new("data");
    let mut size = 0;
    for (key, value) in new.entries("data") {
        errors.extend(check_text(&data.key(key), key, names::config_key));
        size += value.len() / 4 * 3;
    }

    if size > SIZE_MAX {
        errors.push(FieldError::too_long(data.clone(), SIZE_MAX));
    }

    for key in missing_keys(new) {
        errors.push(FieldError::required(data.key(key), ""));
    }
    errors.extend(validate_docker_config(new));
    if is_missing_service_account(new) && !old.is_some_and(is_missing_service_account) {
        let annotations = FieldPath::new("metadata").child("annotations");
        errors.push(FieldError::required(
            annotations.key(ANNOTATION_SERVICE_ACCOUNT),
            "",
        ));
    }

    if let Some(old) = old {
        errors.extend(Field::of(new, "type").check_unchanged(&old["type"]));
        errors.extend(validate_immutable_data(new, old, &["data"]));
    }

    errors
}

/// Whether the Secret is a ServiceAccount token that does not specify its ServiceAccount.
fn is_missing_service_account(secret: &Value) -> bool {
    let account = &secret["metadata"]["annotations"][ANNOTATION_SERVICE_ACCOUNT];
    SecretType::of(secret) == Some(SecretType::ServiceAccountToken)
        && account.as_str().is_none_or(str::is_empty)
}

/// Validates the JSON of a docker configuration (`ValidateSecret`), without revealing it.
fn validate_docker_config(secret: &Value) -> Option<FieldError> {
    let key = match SecretType::of(secret) {
        Some(SecretType::Dockercfg) => ".dockercfg",
        Some(SecretType::DockerConfigJson) => ".dockerconfigjson",
        _ => return None,
    };

    let encoded = secret["data"][key].as_str()?;
    let bytes = STANDARD.decode(encoded).ok()?;
    let error = serde_json::from_slice::<Map<String, Value>>(&bytes).err()?;

    // Go's message for the most common error.
    let detail = if error.is_eof() {
        "unexpected end of JSON input".to_string()
    } else {
        error.to_string()
    };

    let path = FieldPath::new("data").key(key);
    Some(FieldError::invalid(path, "<secret contents redacted>", detail))
}

/// Keys that the type requires.
fn missing_keys(secret: &Value) -> Vec<&'static str> {
    let required: &[&str] = match SecretType::of(secret) {
        Some(SecretType::Tls) => &["tls.crt", "tls.key"],
        Some(SecretType::SshAuth) => &["ssh-privatekey"],
        Some(SecretType::Dockercfg) => &[".dockercfg"],
        Some(SecretType::DockerConfigJson) => &[".dockerconfigjson"],
        // Basic authentication needs only one of the two keys.
        Some(SecretType::BasicAuth) if !secret["data"].has("username") && !secret["data"].has("password") => {
            &["username", "password"]
        }
        _ => &[],
    };

    required
        .iter()
        .copied()
        .filter(|key| !secret["data"].has(key))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_becomes_data() {
        let mut new = json!({
            "metadata": {"name": "a", "namespace": "default"},
            "stringData": {"b": "x"},
            "data": {"a": "eA=="},
        });
        default(&mut new, None);

        assert_eq!(new["data"], json!({"a": "eA==", "b": "eA=="}));
        assert_eq!(new["type"], "Opaque");
        assert!(new.get("stringData").is_none());
        assert_eq!(KIND.validate(&new, None), []);
    }

    #[test]
    fn tokens_name_their_account() {
        let mut secret = json!({
            "metadata": {"name": "a", "namespace": "default"},
            "type": "kubernetes.io/service-account-token",
        });
        let errors: Vec<String> = KIND
            .validate(&secret, None)
            .iter()
            .map(ToString::to_string)
            .collect();

        assert_eq!(
            errors,
            ["metadata.annotations[kubernetes.io/service-account.name]: Required value"]
        );
        assert_eq!(
            KIND.validate(&secret, Some(&secret)),
            [],
            "stored by an earlier release"
        );

        secret["metadata"]["annotations"] = json!({ANNOTATION_SERVICE_ACCOUNT: "default"});
        assert_eq!(KIND.validate(&secret, None), []);
    }

    fn secret_of_type(type_: &str) -> Value {
        json!({"metadata": {"name": "a", "namespace": "default"}, "type": type_})
    }

    #[test]
    fn types_require_keys_and_cannot_change() {
        let found = KIND.validate(
            &secret_of_type("kubernetes.io/tls"),
            Some(&secret_of_type("Opaque")),
        );
        let messages: Vec<String> = found.iter().map(ToString::to_string).collect();

        assert_eq!(
            messages,
            [
                "data[tls.crt]: Required value",
                "data[tls.key]: Required value",
                "type: Invalid value: \"kubernetes.io/tls\": field is immutable",
            ]
        );
    }
}
