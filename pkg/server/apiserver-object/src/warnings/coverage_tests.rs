//! Accounts for every field of the API: a module implements it, clients use it, or writing it causes a
//! warning.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use svcnet_api::{registry, schema};

use super::fields::{ROWS, Row, Rule};

/// Who acts on a field.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Consumer {
    /// The module that implements the field, as in `proxy::health::status`.
    Module(String),
    Clients,
    /// The field has no effect.
    None,
}

impl Consumer {
    /// Parses the first word of a line of `coverage.txt`.
    fn parse(word: &str) -> Self {
        match word {
            "clients" => Self::Clients,
            module => Self::Module(module.to_string()),
        }
    }
}

/// A line of `coverage.txt`, or a row of `fields` that warns about a field without effect.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// `*` is every kind.
    kind: String,
    field: String,
    consumer: Consumer,
}

impl Entry {
    /// How specifically this entry matches a field of a kind, or `None` if it does not match.
    fn specificity(&self, kind: &str, field: &str) -> Option<(usize, bool)> {
        let prefix = self.field.strip_suffix(".*").unwrap_or(&self.field);
        let rest = field.strip_prefix(prefix)?;
        let is_subtree = prefix.len() < self.field.len() || self.consumer == Consumer::None;
        let covers = rest.is_empty() || (is_subtree && rest.starts_with(['.', '[']));
        let is_same_kind = self.kind == kind;
        let applies_to_kind = is_same_kind || self.kind == "*";
        if !covers || !applies_to_kind {
            return None;
        }

        Some((self.field.len(), is_same_kind))
    }

    /// The last segment of the field's path, in camel case and in snake case.
    fn names(&self) -> [String; 2] {
        let last = self.field.trim_end_matches(".*").trim_end_matches("[]");
        let name = last.rsplit('.').next().unwrap().to_string();

        let mut snake = String::new();
        for letter in name.chars() {
            if letter.is_uppercase() && snake.ends_with(|before: char| before.is_lowercase()) {
                snake.push('_');
            }
            // `IP` and `CIDR` are words: only their first letter gets an underscore.
            snake.push(letter);
        }

        [name, snake.to_lowercase()]
    }
}

fn entries() -> Vec<Entry> {
    let mut kinds: Vec<&str> = Vec::new();
    let mut entries = Vec::new();
    let mut is_section_start = true;

    let text = fs::read_to_string(repository().join("pkg/server/apiserver-object/src/warnings/coverage.txt"))
        .unwrap();
    for line in text.lines().filter(|l| !l.starts_with('#')) {
        let mut words = line.split_whitespace();
        if line.is_empty() {
            is_section_start = true;
        } else if is_section_start {
            is_section_start = false;
            kinds = words.collect();
        } else {
            let consumer = Consumer::parse(words.next().unwrap());
            for field in words {
                for kind in &kinds {
                    entries.push(Entry {
                        kind: (*kind).to_string(),
                        field: field.to_string(),
                        consumer: consumer.clone(),
                    });
                }
            }
        }
    }

    let no_effect_rows = ROWS.iter().filter(|row| matches!(row.rule, Rule::NoEffect(_)));
    entries.extend(no_effect_rows.map(|row| Entry {
        kind: row.kind.to_string(),
        field: row.path.to_string(),
        consumer: Consumer::None,
    }));
    entries
}

/// Every field that holds a value, of every kind that can be written, as in `("Service",
/// "spec.ports[].port")`.
fn fields() -> BTreeSet<(String, String)> {
    let index: Value = serde_json::from_slice(schema::index()).unwrap();
    let mut fields = BTreeSet::new();

    for path in index["paths"].as_object().unwrap().keys() {
        let document: Value = serde_json::from_slice(&schema::document(path).unwrap().json()).unwrap();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for schema in schemas.values() {
            let gvk = &schema["x-kubernetes-group-version-kind"][0];
            let [group, version, kind] =
                ["group", "version", "kind"].map(|part| gvk[part].as_str().unwrap_or_default());
            let stored = registry::by_kind(format!("{group}/{version}").trim_start_matches('/'), kind);
            let is_read_only = stored.is_some_and(|kind| kind.always_empty.is_some());
            let has_metadata = schema["properties"]["metadata"]
                .to_string()
                .contains("v1.ObjectMeta\"");

            if !kind.is_empty() && has_metadata && !is_read_only {
                let mut found = Vec::new();
                walk(&document, schema, "", &mut found);
                fields.extend(found.into_iter().map(|field| (kind.to_string(), field)));
            }
        }
    }

    fields
}

