//! Parses a manifest file into its objects, without I/O.

use std::fmt;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

/// Annotation of every applied object: the path of its file in the folder. Only objects that still have it
/// are deleted.
pub(crate) const ANNOTATION_FILE: &str = "svcnet.io/manifest";
/// Annotation of a Namespace that the folder has created: its UID, so that an exported copy proves nothing.
pub(crate) const ANNOTATION_CREATED: &str = "svcnet.io/manifest-created";
const NO_NAME: &str = "metadata.name is missing or not a string";

/// A SHA-256 hash, in hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum(String);

/// A reference to an object, as written in its manifest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

/// The identity of an object. It omits the version, because all versions of a kind are the same object.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity<'a> {
    group: &'a str,
    kind: &'a str,
    namespace: &'a str,
    name: &'a str,
}

/// The order in which objects are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Namespaces and CustomResourceDefinitions, which other objects need.
    Prerequisite,
    Regular,
    /// Webhook configurations. If applied earlier, they would reject the objects that run the webhook's
    /// server.
    Webhook,
}

#[derive(Debug, Clone)]
pub(crate) struct Document {
    /// The position among the objects of the file, from 1.
    pub(crate) number: usize,
    pub(crate) object: ObjectRef,
    pub(crate) value: Value,
}

/// The fields of a document that identify its object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    api_version: String,
    kind: String,
    metadata: HeaderMetadata,
}

#[derive(Deserialize)]
struct HeaderMetadata {
    name: String,
    /// Any type is decoded, so that a wrong one gets its own error.
    #[serde(default)]
    namespace: Value,
}

/// A sign that a file is truncated although it parses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Truncation {
    NoObjects,
    NoFinalNewline,
}

#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub(crate) documents: Vec<Document>,
    pub(crate) truncation: Option<Truncation>,
}

impl Checksum {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(hex::encode(Sha256::digest(bytes)))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl ObjectRef {
    pub(crate) fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    pub(crate) fn namespace_or_default(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    pub(crate) fn identity(&self) -> Identity<'_> {
        Identity {
            group: self.group(),
            kind: &self.kind,
            namespace: self.namespace_or_default(),
            name: &self.name,
        }
    }

    pub(crate) fn is_namespace(&self) -> bool {
        self.group().is_empty() && self.kind == "Namespace"
    }

    pub(crate) fn stage(&self) -> Stage {
        match (self.group(), self.kind.as_str()) {
            ("", "Namespace") | ("apiextensions.k8s.io", "CustomResourceDefinition") => Stage::Prerequisite,
            (_, "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration") => Stage::Webhook,
            _ => Stage::Regular,
        }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "document {} ({})", self.number, self.object)
    }
}

impl Manifest {
    /// `file` is the path in the folder.
    pub(crate) fn parse(file: &str, bytes: &[u8]) -> anyhow::Result<Self> {
        let text = svcnet_text::decode(bytes)?;
        let objects = svcnet_model::manifest::parse(&text)
            .map_err(|error| anyhow!(without_excerpt(&error.to_string())))?;

        let mut documents = Vec::new();
        for (index, object) in objects.into_iter().enumerate() {
            let number = index + 1;
            let subject = format!("document {number} ({})", object.kind());
            let document =
                Document::new(number, object.value, file).map_err(|error| anyhow!("{subject}: {error}"))?;
            documents.push(document);
        }

        // Truncated JSON does not parse, so JSON needs no final newline.
        let is_json = text.trim_start().starts_with('{') && text.trim_end().ends_with('}');
        let truncation = if documents.is_empty() {
            Some(Truncation::NoObjects)
        } else if !is_json && !text.ends_with('\n') {
            Some(Truncation::NoFinalNewline)
        } else {
            None
        };

        Ok(Self {
            documents,
            truncation,
        })
    }
}

impl Document {
    fn new(number: usize, mut value: Value, file: &str) -> anyhow::Result<Self> {
        // The parser has already checked `apiVersion` and `kind`.
        let header = match Header::deserialize(&value) {
            Ok(header) if !header.metadata.name.is_empty() => header,
            _ => bail!(NO_NAME),
        };
        let Some(Value::Object(metadata)) = value.get_mut("metadata") else {
            bail!(NO_NAME);
        };
        let namespace = match header.metadata.namespace {
            Value::String(namespace) if !namespace.is_empty() => Some(namespace),
            Value::String(_) | Value::Null => None,
            _ => bail!("metadata.namespace is not a string"),
        };

        prepare_metadata(metadata, file)?;

        let object = ObjectRef {
            api_version: header.api_version,
            kind: header.kind,
            namespace,
            name: header.metadata.name,
        };
        Ok(Self {
            number,
            object,
            value,
        })
    }
}

/// Marks an object with its file. It edits raw JSON, because all other fields are applied as written.
fn prepare_metadata(metadata: &mut Map<String, Value>, file: &str) -> anyhow::Result<()> {
    match metadata.entry("annotations").or_insert(Value::Null) {
        Value::Object(annotations) => {
            annotations.insert(ANNOTATION_FILE.into(), file.into());
        }
        missing @ Value::Null => *missing = json!({ANNOTATION_FILE: file}),
        _ => bail!("metadata.annotations is not a map"),
    }

    // The output of `kubectl get` has these, which would become preconditions.
    for field in ["uid", "resourceVersion", "managedFields", "creationTimestamp"] {
        metadata.remove(field);
    }
    Ok(())
}

/// Removes the source lines that the YAML parser quotes in an error, because they may belong to a Secret.
fn without_excerpt(error: &str) -> String {
    let message: Vec<&str> = error
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with("-->"))
        .collect();
    message.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: a, uid: '1'}\n";

    fn parse(text: &str) -> anyhow::Result<Manifest> {
        Manifest::parse("app/a.yaml", text.as_bytes())
    }

    #[test]
    fn objects_are_marked_with_their_file() {
        let text = format!("\u{feff}{SECRET}mode: 0644\n").replace('\n', "\r\n");

        let manifest = parse(&text).unwrap();

        let value = &manifest.documents[0].value;
        let metadata = serde_json::json!({"name": "a", "annotations": {ANNOTATION_FILE: "app/a.yaml"}});
        assert_eq!(value["metadata"], metadata);
        assert_eq!(value["mode"], 0o644);
        assert_eq!(manifest.truncation, None);
    }

    #[test]
    fn errors_have_the_position_but_not_the_content() {
        let malformed = format!("{SECRET}stringData:\n  password: hunter2\n  b: [\n");
        let error = parse(&malformed).unwrap_err().to_string();
        assert!(error.contains("line 6"), "{error}");
        assert!(!error.contains("hunter2"), "{error}");

        let nameless = format!("{SECRET}---\napiVersion: v1\nkind: Pod\nmetadata: 7\n");
        assert_eq!(
            parse(&nameless).unwrap_err().to_string(),
            "document 2 (Pod): metadata.name is missing or not a string"
        );
    }

    fn truncation(text: &str) -> Option<Truncation> {
        parse(text).unwrap().truncation
    }

    #[test]
    fn files_that_may_be_cut_off_are_recognized() {
        assert_eq!(truncation(""), Some(Truncation::NoObjects));
        assert_eq!(truncation("# Copyright\n"), Some(Truncation::NoObjects));
        assert_eq!(truncation(SECRET.trim_end()), Some(Truncation::NoFinalNewline));
        assert_eq!(
            truncation(r#"{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}}"#),
            None
        );
    }
}
