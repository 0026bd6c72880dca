//! Compiling and running expressions.

use jiff::tz::TimeZone;
use svcnet_regex::Pattern;

use crate::budget::Budget;
use crate::error::{CompileError, EvalError};
use crate::eval::{self, Activation};
use crate::library::TimeZones;
use crate::syntax::{self, Expr, Kind};
use crate::types::Type;
use crate::value::Value;
use crate::{check, estimate};

/// The variables that expressions may use. Creating and cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Env {
    variables: Vec<(String, Type)>,
    has_patch_types: bool,
    time_zones: TimeZones,
}

/// A checked expression.
#[derive(Debug)]
pub struct Program {
    root: Expr,
    result_type: Type,
    estimated_cost: u64,
    time_zones: TimeZones,
}

impl Env {
    /// The base environment of Kubernetes, without variables.
    pub fn kubernetes() -> Self {
        Self {
            variables: Vec::new(),
            has_patch_types: false,
            time_zones: |name| TimeZone::get(name).ok(),
        }
    }

    /// Declares a variable, or replaces its type. The name may have dots, as `authorizer.requestResource`
    /// does.
    #[must_use]
    pub fn variable(mut self, name: &str, declared: Type) -> Self {
        self.variables.retain(|(known, _)| known != name);
        self.variables.push((name.to_owned(), declared));
        self
    }

    /// Declares the names that the mutations of an admission policy may use: `Object{...}`, `JSONPatch{...}`
    /// and `jsonpatch.escapeKey`.
    #[must_use]
    pub fn patch_types(mut self) -> Self {
        self.has_patch_types = true;
        self
    }

    /// Sets how `getHours("Europe/Berlin")` finds a zone. The default is the host's database alone;
    /// `svcnet_api::types::time_zone` also has a bundled one.
    #[must_use]
    pub fn time_zones(mut self, find: fn(&str) -> Option<TimeZone>) -> Self {
        self.time_zones = find;
        self
    }

    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let mut root = syntax::parse(source)?;
        let build_issue = check::check(&mut root, &self.variables, self.has_patch_types)
            .map_err(|issues| CompileError::new(source, issues))?;
        if let Some(issue) = build_issue {
            let used = self
                .variables
                .iter()
                .map(|(name, _)| name)
                .filter(|name| uses(&root, name))
                .cloned()
                .collect();
            return Err(CompileError::new(source, vec![issue]).with_variables(used));
        }

        let estimated_cost = estimate::estimate(&root, &self.variables);
        let result_type = root.ty.clone();
        Ok(Program {
            root,
            result_type,
            estimated_cost,
            time_zones: self.time_zones,
        })
    }
}

fn uses(root: &Expr, variable: &str) -> bool {
    let mut pending = vec![root];
    while let Some(expr) = pending.pop() {
        if matches!(&expr.kind, Kind::Variable(name) if **name == *variable) {
            return true;
        }
        pending.extend(&expr.operands);
    }

    false
}

impl Program {
    /// The type of the result, without bounds: compare it with `Type::Bool`, for example.
    pub fn result_type(&self) -> &Type {
        &self.result_type
    }

    /// Whether the expression refers to a declared variable.
    pub fn uses(&self, variable: &str) -> bool {
        uses(&self.root, variable)
    }

    /// The sum of [`Pattern::compiled_bytes`] over the constant regular expressions, which the program
    /// retains.
    pub fn pattern_bytes(&self) -> usize {
        let mut bytes = 0;
        let mut pending = vec![&self.root];
        while let Some(expr) = pending.pop() {
            if let Kind::Call(call) = &expr.kind {
                bytes += call.pattern.as_ref().map_or(0, Pattern::compiled_bytes);
            }
            pending.extend(&expr.operands);
        }

        bytes
    }

    /// The worst-case cost of one evaluation, given the bounds of the variables' types. It saturates.
    pub fn estimated_cost(&self) -> u64 {
        self.estimated_cost
    }

    /// Evaluates the expression and deducts its cost from the budget, even if it fails.
    pub fn eval<'a>(
        &self,
        variables: &dyn Activation<'a>,
        budget: &mut Budget,
    ) -> Result<Value<'a>, EvalError> {
        eval::run(&self.root, variables, self.time_zones, budget)
    }
}
