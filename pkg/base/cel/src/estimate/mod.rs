//! The worst-case cost of an expression, computed as Kubernetes does for the rules of a CRD.
//!
//! Kubernetes finds the size of a value by following its path, such as `self.items.@items.name`, through the
//! schema. It ignores the first step, assuming that it is `self`. A path that begins elsewhere, at the result
//! of a function for example, therefore has the size of `self`. That is reproduced here, because CRDs depend
//! on the low estimates.

mod calls;
mod size;

use size::{Entries, NodeEstimate, Path, Size};

use crate::syntax::{Call, Expr, Kind, Literal, Selection};
use crate::types::Type;

pub(crate) fn estimate(root: &Expr, variables: &[(String, Type)]) -> u64 {
    let mut estimator = Estimator {
        variables,
        locals: Vec::new(),
        origin: None,
    };
    estimator.origin = estimator.declared("self");
    estimator.visit(root).cost
}

struct Estimator<'e> {
    variables: &'e [(String, Type)],
    locals: Vec<NodeEstimate<'e>>,
    origin: Option<&'e Type>,
}

impl<'e> Estimator<'e> {
    fn declared(&self, name: &str) -> Option<&'e Type> {
        let (_, declared) = self.variables.iter().find(|(variable, _)| variable == name)?;
        Some(match declared {
            Type::Optional(inner) => inner,
            other => other,
        })
    }

    /// Estimates one node. The result is boxed to keep the frames of the recursion small.
    fn visit(&mut self, expr: &Expr) -> Box<NodeEstimate<'e>> {
        let mut estimate = match &expr.kind {
            Kind::Loop(names) => self.comprehension(expr, names.len()),
            Kind::Bind(_) | Kind::MapOptional { .. } => self.binding(expr),
            _ => {
                let mut operands = Vec::new();
                for operand in &expr.operands {
                    operands.push(*self.visit(operand));
                }
                self.combine(expr, &operands)
            }
        };

        estimate.infer_size(&expr.ty);
        estimate
    }

    fn combine(&self, expr: &Expr, operands: &[NodeEstimate<'e>]) -> Box<NodeEstimate<'e>> {
        let inner = operands
            .iter()
            .fold(0, |sum: u64, operand| sum.saturating_add(operand.cost));

        Box::new(match &expr.kind {
            Kind::Literal(Literal::String(text)) => NodeEstimate::sized(inner, text.chars().count()),
            Kind::Literal(Literal::Bytes(bytes)) => NodeEstimate::sized(inner, bytes.len()),
            Kind::Literal(Literal::Type(_)) => NodeEstimate {
                path: Path::To(self.origin),
                ..NodeEstimate::with_cost(inner.saturating_add(1))
            },
            Kind::Literal(_) => NodeEstimate::sized(inner, 1),

            Kind::Variable(name) => NodeEstimate {
                path: Path::To(self.declared(name)),
                ..NodeEstimate::with_cost(inner.saturating_add(1))
            },
            Kind::Local(position) => {
                let local = self.locals[*position];
                NodeEstimate {
                    cost: 1,
                    size: local.path.size().or(local.size),
                    ..local
                }
            }

            Kind::Select(_, Selection::Optional) => NodeEstimate::with_cost(inner.saturating_add(1)),
            Kind::Select(field, Selection::Required) => {
                let cost = match &expr.operands[0].ty {
                    Type::Map(..) | Type::Object(_) => 1,
                    _ => 0,
                };
                NodeEstimate {
                    path: operands[0].path.field(field, self.origin),
                    ..NodeEstimate::with_cost(inner.saturating_add(cost))
                }
            }

            Kind::List(_) => {
                let entries = Entries {
                    is_list: true,
                    keys: Size::exactly(1),
                    values: Size::of_all(operands, 1),
                };
                NodeEstimate {
                    entries: Some(entries),
                    ..NodeEstimate::sized(inner.saturating_add(10), operands.len())
                }
            }
            Kind::Map(_) => {
                let values = Size::of_all(operands.get(1..).unwrap_or_default(), 2);
                let entries = Entries {
                    is_list: false,
                    keys: Size::of_all(operands, 2),
                    values,
                };
                NodeEstimate {
                    entries: Some(entries),
                    ..NodeEstimate::sized(inner.saturating_add(30), operands.len() / 2)
                }
            }

            Kind::Message(_) => NodeEstimate::with_cost(inner.saturating_add(40)),
            Kind::Call(call) => self.call(call, expr, operands).estimate(inner),
            _ => NodeEstimate::with_cost(inner),
        })
    }

    fn call<'c>(
        &self,
        call: &'c Call,
        expr: &'c Expr,
        operands: &'c [NodeEstimate<'e>],
    ) -> calls::CallEstimator<'c, 'e> {
        calls::CallEstimator {
            call,
            expr,
            operands,
            origin: self.origin,
        }
    }

    fn comprehension(&mut self, expr: &Expr, variables: usize) -> Box<NodeEstimate<'e>> {
        let [range, initial, condition, step, result] = &expr.operands[..] else {
            return Box::new(NodeEstimate::with_cost(0));
        };

        let range_type = &range.ty;
        let range = self.visit(range);
        let initial = self.visit(initial);

        let outer = self.locals.len();
        self.locals.push(*initial);
        self.declare_loop_variables(&range, range_type, variables);

        let condition = self.visit(condition);
        let step = self.visit(step);
        self.locals.truncate(outer + 1);
        let mut result = self.visit(result);
        self.locals.truncate(outer);

        let repeated = range
            .size()
            .max
            .saturating_mul(condition.cost.saturating_add(step.cost));
        result.cost = result
            .cost
            .saturating_add(range.cost)
            .saturating_add(initial.cost)
            .saturating_add(repeated);

        if initial.entries.is_some() {
            result.size = Some(range.size());
            result.entries = step.entries;
        }

        result
    }

    fn declare_loop_variables(&mut self, range: &NodeEstimate<'e>, ty: &Type, variables: usize) {
        let is_list = range
            .entries
            .map_or(matches!(ty, Type::List(..)), |entries| entries.is_list);
        let key = NodeEstimate {
            path: range.path.keys(self.origin),
            size: range.entries.map(|entries| entries.keys),
            ..NodeEstimate::with_cost(0)
        };
        let value = NodeEstimate {
            path: range.path.items(self.origin),
            size: range.entries.map(|entries| entries.values),
            ..NodeEstimate::with_cost(0)
        };

        match variables {
            1 if is_list => self.locals.push(value),
            1 => self.locals.push(key),
            _ => self.locals.extend([key, value]),
        }
    }

    fn binding(&mut self, expr: &Expr) -> Box<NodeEstimate<'e>> {
        let value = self.visit(&expr.operands[0]);
        let local = match expr.kind {
            Kind::MapOptional { .. } => NodeEstimate::with_cost(0),
            _ => *value,
        };

        self.locals.push(local);
        let mut body = self.visit(&expr.operands[1]);
        self.locals.pop();

        // cel-go binds a variable with a loop over an empty list, and `optMap` evaluates its receiver twice.
        body.cost = body.cost.saturating_add(value.cost).saturating_add(10);
        body.path = Path::None;

        if let Kind::MapOptional { is_flat, .. } = expr.kind {
            let calls = if is_flat { 2 } else { 3 };
            *body = NodeEstimate::with_cost(body.cost.saturating_add(value.cost).saturating_add(calls));
            if !size::is_scalar(&expr.ty) {
                body.size = Some(Size::UNKNOWN);
            }
        }

        body
    }
}
