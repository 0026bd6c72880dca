//! Tests of the host interfaces: budgets, lazy fields and the authorizer.

use std::rc::Rc;

use svcnet_cel::{
    AccessRequest, Activation, Authorizer, Budget, Decision, Env, EvalError, Fields, Program, Type, Value,
};

fn run<'a>(program: &Program, variables: &dyn Activation<'a>) -> Result<Value<'a>, EvalError> {
    program.eval(variables, &mut Budget::new(Budget::PER_REQUEST))
}

#[test]
fn expressions_share_a_budget() {
    let program = Env::kubernetes().compile("lists.range(600).size() > 0").unwrap();
    let mut budget = Budget::new(1000);

    assert!(program.eval(&[], &mut budget).is_ok());
    assert_eq!(
        program.eval(&[], &mut budget).unwrap_err(),
        EvalError::OutOfBudget
    );
    assert_eq!(budget.remaining(), 0);
}

#[test]
fn a_macro_variable_is_not_a_use() {
    let env = Env::kubernetes().variable("oldSelf", Type::Int);
    let reading = env.compile("[1].all(x, x == oldSelf)").unwrap();
    let shadowing = env.compile("[1].all(oldSelf, oldSelf == 1)").unwrap();

    assert!(reading.uses("oldSelf"));
    assert!(!shadowing.uses("oldSelf"));
}

/// Its field evaluates a program that reads the field.
#[derive(Clone, Copy)]
struct Cycle<'a>(&'a Program);

impl<'a> Fields<'a> for Cycle<'a> {
    fn names(&self) -> Vec<&'a str> {
        vec!["next"]
    }

    fn field(&self, _: &str) -> Result<Option<Value<'a>>, EvalError> {
        run(self.0, &[("variables", Value::lazy(Rc::new(*self)))]).map(Some)
    }
}

#[test]
fn lazy_fields_cannot_overflow_the_stack() {
    let env = Env::kubernetes().variable("variables", Type::Dyn);
    let program = env
        .compile(&format!("variables.next{}", " + 1".repeat(240)))
        .unwrap();

    let error = Cycle(&program).field("next").unwrap_err();

    assert_eq!(error.to_string(), "variables are nested too deeply");
}

struct PodReader;

impl Authorizer for PodReader {
    fn check(&self, request: &AccessRequest) -> Decision {
        Decision {
            allowed: request.verb == "get" && request.resource == "pods",
            reason: request.namespace.clone(),
            error: None,
        }
    }
}

#[test]
fn an_expression_can_afford_two_authorization_checks() {
    let env = Env::kubernetes().variable("authorizer", Type::AUTHORIZER);
    let variables = [("authorizer", Value::authorizer(&PodReader))];
    let pods = "authorizer.group('').resource('pods').namespace('a')";

    let two = format!("{pods}.check('get').reason() == 'a' && !{pods}.check('delete').allowed()");
    assert_eq!(
        run(&env.compile(&two).unwrap(), &variables).unwrap().as_bool(),
        Some(true)
    );

    let three = format!("{two} && {pods}.check('get').allowed()");
    assert_eq!(
        run(&env.compile(&three).unwrap(), &variables).unwrap_err(),
        EvalError::CostLimit
    );
}
