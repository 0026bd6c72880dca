//! Tests of the language through the crate's public API.
#![allow(clippy::unwrap_used)]

mod fixture;
mod host;
mod limits;

use svcnet_cel::Value;

fn cases(file: &str) -> impl Iterator<Item = &str> {
    file.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn check(file: &str) {
    let mut failures = Vec::new();
    for line in cases(file) {
        let (source, expected) = match line.split_once(" ==> ") {
            Some((source, error)) => (source, Some(error)),
            None => (line, None),
        };

        match (fixture::evaluate(source), expected) {
            (Ok(Value::Bool(true)), None) => {}
            (Err(error), Some(expected)) if error.to_string().contains(expected) => {}
            (outcome, _) => failures.push(format!("{line}\n    {outcome:?}")),
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_language_is_that_of_kubernetes() {
    check(include_str!("cases/language.txt"));
}

#[test]
fn the_libraries_are_those_of_kubernetes() {
    check(include_str!("cases/libraries.txt"));
}

#[test]
fn estimates_are_those_of_kubernetes() {
    for line in cases(include_str!("cases/estimates.txt")) {
        let (expected, source) = line.split_once(' ').unwrap();
        let estimate = fixture::compile(source).unwrap().estimated_cost();

        assert_eq!(estimate, expected.parse::<u64>().unwrap(), "{source}");
    }
}

#[test]
fn a_compile_error_quotes_its_line() {
    let error = fixture::compile("true &&\n  self.x").unwrap_err();

    assert_eq!(
        error.to_string(),
        "ERROR: <input>:2:7: undefined field 'x'\n |   self.x\n | ......^"
    );
}

/// The numbers are those of kube-apiserver 1.34.3.
#[test]
fn costs_are_those_of_kubernetes() {
    for (source, expected) in [
        ("self.tags.all(a, self.tags.exists_one(b, a == b))", 33),
        ("self.ports.map(p, p.name).all(n, n.contains(n))", 44),
        ("self.ports.filter(p, p.port > 1).size() <= 5", 37),
        ("self.name.replace('e', 'xyz').contains('x')", 4),
    ] {
        let program = fixture::compile(source).unwrap();
        assert_eq!(fixture::run(&program).cost, expected, "{source}");
    }
}
