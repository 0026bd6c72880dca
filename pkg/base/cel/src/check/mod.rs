//! The type checker. It resolves names and overloads in place, and records the type of each node.

mod literals;
mod message;
mod unify;

use std::sync::Arc;

use unify::{Unifier, most_general};

use crate::error::{ISSUES_MAX, Issue};
use crate::functions::{self, Declaration, Function, Library};
use crate::syntax::{ACCUMULATOR, Call, Expr, Kind, Literal, Selection};
use crate::types::{Opaque, Type};

/// No variable, type or function has a name with more parts.
const NAME_PARTS_MAX: usize = 4;

/// Type-checks an expression. `Ok(Some(_))` is an issue that cel-go would find only when it builds the
/// program.
pub(crate) fn check(
    root: &mut Expr,
    variables: &[(String, Type)],
    has_patch_types: bool,
) -> Result<Option<Issue>, Vec<Issue>> {
    let mut checker = Checker {
        variables,
        has_patch_types,
        locals: Vec::new(),
        types: Unifier::default(),
        issues: Vec::new(),
    };
    checker.check(root);
    checker.finish(root);

    if checker.types.is_exhausted {
        return Err(vec![Issue {
            offset: root.offset,
            message: "expression has too complex a type".into(),
        }]);
    }
    if !checker.issues.is_empty() {
        return Err(checker.issues);
    }

    literals::validate(root)
}

struct Checker<'e> {
    variables: &'e [(String, Type)],
    has_patch_types: bool,
    locals: Vec<(Box<str>, Type)>,
    types: Unifier,
    issues: Vec<Issue>,
}

