//! The evaluator: it walks the checked tree, and calls `library` for functions that need all their operands.

use std::cell::Cell;

use crate::budget::{Budget, Meter};
use crate::error::{EvalError, NO_OVERLOAD, Result, fail};
use crate::functions::Function;
use crate::library::{self, Context, TimeZones};
use crate::syntax::{Call, Expr, Kind, Literal, Message, Selection};
use crate::value::{List, Map, Value, equal};

/// The values of the declared variables.
pub trait Activation<'a> {
    fn variable(&self, name: &str) -> Option<Value<'a>>;
}

impl<'a, const N: usize> Activation<'a> for [(&str, Value<'a>); N] {
    fn variable(&self, name: &str) -> Option<Value<'a>> {
        self.iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.clone())
    }
}

impl<'a> Activation<'a> for Vec<(&str, Value<'a>)> {
    fn variable(&self, name: &str) -> Option<Value<'a>> {
        self.iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.clone())
    }
}

/// The stack that may be in use when a lazy field starts another evaluation. Nothing else limits that
/// nesting.
const NESTED_STACK_BYTES_MAX: usize = 512 << 10;

thread_local! {
    /// The address of the outermost evaluation's frame.
    static STACK_BASE: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Restores [`STACK_BASE`], also if the host's code panics.
struct StackBaseGuard {
    previous: Option<usize>,
}

impl Drop for StackBaseGuard {
    fn drop(&mut self) {
        STACK_BASE.set(self.previous);
    }
}

pub(crate) fn run<'a>(
    root: &Expr,
    variables: &dyn Activation<'a>,
    time_zones: TimeZones,
    budget: &mut Budget,
) -> Result<Value<'a>> {
    let guard = StackBaseGuard {
        previous: STACK_BASE.get(),
    };
    let frame_address = std::ptr::from_ref(&guard).addr();
    let base = guard.previous.unwrap_or(frame_address);

    if base.abs_diff(frame_address) > NESTED_STACK_BYTES_MAX {
        fail!("variables are nested too deeply");
    }
    STACK_BASE.set(Some(base));

    let context = Context::new(budget.meter(), time_zones);
    let mut evaluator = Evaluator {
        variables,
        locals: Vec::new(),
        context,
    };

    let result = evaluator.eval(root);
    budget.charge_meter(&evaluator.context.meter)?;
    result
}

struct Evaluator<'e, 'a> {
    variables: &'e dyn Activation<'a>,
    /// An accumulator can hold an error, which a later iteration may absorb.
    locals: Vec<Result<Value<'a>>>,
    context: Context,
}

