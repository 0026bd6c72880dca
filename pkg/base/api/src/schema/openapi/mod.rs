//! The documents at `/openapi/v3`. kubectl prints descriptions from them (`explain`), reads merge keys
//! (`apply`, `edit`), and looks up supported query parameters. Older clients use `/openapi/v2`.

mod custom;
mod paths;
mod v2;
mod writer;

use std::sync::OnceLock;

use serde_json::{Map, Value, json};

use self::custom::Format;
use self::writer::Writer;
use super::{SOURCES, Source};
use crate::kind::Kind;
use crate::registry::GroupVersion;

pub use custom::Published;
pub(super) use paths::definition;
pub use writer::Document;

/// The Kubernetes version of the schemas.
const VERSION: &str = concat!("v", crate::kubernetes_version!(), ".0");

/// `/openapi/v3`: the URL of each group version's document.
pub fn index() -> &'static [u8] {
    static INDEX: OnceLock<Vec<u8>> = OnceLock::new();
    INDEX.get_or_init(|| {
        let mut paths = Map::new();
        for source in &SOURCES {
            let path = source.group_version().path();
            if let Some(document) = document(&path) {
                let url = format!("/openapi/v3/{path}?hash={}", document.hash());
                paths.insert(path, json!({"serverRelativeURL": url}));
            }
        }
        json!({"paths": paths}).to_string().into_bytes()
    })
}

/// `/openapi/v3/PATH`, with a path like `api/v1` or `apis/discovery.k8s.io/v1`.
pub fn document(path: &str) -> Option<&'static Document> {
    static DOCUMENTS: [OnceLock<Document>; SOURCES.len()] = [const { OnceLock::new() }; SOURCES.len()];
    let position = SOURCES.iter().position(|s| s.group_version().path() == path)?;
    let source = SOURCES.get(position)?;
    let cached = DOCUMENTS.get(position)?;
    Some(cached.get_or_init(|| source.document()))
}

/// The media type of [`v2_protobuf`]. kubectl up to 1.27 requests it with an `@` instead of a dot, which
/// makes it invalid.
pub const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// `/openapi/v3/apis/GROUP/VERSION` for the custom kinds of one group version. It includes the built-in kinds
/// of that group version, if there are any.
pub fn custom_document(kinds: &[(&Kind, Published)]) -> Document {
    let sources: Vec<&Source> = SOURCES
        .iter()
        .filter(|source| {
            kinds
                .iter()
                .any(|(kind, _)| kind.group == source.group && kind.version == source.version)
        })
        .collect();

    let mut writer = Writer::new();
    writer.section(&format!(
        "{{\"openapi\":\"3.0.0\",\"info\":{},\"paths\":{{",
        info()
    ));
    for_each_path(&sources, kinds, &mut |path, item| writer.member(path, item));

    writer.section("},\"components\":{\"schemas\":{");
    let built_in = sources.iter().map(|source| source.parse());
    for (name, schema) in built_in.chain([custom::shared_definitions()]).flatten() {
        writer.member(&name, &schema);
    }

    for (kind, published) in kinds {
        for (name, schema) in published.definitions(kind, Format::V3) {
            writer.member(&name, &schema);
        }
    }

    writer.section("}}}");
    writer.finish()
}

/// `/openapi/v2`: all built-in group versions in one document.
pub fn v2_document() -> &'static Document {
    static DOCUMENT: OnceLock<Document> = OnceLock::new();
    DOCUMENT.get_or_init(|| custom_v2_document(&[]))
}

pub fn v2_protobuf() -> Vec<u8> {
    static DOCUMENT: OnceLock<Document> = OnceLock::new();
    DOCUMENT.get_or_init(|| custom_v2_protobuf(&[])).json()
}

/// `/openapi/v2` with the built-in kinds and these custom kinds. The caller caches it.
pub fn custom_v2_document(kinds: &[(&Kind, Published)]) -> Document {
    let sources: Vec<&Source> = SOURCES.iter().collect();
    let mut writer = Writer::new();
    writer.section(&format!("{{\"swagger\":\"2.0\",\"info\":{},\"paths\":{{", info()));
    for_each_path(&sources, kinds, &mut |path, item| {
        writer.member(path, &v2::path_item(item))
    });

    writer.section("},\"definitions\":{");
    for_each_v2_definition(kinds, &mut |name, schema| writer.member(name, schema));
    writer.section("}}");
    writer.finish()
}

/// The document of [`custom_v2_document`] in the format [`V2_PROTOBUF`]. [`Document::json`] and
/// [`Document::gzip`] return the protobuf message.
pub fn custom_v2_protobuf(kinds: &[(&Kind, Published)]) -> Document {
    let sources: Vec<&Source> = SOURCES.iter().collect();
    let mut writer = Writer::new();
    writer.write(&v2::encode_header(&info()));
    for_each_path(&sources, kinds, &mut |path, item| {
        if writer.insert_key(path) {
            writer.write(&v2::encode_path(path, &v2::path_item(item)));
        }
    });

    for_each_v2_definition(kinds, &mut |name, schema| {
        if writer.insert_key(name) {
            writer.write(&v2::encode_definition(name, schema));
        }
    });

    writer.finish()
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": VERSION})
}

