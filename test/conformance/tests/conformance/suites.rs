//! The tables in `suites`: the tests that they name exist, and `suites/README.md` has their counts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The result column of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Covered,
    Partial,
    Differs,
    NotApplicable,
}

impl Coverage {
    /// In the order of the summary's columns.
    const ALL: [Self; 4] = [Self::Covered, Self::Partial, Self::Differs, Self::NotApplicable];

    fn parse(text: &str) -> Self {
        match text {
            "covered" => Self::Covered,
            "partial" => Self::Partial,
            "differs" => Self::Differs,
            "not applicable" => Self::NotApplicable,
            _ => panic!("unknown result {text:?}"),
        }
    }
}

fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    std::fs::read_to_string(root.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Whether `FILE::FUNCTION` is a test that runs by default.
fn is_test(name: &str) -> bool {
    let (file, function) = name.trim_matches('`').split_once("::").unwrap();
    let path = match file.split_once('/') {
        Some(("e2e", rest)) => format!("test/e2e/tests/{rest}.rs"),
        Some(("src", rest)) => format!("pkg/network/ingress/src/{rest}.rs"),
        _ => format!("pkg/network/ingress/tests/ingress/{file}.rs"),
    };

    let source = read(&path);
    let Some((before, _)) = source.split_once(&format!("fn {function}()")) else {
        return false;
    };

    let attributes = before.rsplit("\n\n").next().unwrap_or_default();
    attributes.contains("test]") && !attributes.contains("#[ignore")
}

/// Checks the rows of a table and its summary, and returns the number of rows.
fn check_table(table: &str) -> usize {
    let text = read(&format!("test/conformance/suites/{table}.md"));
    let mut results: BTreeMap<&str, Vec<Coverage>> = BTreeMap::new();
    let mut seen = BTreeSet::new();

    for row in text.lines().filter(|line| line.starts_with('|')).skip(2) {
        let ["", name, group, result, reason, tests, ""] =
            row.split('|').map(str::trim).collect::<Vec<_>>()[..]
        else {
            panic!("not five columns: {row}");
        };

        let result = Coverage::parse(result);
        assert!(seen.insert((group, name)), "duplicate: {row}");
        assert!(!reason.is_empty(), "no reason: {row}");
        if matches!(result, Coverage::Covered | Coverage::Partial) {
            assert!(!tests.is_empty(), "no test: {row}");
        }
        for test in tests.split(", ").filter(|test| !test.is_empty()) {
            assert!(is_test(test), "{name}: {test} is no test");
        }

        results.entry(group).or_default().push(result);
    }

    let summary = read("test/conformance/suites/README.md");
    for (group, results) in results {
        let total = results.len();
        let counts = Coverage::ALL.map(|column| results.iter().filter(|result| **result == column).count());
        let cells = counts.map(|count| count.to_string()).join(" | ");
        let row = format!("| {group} | {total} | {cells} |");
        assert!(summary.contains(&row), "suites/README.md lacks the row {row}");
    }
    seen.len()
}

#[test]
fn all_conformance_tests_of_the_gateway_api_are_accounted_for() {
    assert_eq!(check_table("gateway-api"), 131);
}

#[test]
fn the_files_of_ingress_nginx_are_accounted_for() {
    check_table("ingress-nginx");
}