impl<'a> Evaluator<'_, 'a> {
    fn eval(&mut self, expr: &Expr) -> Result<Value<'a>> {
        self.context.meter.charge_step()?;
        let memory = self.context.meter.memory();

        let result = self.eval_node(expr);
        // Values are immutable, so only the result can refer to what its computation has allocated.
        if !result.as_ref().is_ok_and(Value::may_own_memory) {
            self.context.meter.release_to(memory);
        }

        result
    }

    fn eval_node(&mut self, expr: &Expr) -> Result<Value<'a>> {
        match &expr.kind {
            Kind::Literal(literal) => Ok(literal_value(literal)),
            Kind::Variable(_) | Kind::Local(_) => self.eval_name(expr, 1),
            Kind::Select(field, selection) => self.eval_select(expr, field, *selection),
            Kind::Call(call) => self.eval_call(call, &expr.operands),
            Kind::Logical { short_circuit } => self.eval_logical(*short_circuit, &expr.operands),
            Kind::List(optional) => self.eval_list(expr, optional),
            Kind::Map(optional) => self.eval_map(expr, optional),
            Kind::Loop(names) => self.eval_comprehension(&expr.operands, names.len()),
            Kind::Bind(_) | Kind::MapOptional { .. } => self.eval_binding(expr),
            Kind::Message(message) => self.eval_message(message, &expr.operands),
            Kind::Name(_) | Kind::Apply { .. } => Err(EvalError::no_overload()),
        }
    }

    fn eval_name(&mut self, expr: &Expr, cost: u64) -> Result<Value<'a>> {
        self.context.meter.charge_cost(cost)?;
        match &expr.kind {
            Kind::Local(position) => self.locals[*position].clone(),
            Kind::Variable(name) => match self.variables.variable(name) {
                Some(value) => Ok(value),
                None => fail!("no such attribute(s): {name}"),
            },
            _ => self.eval(expr),
        }
    }

    fn eval_select(&mut self, expr: &Expr, field: &str, selection: Selection) -> Result<Value<'a>> {
        let operand = self.eval(&expr.operands[0])?;
        let value = library::select(&operand, field, selection, &mut self.context.meter)?;
        self.context.meter.allocate(value.header_bytes())?;
        Ok(value)
    }

    fn eval_call(&mut self, call: &Call, operands: &[Expr]) -> Result<Value<'a>> {
        match (call.declaration.function, operands) {
            (Function::Conditional, _) => self.eval_conditional(operands),
            (Function::Or | Function::OrValue, _) => {
                self.eval_alternative(call.declaration.function, operands)
            }
            (Function::NotFalse, _) => self.is_not_false(&operands[0]),
            (Function::In, [item, list]) if list.is_constant && matches!(list.kind, Kind::List(_)) => {
                self.is_in_constants(item, list)
            }
            (
                Function::Add | Function::MapInsert,
                [
                    Expr {
                        kind: Kind::Local(position),
                        ..
                    },
                    ..,
                ],
            ) if call.updates_accumulator => {
                self.accumulate(*position, call.declaration.function, &operands[1..])
            }
            _ => {
                let arguments = self.eval_arguments(operands)?;
                let value = library::call(call, &arguments, &mut self.context)?;
                self.context.meter.allocate(value.header_bytes())?;
                Ok(value)
            }
        }
    }

    fn eval_arguments(&mut self, operands: &[Expr]) -> Result<Vec<Value<'a>>> {
        let mut arguments = Vec::with_capacity(operands.len());
        for operand in operands {
            arguments.push(self.eval(operand)?);
        }
        Ok(arguments)
    }

    fn eval_conditional(&mut self, operands: &[Expr]) -> Result<Value<'a>> {
        let condition = self
            .eval(&operands[0])?
            .as_bool()
            .ok_or_else(EvalError::no_overload)?;
        let branch = if condition { &operands[1] } else { &operands[2] };

        // cel-go does not charge for a branch that is a variable.
        self.eval_name(branch, 0)
    }

    fn eval_alternative(&mut self, function: Function, operands: &[Expr]) -> Result<Value<'a>> {
        match self.eval(&operands[0])? {
            Value::Optional(None) => self.eval(&operands[1]),
            Value::Optional(Some(value)) if function == Function::OrValue => Ok((*value).clone()),
            // cel-go 0.26, which Kubernetes 1.36 uses, also returns a `dyn` that is not an optional.
            present => Ok(present),
        }
    }

    fn is_not_false(&mut self, operand: &Expr) -> Result<Value<'a>> {
        self.context.meter.charge_cost(1)?;
        match self.eval(operand) {
            Err(error) if error.is_fatal() => Err(error),
            other => Ok(Value::Bool(!matches!(other, Ok(Value::Bool(false))))),
        }
    }

    /// Searches without building the list, and without cost, as cel-go does.
    fn is_in_constants(&mut self, item: &Expr, list: &Expr) -> Result<Value<'a>> {
        let item = self.eval(item)?;
        for constant in &list.operands {
            if equal(&item, &self.eval(constant)?, &mut self.context.meter)? {
                return Ok(Value::Bool(true));
            }
        }

        Ok(Value::Bool(false))
    }

    /// Takes the accumulator out of its variable, so that it is extended in place.
    fn accumulate(&mut self, position: usize, function: Function, operands: &[Expr]) -> Result<Value<'a>> {
        let (operands, cost) = match operands {
            [list] if function == Function::Add && matches!(list.kind, Kind::List(_)) => {
                let cost = if list.is_constant { 2 } else { 12 };
                (&list.operands[..], cost)
            }
            _ => (operands, 2),
        };
        self.context.meter.charge_cost(cost)?;

        let arguments = self.eval_arguments(operands)?;
        let accumulator = std::mem::replace(&mut self.locals[position], Ok(Value::Null))?;
        library::accumulate(accumulator, arguments, &mut self.context.meter)
    }

    /// Evaluates `&&` or `||`. An operand with the `short_circuit` value determines the result, even if an
    /// earlier operand has failed.
    fn eval_logical(&mut self, short_circuit: bool, operands: &[Expr]) -> Result<Value<'a>> {
        let mut failure = None;
        for operand in operands {
            let error = match self.eval(operand) {
                Ok(Value::Bool(value)) if value == short_circuit => return Ok(Value::Bool(short_circuit)),
                Ok(Value::Bool(_)) => continue,
                Ok(_) => EvalError::no_overload(),
                Err(error) => error,
            };

            match &error {
                EvalError::Failed(message) if !error.is_fatal() => {
                    self.context.meter.charge_work(message.len())?
                }
                _ => return Err(error),
            }
            failure.get_or_insert(error);
        }

        match failure {
            Some(error) => Err(error),
            None => Ok(Value::Bool(!short_circuit)),
        }
    }

    fn eval_list(&mut self, expr: &Expr, optional: &[bool]) -> Result<Value<'a>> {
        let cost = if expr.is_constant { 0 } else { 10 };
        self.context.meter.charge_cost(cost)?;
        self.context.meter.charge_items(optional.len() + 2)?;

        let values = self.eval_arguments(&expr.operands)?;
        library::build_list(values, optional)
    }

    fn eval_map(&mut self, expr: &Expr, optional: &[bool]) -> Result<Value<'a>> {
        let cost = if expr.is_constant { 0 } else { 30 };
        self.context.meter.charge_cost(cost)?;

        let values = self.eval_arguments(&expr.operands)?;
        library::build_map(values, optional, &mut self.context.meter)
    }

    fn eval_message(&mut self, message: &Message, operands: &[Expr]) -> Result<Value<'a>> {
        self.context.meter.charge_cost(40)?;
        let values = self.eval_arguments(operands)?;
        library::build_message(message, values, &mut self.context.meter)
    }

    fn eval_comprehension(&mut self, operands: &[Expr], variables: usize) -> Result<Value<'a>> {
        let [range, initial, condition, step, result] = operands else {
            return Err(EvalError::no_overload());
        };

        let range = self.eval_range(range)?;
        let initial = self.eval(initial);

        let outer = self.locals.len();
        self.locals.push(initial);

        let result = self
            .run_loop(&range, condition, step, variables)
            .and_then(|()| self.eval(result));
        self.locals.truncate(outer);
        result
    }

    fn eval_range(&mut self, expr: &Expr) -> Result<Box<Range<'a>>> {
        Ok(Box::new(match self.eval(expr)? {
            Value::List(list) => Range::List(list),
            Value::Map(map) => Range::Map(map.keys(&mut self.context.meter)?, map),
            other => fail!("got '{}', expected iterable type", other.go_type()),
        }))
    }

    fn run_loop(&mut self, range: &Range<'a>, condition: &Expr, step: &Expr, variables: usize) -> Result<()> {
        let accumulator = self.locals.len() - 1;
        for index in 0..range.len() {
            if self.eval(condition)?.as_bool() == Some(false) {
                break;
            }

            range.bind(index, variables, &mut self.locals, &mut self.context.meter)?;
            let next = self.eval(step);
            self.locals.truncate(accumulator);

            // Only `all` and `exists` can recover from an error.
            match next {
                Err(error) if error.is_fatal() || !matches!(step.kind, Kind::Logical { .. }) => {
                    return Err(error);
                }
                _ => self.locals.push(next),
            }
        }
        Ok(())
    }

    fn eval_binding(&mut self, expr: &Expr) -> Result<Value<'a>> {
        let value = match (self.eval(&expr.operands[0])?, &expr.kind) {
            (value, Kind::Bind(_)) => value,
            (Value::Optional(Some(value)), _) => (*value).clone(),
            (Value::Optional(None), _) => return Ok(Value::Optional(None)),
            // cel-go expands the macro to a call of `hasValue`.
            (other, _) => fail!("{NO_OVERLOAD}: hasValue({})", other.type_name()),
        };

        self.context.meter.charge_cost(2)?;
        self.locals.push(Ok(value));
        let result = self.eval(&expr.operands[1]);
        self.locals.pop();

        match expr.kind {
            Kind::MapOptional { is_flat: false, .. } => {
                let value = Value::try_some(result?)?;
                self.context.meter.allocate(value.header_bytes())?;
                Ok(value)
            }
            _ => result,
        }
    }
}

