//! Type variables and assignability, with the rules of cel-go.

use crate::types::Type;

/// Types can double in size with each macro in a chain, so the checker counts the steps that it spends on
/// them.
const STEPS_PER_NODE: usize = 1000;
const DEPTH_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Unifier {
    bindings: Vec<Option<Type>>,
    /// The previous bindings, for undoing a failed attempt.
    trail: Vec<(u32, Option<Type>)>,
    steps_left: usize,
    depth: usize,
    /// Set once a type was too large. All results are meaningless from then on.
    pub(super) is_exhausted: bool,
}

/// How to resolve a type variable that is not bound.
#[derive(Clone, Copy)]
enum Unbound {
    Keep,
    ToDyn,
}

fn is_dynamic(ty: &Type) -> bool {
    matches!(ty, Type::Dyn | Type::Error)
}

impl Unifier {
    pub(super) fn begin_node(&mut self) {
        self.steps_left += STEPS_PER_NODE;
    }

    pub(super) fn next_variable(&self) -> u32 {
        self.bindings.len() as u32
    }

    pub(super) fn reserve(&mut self, count: u32) {
        self.bindings.resize(self.bindings.len() + count as usize, None);
    }

    pub(super) fn fresh(&mut self) -> Type {
        self.reserve(1);
        Type::Param(self.next_variable() - 1)
    }

    /// Binds variables such that each type is assignable to its counterpart. If that fails, nothing changes.
    pub(super) fn assign_all(&mut self, from: &[Type], to: &[Type]) -> bool {
        self.trail.clear();
        if from.len() == to.len() && from.iter().zip(to).all(|(from, to)| self.is_assignable(from, to)) {
            return true;
        }

        while let Some((variable, previous)) = self.trail.pop() {
            self.bindings[variable as usize] = previous;
        }
        false
    }

    pub(super) fn assign(&mut self, from: &Type, to: &Type) -> bool {
        self.assign_all(std::slice::from_ref(from), std::slice::from_ref(to))
    }

    /// Replaces the bound type variables.
    pub(super) fn resolve(&mut self, ty: &Type) -> Type {
        self.substitute(ty, Unbound::Keep)
    }

    /// Replaces the bound type variables, and turns the unbound ones into `dyn`.
    pub(super) fn resolve_final(&mut self, ty: &Type) -> Type {
        self.substitute(ty, Unbound::ToDyn)
    }

    fn substitute(&mut self, ty: &Type, unbound: Unbound) -> Type {
        if !self.enter() {
            return Type::Error;
        }

        let resolved = match ty {
            Type::Param(variable) => match (self.bindings[*variable as usize].clone(), unbound) {
                (Some(bound), _) => self.substitute(&bound, unbound),
                (None, Unbound::ToDyn) => Type::Dyn,
                (None, Unbound::Keep) => ty.clone(),
            },
            _ => ty.map_parameters(&mut |parameter| self.substitute(parameter, unbound)),
        };

        self.depth -= 1;
        resolved
    }

    /// Takes one step and descends one level. Returns false if either limit has been reached.
    fn enter(&mut self) -> bool {
        if self.is_exhausted || self.steps_left == 0 || self.depth == DEPTH_MAX {
            self.is_exhausted = true;
            return false;
        }

        self.steps_left -= 1;
        self.depth += 1;
        true
    }

    fn is_assignable(&mut self, from: &Type, to: &Type) -> bool {
        if !self.enter() {
            return true;
        }

        let result = match (from, to) {
            (_, Type::Param(variable)) => self.is_assignable_to_variable(from, *variable),
            (Type::Param(variable), _) => self.bind(*variable, to),
            _ if is_dynamic(from) || is_dynamic(to) => true,
            (Type::Null, other) | (other, Type::Null) => matches!(
                other,
                Type::Null
                    | Type::Object(_)
                    | Type::Opaque(_)
                    | Type::Optional(_)
                    | Type::Duration
                    | Type::Timestamp
            ),
            (Type::Type(_), Type::Type(_)) => true,
            (Type::List(..), Type::List(..))
            | (Type::Map(..), Type::Map(..))
            | (Type::Optional(_), Type::Optional(_)) => from
                .parameters()
                .zip(to.parameters())
                .all(|(from, to)| self.is_assignable(from, to)),
            _ => from == to,
        };

        self.depth -= 1;
        result
    }

    fn is_assignable_to_variable(&mut self, from: &Type, variable: u32) -> bool {
        let was_bound = self.bindings[variable as usize].is_some();
        if self.bind(variable, from) {
            return true;
        }
        if was_bound {
            return false;
        }

        // An unbound variable cannot be bound to a type that contains it, so try the other direction.
        match from {
            Type::Param(other) => self.bind(*other, &Type::Param(variable)),
            _ => is_dynamic(from),
        }
    }

    fn bind(&mut self, variable: u32, ty: &Type) -> bool {
        if *ty == Type::Param(variable) {
            return true;
        }

        let previous = self.bindings[variable as usize].clone();
        let general = match &previous {
            Some(bound) if !self.is_assignable(ty, bound) => return false,
            Some(bound) => most_general(ty, bound),
            None => ty,
        };

        if self.occurs(variable, general) {
            return previous.is_some();
        }

        self.bindings[variable as usize] = Some(general.clone());
        self.trail.push((variable, previous));
        true
    }

    fn occurs(&mut self, variable: u32, within: &Type) -> bool {
        if !self.enter() {
            return true;
        }

        let occurs = match within {
            Type::Param(other) if *other == variable => true,
            Type::Param(other) => self.bindings[*other as usize]
                .clone()
                .is_some_and(|bound| self.occurs(variable, &bound)),
            _ => within
                .parameters()
                .any(|parameter| self.occurs(variable, parameter)),
        };

        self.depth -= 1;
        occurs
    }
}

pub(super) fn most_general<'t>(left: &'t Type, right: &'t Type) -> &'t Type {
    if is_at_least_as_general(left, right) {
        left
    } else {
        right
    }
}

fn is_at_least_as_general(left: &Type, right: &Type) -> bool {
    match (left, right) {
        (Type::Dyn | Type::Param(_), _) | (Type::Type(_), Type::Type(_)) => true,
        (Type::List(..), Type::List(..))
        | (Type::Map(..), Type::Map(..))
        | (Type::Optional(_), Type::Optional(_)) => left
            .parameters()
            .zip(right.parameters())
            .all(|(left, right)| is_at_least_as_general(left, right)),
        _ => left == right,
    }
}
