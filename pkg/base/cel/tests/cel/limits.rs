//! Hostile expressions. A test's thread has 2 MB of stack, like those of the server.

use svcnet_cel::{EvalError, Value};

use crate::fixture::{Failure, evaluate};

#[track_caller]
fn assert_fails(source: &str, expected: &str) {
    let Err(failure) = evaluate(source) else {
        panic!("{source:.100} succeeded");
    };

    let message = failure.to_string();
    assert!(message.contains(expected), "{source:.100}: {message:.200}");
}

#[track_caller]
fn assert_exceeds_cost_limit(source: &str) {
    assert_eq!(
        evaluate(source).err(),
        Some(Failure::Eval(EvalError::CostLimit)),
        "{source:.100}"
    );
}

#[track_caller]
fn evaluate_condition(source: &str) -> bool {
    evaluate(source).unwrap().as_bool().unwrap()
}

fn nested(before: &str, after: &str, depth: usize) -> String {
    format!("{}dyn(0){}", before.repeat(depth), after.repeat(depth))
}

/// Applies `step` to `x` repeatedly, and then evaluates `end`.
fn map_chain(start: &str, step: &str, count: usize, end: &str) -> String {
    format!(
        "[{start}]{}.all(x, {end})",
        format!(".map(x, {step})").repeat(count)
    )
}

#[test]
fn nesting_is_limited() {
    for (before, after) in [
        ("(", ")"),
        ("[", "]"),
        ("{1:", "}"),
        ("dyn(", ")"),
        ("-(", ")"),
        ("true?1:", ""),
        ("", "+1"),
        ("", ".a"),
        ("[0][", "]"),
        ("1+(", ")"),
        ("[1].all(x,", ")"),
        ("[1].map(x,", ")[0]"),
        ("[1].sortBy(x,", ")[0]"),
        ("optional.of(1).optMap(x,", ").value()"),
    ] {
        // Near the limits, any outcome but a stack overflow is acceptable.
        for depth in [40, 49, 60, 82, 122, 245] {
            drop(evaluate(&nested(before, after, depth)));
        }

        assert_fails(&nested(before, after, 2000), "recursion");
    }

    let sum = evaluate(&format!("0{}", "+1".repeat(245))).unwrap();
    assert!(matches!(sum, Value::Int(245)), "{sum}");

    assert_fails(
        &map_chain("dyn(1)", "dyn([x])", 100, "x == x"),
        "nested too deeply",
    );
}

#[test]
fn long_expressions_are_accepted_up_to_a_limit() {
    for source in [
        format!("true{}", "&&true".repeat(16_000)),
        format!("{}true", "!".repeat(99_000)),
        format!("size([{}]) == 40000", "1,".repeat(40_000)),
        format!("size('{}') == 99000", "é".repeat(99_000)),
    ] {
        assert!(evaluate_condition(&source));
    }

    assert_fails(&" ".repeat(100_001), "code point size exceeds limit");
    assert_fails(&"9".repeat(99_000), "invalid int literal");
    assert_fails("quantity('1e2000000000')", "too many digits");

    let undeclared = evaluate(&format!("[{}]", "a,".repeat(40_000))).unwrap_err();
    assert!(undeclared.to_string().len() < 10_000);
}

#[test]
fn types_cannot_grow_exponentially() {
    assert_fails(&map_chain("1", "{x: x}", 60, "true"), "too complex a type");
}

#[test]
fn time_and_memory_are_limited() {
    for source in [
        "lists.range(5000000)".to_owned(),
        "lists.range(2000).all(a, lists.range(2000).all(b, true)) || true".to_owned(),
        "lists.range(1000).distinct()".to_owned(),
        map_chain("'ab'", "x + x", 60, "true"),
        map_chain("b'ab'", "x + x", 60, "true"),
        map_chain("[1]", "x + x", 60, "true"),
        map_chain("'aaaa'", "x.replace('a', x)", 10, "true"),
        map_chain("'aaaa'", "x.split('').join(x)", 10, "true"),
        map_chain("'ab'", "'%s%s'.format([x, x])", 60, "true"),
        // These share their halves, and cost almost nothing in Kubernetes' units.
        map_chain("dyn(1)", "dyn([x, x])", 50, "x == x"),
        map_chain("dyn(1)", "dyn([x, x])", 50, "'%s'.format([x]) == ''"),
        map_chain("dyn(1)", "dyn([x, x])", 50, "x.flatten(99) == []"),
    ] {
        assert_exceeds_cost_limit(&source);
    }

    assert_eq!(
        evaluate("lists.range(9223372036854775807)").err(),
        Some(Failure::Eval(EvalError::OutOfBudget))
    );
}

#[test]
fn regular_expressions_are_limited() {
    let backtracking = format!("'{}!'.matches('^(a+)+$')", "a".repeat(5000));
    assert!(!evaluate_condition(&backtracking));
    assert!(evaluate_condition(r"'é٣'.matches(r'^[\p{L}\p{N}]{1,1000}$')"));

    for pattern in [
        "((a{1000}){1000}){1000}".to_owned(),
        r"\pL{1000}".repeat(1000),
        format!("{}a{}", "(".repeat(20_000), ")*".repeat(20_000)),
        format!("{}a{}", "(".repeat(200), ")*".repeat(200)),
    ] {
        assert_fails(&format!("'a'.matches(r'{pattern}')"), "invalid matches argument");
    }

    assert_exceeds_cost_limit(&map_chain("'ab'", "x + x", 18, "x.matches('[ab]{1000}[cd]')"));
    assert_exceeds_cost_limit("lists.range(9000).all(i, !'a'.matches(string(i)))");
}

#[test]
fn values_that_cost_little_count_against_the_memory_limit() {
    // Each address costs 1, and takes some 200 bytes.
    let addresses = vec!["ip(x)"; 500].join(",");
    assert_exceeds_cost_limit(&format!(
        "['::1'].all(x, size(lists.range(500).map(i, [{addresses}])) > 0)"
    ));

    // Values that are dropped do not count.
    let dropped = format!("['::1'].all(x, lists.range(500).all(i, size([{addresses}]) > 0))");
    assert!(evaluate_condition(&dropped));
}

#[test]
fn errors_do_not_repeat_large_values() {
    let source = map_chain("'é'", "x + x", 18, "{'a': true}[x]");

    let message = evaluate(&source).unwrap_err().to_string();

    assert!(message.starts_with("no such key: é"), "{message:.100}");
    assert!(message.len() < 5000, "{message:.100}");
}