enum Range<'a> {
    List(List<'a>),
    /// A map, with its keys in the order of iteration.
    Map(Vec<Value<'a>>, Map<'a>),
}

impl<'a> Range<'a> {
    fn len(&self) -> usize {
        match self {
            Self::List(list) => list.len(),
            Self::Map(keys, _) => keys.len(),
        }
    }

    /// Pushes the loop variables of one iteration. An unreadable item fails only the expressions that use it.
    fn bind(
        &self,
        index: usize,
        variables: usize,
        locals: &mut Vec<Result<Value<'a>>>,
        meter: &mut Meter,
    ) -> Result<()> {
        match self {
            Self::List(list) => {
                if variables == 2 {
                    locals.push(Ok(Value::Int(index as i64)));
                }
                locals.push(list.get(index, meter));
            }
            Self::Map(keys, map) => {
                locals.push(Ok(keys[index].clone()));
                if variables == 2 {
                    let entry = map.entry(&keys[index], meter);
                    locals.push(entry.map(|value| value.unwrap_or(Value::Null)));
                }
            }
        }

        meter.charge_step()
    }
}

pub(crate) fn literal_value<'a>(literal: &Literal) -> Value<'a> {
    match literal {
        Literal::Null => Value::Null,
        Literal::Bool(value) => Value::Bool(*value),
        Literal::Int(value) => Value::Int(*value),
        Literal::Uint(value) => Value::Uint(*value),
        Literal::Double(value) => Value::Double(*value),
        Literal::String(text) => Value::String(crate::value::Text::Shared(text.clone())),
        Literal::Bytes(bytes) => Value::Bytes(bytes.clone()),
        Literal::Type(name) => Value::Type(name),
    }
}
