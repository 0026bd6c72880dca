//! Tests of the language through the crate's public API.
#![allow(clippy::unwrap_used)]

mod fixture;
mod host;
mod limits;

use serde_json::json;
use svcnet_cel::{Budget, Env, Type, Value};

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

#[test]
fn mixed_literals_are_reported_as_often_as_in_kubernetes() {
    for (source, count) in [
        ("[1, 'a', 'b'].size()", 1),
        ("{1: 1, 2: 'a', 3: 'b'}.size()", 2),
        ("[1, 'a'][?0].optMap(v, 1)", 2),
        ("optional.of(1).optMap(v, [1, 'a'])", 1),
    ] {
        let error = fixture::compile(source).unwrap_err().to_string();
        assert_eq!(error.matches("but found 'string'").count(), count, "{error}");
    }
}

#[test]
fn an_error_in_the_receiver_of_opt_map_is_reported_twice() {
    for name in ["optMap", "optFlatMap"] {
        let error = fixture::compile(&format!("self.x.{name}(v, self.?y)")).unwrap_err();
        let count = |message| error.to_string().matches(message).count();

        assert_eq!(count("undefined field 'x'"), 2, "{error}");
        assert_eq!(count("undefined field 'y'"), 1, "{error}");
    }
}

#[test]
fn empty_collections_are_zero_values_only_without_a_schema() {
    let list = Type::list(Type::Int);
    let map = Type::map(Type::String, Type::Int);
    for (json, declared, source) in [
        (json!({}), &map, "self"),
        (json!([]), &list, "self"),
        (json!([]), &list, "self + []"),
        (json!([]), &list, "[] + self"),
    ] {
        for (declared, has_value) in [(declared, true), (&Type::Dyn, false)] {
            let program = Env::kubernetes()
                .variable("self", declared.clone())
                .compile(&format!("optional.ofNonZeroValue({source}).hasValue()"))
                .unwrap();
            let variables = [("self", Value::typed(&json, declared).unwrap())];
            let result = program.eval(&variables, &mut Budget::new(Budget::PER_REQUEST));

            assert_eq!(result.unwrap().as_bool(), Some(has_value), "{source}: {declared}");
        }
    }
}

#[test]
fn only_an_int_or_string_restricts_a_dyn() {
    for json in [json!(true), json!(1.5), json!([]), json!({})] {
        assert!(Value::typed(&json, &Type::Dyn.bounded(9)).is_ok(), "{json}");
        assert!(
            Value::typed(&json, &Type::IntOrString(1).bounded(9)).is_err(),
            "{json}"
        );
    }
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
