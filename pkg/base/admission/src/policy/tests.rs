use serde_json::json;
use svcnet_api::registry::by_kind;
use svcnet_cel::{AccessRequest, Authorizer, Decision};

use super::*;
use crate::{Attributes, Objects, Operation, Request};

struct DenyAll;

impl Authorizer for DenyAll {
    fn check(&self, _: &AccessRequest) -> Decision {
        Decision::default()
    }
}

/// The messages of the violations, for an object with a text of 1 MB.
fn violations(variables: &[String], validations: &[&str]) -> Vec<String> {
    let variables: Value = variables
        .iter()
        .enumerate()
        .map(|(number, source)| json!({"name": format!("v{number}"), "expression": source}))
        .collect();
    let validations: Value = validations
        .iter()
        .map(|source| json!({"expression": source}))
        .collect();
    let policy = Policy::parse(&json!({"spec": {"variables": variables, "validations": validations}}));

    let kind = by_kind("v1", "ConfigMap").unwrap();
    let request = Request {
        attributes: Attributes {
            operation: Operation::Create,
            resource: kind,
            equivalents: vec![kind],
            subresource: "",
            namespace: "",
            name: Some("a"),
        },
        user: json!({"username": "a"}),
        options: &Value::Null,
        dry_run: false,
    };

    let evaluation = policy.evaluate(Inputs {
        request: &request,
        objects: Objects {
            version: kind,
            new: Some(&json!({"text": "x".repeat(1_000_000)})),
            old: None,
        },
        params: None,
        namespace: None,
        authorizer: &DenyAll,
    });

    evaluation
        .violations
        .into_iter()
        .map(|violation| violation.message)
        .collect()
}

/// Takes 4 MB, and costs almost nothing in Kubernetes' units, because the operands have no declared type.
const LARGE_EXPRESSION: &str = "[object.text + object.text, object.text + object.text]";

#[test]
fn the_variables_of_a_policy_share_the_memory_limit() {
    let validation = "dyn(variables).all(name, dyn(variables)[name] != null)";
    assert_eq!(
        violations(&vec![LARGE_EXPRESSION.to_string(); 5], &[validation]),
        [""; 0]
    );

    let messages = violations(&vec![LARGE_EXPRESSION.to_string(); 10], &[validation]);
    assert!(messages[0].contains("cost limit exceeded"), "{messages:?}");

    // A number keeps nothing of its computation.
    assert_eq!(
        violations(&vec![format!("size({LARGE_EXPRESSION})"); 10], &[validation]),
        [""; 0]
    );
}

#[test]
fn variables_that_wait_for_others_share_the_memory_limit() {
    let mut chain = vec!["0".to_string()];
    for earlier in 0..10 {
        chain.push(format!(
            "size([dyn({LARGE_EXPRESSION}), dyn(variables.v{earlier})])"
        ));
    }

    assert_eq!(violations(&chain, &["variables.v5 == 2"]), [""; 0]);

    let messages = violations(&chain, &["variables.v10 == 2"]);
    assert!(messages[0].contains("cost limit exceeded"), "{messages:?}");
}

#[test]
fn violations_are_limited_in_number_and_size() {
    let messages = violations(&[], &["object[object.text] == 1"; 300]);

    assert_eq!(messages.len(), VIOLATIONS_MAX);
    assert!(messages[0].len() < 5000);
}