fn for_each_path(sources: &[&Source], kinds: &[(&Kind, Published)], visit: &mut dyn FnMut(&str, &Value)) {
    for source in sources {
        let mut paths = Map::new();
        paths::add(source.group_version(), &mut paths);
        for (path, item) in &paths {
            visit(path, item);
        }
    }

    for (kind, _) in kinds {
        let mut paths = Map::new();
        paths::add_custom(kind, &mut paths);
        for (path, item) in &paths {
            visit(path, item);
        }
    }
}

/// Built-in definitions come first, so that a custom kind with the same name cannot replace one.
fn for_each_v2_definition(kinds: &[(&Kind, Published)], visit: &mut dyn FnMut(&str, &Value)) {
    for (name, schema) in SOURCES.iter().flat_map(Source::parse) {
        visit(&name, &v2::schema(&schema));
    }

    for (kind, published) in kinds {
        for (name, schema) in published.definitions(kind, Format::V2) {
            visit(&name, &schema);
        }
    }
}

impl Source {
    fn group_version(&self) -> GroupVersion {
        GroupVersion {
            group: self.group,
            version: self.version,
        }
    }

    fn parse(&self) -> Map<String, Value> {
        serde_json::from_slice(&self.inflate()).unwrap_or_default()
    }

    #[expect(clippy::expect_used, reason = "the input is part of the binary")]
    fn document(&self) -> Document {
        let definitions = String::from_utf8(self.inflate()).expect("invariant: built-in schemas are UTF-8");
        let mut paths = Map::new();
        paths::add(self.group_version(), &mut paths);

        let info = info();
        let paths = Value::Object(paths);
        let text = format!(
            "{{\"openapi\":\"3.0.0\",\"info\":{info},\"paths\":{paths},\
             \"components\":{{\"schemas\":{definitions}}}}}"
        );

        let mut writer = Writer::new();
        writer.write(text.as_bytes());
        writer.finish()
    }
}

#[cfg(test)]
mod custom_tests;

#[cfg(test)]
mod tests {
    use super::paths::definition;
    use super::*;
    use crate::registry::kinds;

    #[test]
    fn the_index_refers_to_valid_documents() {
        let index: Value = serde_json::from_slice(index()).unwrap();
        let paths = index["paths"].as_object().unwrap();
        assert_eq!(paths.len(), SOURCES.len());

        for (path, entry) in paths {
            let document = document(path).unwrap();
            let url = entry["serverRelativeURL"].as_str().unwrap();
            assert_eq!(url, format!("/openapi/v3/{path}?hash={}", document.hash()));

            let text: Value = serde_json::from_slice(&document.json()).unwrap();
            assert_eq!(text["openapi"], "3.0.0");
        }

        assert!(document("apis/apps/v2").is_none());
    }

    #[test]
    fn operations_have_the_parameters_that_kubectl_looks_up() {
        for kind in kinds() {
            let root = GroupVersion {
                group: kind.group,
                version: kind.version,
            }
            .path();
            let text: Value = serde_json::from_slice(&document(&root).unwrap().json()).unwrap();

            let namespace = if kind.namespaced {
                "namespaces/{namespace}/"
            } else {
                ""
            };

            let item = &text["paths"][format!("/{root}/{namespace}{}/{{name}}", kind.plural)];
            let gvk = json!({"group": kind.group, "kind": kind.kind, "version": kind.version});

            assert_eq!(item["patch"]["x-kubernetes-group-version-kind"], gvk);

            for expected in ["fieldValidation", "dryRun"] {
                let parameters = item["patch"]["parameters"].as_array().unwrap();
                assert!(
                    parameters
                        .iter()
                        .any(|p| p["name"] == expected && p["in"] == "query"),
                    "{expected}"
                );
            }

            let schema = &text["components"]["schemas"][definition(kind)];
            assert_eq!(
                schema["x-kubernetes-group-version-kind"],
                json!([gvk]),
                "{}",
                kind.kind
            );
        }
    }

    /// Go omits them, so a document that has one differs after a round trip.
    #[test]
    fn documents_have_no_empty_lists() {
        let paths = SOURCES.iter().map(|source| source.group_version().path());
        let documents = paths.map(|path| document(&path).unwrap());

        for document in documents.chain([v2_document()]) {
            let text = String::from_utf8(document.json()).unwrap();
            let context = text.find("\":[]").map(|position| &text[position - 20..position]);
            assert_eq!(context, None);
        }
    }

    #[test]
    fn all_references_resolve() {
        fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
            match value {
                Value::Object(fields) => {
                    found.extend(fields.get("$ref").and_then(Value::as_str));
                    fields.values().for_each(|v| references(v, found));
                }
                Value::Array(items) => items.iter().for_each(|v| references(v, found)),
                _ => {}
            }
        }

        let v3_documents = SOURCES.iter().map(|source| {
            let path = source.group_version().path();
            (document(&path).unwrap(), "/components/schemas")
        });

        for (document, definitions) in v3_documents.chain([(v2_document(), "/definitions")]) {
            let text: Value = serde_json::from_slice(&document.json()).unwrap();
            let mut found = Vec::new();
            references(&text, &mut found);
            assert!(!found.is_empty());

            for reference in found {
                let name = reference.strip_prefix(&format!("#{definitions}/"));
                let target = name.and_then(|name| text.pointer(definitions)?.get(name));
                assert!(target.is_some(), "{reference} in {definitions}");
            }
        }
    }
}
