//! The objects of one file. No I/O.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Annotation of every applied object: the path of its file in the folder. Only objects that still have it
/// are deleted.
pub(crate) const ANNOTATION_FILE: &str = "svcnet.io/manifest";

/// A SHA-256 hash, in hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum(String);

/// An object as its file names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

/// What distinguishes objects: their group, kind, namespace and name, but not their version.
pub(crate) type Identity<'a> = (&'a str, &'a str, &'a str, &'a str);

/// The order in which objects are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Namespaces and CustomResourceDefinitions, which other objects need.
    Prerequisite,
    Ordinary,
    /// Webhooks, which would reject the objects that their own server consists of.
    Webhook,
}

#[derive(Debug, Clone)]
pub(crate) struct Document {
    /// The position among the objects of the file, from 1.
    pub(crate) number: usize,
    pub(crate) object: ObjectRef,
    pub(crate) value: Value,
}

/// A sign that a file which parses has been cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    NoObjects,
    NoFinalNewline,
}

#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub(crate) documents: Vec<Document>,
    pub(crate) doubt: Option<Doubt>,
}

impl Checksum {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(format!("{:x}", Sha256::digest(bytes)))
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
        (self.group(), &self.kind, self.namespace_or_default(), &self.name)
    }

    pub(crate) fn stage(&self) -> Stage {
        match (self.group(), self.kind.as_str()) {
            ("", "Namespace") | ("apiextensions.k8s.io", "CustomResourceDefinition") => Stage::Prerequisite,
            (_, "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration") => Stage::Webhook,
            _ => Stage::Ordinary,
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
    pub(crate) fn parse(file: &str, bytes: &[u8]) -> Result<Self, String> {
        let text = svcnet_text::decode(bytes).map_err(|error| error.to_string())?;
        let objects = svcnet_api::manifest::objects(&text);
        let objects = objects.map_err(|error| without_excerpt(&error.to_string()))?;

        let mut documents = Vec::new();
        for (index, object) in objects.into_iter().enumerate() {
            let number = index + 1;
            let subject = format!("document {number} ({})", object.kind());
            let document = Document::new(number, object.value, file);
            documents.push(document.map_err(|why| format!("{subject}: {why}"))?);
        }

        // JSON does not parse if it is cut off.
        let is_json = text.trim_start().starts_with('{') && text.trim_end().ends_with('}');
        let doubt = if documents.is_empty() {
            Some(Doubt::NoObjects)
        } else if !is_json && !text.ends_with('\n') {
            Some(Doubt::NoFinalNewline)
        } else {
            None
        };
        Ok(Self { documents, doubt })
    }
}

impl Document {
    fn new(number: usize, mut value: Value, file: &str) -> Result<Self, &'static str> {
        let metadata = &value["metadata"];
        let object = ObjectRef {
            api_version: text(&value["apiVersion"]).unwrap_or_default(),
            kind: text(&value["kind"]).unwrap_or_default(),
            namespace: text(&metadata["namespace"]),
            name: text(&metadata["name"]).ok_or("metadata.name is missing or not a string")?,
        };
        if !(metadata["namespace"].is_null() || metadata["namespace"].is_string()) {
            return Err("metadata.namespace is not a string");
        }
        if !(metadata["annotations"].is_null() || metadata["annotations"].is_object()) {
            return Err("metadata.annotations is not a map");
        }

        value["metadata"]["annotations"][ANNOTATION_FILE] = file.into();
        if let Some(metadata) = value["metadata"].as_object_mut() {
            // The output of `kubectl get` has these, which would become preconditions.
            for field in ["uid", "resourceVersion", "managedFields", "creationTimestamp"] {
                metadata.remove(field);
            }
        }
        Ok(Self {
            number,
            object,
            value,
        })
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_string)
}

/// The YAML parser quotes the lines around an error, which may belong to a Secret.
fn without_excerpt(error: &str) -> String {
    let lines = error.lines().map(str::trim);
    let message: Vec<&str> = lines.take_while(|line| !line.starts_with("-->")).collect();
    message.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: a, uid: '1'}\n";

    fn parse(text: &str) -> Result<Manifest, String> {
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
        assert_eq!(manifest.doubt, None);
    }

    #[test]
    fn errors_have_the_position_but_not_the_content() {
        let error = parse(&format!("{SECRET}stringData:\n  password: hunter2\n  b: [\n")).unwrap_err();
        assert!(error.contains("line 6") && !error.contains("hunter2"), "{error}");

        let nameless = format!("{SECRET}---\napiVersion: v1\nkind: Pod\nmetadata: 7\n");
        assert_eq!(
            parse(&nameless).unwrap_err(),
            "document 2 (Pod): metadata.name is missing or not a string"
        );
    }

    #[test]
    fn files_that_may_be_cut_off_are_recognized() {
        let doubt = |text: &str| parse(text).unwrap().doubt;
        assert_eq!(doubt(""), Some(Doubt::NoObjects));
        assert_eq!(doubt("# Copyright\n"), Some(Doubt::NoObjects));
        assert_eq!(doubt(SECRET.trim_end()), Some(Doubt::NoFinalNewline));
        assert_eq!(
            doubt(r#"{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}}"#),
            None
        );
    }
}
