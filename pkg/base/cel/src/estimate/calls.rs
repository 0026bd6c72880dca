//! The estimated cost of functions, and the sizes of their results.

use super::size::{Entries, NodeEstimate, Path, Size};
use crate::budget::{regex_cost, scaled, selector_cost, traversal};
use crate::functions::{Function as F, Library, Overload, Shape};
use crate::syntax::{Call, Expr, Kind, Literal};
use crate::types::{Opaque, Type};

/// The cost of a call without its operands, and the size of its result.
type Outcome = (u64, Option<Size>);

pub(super) struct CallEstimator<'c, 'e> {
    pub(super) call: &'c Call,
    pub(super) expr: &'c Expr,
    pub(super) operands: &'c [NodeEstimate<'e>],
    pub(super) origin: Option<&'e Type>,
}

impl<'e> CallEstimator<'_, 'e> {
    pub(super) fn estimate(&self, operands_cost: u64) -> NodeEstimate<'e> {
        let mut estimate = NodeEstimate::with_cost(0);
        for overload in &self.call.overloads {
            let (cost, size) = match self.call.declaration.library {
                Library::Operator | Library::Conversion => self.standard(*overload),
                Library::String | Library::Regex => self.string(),
                Library::List => self.list(),
                _ => self.kubernetes(*overload),
            };

            estimate.cost = estimate.cost.max(cost);
            if let Some(size) = size {
                estimate.size = Some(estimate.size.map_or(size, |known| known.union(size)));
            }
        }
        estimate.cost = estimate.cost.saturating_add(operands_cost);

        match (self.call.declaration.function, self.operands) {
            (F::Conditional, [condition, left, right]) => {
                estimate.cost = condition.cost.saturating_add(left.cost.max(right.cost));
                estimate.size = Some(left.size().union(right.size()));
                estimate.entries = Entries::union(left.entries, right.entries);
            }
            (F::ToDyn, [inner]) => {
                estimate.size = inner.size;
                estimate.entries = inner.entries;
            }
            (F::Add, [left, right]) => estimate.entries = Entries::union(left.entries, right.entries),
            (F::Index, [container, _]) if self.call.overloads.iter().any(takes_container) => {
                estimate.size = container.entries.map(|entries| entries.values);
                estimate.path = container.path.items(self.origin);
            }
            _ => {}
        }

        estimate
    }

    fn standard(&self, overload: Overload) -> Outcome {
        let first = self.size(0);
        let second = self.size(1);
        let is_text = matches!(overload.first, Shape::String | Shape::Bytes);
        let comparison = (traversal(first.max.min(second.max)), None);

        match self.call.declaration.function {
            F::Equal => match (&self.expr.operands[0].checked, &self.expr.operands[1].checked) {
                (Type::Opaque(Opaque::Format), Type::Opaque(_)) => (7, None),
                // Kubernetes considers only the right operand.
                (Type::Opaque(Opaque::Url), Type::Opaque(_)) => {
                    (traversal(self.operands[1].size.map_or(1, |size| size.max)), None)
                }
                (Type::Opaque(_), Type::Opaque(_)) => (1, None),
                _ => comparison,
            },
            F::NotEqual => comparison,
            F::Less | F::LessOrEqual | F::Greater | F::GreaterOrEqual if is_text => comparison,
            F::Add if is_text => (traversal(first.plus(second).max), Some(first.plus(second))),
            F::Add if overload.first == Shape::List => (1, Some(first.plus(second))),
            F::In if overload.last == Shape::List => (second.max, None),
            F::ToBytes if overload.first == Shape::String => {
                let size = Size {
                    max: first.max.wrapping_mul(4),
                    ..first
                };
                (traversal(first.max), Some(size))
            }
            F::ToString if overload.first == Shape::Bytes => {
                let size = Size {
                    min: first.min / 4,
                    ..first
                };
                (traversal(first.max), Some(size))
            }
            _ => (1, None),
        }
    }

    fn string(&self) -> Outcome {
        let text = self.size(0);
        let argument = self.size(1);

        match self.call.declaration.function {
            F::Contains => (traversal(text.max).saturating_mul(traversal(argument.max)), None),
            F::StartsWith | F::EndsWith => (traversal(argument.max), None),
            F::Matches if self.call.is_member => (regex_cost(text.max, argument.max), None),
            F::Find | F::FindAll => (regex_cost(text.max, argument.max), Some(Size::up_to(text.max))),
            F::IndexOf | F::LastIndexOf => self.list_traversal(),
            F::LowerAscii | F::UpperAscii | F::Substring | F::Trim | F::EscapeKey => {
                (traversal(text.max), Some(text))
            }
            F::Replace => (
                scaled(text.max, 0.2),
                Some(replaced_size(text, argument, self.size(2))),
            ),
            F::Split => {
                let count = self.integer(2).map_or(text.max, |limit| limit as u64);
                (scaled(text.max, 0.2), Some(Size::up_to(count)))
            }
            F::Join => {
                let mut size = self.item_size().map_or(Size::exactly(0), |item| text.times(item));
                if self.operands.len() > 1 {
                    let gaps = Size {
                        min: text.min.saturating_sub(1),
                        max: text.max.saturating_sub(1),
                    };
                    size = size.plus(argument.times(gaps));
                }

                (traversal(size.max), Some(size))
            }
            F::Format => (traversal(text.max), None),
            F::Quote => {
                let size = Size {
                    min: text.min.wrapping_add(2),
                    max: text.max.wrapping_mul(2).wrapping_add(2),
                };
                (traversal(text.max), Some(size))
            }
            _ => (1, None),
        }
    }

    fn list(&self) -> Outcome {
        let first = self.size(0);
        let second = self.size(1);

        match self.call.declaration.function {
            F::Slice => {
                let start = self.count(1).unwrap_or(0);
                let end = self.count(2).unwrap_or(first.max);
                allocating(1.0, Size::exactly(end.wrapping_sub(start)))
            }
            F::Range => allocating(1.0, Size::exactly(self.count(0).unwrap_or(u64::MAX))),
            F::Reverse => allocating(1.0, first),
            F::Flatten if self.operands.len() == 1 => allocating(1.0, first),
            F::Flatten => allocating(self.count(1).unwrap_or(u64::MAX) as f64, first),
            F::Distinct => allocating(2.0, first.times(first)),
            F::Sort => self.sorting(0),
            F::SortByKeys => self.sorting(1),
            F::SetContains | F::SetIntersects => (first.times(second).max.saturating_add(1), None),
            F::SetEquivalent => (scaled(first.times(second).max, 2.0).saturating_add(1), None),
            _ => self.list_traversal(),
        }
    }

    /// `index` is the operand that has the sort keys.
    fn sorting(&self, index: usize) -> Outcome {
        let factor = match self.item_type(index) {
            None | Some(Type::String | Type::Bytes | Type::Dyn) => 2.1,
            Some(_) => 2.0,
        };

        let size = self.size(index);
        allocating(factor, size.times(size))
    }

    fn kubernetes(&self, overload: Overload) -> Outcome {
        let first = self.size(0);
        let second = self.size(1);
        let parsing = if overload.last == Shape::String {
            traversal(second.max)
        } else {
            0
        };

        let cost = match self.call.declaration.function {
            F::Check => 350_000,
            F::FieldSelector | F::LabelSelector => selector_cost(second.max),
            F::ToUrl => return (traversal(first.max), Some(first)),
            F::ToIp if self.call.is_member => 1,
            F::ToIp
            | F::IsIp
            | F::ToCidr
            | F::IsCidr
            | F::ToQuantity
            | F::IsQuantity
            | F::ToSemver
            | F::IsSemver => traversal(first.max),
            F::IsCanonical => scaled(first.max, 0.2),
            F::ContainsIp => parsing.saturating_add(4),
            F::ContainsCidr => parsing.saturating_add(7),
            F::Validate => scaled(traversal(second.max), 32.0),
            _ => 1,
        };

        (cost, None)
    }

    fn list_traversal(&self) -> Outcome {
        let size = self.size(0).max;
        let cost = match (self.item_type(0), self.item_size()) {
            (Some(Type::String | Type::Bytes), Some(item)) => size.saturating_mul(traversal(item.max) + 1),
            (Some(_), _) => size,
            (None, _) => traversal(size),
        };

        (cost, None)
    }

    fn size(&self, index: usize) -> Size {
        self.operands.get(index).map_or(Size::UNKNOWN, NodeEstimate::size)
    }

    fn item_type(&self, index: usize) -> Option<&Type> {
        self.expr.operands[index].checked.parameters().next()
    }

    /// The size of the receiver's items, if it is known to be a list.
    fn item_size(&self) -> Option<Size> {
        self.item_type(0)?;
        let declared = match self.operands[0].path {
            Path::None => None,
            path => path.items(None).size(),
        };
        Some(declared.unwrap_or(Size::UNKNOWN))
    }

    fn integer(&self, index: usize) -> Option<i64> {
        match self.expr.operands.get(index)?.kind {
            Kind::Literal(Literal::Int(value)) => Some(value),
            _ => None,
        }
    }

    /// An integer literal as a number of items.
    fn count(&self, index: usize) -> Option<u64> {
        self.integer(index).map(|value| value.max(0) as u64)
    }
}

fn takes_container(overload: &Overload) -> bool {
    matches!(overload.first, Shape::List | Shape::Map)
}

/// The outcome of a function that builds a list.
fn allocating(factor: f64, size: Size) -> Outcome {
    (scaled(size.max, factor).saturating_add(11), Some(size))
}

fn replaced_size(text: Size, old: Size, new: Size) -> Size {
    Size {
        min: replaced_bound(text.min, old.max, new.min, old.max <= new.min),
        max: replaced_bound(text.max, old.min, new.max, new.max <= old.min),
    }
}

fn replaced_bound(text: u64, old: u64, new: u64, is_unchanged: bool) -> u64 {
    if old == 0 {
        text.saturating_add(1).saturating_mul(new).saturating_add(text)
    } else if is_unchanged {
        text
    } else {
        text.div_ceil(old).saturating_mul(new)
    }
}
