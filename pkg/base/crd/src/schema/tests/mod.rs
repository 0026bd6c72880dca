//! The tables have the responses of kube-apiserver 1.34.3, with the errors sorted. Rows with `since` follow
//! the source of that version. For a default whose schema has an unknown `type`, they omit kube-apiserver's
//! second error, which svcnet does not report.

use serde_json::{Value, json};
use svcnet_api::{FieldError, FieldPath, Fields};
use svcnet_schema::RegexBudget;

use super::{HOST, Part, Schema, check, fuzzing};

const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const RULES: &str = "x-kubernetes-validations";

const DEFINITIONS: &str = include_str!("definitions.jsonl");
/// Each schema of `spec` is followed by its cases.
const RESOURCES: &str = include_str!("resources.jsonl");

fn rows(table: &str) -> impl Iterator<Item = Value> {
    table.lines().map(|line| serde_json::from_str(line).unwrap())
}

fn with_spec(spec: &Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

fn format_error(error: &FieldError) -> String {
    format!(
        "{} {error}",
        error.to_cause().text("reason").replace("FieldValue", "")
    )
}

fn messages(errors: &[FieldError]) -> Vec<String> {
    let mut messages: Vec<String> = errors.iter().map(format_error).collect();
    messages.sort_unstable();
    messages
}

#[track_caller]
fn only(messages: &[String]) -> &str {
    assert_eq!(messages.len(), 1, "{messages:?}");
    &messages[0]
}

fn check_messages(schema: &Value, old: Option<&Value>, has_status: bool) -> Vec<String> {
    messages(&check(schema, old, &FieldPath::new("root"), has_status))
}

#[test]
fn schemas_are_checked_like_in_kubernetes() {
    let mut differences = Vec::new();
    for row in rows(DEFINITIONS) {
        let errors = json!(check_messages(&row["schema"], None, false));
        if errors != row["errors"] {
            differences.push(format!("{row}\n  got {errors}"));
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

struct Decoded {
    object: Value,
    /// The paths of the pruned fields.
    unknown: Vec<String>,
}

fn decode(schema: &Schema, spec: &Value) -> Decoded {
    let mut object = json!({"apiVersion": "a/v1", "kind": "A", "metadata": {"name": "a"}, "spec": spec});
    let unknown = schema.prune(&mut object);
    schema.default(&mut object);

    Decoded { object, unknown }
}

#[test]
fn resources_are_pruned_defaulted_and_validated_like_in_kubernetes() {
    let mut schema = Schema::new(&json!({})).unwrap();
    let mut differences = Vec::new();

    for row in rows(RESOURCES) {
        if let Some(spec) = row.get("schema") {
            assert_eq!(check_messages(&with_spec(spec), None, false), [""; 0]);

            schema = Schema::new(&with_spec(spec)).unwrap();
            continue;
        }

        let Decoded { object: new, unknown } = decode(&schema, &row["new"]);
        let old = row.get("old").map(|old| decode(&schema, old).object);
        let (errors, mut warnings) = schema.validate_with_warnings(&new, old.as_ref(), Part::Object);
        warnings.extend(unknown.iter().map(|path| format!("unknown field \"{path}\"")));
        warnings.sort_unstable();

        let stored = if errors.is_empty() {
            Some(&new["spec"])
        } else {
            None
        };
        let errors = messages(&errors);
        if row.list("errors") != errors || row.list("warnings") != warnings || row.get("stored") != stored {
            differences.push(format!("{row}\n  got {errors:?} {warnings:?} {new}"));
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn numbers_stay_in_the_range_of_their_format_unless_they_are_stored() {
    for (type_, format, fits, exceeds) in [
        ("integer", "int32", json!(i32::MIN), json!(1_i64 << 31)),
        ("number", "float", json!(3.4e38), json!(3.5e38)),
    ] {
        let schema = Schema::new(&with_spec(&json!({"type": type_, "format": format}))).unwrap();
        assert_eq!(schema.validate(&json!({"spec": fits}), None, Part::Object), []);

        let large = json!({"spec": exceeds});
        let errors = schema.validate(&large, None, Part::Object);
        assert_eq!(
            errors[0].detail,
            format!("Checked value must be of type {type_} with format {format} in spec")
        );
        assert_eq!(schema.validate(&large, Some(&large), Part::Object), []);
    }
}

/// kube-apiserver panics on this schema.
#[test]
fn rules_far_below_the_values_of_a_string_are_refused() {
    let rules = json!([{"rule": "true"}]);
    let values = json!({"type": "object", "properties": {"a": {"type": "integer", RULES: rules}}});
    let schema = with_spec(&json!({"type": "string", "additionalProperties": values, RULES: rules}));

    assert!(only(&check_messages(&schema, None, false)).starts_with(
        "InternalError root.properties[spec].additionalProperties.properties[a].x-kubernetes-validations"
    ));
}

#[test]
fn a_rule_cannot_read_an_int_or_string_of_another_type() {
    let spec = json!({
        "type": "object",
        "properties": {"a": {"x-kubernetes-int-or-string": true}},
        RULES: [{"rule": "has(self.a)"}],
    });
    let schema = Schema::new(&with_spec(&spec)).unwrap();
    // An earlier schema, or that of another version, allowed the stored value.
    let validate = |value: Value| {
        let object = json!({"spec": {"a": value}});
        messages(&schema.validate(&object, Some(&object), Part::Status))
    };

    for value in [json!(1), json!(1.0), json!("a")] {
        assert_eq!(validate(value), [""; 0]);
    }
    for value in [json!([]), json!({}), json!(true), json!(1.5)] {
        assert!(
            only(&validate(value)).contains("expected XIntOrString value to be either a string or integer")
        );
    }
}

#[test]
fn a_status_update_validates_only_the_values_of_the_status() {
    let counts = json!({"type": "object", "properties": {"count": {"type": "integer", "minimum": 0}}});
    let schema =
        Schema::new(&json!({"type": "object", "properties": {"spec": counts, "status": counts}})).unwrap();
    let new = json!({"spec": {"count": -1}, "status": {"count": -1}});

    assert_eq!(
        messages(&schema.validate(&new, Some(&json!({})), Part::Status)),
        ["Invalid status.count: Invalid value: -1: count in body should be greater than or equal to 0"]
    );
    assert_eq!(schema.validate(&new, Some(&new), Part::Status), []);
}

#[test]
fn the_status_subresource_restricts_the_root() {
    let schema = json!({"type": "object", "minProperties": 1});

    assert_eq!(check_messages(&schema, None, false), [""; 0]);
    assert!(check_messages(&schema, None, true)[0].ends_with("if the status subresource is enabled"));
}

#[test]
fn an_empty_rule_is_not_evaluated_for_a_default() {
    let schema = with_spec(&json!({"type": "boolean", "default": true, RULES: [{"rule": ""}]}));

    let errors = check_messages(&schema, None, false);

    assert!(only(&errors).ends_with("rule is not specified"), "{errors:?}");
}

#[test]
fn an_unchanged_schema_may_keep_an_expensive_rule() {
    let text = json!({"type": "string", RULES: [{"rule": "self.contains('a')"}]});
    let schema = with_spec(&json!({"type": "array", "maxItems": 100, "items": text}));

    assert!(check_messages(&schema, None, false)[0].contains("estimated rule cost exceeds budget"));
    assert_eq!(check_messages(&schema, Some(&schema), false), [""; 0]);
}

#[test]
fn rules_stop_at_their_cost_limits() {
    let rule = "self.all(a, self.all(b, a == b))";
    let list = json!({"type": "array", "items": {"type": "integer"}, RULES: [{"rule": rule}]});
    let schema = Schema::new(&with_spec(&json!({"type": "array", "items": list}))).unwrap();

    for (spec, expected) in [
        (
            json!(vec![vec![0; 1000]; 2]),
            "due to call cost exceeds limit for rule",
        ),
        (json!(vec![vec![0; 300]; 100]), "running out of cost budget"),
    ] {
        let errors = messages(&schema.validate(&json!({"spec": spec}), None, Part::Object));
        assert!(only(&errors).contains(expected), "{errors:?}");
    }
}

#[test]
fn oversized_schemas_are_refused() {
    let deep = (0..60).fold(json!({"type": "string"}), |inner, _| with_spec(&inner));
    let wide = json!({"type": "object", "allOf": vec![json!({}); 100_000]});

    for (schema, expected) in [
        (deep, "must not be nested more than 56 levels deep"),
        (wide, "must not contain more than 100000 schemas"),
    ] {
        assert_eq!(
            check_messages(&schema, None, false),
            [format!("Forbidden root: Forbidden: {expected}")]
        );
        assert_eq!(Schema::new(&schema).unwrap_err().to_string(), expected);
    }
}

/// Counts as 50 kB.
fn large_regex(number: usize) -> String {
    format!("[a-z]{{1,1000}}[0-9]{{1,1000}}{number}")
}

fn large_patterns(count: usize) -> Value {
    (0..count)
        .map(|number| json!({"pattern": large_regex(number)}))
        .collect()
}

fn large_rules(count: usize) -> Value {
    (0..count)
        .map(|number| json!({"rule": format!("self.matches('{}')", large_regex(number))}))
        .collect()
}

fn check_with_small_budget(keyword: &str, list: Value) -> Vec<String> {
    // As if other versions had left 10 MiB, which keeps the test quick.
    let regexes = RegexBudget::default();
    regexes.charge(246 << 20);
    let schema = with_spec(&json!({"type": "string", "maxLength": 9, keyword: list}));

    messages(&svcnet_schema::check(
        &schema,
        None,
        &FieldPath::new("root"),
        false,
        &regexes,
        HOST,
    ))
}

#[test]
fn regular_expressions_cannot_take_unbounded_memory() {
    for (keyword, few, many) in [
        ("allOf", large_patterns(3), large_patterns(5000)),
        (RULES, large_rules(3), large_rules(5000)),
    ] {
        assert_eq!(check_with_small_budget(keyword, few), [""; 0]);

        let errors = check_with_small_budget(keyword, many);
        assert!(only(&errors).contains("at most 256 MiB"), "{errors:?}");
    }
}

#[test]
fn long_lists_yield_bounded_errors_and_defaults() {
    let properties = json!({
        "key": {"type": "integer", "maximum": 0},
        "text": {"type": "string", "default": "x".repeat(1000)},
    });
    let item = json!({"type": "object", "required": ["key"], "properties": properties});
    let list = json!({"type": "array", "items": item, LIST_TYPE: "map", LIST_KEYS: ["key"]});
    let schema = Schema::new(&with_spec(&list)).unwrap();
    let items: Vec<Value> = (0..30_000).map(|key| json!({"key": key, "unknown": 1})).collect();
    let mut object = json!({"spec": items});

    assert_eq!(schema.prune(&mut object).len(), 1000);
    assert_eq!(schema.validate(&object, None, Part::Object).len(), 100);
    assert_eq!(schema.validate(&object, Some(&object), Part::Object), []);
    assert!(schema.try_default(&mut object).is_err());
    assert!((4 << 20..5 << 20).contains(&object.to_string().len()));
}

#[test]
fn errors_do_not_repeat_large_values() {
    let text = "é".repeat(100_000);
    let choices: Vec<String> = (0..20_000).map(|number| format!("choice-{number}")).collect();
    let branches = json!([{"pattern": "^a"}, {"minLength": 1 << 20}, {"format": "ipv4"}, {"enum": choices}]);
    let schema = Schema::new(&with_spec(&json!({"type": "string", "allOf": branches}))).unwrap();

    let errors = schema.validate(&json!({"spec": text}), None, Part::Object);
    assert_eq!(errors.len(), 5);
    assert!(errors[2].is_type_invalid());

    for error in messages(&errors) {
        assert!(error.len() < 40_000, "{error:.100}");
    }
}

#[test]
fn alternatives_cannot_multiply_the_work_without_bound() {
    let item = json!({"type": "string", "allOf": vec![json!({"minLength": 1}); 20_000]});
    let schema = Schema::new(&with_spec(&json!({"type": "array", "items": item}))).unwrap();
    let object = json!({"spec": vec!["x".repeat(1600); 1000]});

    let errors = messages(&schema.validate(&object, None, Part::Object));

    assert!(only(&errors).contains("more than 20000000 steps"), "{errors:?}");
}

/// A linear congruential generator, so that every run has the same inputs.
struct Random {
    state: u64,
}

impl Random {
    fn pick(&mut self, from: &[&Value]) -> Value {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        from[(self.state >> 33) as usize % from.len()].clone()
    }
}

/// Combines the schemas and values of the tables, with parts swapped between them.
#[test]
fn pruning_and_defaulting_are_idempotent_and_nothing_panics() {
    let all: Vec<Value> = rows(DEFINITIONS).chain(rows(RESOURCES)).collect();
    let schemas: Vec<&Value> = all.iter().filter_map(|row| row.get("schema")).collect();
    let values: Vec<&Value> = all.iter().filter_map(|row| row.get("new")).collect();
    let mut random = Random { state: 1 };

    for round in 0..3000 {
        let keywords = [
            "",
            "",
            "items",
            "additionalProperties",
            "not",
            "default",
            "enum",
            "properties",
            RULES,
        ];
        let mut spec = random.pick(&schemas);
        let donors = if round % 2 == 0 { &schemas } else { &values };
        spec[keywords[round % keywords.len()]] = random.pick(donors);

        let new = json!({"spec": random.pick(&values)});
        let old = json!({"spec": random.pick(&values)});
        let input = json!([with_spec(&spec), new, old]);

        fuzzing::custom_schema(input.to_string().as_bytes());
    }
}

#[test]
fn a_message_reads_the_old_value_only_beside_a_transition_rule() {
    let rule = json!({"rule": "self < 2", "messageExpression": "'was %d'.format([oldSelf])"});
    for (rules, expected) in [
        (json!([rule]), "failed rule: self < 2"),
        (json!([rule, {"rule": "self >= oldSelf"}]), "was 1"),
    ] {
        let schema = Schema::new(&with_spec(&json!({"type": "integer", RULES: rules}))).unwrap();
        let errors = schema.validate(&json!({"spec": 2}), Some(&json!({"spec": 1})), Part::Object);
        assert_eq!(errors[0].detail, expected);
    }
}
