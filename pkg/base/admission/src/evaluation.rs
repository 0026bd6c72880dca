//! Evaluates expressions against a request, within a cost budget.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use serde_json::Value as Json;
use svcnet_cel::{AccessRequest, Activation, Authorizer, Budget, EvalError, Fields, Program, Value};

use crate::expression::{Expression, Variable};
use crate::request::{Objects, Request};

/// The values of an expression's variables.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub request: &'a Request<'a>,
    pub objects: Objects<'a>,
    pub params: Option<&'a Json>,
    pub namespace: Option<&'a Json>,
    pub authorizer: &'a dyn Authorizer,
}

/// Why an expression has no result.
#[derive(Debug)]
#[non_exhaustive]
pub enum Fault {
    /// The cost budget is exhausted, so the remaining expressions must not be evaluated.
    OutOfBudget,
    Failed(String),
}

/// Evaluates expressions that share a budget and the values of `variables`.
pub(crate) struct Evaluator<'a>(Rc<Scope<'a>>);

struct Scope<'a> {
    inputs: Inputs<'a>,
    request: &'a Json,
    variables: &'a [Variable],
    /// The cached result of each variable, in the order of `variables`.
    values: RefCell<Vec<Option<Result<Value<'a>, EvalError>>>>,
    remaining: Cell<u64>,
    /// The memory that `values` holds.
    retained_bytes: Cell<usize>,
    this: Weak<Self>,
}

impl<'a> Evaluator<'a> {
    /// `request` is [`Request::to_json`] of the inputs.
    pub(crate) fn new(inputs: Inputs<'a>, request: &'a Json, variables: &'a [Variable]) -> Self {
        Self(Rc::new_cyclic(|this| Scope {
            inputs,
            request,
            variables,
            values: RefCell::new(vec![None; variables.len()]),
            remaining: Cell::new(Budget::PER_REQUEST),
            retained_bytes: Cell::new(0),
            this: this.clone(),
        }))
    }

    pub(crate) fn set_budget(&self, cost: u64) {
        self.0.remaining.set(cost);
    }

    pub(crate) fn evaluate(&self, expression: &Expression) -> Result<Value<'a>, Fault> {
        let program = match &expression.program {
            Ok(program) => program,
            Err(error) => return Err(Fault::Failed(format!("compilation error: {error}"))),
        };

        let (result, _) = self.0.run(program);
        result.map_err(|error| match error {
            EvalError::OutOfBudget => Fault::OutOfBudget,
            error => Fault::Failed(format!(
                "expression '{}' resulted in error: {error}",
                expression.source
            )),
        })
    }
}

impl Drop for Evaluator<'_> {
    /// The value of a variable may contain `variables` itself, which would keep the scope alive.
    fn drop(&mut self) {
        self.0.values.take();
    }
}

impl Fault {
    pub fn into_message(self) -> String {
        match self {
            Self::OutOfBudget => EvalError::OutOfBudget.to_string(),
            Self::Failed(message) => message,
        }
    }
}

impl<'a> Scope<'a> {
    /// Runs a program and charges its cost. Returns the result and the bytes of memory that it holds.
    fn run(&self, program: &Program) -> (Result<Value<'a>, EvalError>, usize) {
        let before = self.remaining.get();
        let mut budget = Budget::new(before).retaining(self.retained_bytes.get());
        let result = program.eval(self, &mut budget);

        // `self.remaining` may be lower than `before` by now: variables are evaluated and charged on first
        // use.
        let remaining = self.remaining.get().checked_sub(before - budget.remaining());
        self.remaining.set(remaining.unwrap_or(0));
        let result = match remaining {
            Some(_) => result,
            None => Err(EvalError::OutOfBudget),
        };

        (result, budget.result_bytes())
    }

    fn evaluate_variable(&self, name: &str, expression: &Expression) -> Result<Value<'a>, EvalError> {
        let program = expression.program.as_ref().map_err(|error| {
            EvalError::new(format!("composited variable {name:?} fails to compile: {error}"))
        })?;

        let (result, bytes) = self.run(program);
        self.retained_bytes.set(self.retained_bytes.get() + bytes);

        result.map_err(|error| match error {
            EvalError::OutOfBudget => error,
            error => EvalError::new(format!("composited variable {name:?} fails to evaluate: {error}")),
        })
    }

    fn request_resource(&self) -> AccessRequest {
        let attributes = &self.inputs.request.attributes;
        AccessRequest {
            group: attributes.resource.group.to_string(),
            resource: attributes.resource.plural.to_string(),
            subresource: attributes.subresource.to_string(),
            namespace: attributes.namespace.to_string(),
            name: attributes.name.unwrap_or_default().to_string(),
            ..AccessRequest::default()
        }
    }
}

impl<'a> Activation<'a> for Scope<'a> {
    fn variable(&self, name: &str) -> Option<Value<'a>> {
        let inputs = &self.inputs;
        let json = match name {
            "object" => inputs.objects.new,
            "oldObject" => inputs.objects.old,
            "params" => inputs.params,
            "request" => Some(self.request),
            "namespaceObject" => inputs.namespace,
            "authorizer" => return Some(Value::authorizer(inputs.authorizer)),
            "authorizer.requestResource" => {
                return Some(Value::resource_check(inputs.authorizer, self.request_resource()));
            }
            "variables" => return Some(Value::lazy(self.this.upgrade()?)),
            _ => return None,
        };

        Some(json.map_or(Value::Null, Value::json))
    }
}

impl<'a> Fields<'a> for Scope<'a> {
    fn names(&self) -> Vec<&'a str> {
        self.variables
            .iter()
            .map(|variable| variable.name.as_str())
            .collect()
    }

    fn field(&self, name: &str) -> Result<Option<Value<'a>>, EvalError> {
        let Some(index) = self.variables.iter().rposition(|variable| variable.name == name) else {
            return Ok(None);
        };
        if let Some(cached) = &self.values.borrow()[index] {
            return cached.clone().map(Some);
        }

        // A variable can refer to itself through `dyn(variables)`. Cache an error first to stop that
        // recursion.
        let cycle = EvalError::new(format!("composited variable {name:?} depends on itself"));
        self.values.borrow_mut()[index] = Some(Err(cycle));

        let value = self.evaluate_variable(name, &self.variables[index].expression);
        self.values.borrow_mut()[index] = Some(value.clone());
        value.map(Some)
    }
}

/// Whether all match conditions hold. A condition that is false overrides the errors of the others.
pub(crate) fn match_conditions(
    conditions: &[Expression],
    inputs: Inputs<'_>,
    request: &Json,
) -> Result<bool, Fault> {
    // As in Kubernetes, `namespaceObject` is null here.
    let inputs = Inputs {
        namespace: None,
        ..inputs
    };

    let evaluator = Evaluator::new(inputs, request, &[]);
    evaluator.set_budget(Budget::MATCH_CONDITIONS);

    let mut errors = Vec::new();
    for condition in conditions {
        match evaluator.evaluate(condition) {
            Ok(value) if value.as_bool() == Some(false) => return Ok(false),
            Ok(_) => {}
            Err(Fault::Failed(message)) => errors.push(message),
            Err(fault) => return Err(fault),
        }
    }

    if errors.is_empty() {
        Ok(true)
    } else {
        Err(Fault::Failed(svcnet_api::field::aggregate(&errors)))
    }
}
