//! Manifests, as for `kubectl apply -f`: YAML or JSON, with several documents and lists. Objects are
//! validated like in the API server, with the same messages.

use serde_json::Value;

use crate::error::ApiError;
use crate::kind::Kind;
use crate::schema;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("error converting YAML to JSON: {0}")]
    Yaml(String),
    /// kubectl allows only a comment after `---`.
    #[error("line {line}: invalid Yaml document separator: {rest}")]
    Separator { line: usize, rest: String },
    #[error("line {line}: this document is not an object with apiVersion and kind")]
    NotAnObject { line: usize },
    #[error("line {line}: Object '{field}' is missing")]
    Missing {
        line: usize,
        /// `apiVersion` or `Kind`.
        field: &'static str,
    },
}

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
        let found = schema::check(kind, &self.value);
        let strict_error = found.strict_error(&self.duplicates);
        if let Some(error) = found.type_error.or(strict_error) {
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
    // YAML may begin with a brace too.
    let documents = match json_documents(text) {
        Some(documents) => documents,
        None => yaml_documents(text)?,
    };

    let mut found = Vec::new();
    for Document {
        line,
        value,
        duplicates,
    } in documents
    {
        if !value.is_object() {
            return Err(ManifestError::NotAnObject { line });
        }
        flatten(line, Object { value, duplicates }, &mut found)?;
    }

    Ok(found)
}

struct Document {
    /// The line of the manifest on which the document starts.
    line: usize,
    value: Value,
    /// Messages about duplicate keys.
    duplicates: Vec<String>,
}

fn json_documents(text: &str) -> Option<Vec<Document>> {
    if !text.trim_start().starts_with('{') {
        return None;
    }

    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<serde::de::IgnoredAny>();
    let mut documents = Vec::new();
    let mut start = 0;
    while let Some(document) = stream.next() {
        document.ok()?;
        let end = stream.byte_offset();
        let (value, duplicates) = schema::decode(text.get(start..end)?.as_bytes()).ok()?;
        let line = 1 + text.get(..start)?.matches('\n').count();
        documents.push(Document {
            line,
            value,
            duplicates,
        });
        start = end;
    }

    Some(documents)
}

fn yaml_documents(text: &str) -> Result<Vec<Document>, ManifestError> {
    let mut documents = Vec::new();
    let mut first_line = 1;
    let mut document = String::new();

    for (index, line) in text.lines().enumerate() {
        let Some(rest) = line.strip_prefix("---") else {
            document += line;
            document.push('\n');
            continue;
        };

        let rest = rest.trim();
        if !rest.is_empty() && !rest.starts_with('#') {
            return Err(ManifestError::Separator {
                line: index + 1,
                rest: rest.to_string(),
            });
        }

        documents.extend(parse_yaml(first_line, &document)?);
        document.clear();
        first_line = index + 2;
    }

    documents.extend(parse_yaml(first_line, &document)?);
    Ok(documents)
}

/// `None` for a document without content.
fn parse_yaml(first_line: usize, document: &str) -> Result<Option<Document>, ManifestError> {
    // Pad the document, so that errors report line numbers in the file.
    let text = "\n".repeat(first_line - 1) + document;
    // kubectl reads YAML 1.1, in which `defaultMode: 0644` is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };

    match serde_saphyr::from_str_with_options::<Value>(&text, options) {
        Ok(Value::Null) => Ok(None),
        Ok(value) => Ok(Some(Document {
            line: first_line,
            value,
            duplicates: Vec::new(),
        })),
        Err(error) => Err(ManifestError::Yaml(match error.without_snippet() {
            serde_saphyr::Error::DuplicateMappingKey { key, location } => format!(
                "yaml: unmarshal errors:\n  line {}: key {:?} already set in map",
                location.line(),
                key.as_deref().unwrap_or_default()
            ),
            _ => match svcnet_text::odd_blank(&text) {
                Some(hint) => format!("{hint}\n{error}"),
                None => error.to_string(),
            },
        })),
    }
}

