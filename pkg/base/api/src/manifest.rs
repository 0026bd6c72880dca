//! Validates the objects of manifests like the API server, with the same messages.

use serde_json::Value;
use svcnet_model::manifest;
pub use svcnet_model::manifest::ManifestError;

use crate::error::ApiError;
use crate::kind::Kind;
use crate::schema;

#[derive(Debug, Clone, PartialEq)]
pub struct Object {
    /// As written, with `apiVersion` and `kind`.
    pub value: Value,
    /// Messages of a strict decoder about duplicate keys.
    duplicates: Vec<String>,
}

impl Object {
    pub fn api_version(&self) -> &str {
        self.value["apiVersion"].as_str().unwrap_or_default()
    }

    pub fn kind(&self) -> &str {
        self.value["kind"].as_str().unwrap_or_default()
    }

    /// The object as the API server would store it, except for allocated values. Errors are those of
    /// `fieldValidation=Strict`.
    pub fn check(mut self, kind: &Kind, namespace: &str) -> Result<Value, ApiError> {
        let result = schema::check(kind, &self.value);
        let strict_error = result.strict_error(&self.duplicates);
        if let Some(error) = result.type_error.or(strict_error) {
            return Err(schema::encode_error(kind, &error));
        }

        schema::prune(kind, &mut self.value);
        let metadata = &mut self.value["metadata"];
        if kind.namespaced && metadata["namespace"].as_str().unwrap_or_default().is_empty() {
            metadata["namespace"] = namespace.into();
        }
        if metadata["name"].is_null()
            && let Some(prefix) = metadata["generateName"].as_str()
            && !prefix.is_empty()
        {
            metadata["name"] = format!("{prefix}new").into();
        }

        (kind.default)(&mut self.value, None);
        let errors = kind.validate(&self.value, None);
        if errors.is_empty() {
            return Ok(self.value);
        }

        let name = self.value["metadata"]["name"].as_str().unwrap_or_default();
        Err(ApiError::invalid(kind, name, &errors))
    }
}

/// Parses a manifest. The items of lists become single objects.
pub fn objects(text: &str) -> Result<Vec<Object>, ManifestError> {
    let objects = manifest::parse(text)?.into_iter().map(|raw| Object {
        value: raw.value,
        duplicates: raw.duplicates,
    });
    Ok(objects.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry;

    fn check_policy(rest: &str) -> Result<Value, ApiError> {
        let kind = registry::by_kind("networking.k8s.io/v1", "NetworkPolicy").unwrap();
        let text = format!("apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n{rest}");
        let object = objects(&text).unwrap().remove(0);
        object.check(kind, "default")
    }

    #[test]
    fn objects_are_rejected_with_the_messages_of_the_server() {
        let stored = check_policy("metadata: {name: a}\nspec: {podSelector: {}}").unwrap();
        assert_eq!(stored["metadata"]["namespace"], "default");
        assert_eq!(stored["spec"]["policyTypes"][0], "Ingress");

        let rule = "metadata: {name: a}\nspec: {podSelector: {}, ingress: [{ports: [{port: \"80\"}]}]}";
        assert_eq!(
            check_policy(rule).unwrap_err().message,
            "NetworkPolicy.networking.k8s.io \"a\" is invalid: spec.ingress[0].ports[0].port: Invalid value: \
             \"80\": must contain at least one letter (a-z)"
        );

        let unknown = check_policy("metadata: {name: a}\nspec: {podSelector: {}, ingress: [{port: []}]}");
        let message = unknown.unwrap_err().message;
        assert!(message.ends_with("strict decoding error: unknown field \"spec.ingress[0].port\""));

        let message = check_policy("spec: {podSelector: {}}").unwrap_err().message;
        assert!(message.contains("name or generateName is required"));
    }
}