impl Checker<'_> {
    fn check(&mut self, expr: &mut Expr) {
        self.types.begin_node();
        expr.ty = match &expr.kind {
            Kind::Literal(literal) => literal_type(literal),
            Kind::Name(_) | Kind::Select(..) => self.check_reference(expr),
            Kind::Apply { .. } => self.check_call(expr),
            Kind::Logical { .. } => self.check_logical(expr),
            Kind::List(_) | Kind::Map(_) => self.check_aggregate(expr),
            Kind::Message(_) => self.check_message(expr),
            Kind::Loop(_) => self.check_comprehension(expr),
            Kind::Bind(_) | Kind::MapOptional { .. } => self.check_binding(expr),
            Kind::Variable(_) | Kind::Local(_) | Kind::Call(_) => return,
        };
    }

    fn check_operands(&mut self, expr: &mut Expr) {
        for operand in &mut expr.operands {
            self.check(operand);
        }
    }

    fn finish(&mut self, expr: &mut Expr) {
        expr.ty = self.types.resolve_final(&expr.ty);
        for operand in &mut expr.operands {
            self.finish(operand);
        }

        expr.is_constant = match &mut expr.kind {
            Kind::Literal(_) => true,
            Kind::List(_) | Kind::Map(_) => expr.operands.iter().all(|operand| operand.is_constant),
            Kind::Call(call) if call.declaration.library == Library::Conversion => {
                call.is_free = expr.operands.iter().all(|operand| operand.is_constant);
                call.is_free
            }
            _ => false,
        };
    }

    fn check_reference(&mut self, expr: &mut Expr) -> Type {
        if let Some((kind, found)) = qualified_name(expr).and_then(|name| self.look_up(&name)) {
            expr.kind = kind;
            expr.operands.clear();
            return found;
        }

        self.check_operands(expr);
        match &expr.kind {
            Kind::Select(field, selection) => self.check_select(expr, field, *selection),
            _ => self.report_undeclared(expr.offset, &qualified_name(expr).unwrap_or_default()),
        }
    }

    fn look_up(&self, name: &str) -> Option<(Kind, Type)> {
        if let Some(position) = self.locals.iter().rposition(|(local, _)| **local == *name) {
            let (_, declared) = &self.locals[position];
            return Some((Kind::Local(position), declared.clone()));
        }

        if let Some((_, declared)) = self.variables.iter().find(|(variable, _)| variable == name) {
            return Some((Kind::Variable(name.into()), declared.erased()));
        }

        let (name, named) = named_type(name)?;
        Some((Kind::Literal(Literal::Type(name)), Type::Type(Arc::new(named))))
    }

    fn check_select(&mut self, expr: &Expr, field: &str, selection: Selection) -> Type {
        let operand = self.types.resolve(&expr.operands[0].ty);
        let (target, is_optional) = match &operand {
            Type::Optional(inner) => (&**inner, true),
            other => (other, selection == Selection::Optional),
        };

        let declared = match target {
            Type::Map(_, values) => Some((**values).clone()),
            Type::Object(object) => object.field(field).map(Type::erased),
            // Kubernetes declares these as messages, but does not register them.
            Type::Opaque(opaque) if !matches!(opaque, Opaque::Ip | Opaque::Cidr) => {
                Some(self.report(expr.offset, format!("unexpected failed resolution of '{target}'")))
            }
            Type::Dyn | Type::Error | Type::Param(_) => {
                self.types.assign(&Type::Dyn, target);
                Some(Type::Dyn)
            }
            _ => {
                self.report(
                    expr.offset,
                    format!("type '{target}' does not support field selection"),
                );
                Some(Type::Dyn)
            }
        };

        let selected =
            declared.unwrap_or_else(|| self.report(expr.offset, format!("undefined field '{field}'")));

        match selection {
            Selection::Presence => Type::Bool,
            _ if is_optional => Type::optional(selected),
            _ => selected,
        }
    }

    fn check_call(&mut self, expr: &mut Expr) -> Type {
        let Kind::Apply { name, is_member } = &expr.kind else {
            return Type::Error;
        };
        let name = name.clone();
        let mut is_member = *is_member;

        // `sets.contains(a, b)` was parsed as a call with the receiver `sets`.
        let mut qualified = None;
        if is_member && let Some(namespace) = expr.operands.first().and_then(qualified_name) {
            qualified = self.function(&format!("{namespace}.{name}"));
        }
        if qualified.is_some() {
            expr.operands.remove(0);
            is_member = false;
        }

        self.check_operands(expr);
        match qualified.or_else(|| functions::find(&name)) {
            Some(declaration) => self.resolve_overloads(expr, declaration, is_member),
            None => self.report_undeclared(expr.offset, &name),
        }
    }

    fn function(&self, name: &str) -> Option<&'static Declaration> {
        functions::find(name).filter(|found| self.has_patch_types || found.function != Function::EscapeKey)
    }

    fn resolve_overloads(
        &mut self,
        expr: &mut Expr,
        declaration: &'static Declaration,
        is_member: bool,
    ) -> Type {
        let arguments: Vec<Type> = expr.operands.iter().map(|operand| operand.ty.clone()).collect();
        let signatures = declaration.signatures(is_member, self.types.next_variable());
        self.types.reserve(signatures.len() as u32 * functions::VARIABLES);

        let mut overloads = Vec::new();
        let mut result = None;
        for signature in signatures {
            if self.types.assign_all(&arguments, &signature.parameters) {
                overloads.push(signature.overload());
                let return_type = self.types.resolve(&signature.result);
                let is_unambiguous = result.is_none_or(|other| other == return_type);
                result = Some(if is_unambiguous { return_type } else { Type::Dyn });
            }
        }

        let updates_accumulator = expr
            .operands
            .first()
            .is_some_and(|operand| self.is_collection_accumulator(operand));
        expr.kind = Kind::Call(Box::new(Call {
            declaration,
            is_member,
            updates_accumulator,
            is_free: false,
            result: result.clone().unwrap_or(Type::Error),
            overloads,
            pattern: None,
        }));

        result
            .unwrap_or_else(|| self.report_no_overload(expr.offset, declaration.name, is_member, &arguments))
    }

    /// Whether an operand is the accumulator of a macro that builds a list or map.
    fn is_collection_accumulator(&self, operand: &Expr) -> bool {
        let Kind::Local(position) = operand.kind else {
            return false;
        };

        let (name, _) = &self.locals[position];
        **name == *ACCUMULATOR && matches!(operand.ty, Type::List(..) | Type::Map(..))
    }

    fn report_no_overload(&mut self, offset: u32, name: &str, is_member: bool, arguments: &[Type]) -> Type {
        let mut type_names: Vec<String> = arguments
            .iter()
            .map(|argument| self.types.resolve_final(argument).to_string())
            .collect();

        let receiver = if is_member {
            type_names.remove(0) + "."
        } else {
            String::new()
        };

        let arguments = type_names.join(", ");
        self.report(
            offset,
            format!("found no matching overload for '{name}' applied to '{receiver}({arguments})'"),
        )
    }

    fn check_logical(&mut self, expr: &mut Expr) -> Type {
        self.check_operands(expr);
        let mut result = Type::Bool;
        for operand in &expr.operands {
            if !self.expect(operand, &Type::Bool) {
                result = Type::Error;
            }
        }
        result
    }

    fn check_aggregate(&mut self, expr: &mut Expr) -> Type {
        self.check_operands(expr);
        match &expr.kind {
            Kind::List(optional) => Type::list(self.join(&expr.operands, 1, optional)),
            Kind::Map(optional) => {
                let values = expr.operands.get(1..).unwrap_or_default();
                Type::map(self.join(&expr.operands, 2, &[]), self.join(values, 2, optional))
            }
            _ => Type::Error,
        }
    }

    /// The common type of every `stride`-th item.
    fn join(&mut self, items: &[Expr], stride: usize, optional: &[bool]) -> Type {
        let mut joined: Option<Type> = None;
        for (index, item) in items.iter().step_by(stride).enumerate() {
            let mut current = &item.ty;
            if optional.get(index) == Some(&true) {
                match current {
                    Type::Optional(inner) => current = inner,
                    Type::Dyn => {}
                    _ => self.report_mismatch(item, &Type::optional(current.clone())),
                }
            }

            joined = Some(match joined {
                None => current.clone(),
                Some(previous) if self.types.assign(&previous, current) => {
                    most_general(&previous, current).clone()
                }
                Some(_) => Type::Dyn,
            });
        }

        joined.unwrap_or_else(|| self.types.fresh())
    }

    fn check_comprehension(&mut self, expr: &mut Expr) -> Type {
        let Kind::Loop(names) = &expr.kind else {
            return Type::Error;
        };
        let [range, initial, condition, step, result] = &mut expr.operands[..] else {
            return Type::Error;
        };

        self.check(range);
        self.check(initial);

        let outer = self.locals.len();
        self.locals.push((ACCUMULATOR.into(), initial.ty.clone()));
        self.declare_loop_variables(names, range);
        self.check(condition);
        self.check(step);
        self.expect(step, &initial.ty);

        self.locals.truncate(outer + 1);
        self.check(result);
        self.locals.truncate(outer);
        self.types.resolve(&result.ty)
    }

    fn declare_loop_variables(&mut self, names: &[Box<str>], range: &Expr) {
        let types = match self.types.resolve(&range.ty) {
            Type::List(items, _) if names.len() == 1 => [(*items).clone(), Type::Error],
            Type::List(items, _) => [Type::Int, (*items).clone()],
            Type::Map(keys, values) => [(*keys).clone(), (*values).clone()],
            dynamic @ (Type::Dyn | Type::Error | Type::Param(_)) => {
                self.types.assign(&Type::Dyn, &dynamic);
                [Type::Dyn, Type::Dyn]
            }
            other => {
                let problem = "cannot be range of a comprehension (must be list, map, or dynamic)";
                self.report(range.offset, format!("expression of type '{other}' {problem}"));
                [Type::Error, Type::Error]
            }
        };

        self.locals.extend(names.iter().cloned().zip(types));
    }

    fn check_binding(&mut self, expr: &mut Expr) -> Type {
        let [value, body] = &mut expr.operands[..] else {
            return Type::Error;
        };

        let earlier_issues = self.issues.len();
        self.check(value);

        let local = match &expr.kind {
            Kind::MapOptional { name, .. } => {
                // In cel-go, the macro expands to two copies of its receiver.
                self.issues.extend_from_within(earlier_issues..);
                self.issues.truncate(ISSUES_MAX);
                (name.clone(), self.unwrap_optional(value, expr.offset))
            }
            Kind::Bind(name) => (name.clone(), value.ty.clone()),
            _ => return Type::Error,
        };

        self.locals.push(local);
        self.check(body);
        self.locals.pop();

        let result = self.types.resolve(&body.ty);
        match expr.kind {
            Kind::MapOptional { is_flat: false, .. } => Type::optional(result),
            Kind::MapOptional { is_flat: true, .. }
                if !self.types.assign(&result, &Type::optional(Type::Dyn)) =>
            {
                let arguments = [Type::Bool, result, Type::optional(Type::Dyn)];
                self.report_no_overload(expr.offset, "_?_:_", false, &arguments)
            }
            _ => result,
        }
    }

    fn unwrap_optional(&mut self, value: &Expr, offset: u32) -> Type {
        let inner = self.types.fresh();
        if self.types.assign(&value.ty, &Type::optional(inner.clone())) {
            return self.types.resolve(&inner);
        }

        // In cel-go, the macro expands to calls of both functions.
        let receiver = std::slice::from_ref(&value.ty);
        self.report_no_overload(offset, "hasValue", true, receiver);
        self.report_no_overload(offset, "value", true, receiver)
    }

    fn expect(&mut self, expr: &Expr, expected: &Type) -> bool {
        let is_assignable = self.types.assign(&expr.ty, expected);
        if !is_assignable {
            self.report_mismatch(expr, expected);
        }
        is_assignable
    }

    fn report_mismatch(&mut self, expr: &Expr, expected: &Type) {
        self.report(
            expr.offset,
            format!("expected type '{expected}' but found '{}'", expr.ty),
        );
    }

    fn report_undeclared(&mut self, offset: u32, name: &str) -> Type {
        self.report(
            offset,
            format!("undeclared reference to '{name}' (in container '')"),
        )
    }

    fn report(&mut self, offset: u32, message: String) -> Type {
        if self.issues.len() < ISSUES_MAX {
            self.issues.push(Issue { offset, message });
        }
        Type::Error
    }
}

