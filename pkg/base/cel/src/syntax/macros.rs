//! Macros. They expand as in cel-go, because the expansion determines their cost and their type errors.

use super::tree::{ACCUMULATOR, Expr, Kind, Literal, Selection};
use crate::error::Issue;

#[derive(Clone, Copy, PartialEq)]
enum Macro {
    All,
    Exists,
    ExistsOne,
    Filter,
    ToList,
    ToMap,
    ToMapEntries,
    SortBy,
    MapOptional { is_flat: bool },
}

/// Returns the expansion of a macro, or else an ordinary call.
pub(super) fn expand(
    name: &str,
    is_member: bool,
    offset: u32,
    mut operands: Vec<Expr>,
) -> Result<Expr, Issue> {
    let (macro_kind, variables) = match (is_member, name, operands.len()) {
        (false, "has", 1) => return has(offset, operands),
        (true, "all", count @ (3 | 4)) => (Macro::All, count - 2),
        (true, "exists", count @ (3 | 4)) => (Macro::Exists, count - 2),
        (true, "exists_one", count @ (3 | 4)) | (true, "existsOne", count @ 4) => {
            (Macro::ExistsOne, count - 2)
        }
        (true, "filter", 3) => (Macro::Filter, 1),
        (true, "map", 3 | 4) => (Macro::ToList, 1),
        (true, "transformList", 4 | 5) => (Macro::ToList, 2),
        (true, "transformMap", 4 | 5) => (Macro::ToMap, 2),
        (true, "transformMapEntry", 4 | 5) => (Macro::ToMapEntries, 2),
        (true, "sortBy", 3) => (Macro::SortBy, 1),
        (true, "optMap", 3) => (Macro::MapOptional { is_flat: false }, 1),
        (true, "optFlatMap", 3) => (Macro::MapOptional { is_flat: true }, 1),
        _ => {
            return Expr::new(
                Kind::Apply {
                    name: name.into(),
                    is_member,
                },
                offset,
                operands,
            );
        }
    };

    let mut names: Vec<Box<str>> = Vec::new();
    for variable in operands.drain(1..=variables) {
        let message = match (variable.kind, macro_kind) {
            (Kind::Name(name), _) if names.contains(&name) => format!("duplicate variable name: {name}"),
            (Kind::Name(name), _) if &*name == "__result__" => {
                "iteration variable overwrites accumulator variable".into()
            }
            (Kind::Name(name), _) => {
                names.push(name);
                continue;
            }
            (_, Macro::MapOptional { .. }) => format!("{name}() variable name must be a simple identifier"),
            (_, Macro::Filter | Macro::ToList) if variables == 1 => "argument is not an identifier".into(),
            _ => "argument must be a simple name".into(),
        };
        return Err(Issue {
            offset: variable.offset,
            message,
        });
    }

    let builder = Builder { offset, names };
    match macro_kind {
        Macro::MapOptional { is_flat } => Expr::new(
            Kind::MapOptional {
                name: builder.names[0].clone(),
                is_flat,
            },
            offset,
            operands,
        ),
        _ => {
            let range = operands.remove(0);
            let body = operands.remove(operands.len() - 1);
            let filter = operands.pop();
            builder.comprehension(macro_kind, range, filter, body)
        }
    }
}

fn has(offset: u32, mut operands: Vec<Expr>) -> Result<Expr, Issue> {
    let argument = operands.remove(0);
    match argument.kind {
        Kind::Select(field, Selection::Required) => Expr::new(
            Kind::Select(field, Selection::Presence),
            offset,
            argument.operands,
        ),
        _ => Err(Issue {
            offset: argument.offset,
            message: "invalid argument to has() macro".into(),
        }),
    }
}

struct Builder {
    offset: u32,
    names: Vec<Box<str>>,
}

impl Builder {
    fn comprehension(
        &self,
        macro_kind: Macro,
        range: Expr,
        mut filter: Option<Expr>,
        body: Expr,
    ) -> Result<Expr, Issue> {
        let mut condition = self.literal(Literal::Bool(true));
        let mut result = self.accumulator();

        let (initial, mut step) = match macro_kind {
            Macro::All | Macro::Exists => {
                let short_circuit = macro_kind == Macro::Exists;
                let should_continue = if short_circuit {
                    self.apply("!_", vec![self.accumulator()])?
                } else {
                    self.accumulator()
                };
                condition = self.apply("@not_strictly_false", vec![should_continue])?;

                let step = Expr::new(
                    Kind::Logical { short_circuit },
                    self.offset,
                    vec![self.accumulator(), body],
                )?;
                (self.literal(Literal::Bool(!short_circuit)), step)
            }
            Macro::ExistsOne => {
                filter = Some(body);
                result = self.apply("_==_", vec![result, self.literal(Literal::Int(1))])?;
                let step = self.apply("_+_", vec![self.accumulator(), self.literal(Literal::Int(1))])?;
                (self.literal(Literal::Int(0)), step)
            }
            Macro::Filter => {
                filter = Some(body);
                self.append(self.name(&self.names[0]))?
            }
            Macro::ToMap => self.insert(vec![self.accumulator(), self.name(&self.names[0]), body])?,
            Macro::ToMapEntries => self.insert(vec![self.accumulator(), body])?,
            Macro::SortBy => return self.sort_by(range, body),
            Macro::ToList | Macro::MapOptional { .. } => self.append(body)?,
        };

        if let Some(filter) = filter {
            step = self.apply("_?_:_", vec![filter, step, self.accumulator()])?;
        }

        Expr::new(
            Kind::Loop(self.names.clone().into()),
            self.offset,
            vec![range, initial, condition, step, result],
        )
    }

    /// The initial accumulator and the step that collect items in a list.
    fn append(&self, item: Expr) -> Result<(Expr, Expr), Issue> {
        let list = Expr::new(Kind::List([false].into()), self.offset, vec![item])?;
        let step = self.apply("_+_", vec![self.accumulator(), list])?;
        Ok((Expr::leaf(Kind::List([].into()), self.offset), step))
    }

    /// The initial accumulator and the step that collect entries in a map.
    fn insert(&self, operands: Vec<Expr>) -> Result<(Expr, Expr), Issue> {
        let step = self.apply("cel.@mapInsert", operands)?;
        Ok((Expr::leaf(Kind::Map([].into()), self.offset), step))
    }

    fn sort_by(&self, list: Expr, key: Expr) -> Result<Expr, Issue> {
        const INPUT: &str = "@input";
        let keys = self.comprehension(Macro::ToList, self.name(INPUT), None, key)?;
        let function = Kind::Apply {
            name: "@sortByAssociatedKeys".into(),
            is_member: true,
        };
        let sorted = Expr::new(function, self.offset, vec![self.name(INPUT), keys])?;
        Expr::new(Kind::Bind(INPUT.into()), self.offset, vec![list, sorted])
    }

    fn apply(&self, function: &str, operands: Vec<Expr>) -> Result<Expr, Issue> {
        Expr::apply(function, self.offset, operands)
    }

    fn accumulator(&self) -> Expr {
        self.name(ACCUMULATOR)
    }

    fn name(&self, name: &str) -> Expr {
        Expr::leaf(Kind::Name(name.into()), self.offset)
    }

    fn literal(&self, literal: Literal) -> Expr {
        Expr::leaf(Kind::Literal(literal), self.offset)
    }
}
