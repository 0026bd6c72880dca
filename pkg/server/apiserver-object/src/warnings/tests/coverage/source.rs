//! Finds the names of fields in the source of a module.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The words in a module's code. Comments, tests and declarations of struct fields do not count, because
/// they act on nothing.
pub(super) struct Words(BTreeSet<String>);

impl Words {
    pub(super) fn of_module(module: &str) -> Self {
        Self::of(&read(module))
    }

    fn of(source: &str) -> Self {
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let mut words = BTreeSet::new();
        let mut is_in_struct = false;

        for line in code.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
            if line.ends_with('{') && line.split(' ').any(|word| word == "struct") {
                is_in_struct = true;
            } else if line == "}" {
                is_in_struct = false;
            } else if !is_in_struct || line.contains("rename = ") {
                let found = line.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
                // `type` is `type_` in Rust.
                words.extend(found.map(|word| word.trim_end_matches('_').to_string()));
            }
        }

        Self(words)
    }

    /// Whether a field's name occurs, in camel case or in snake case.
    pub(super) fn contains(&self, name: &str) -> bool {
        let mut snake = String::new();
        for letter in name.chars() {
            if letter.is_uppercase() && snake.ends_with(|before: char| before.is_lowercase()) {
                snake.push('_');
            }
            // `IP` and `CIDR` are words: only their first letter gets an underscore.
            snake.push(letter);
        }

        self.0.contains(name) || self.0.contains(&snake.to_lowercase())
    }
}

pub(super) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn read(module: &str) -> String {
    let (krate, path) = module.split_once("::").unwrap();
    let folder = ["base", "server", "control", "network"]
        .map(|layer| repository().join("pkg").join(layer).join(krate))
        .into_iter()
        .find(|folder| folder.is_dir())
        .unwrap_or_else(|| panic!("coverage.txt: no crate {krate}"));

    let base = folder.join("src").join(path.replace("::", "/"));
    let text =
        fs::read_to_string(base.with_extension("rs")).or_else(|_| fs::read_to_string(base.join("mod.rs")));
    text.unwrap_or_else(|error| panic!("coverage.txt: module {module}: {error}"))
}

#[test]
fn only_whole_words_in_code_count() {
    let words = Words::of("struct Spec {\n paused: bool,\n}\n// replicas\nfn f() { spec.cluster_ips; }");

    assert!(words.contains("clusterIPs"));
    for name in ["clusterIP", "paused", "replicas"] {
        assert!(!words.contains(name), "{name}");
    }
}