fn flatten(line: usize, mut object: Object, into: &mut Vec<Object>) -> Result<(), ManifestError> {
    if object.kind().is_empty() {
        return Err(ManifestError::Missing { line, field: "Kind" });
    }
    if object.api_version().is_empty() {
        return Err(ManifestError::Missing {
            line,
            field: "apiVersion",
        });
    }

    // The name of a custom kind may end in `List` too.
    let is_list = object.value.get("items").is_some() || object.value["metadata"]["name"].is_null();
    let item_kind = match object.kind().strip_suffix("List") {
        Some(item_kind) if is_list => item_kind.to_string(),
        _ => {
            into.push(object);
            return Ok(());
        }
    };

    let version = object.value["apiVersion"].clone();
    let items = object.value["items"].as_array_mut().map(std::mem::take);
    for mut value in items.unwrap_or_default() {
        if !value.is_object() {
            return Err(ManifestError::NotAnObject { line });
        }

        // Items of a typed list may omit their kind.
        if !item_kind.is_empty() && value["kind"].is_null() {
            value["kind"] = item_kind.as_str().into();
            value["apiVersion"] = version.clone();
        }

        let duplicates = object.duplicates.clone();
        flatten(line, Object { value, duplicates }, into)?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry;

    fn kinds(text: &str) -> Vec<String> {
        let found = objects(text).unwrap();
        found
            .iter()
            .map(|o| format!("{} {}", o.kind(), o.value["metadata"]["name"]))
            .collect()
    }

    fn refusal(text: &str) -> String {
        objects(text).unwrap_err().to_string()
    }

    #[test]
    fn all_forms_of_manifests_parse() {
        let one = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\n";
        assert_eq!(
            kinds(&format!("# first\n---\n{one}---  # next\n{one}---\n")),
            ["Service \"a\""; 2]
        );
        let json = r#"{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}}"#;
        assert_eq!(kinds(&format!("{json}\n{json}")), ["Service \"a\""; 2]);
        assert_eq!(
            kinds("{apiVersion: v1, kind: Service, metadata: {name: a}}"),
            ["Service \"a\""]
        );
        let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{json}, {json}]}}"#);
        assert_eq!(kinds(&list), ["Service \"a\""; 2]);
        let typed = "apiVersion: v1\nkind: ServiceList\nitems:\n- metadata: {name: a}\n";
        assert_eq!(kinds(typed), ["Service \"a\""]);
        assert_eq!(kinds("\n# nothing\n"), [""; 0]);
        let custom = "apiVersion: example.com/v1\nkind: AllowList\nmetadata: {name: a}\n";
        assert_eq!(kinds(custom), ["AllowList \"a\""]);
        let modes = objects(&format!("{one}modes: [0644, 0, 10]")).unwrap();
        assert_eq!(modes[0].value["modes"], serde_json::json!([420, 0, 10]));
    }

    #[test]
    fn errors_name_the_line() {
        assert_eq!(
            refusal("a: 1\n----\nb: 1\n"),
            "line 2: invalid Yaml document separator: -"
        );
        assert_eq!(refusal("a: 1\n"), "line 1: Object 'Kind' is missing");
        assert_eq!(
            refusal("---\nkind: Service\n"),
            "line 2: Object 'apiVersion' is missing"
        );
        assert_eq!(
            refusal("---\nhello\n"),
            "line 2: this document is not an object with apiVersion and kind"
        );
        assert_eq!(
            refusal("kind: A\n---\nkind: A\nkind: B\n"),
            "error converting YAML to JSON: yaml: unmarshal errors:\n  line 4: key \"kind\" already set in map"
        );
    }

    #[test]
    fn objects_are_rejected_with_the_messages_of_the_server() {
        let kind = registry::by_kind("networking.k8s.io/v1", "NetworkPolicy").unwrap();
        let check = |rest: &str| {
            let text = format!("apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n{rest}");
            let object = objects(&text).unwrap().remove(0);
            object.check(kind, "default").map_err(|error| error.message)
        };
        let stored = check("metadata: {name: a}\nspec: {podSelector: {}}").unwrap();
        assert_eq!(stored["metadata"]["namespace"], "default");
        assert_eq!(stored["spec"]["policyTypes"][0], "Ingress");
        let rule = "metadata: {name: a}\nspec: {podSelector: {}, ingress: [{ports: [{port: \"80\"}]}]}";
        assert_eq!(
            check(rule).unwrap_err(),
            "NetworkPolicy.networking.k8s.io \"a\" is invalid: spec.ingress[0].ports[0].port: Invalid value: \"80\": must \
             contain at least one letter (a-z)"
        );
        let unknown = check("metadata: {name: a}\nspec: {podSelector: {}, ingress: [{port: []}]}");
        assert!(
            unknown
                .unwrap_err()
                .ends_with("strict decoding error: unknown field \"spec.ingress[0].port\"")
        );
        assert!(
            check("spec: {podSelector: {}}")
                .unwrap_err()
                .contains("name or generateName is required")
        );
    }
}