fn walk(document: &Value, schema: &Value, path: &str, found: &mut Vec<String>) {
    let reference = schema.get("$ref").or_else(|| schema["allOf"][0].get("$ref"));
    if let Some(reference) = reference.and_then(Value::as_str) {
        // A schema is recursive, and counts as one field.
        if reference.ends_with(".JSONSchemaProps") {
            found.push(path.to_string());
            return;
        }
        let target = document.pointer(reference.trim_start_matches('#')).unwrap();
        walk(document, target, path, found);
        return;
    }

    let items = schema.get("items").filter(|items| {
        let text = items.to_string();
        text.contains("$ref") || text.contains("properties")
    });

    match (schema["properties"].as_object(), items) {
        (Some(properties), _) => {
            for (name, schema) in properties {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                walk(document, schema, &path, found);
            }
        }
        (None, Some(items)) => walk(document, items, &format!("{path}[]"), found),
        (None, None) => found.push(path.to_string()),
    }
}

/// Each field with the entry that accounts for it.
fn coverage(entries: &[Entry]) -> BTreeMap<(String, String), Option<&Entry>> {
    let mut coverage = BTreeMap::new();
    for (kind, field) in fields() {
        let best = entries
            .iter()
            .filter_map(|entry| Some((entry.specificity(&kind, &field)?, entry)))
            .max_by_key(|(specificity, _)| *specificity)
            .map(|(_, entry)| entry);
        coverage.insert((kind, field), best);
    }
    coverage
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// The source of a module, without comments and tests.
fn source(module: &str) -> String {
    let (krate, path) = module.split_once("::").unwrap();
    let folder = ["base", "server", "control", "network"]
        .map(|layer| repository().join("pkg").join(layer).join(krate))
        .into_iter()
        .find(|folder| folder.is_dir())
        .unwrap_or_else(|| panic!("coverage.txt: no crate {krate}"));

    let base = folder.join("src").join(path.replace("::", "/"));
    let text =
        fs::read_to_string(base.with_extension("rs")).or_else(|_| fs::read_to_string(base.join("mod.rs")));
    let text = text.unwrap_or_else(|error| panic!("coverage.txt: module {module}: {error}"));

    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn every_field_is_accounted_for() {
    let entries = entries();
    let coverage = coverage(&entries);
    let missing: Vec<String> = coverage
        .iter()
        .filter(|(_, entry)| entry.is_none())
        .map(|((kind, field), _)| format!("{kind}.{field}"))
        .collect();
    let used: BTreeSet<&Entry> = coverage.values().flatten().copied().collect();
    let unused: Vec<&Entry> = entries.iter().filter(|e| !used.contains(e)).collect();

    assert!(
        missing.is_empty() && unused.is_empty(),
        "coverage.txt and fields.rs lack these fields: {missing:#?}\n\
         and these rows match no field: {unused:#?}"
    );
}

#[test]
fn modules_name_the_fields_that_they_implement() {
    let mut mismatches = Vec::new();
    for entry in entries() {
        if let Consumer::Module(module) = &entry.consumer {
            let source = source(module);
            if !entry.names().iter().any(|name| source.contains(name)) {
                mismatches.push(format!("{module} {}.{}", entry.kind, entry.field));
            }
        }
    }

    assert!(
        mismatches.is_empty(),
        "these modules do not name the field: {mismatches:#?}"
    );
}

/// `docs/differences.md` has the numbers, and every field without effect.
#[test]
fn the_documentation_lists_fields_without_effect() {
    let entries = entries();
    let coverage = coverage(&entries);
    let mut implemented = 0;
    let mut for_clients = 0;
    let mut ignored = 0;

    for entry in coverage.values().flatten() {
        match entry.consumer {
            Consumer::Clients => for_clients += 1,
            Consumer::None => ignored += 1,
            Consumer::Module(_) => implemented += 1,
        }
    }

    let mut text = format!(
        "The API has {} fields. svcnet acts on {}, stores {} for clients, and ignores {}: the following, and \
         their subfields.\n\n\
         | Field | Warning |\n\
         |---|---|\n",
        coverage.len(),
        implemented,
        for_clients,
        ignored,
    );

    for Row { kind, path, rule } in ROWS {
        if let Rule::NoEffect(warning) = rule {
            text += &format!("| `{kind}.{path}` | {warning} |\n");
        }
    }

    let page = fs::read_to_string(repository().join("docs/differences.md")).unwrap();
    assert!(
        page.contains(&text),
        "docs/differences.md should contain:\n{text}"
    );
}
