//! Parses `coverage.txt`, whose header describes the format.

use std::collections::BTreeMap;
use std::fs;

use super::schema::Field;
use super::source::repository;

/// The entries of each kind and shared type.
pub(super) struct Table(BTreeMap<String, Vec<Entry>>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) section: String,
    pub(super) path: String,
    pub(super) extent: Extent,
    pub(super) consumer: Consumer,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    Single,
    /// Every field below the path.
    Wildcard,
    /// The fields that another section lists.
    Shared(String),
}

/// Who acts on a field.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Consumer {
    Module(String),
    Warning,
    Dropped,
    Clients,
}

impl Table {
    pub(super) fn read() -> Self {
        let file = repository().join("pkg/server/apiserver-object/src/warnings/coverage.txt");
        let mut sections: BTreeMap<String, Vec<Entry>> = BTreeMap::new();

        for paragraph in fs::read_to_string(file).unwrap().split("\n\n") {
            let mut lines = paragraph.lines().filter(|line| !line.starts_with('#'));
            let names = lines.next().unwrap_or_default();
            for line in lines {
                let (consumer, patterns) = line.split_once(' ').unwrap();
                for pattern in patterns.split_whitespace().flat_map(expand_braces) {
                    for name in names.split_whitespace() {
                        let entry = Entry::parse(name, consumer, &pattern);
                        sections.entry(name.to_string()).or_default().push(entry);
                    }
                }
            }
        }

        Self(sections)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.values().flatten()
    }

    /// Each entry that covers a field, followed by those that refer to its shared type.
    pub(super) fn matches(&self, field: &Field) -> Vec<Vec<&Entry>> {
        let mut chains = self.matches_in("*", &field.path);
        chains.extend(self.matches_in(&field.kind, &field.path));
        chains
    }

    pub(super) fn consumer(&self, field: &Field) -> Option<&Consumer> {
        let chain = self.matches(field).pop()?;
        Some(&chain[0].consumer)
    }

    fn matches_in(&self, section: &str, path: &str) -> Vec<Vec<&Entry>> {
        let mut chains = Vec::new();
        for entry in self.0.get(section).into_iter().flatten() {
            let Some(rest) = path.strip_prefix(&entry.path) else {
                continue;
            };

            match (&entry.extent, rest.strip_prefix('.')) {
                (Extent::Single, None) if rest.is_empty() => chains.push(vec![entry]),
                (Extent::Wildcard, Some(_)) => chains.push(vec![entry]),
                (Extent::Shared(name), Some(below)) => {
                    for mut chain in self.matches_in(name, below) {
                        chain.push(entry);
                        chains.push(chain);
                    }
                }
                _ => {}
            }
        }
        chains
    }
}

impl Entry {
    fn parse(section: &str, consumer: &str, pattern: &str) -> Self {
        let (path, extent) = if let Some((path, name)) = pattern.split_once('=') {
            (path, Extent::Shared(name.to_string()))
        } else if let Some(path) = pattern.strip_suffix(".*") {
            (path, Extent::Wildcard)
        } else {
            (pattern, Extent::Single)
        };

        Self {
            section: section.to_string(),
            path: path.to_string(),
            extent,
            consumer: match consumer {
                "warning" => Consumer::Warning,
                "dropped" => Consumer::Dropped,
                "clients" => Consumer::Clients,
                module => Consumer::Module(module.to_string()),
            },
        }
    }

    /// The last segment of the path.
    pub(super) fn name(&self) -> &str {
        self.path.trim_end_matches("[]").rsplit('.').next().unwrap()
    }
}

/// Expands braces as a shell does, except nested ones.
fn expand_braces(pattern: &str) -> Vec<String> {
    let Some((before, rest)) = pattern.split_once('{') else {
        return vec![pattern.to_string()];
    };

    let (choices, after) = rest.split_once('}').unwrap();
    choices
        .split(',')
        .flat_map(|choice| expand_braces(&format!("{before}{choice}{after}")))
        .collect()
}
