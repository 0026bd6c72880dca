//! Accounts for every field of the API: a module acts on it, clients use it, the API drops it, or writing it
//! causes a warning.

mod schema;
mod source;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::json;

use self::schema::{Field, fields};
use self::source::{Words, repository};
use self::table::{Consumer, Entry, Extent, Table};
use crate::Subresource;
use crate::warnings::{self, fields::ROWS};

fn fields_of(consumer: &Consumer) -> Vec<Field> {
    let table = Table::read();
    let mut fields = fields();
    fields.retain(|field| table.consumer(field) == Some(consumer));
    fields
}

/// Entries do not overlap, so a wildcard cannot cover the siblings of a field that svcnet acts on.
#[test]
fn every_field_has_exactly_one_entry() {
    let table = Table::read();
    let mut problems = Vec::new();
    let mut used = BTreeSet::new();

    for field in fields() {
        let chains = table.matches(&field);
        if chains.len() != 1 {
            problems.push(format!(
                "{}.{} has {} entries",
                field.kind,
                field.path,
                chains.len()
            ));
        }
        used.extend(chains.into_iter().flatten());
    }
    for entry in table.entries().filter(|entry| !used.contains(entry)) {
        problems.push(format!("{}.{} matches no field", entry.section, entry.path));
    }

    assert!(problems.is_empty(), "coverage.txt: {problems:#?}");
}

#[test]
fn no_wildcard_belongs_to_a_module_or_covers_a_whole_spec_or_status() {
    let table = Table::read();
    let too_wide: Vec<&Entry> = table
        .entries()
        .filter(|entry| entry.extent == Extent::Wildcard)
        .filter(|entry| {
            matches!(entry.consumer, Consumer::Module(_)) || entry.name() == "spec" || entry.path == "status"
        })
        .collect();

    assert!(too_wide.is_empty(), "list each field of {too_wide:#?}");
}

#[test]
fn modules_name_the_fields_that_they_implement() {
    let table = Table::read();
    let mut modules = BTreeMap::new();
    let mut mismatches = Vec::new();

    for entry in table.entries() {
        if let Consumer::Module(module) = &entry.consumer {
            let words = modules.entry(module).or_insert_with(|| Words::of_module(module));
            if !words.contains(entry.name()) {
                mismatches.push(format!("{module} {}.{}", entry.section, entry.path));
            }
        }
    }

    assert!(
        mismatches.is_empty(),
        "these modules do not name the field: {mismatches:#?}"
    );
}

#[test]
fn fields_without_effect_cause_a_warning() {
    for field in fields_of(&Consumer::Warning) {
        let mut warnings = Vec::new();
        for value in [json!("x"), json!(false)] {
            let written = field.object_with(value).to_string().into();
            warnings.extend(warnings::of(
                field.stored.unwrap(),
                &Subresource::None,
                None,
                &written,
            ));
        }

        // Kubernetes spells `storageos` as `storageOS` in warnings.
        let path = field.path.replace("[]", "[0]").to_lowercase();
        let is_reported = warnings
            .iter()
            .filter_map(|warning| warning.split_once(": "))
            .any(|(reported, _)| path.starts_with(&reported.to_lowercase()));

        // Each pod of a DaemonSet fits only one node.
        let matters = field.kind != "DaemonSet" || !field.path.contains(".affinity.");
        assert_eq!(is_reported, matters, "{}.{}", field.kind, field.path);
    }
}

#[test]
fn gated_fields_are_dropped() {
    for field in fields_of(&Consumer::Dropped) {
        let mut object = field.object_with(json!("x"));
        assert!(object.pointer(&field.pointer()).is_some());

        let old = object.clone();
        (field.stored.unwrap().default)(&mut object, Some(&old));
        assert_eq!(
            object.pointer(&field.pointer()),
            None,
            "{}.{}",
            field.kind,
            field.path
        );
    }
}

#[test]
fn every_warning_is_about_a_served_field() {
    let fields = fields();
    for row in ROWS {
        let path = row.path.trim_end_matches("[]");
        let is_served = fields
            .iter()
            .filter(|field| field.kind == row.kind)
            .filter_map(|field| field.path.strip_prefix(path))
            .any(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
        assert!(is_served, "{}.{path}", row.kind);
    }
}

#[test]
fn the_documentation_lists_fields_without_effect() {
    let mut text = String::from("| Kind | Fields | Warning |\n|---|---|---|\n");
    for rows in ROWS.chunk_by(|a, b| a.kind == b.kind && a.message() == b.message()) {
        if let Some(warning) = rows[0].message() {
            let paths: Vec<String> = rows.iter().map(|row| format!("`{}`", row.path)).collect();
            text += &format!("| {} | {} | {warning} |\n", rows[0].kind, paths.join(", "));
        }
    }

    let page = fs::read_to_string(repository().join("docs/differences.md")).unwrap();
    assert!(
        page.contains(&text),
        "docs/differences.md should contain:\n{text}"
    );
}
