//! The body of the fuzz target `cel`.

use serde_json::Value as Json;

use crate::{Budget, Env, EvalError, Pattern, Program, Type, Value};

/// Small enough for thousands of runs per second.
const BUDGET: u64 = 20_000;

/// Compiles the input as a regular expression and as an expression, and evaluates it. Nothing may panic or
/// hang, and a second evaluation must have the same result and cost.
pub fn expression(data: &[u8]) {
    let Ok(source) = str::from_utf8(data) else { return };
    if let Ok(pattern) = Pattern::new(source) {
        pattern.is_match(source);
    }

    let env = Env::kubernetes().patch_types().variable("self", Type::Dyn);
    let Ok(program) = env.compile(source) else {
        return;
    };

    assert_eq!(evaluate(&program), evaluate(&program));
}

#[derive(Debug, PartialEq)]
struct Evaluation {
    /// The result as error messages quote it. Values have no equality that works without a budget.
    result: Result<String, EvalError>,
    apply_configuration: Option<Result<Json, EvalError>>,
    json_patch: Option<Result<Vec<Json>, EvalError>>,
    remaining_budget: u64,
}

fn evaluate(program: &Program) -> Evaluation {
    let object = serde_json::json!({
        "name": "wéb",
        "count": 3,
        "ratio": 0.5,
        "tags": ["a", "b"],
        "labels": {"a": null},
    });
    let mut budget = Budget::new(BUDGET);

    let result = program.eval(&[("self", Value::json(&object))], &mut budget);

    Evaluation {
        apply_configuration: result.as_ref().ok().map(Value::to_apply_configuration),
        json_patch: result.as_ref().ok().map(Value::to_json_patch),
        result: result.map(|value| value.to_string()),
        remaining_budget: budget.remaining(),
    }
}

#[cfg(test)]
mod tests {
    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("cel", super::expression);
    }
}