/// The text of an expression such as `a.b.c`.
fn qualified_name(mut expr: &Expr) -> Option<String> {
    let mut parts = Vec::new();
    while parts.len() < NAME_PARTS_MAX {
        match &expr.kind {
            Kind::Select(field, Selection::Required) => parts.insert(0, &**field),
            Kind::Name(name) => {
                parts.insert(0, name);
                return Some(parts.join("."));
            }
            _ => break,
        }
        expr = expr.operands.first()?;
    }
    None
}

fn literal_type(literal: &Literal) -> Type {
    match literal {
        Literal::Null => Type::Null,
        Literal::Bool(_) => Type::Bool,
        Literal::Int(_) => Type::Int,
        Literal::Uint(_) => Type::Uint,
        Literal::Double(_) => Type::Double,
        Literal::String(_) => Type::String,
        Literal::Bytes(_) => Type::Bytes,
        Literal::Type(_) => Type::Type(Arc::new(Type::Dyn)),
    }
}

/// The types that an expression can refer to, as in `type(x) == int`.
fn named_type(name: &str) -> Option<(&'static str, Type)> {
    Some(match name {
        "bool" => ("bool", Type::Bool),
        "int" => ("int", Type::Int),
        "uint" => ("uint", Type::Uint),
        "double" => ("double", Type::Double),
        "string" => ("string", Type::String),
        "bytes" => ("bytes", Type::Bytes),
        "null_type" => ("null_type", Type::Null),
        "list" => ("list", Type::list(Type::Dyn)),
        "map" => ("map", Type::map(Type::Dyn, Type::Dyn)),
        "type" => ("type", Type::Type(Arc::new(Type::Dyn))),
        "optional_type" => ("optional_type", Type::optional(Type::Dyn)),
        "google.protobuf.Duration" => ("google.protobuf.Duration", Type::Duration),
        "google.protobuf.Timestamp" => ("google.protobuf.Timestamp", Type::Timestamp),
        "net.IP" => ("net.IP", Type::Opaque(Opaque::Ip)),
        "net.CIDR" => ("net.CIDR", Type::Opaque(Opaque::Cidr)),
        _ => return None,
    })
}
