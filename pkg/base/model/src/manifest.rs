//! Parses manifests, as for `kubectl apply -f`: YAML or JSON, with several documents and lists. `svcnet-api`
//! validates their objects.

use serde_json::Value;
use svcnet_text::yaml;

use crate::fields::Fields as _;
use crate::json;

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

/// An object of a manifest, without defaults and not validated.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct RawObject {
    /// As written, with `apiVersion` and `kind`.
    pub value: Value,
    /// Messages of a strict decoder about duplicate keys.
    pub duplicates: Vec<String>,
}

impl RawObject {
    pub fn kind(&self) -> &str {
        self.value.text("kind")
    }
}

/// Parses a manifest. The items of lists become single objects.
pub fn parse(text: &str) -> Result<Vec<RawObject>, ManifestError> {
    // YAML may begin with a brace too.
    let documents = match json_documents(text) {
        Some(documents) => documents,
        None => yaml_documents(text)?,
    };

    let mut objects = Vec::new();
    for Document {
        line,
        value,
        duplicates,
    } in documents
    {
        if !value.is_object() {
            return Err(ManifestError::NotAnObject { line });
        }
        flatten(line, RawObject { value, duplicates }, &mut objects)?;
    }

    Ok(objects)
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
        let source = text.get(start..end)?;
        let (value, duplicates) = json::decode(source.as_bytes()).ok()?;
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

        if let Some(parsed) = parse_yaml(first_line, &document)? {
            documents.push(parsed);
        }
        document.clear();
        first_line = index + 2;
    }

    if let Some(parsed) = parse_yaml(first_line, &document)? {
        documents.push(parsed);
    }
    Ok(documents)
}

/// `None` for a document without content.
fn parse_yaml(first_line: usize, document: &str) -> Result<Option<Document>, ManifestError> {
    // Pad the document, so that errors report line numbers in the file.
    let text = "\n".repeat(first_line - 1) + document;
    // kubectl reads YAML 1.1, in which `defaultMode: 0644` is octal.
    let mut options = yaml::options();
    options.legacy_octal_numbers = true;

    match serde_saphyr::from_str_with_options::<Value>(&yaml::normalize(&text), options) {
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
            _ => match svcnet_text::unusual_space_hint(&text) {
                Some(hint) => format!("{hint}\n{error}"),
                None => error.to_string(),
            },
        })),
    }
}

fn flatten(line: usize, mut object: RawObject, objects: &mut Vec<RawObject>) -> Result<(), ManifestError> {
    if object.kind().is_empty() {
        return Err(ManifestError::Missing { line, field: "Kind" });
    }
    if object.value.text("apiVersion").is_empty() {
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
            objects.push(object);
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
        flatten(line, RawObject { value, duplicates }, objects)?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that a manifest has `count` objects of this kind, each with the name `a`.
    #[track_caller]
    fn assert_objects(text: &str, kind: &str, count: usize) {
        let objects = parse(text).unwrap();
        assert_eq!(objects.len(), count);

        for object in objects {
            assert_eq!(object.kind(), kind);
            assert_eq!(object.value["metadata"]["name"], "a");
        }
    }

    fn error_message(text: &str) -> String {
        parse(text).unwrap_err().to_string()
    }

    #[test]
    fn all_forms_of_manifests_parse() {
        let yaml = "apiVersion: v1\nkind: Service\nmetadata: {name: a}\n";
        let commented = format!("# first\n---\n{yaml}---  # next\n{yaml}---\n");
        assert_objects(&commented, "Service", 2);

        let json = r#"{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}}"#;
        assert_objects(&format!("{json}\n{json}"), "Service", 2);

        let flow = "{apiVersion: v1, kind: Service, metadata: {name: a}}";
        assert_objects(flow, "Service", 1);

        let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{json}, {json}]}}"#);
        assert_objects(&list, "Service", 2);

        let typed = "apiVersion: v1\nkind: ServiceList\nitems:\n- metadata: {name: a}\n";
        assert_objects(typed, "Service", 1);

        let custom = "apiVersion: example.com/v1\nkind: AllowList\nmetadata: {name: a}\n";
        assert_objects(custom, "AllowList", 1);

        assert!(parse("\n# nothing\n").unwrap().is_empty());

        let modes = parse(&format!("{yaml}modes: [0644, 0, 10]")).unwrap();
        assert_eq!(modes[0].value["modes"], serde_json::json!([420, 0, 10]));
    }

    #[test]
    fn errors_name_the_line() {
        assert_eq!(
            error_message("a: 1\n----\nb: 1\n"),
            "line 2: invalid Yaml document separator: -"
        );
        assert_eq!(error_message("a: 1\n"), "line 1: Object 'Kind' is missing");
        assert_eq!(
            error_message("---\nkind: Service\n"),
            "line 2: Object 'apiVersion' is missing"
        );
        assert_eq!(
            error_message("---\nhello\n"),
            "line 2: this document is not an object with apiVersion and kind"
        );
        assert_eq!(
            error_message("kind: A\n---\nkind: A\nkind: B\n"),
            "error converting YAML to JSON: yaml: unmarshal errors:\n  line 4: key \"kind\" \
             already set in map"
        );
    }

    #[test]
    fn numbers_that_are_not_octal_or_exceed_64_bits_are_floats() {
        let objects = parse("apiVersion: v1\nkind: A\nspec: [08, 100000000000000000000]").unwrap();
        assert_eq!(objects[0].value["spec"], serde_json::json!([8.0, 1e20]));
    }
}
