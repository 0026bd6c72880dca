//! Accounts for every field of the API: some code carries it out, clients use it, or writing it gives a
//! warning.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use svcnet_api::{registry, schema};

use super::fields::{ROWS, Row, Rule};

const CLIENTS: &str = "clients";
const NO_EFFECT: &str = "no effect";

/// A line of `coverage.txt`, or a row of `fields` that warns about a field without effect.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// `*` is every kind.
    kind: String,
    field: String,
    by: String,
}

impl Entry {
    /// How closely this entry fits a field of a kind, or `None`.
    fn fit(&self, kind: &str, field: &str) -> Option<(usize, bool)> {
        let below = self.field.strip_suffix(".*").unwrap_or(&self.field);
        let rest = field.strip_prefix(below)?;
        let is_subtree = below.len() < self.field.len() || self.by == NO_EFFECT;
        let covers = rest.is_empty() || is_subtree && rest.starts_with(['.', '[']);
        let of_kind = self.kind == kind;
        (covers && (of_kind || self.kind == "*")).then_some((self.field.len(), of_kind))
    }

    /// Last name of the field, as JSON and Rust have it.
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
    let mut begins = true;
    let text = fs::read_to_string(repository().join("pkg/server/apiserver-object/src/warnings/coverage.txt"))
        .unwrap();
    for line in text.lines().filter(|l| !l.starts_with('#')) {
        let mut words = line.split_whitespace();
        if line.is_empty() {
            begins = true;
        } else if std::mem::take(&mut begins) {
            kinds = words.collect();
        } else {
            let by = words.next().unwrap();
            let fields = words.flat_map(|field| kinds.iter().map(move |kind| (kind, field)));
            entries.extend(fields.map(|(kind, field)| Entry {
                kind: (*kind).to_string(),
                field: field.to_string(),
                by: by.to_string(),
            }));
        }
    }
    let without = ROWS.iter().filter(|row| matches!(row.rule, Rule::NoEffect(_)));
    entries.extend(without.map(|row| Entry {
        kind: row.kind.to_string(),
        field: row.path.to_string(),
        by: NO_EFFECT.to_string(),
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
            let named = &schema["x-kubernetes-group-version-kind"][0];
            let [group, version, kind] =
                ["group", "version", "kind"].map(|part| named[part].as_str().unwrap_or_default());
            let stored = registry::by_kind(format!("{group}/{version}").trim_start_matches('/'), kind);
            let refused = stored.is_some_and(|kind| kind.always_empty.is_some());
            let has_metadata = schema["properties"]["metadata"]
                .to_string()
                .contains("v1.ObjectMeta\"");
            if !kind.is_empty() && has_metadata && !refused {
                let mut found = Vec::new();
                walk(&document, schema, "", &mut found);
                fields.extend(found.into_iter().map(|field| (kind.to_string(), field)));
            }
        }
    }
    fields
}

fn walk(document: &Value, schema: &Value, at: &str, found: &mut Vec<String>) {
    let reference = schema.get("$ref").or_else(|| schema["allOf"][0].get("$ref"));
    if let Some(reference) = reference.and_then(Value::as_str) {
        // A schema is recursive, and counts as one field.
        if reference.ends_with(".JSONSchemaProps") {
            return found.push(at.to_string());
        }
        let target = document.pointer(reference.trim_start_matches('#')).unwrap();
        return walk(document, target, at, found);
    }
    let items = schema.get("items").filter(|items| {
        let text = items.to_string();
        text.contains("$ref") || text.contains("properties")
    });
    match (schema["properties"].as_object(), items) {
        (Some(properties), _) => {
            for (name, schema) in properties {
                let at = if at.is_empty() {
                    name.clone()
                } else {
                    format!("{at}.{name}")
                };
                walk(document, schema, &at, found);
            }
        }
        (None, Some(items)) => walk(document, items, &format!("{at}[]"), found),
        (None, None) => found.push(at.to_string()),
    }
}

/// Each field with the entry that accounts for it.
fn accounted(entries: &[Entry]) -> BTreeMap<(String, String), Option<&Entry>> {
    let account = |(kind, field): (String, String)| {
        let fitting = entries.iter().filter_map(|e| Some((e.fit(&kind, &field)?, e)));
        let closest = fitting.max_by_key(|(fit, _)| *fit).map(|(_, entry)| entry);
        ((kind, field), closest)
    };
    fields().into_iter().map(account).collect()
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
    let accounted = accounted(&entries);
    let missing: Vec<String> = accounted
        .iter()
        .filter(|(_, entry)| entry.is_none())
        .map(|((kind, field), _)| format!("{kind}.{field}"))
        .collect();
    let used: BTreeSet<&Entry> = accounted.values().flatten().copied().collect();
    let unused: Vec<&Entry> = entries.iter().filter(|e| !used.contains(e)).collect();
    assert!(
        missing.is_empty() && unused.is_empty(),
        "coverage.txt and fields.rs lack these fields: {missing:#?}\nand these rows match no field: {unused:#?}"
    );
}

#[test]
fn modules_name_the_fields_that_they_implement() {
    let mut wrong = Vec::new();
    for entry in entries() {
        if entry.by != CLIENTS && entry.by != NO_EFFECT {
            let source = source(&entry.by);
            if !entry.names().iter().any(|name| source.contains(name)) {
                wrong.push(format!("{} {}.{}", entry.by, entry.kind, entry.field));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "these modules do not name the field: {wrong:#?}"
    );
}

/// `docs/differences.md` has the numbers, and every field without effect.
#[test]
fn the_documentation_lists_fields_without_effect() {
    let entries = entries();
    let accounted = accounted(&entries);
    let count = |wanted: fn(&str) -> bool| {
        let by = accounted.values().flatten().filter(|entry| wanted(&entry.by));
        by.count()
    };
    let mut text = format!(
        "The API has {} fields. svcnet acts on {}, stores {} for clients, and ignores {}: the following, and their subfields.\n\n\
         | Field | Warning |\n|---|---|\n",
        accounted.len(),
        count(|by| by != CLIENTS && by != NO_EFFECT),
        count(|by| by == CLIENTS),
        count(|by| by == NO_EFFECT),
    );
    for Row { kind, path, rule } in ROWS {
        if let Rule::NoEffect(why) = rule {
            text += &format!("| `{kind}.{path}` | {why} |\n");
        }
    }
    let page = fs::read_to_string(repository().join("docs/differences.md")).unwrap();
    assert!(
        page.contains(&text),
        "docs/differences.md should contain:\n{text}"
    );
}
