//! The body of the fuzz target `cel`.

use crate::{Budget, Env, Pattern, Program, Type, Value};

/// Small enough for thousands of runs per second.
const BUDGET: u64 = 20_000;

/// Compiles the input as a regular expression and as an expression, and evaluates it. Nothing may panic or hang, and a
/// second evaluation must have the same result and cost.
pub fn expression(data: &[u8]) {
    let Ok(source) = str::from_utf8(data) else { return };
    if let Ok(pattern) = Pattern::new(source) {
        pattern.is_match(source);
    }

    let Ok(program) = Env::kubernetes()
        .patch_types()
        .variable("self", Type::Dyn)
        .compile(source)
    else {
        return;
    };

    assert_eq!(evaluate(&program), evaluate(&program));
}

#[derive(Debug, PartialEq)]
struct Evaluation {
    /// The result and its conversions to patches, formatted with `Debug`.
    output: String,
    remaining_budget: u64,
}

fn evaluate(program: &Program) -> Evaluation {
    let object = serde_json::json!({
        "name": "wéb", "count": 3, "ratio": 0.5, "tags": ["a", "b"], "labels": {"a": null},
    });
    let mut budget = Budget::new(BUDGET);

    let result = program.eval(&[("self", Value::json(&object))], &mut budget);
    let patches = result
        .as_ref()
        .ok()
        .map(|value| (value.to_apply_configuration(), value.to_json_patch()));

    Evaluation {
        output: format!("{result:?} {patches:?}"),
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
