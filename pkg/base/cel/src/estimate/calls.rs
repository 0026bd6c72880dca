//! The estimated cost of functions, and the sizes of their results.

use super::size::{Entries, NodeEstimate, Path, Size};
use crate::budget::{regex_cost, scale_cost, selector_cost, traversal_cost};
use crate::functions::{Function as F, Library, Overload, Shape};
use crate::syntax::{Call, Expr, Kind, Literal};
use crate::types::{Opaque, Type};

struct CallCost {
    /// The cost of the call without its operands.
    cost: u64,
    result_size: Option<Size>,
}

impl CallCost {
    fn new(cost: u64) -> Self {
        Self {
            cost,
            result_size: None,
        }
    }

    fn sized(cost: u64, result_size: Size) -> Self {
        Self {
            cost,
            result_size: Some(result_size),
        }
    }
}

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
            let CallCost { cost, result_size } = match self.call.declaration.library {
                Library::Operator | Library::Conversion => self.standard_cost(*overload),
                Library::String | Library::Regex => self.string_cost(),
                Library::List => self.list_cost(),
                _ => self.kubernetes_cost(*overload),
            };

            estimate.cost = estimate.cost.max(cost);
            if let Some(size) = result_size {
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

    fn standard_cost(&self, overload: Overload) -> CallCost {
        let first = self.size(0);
        let second = self.size(1);
        let is_text = matches!(overload.first, Shape::String | Shape::Bytes);
        let comparison = CallCost::new(traversal_cost(first.max.min(second.max)));

        match self.call.declaration.function {
            F::Equal => match (&self.expr.operands[0].ty, &self.expr.operands[1].ty) {
                (Type::Opaque(Opaque::Format), Type::Opaque(_)) => CallCost::new(7),
                // Kubernetes considers only the right operand.
                (Type::Opaque(Opaque::Url), Type::Opaque(_)) => {
                    CallCost::new(traversal_cost(self.operands[1].size.map_or(1, |size| size.max)))
                }
                (Type::Opaque(_), Type::Opaque(_)) => CallCost::new(1),
                _ => comparison,
            },
            F::NotEqual => comparison,
            F::Less | F::LessOrEqual | F::Greater | F::GreaterOrEqual if is_text => comparison,
            F::Add if is_text => CallCost::sized(traversal_cost(first.plus(second).max), first.plus(second)),
            F::Add if overload.first == Shape::List => CallCost::sized(1, first.plus(second)),
            F::In if overload.last == Shape::List => CallCost::new(second.max),
            F::ToBytes if overload.first == Shape::String => {
                let size = Size {
                    max: first.max.wrapping_mul(4),
                    ..first
                };
                CallCost::sized(traversal_cost(first.max), size)
            }
            F::ToString if overload.first == Shape::Bytes => {
                let size = Size {
                    min: first.min / 4,
                    ..first
                };
                CallCost::sized(traversal_cost(first.max), size)
            }
            _ => CallCost::new(1),
        }
    }

    fn string_cost(&self) -> CallCost {
        let text = self.size(0);
        let argument = self.size(1);

        match self.call.declaration.function {
            F::Contains => {
                CallCost::new(traversal_cost(text.max).saturating_mul(traversal_cost(argument.max)))
            }
            F::StartsWith | F::EndsWith => CallCost::new(traversal_cost(argument.max)),
            F::Matches if self.call.is_member => CallCost::new(regex_cost(text.max, argument.max)),
            F::Find | F::FindAll => {
                CallCost::sized(regex_cost(text.max, argument.max), Size::up_to(text.max))
            }
            F::IndexOf | F::LastIndexOf => self.list_traversal_cost(),
            F::LowerAscii | F::UpperAscii | F::Substring | F::Trim | F::EscapeKey => {
                CallCost::sized(traversal_cost(text.max), text)
            }
            F::Replace => CallCost::sized(
                scale_cost(text.max, 0.2),
                replaced_size(text, argument, self.size(2)),
            ),
            F::Split => {
                let count = self.integer(2).map_or(text.max, |limit| limit as u64);
                CallCost::sized(scale_cost(text.max, 0.2), Size::up_to(count))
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

                CallCost::sized(traversal_cost(size.max), size)
            }
            F::Format => CallCost::new(traversal_cost(text.max)),
            F::Quote => {
                let size = Size {
                    min: text.min.wrapping_add(2),
                    max: text.max.wrapping_mul(2).wrapping_add(2),
                };
                CallCost::sized(traversal_cost(text.max), size)
            }
            _ => CallCost::new(1),
        }
    }

    fn list_cost(&self) -> CallCost {
        let first = self.size(0);
        let second = self.size(1);

        match self.call.declaration.function {
            F::Slice => {
                let start = self.count(1).unwrap_or(0);
                let end = self.count(2).unwrap_or(first.max);
                list_allocation_cost(1.0, Size::exactly(end.wrapping_sub(start)))
            }
            F::Range => list_allocation_cost(1.0, Size::exactly(self.count(0).unwrap_or(u64::MAX))),
            F::Reverse => list_allocation_cost(1.0, first),
            F::Flatten if self.operands.len() == 1 => list_allocation_cost(1.0, first),
            F::Flatten => list_allocation_cost(self.count(1).unwrap_or(u64::MAX) as f64, first),
            F::Distinct => list_allocation_cost(2.0, first.times(first)),
            F::Sort => self.sort_cost(0),
            F::SortByKeys => self.sort_cost(1),
            F::SetContains | F::SetIntersects => CallCost::new(first.times(second).max.saturating_add(1)),
            F::SetEquivalent => CallCost::new(scale_cost(first.times(second).max, 2.0).saturating_add(1)),
            _ => self.list_traversal_cost(),
        }
    }

    /// `index` is the operand that has the sort keys.
    fn sort_cost(&self, index: usize) -> CallCost {
        let factor = match self.item_type(index) {
            None | Some(Type::String | Type::Bytes | Type::Dyn) => 2.1,
            Some(_) => 2.0,
        };

        let size = self.size(index);
        list_allocation_cost(factor, size.times(size))
    }

    fn kubernetes_cost(&self, overload: Overload) -> CallCost {
        let first = self.size(0);
        let second = self.size(1);
        let parse_cost = if overload.last == Shape::String {
            traversal_cost(second.max)
        } else {
            0
        };

        let cost = match self.call.declaration.function {
            F::Check => 350_000,
            F::FieldSelector | F::LabelSelector => selector_cost(second.max),
            F::ToUrl => return CallCost::sized(traversal_cost(first.max), first),
            F::ToIp if self.call.is_member => 1,
            F::ToIp
            | F::IsIp
            | F::ToCidr
            | F::IsCidr
            | F::ToQuantity
            | F::IsQuantity
            | F::ToSemver
            | F::IsSemver => traversal_cost(first.max),
            F::IsCanonical => scale_cost(first.max, 0.2),
            F::ContainsIp => parse_cost.saturating_add(4),
            F::ContainsCidr => parse_cost.saturating_add(7),
            F::Validate => scale_cost(traversal_cost(second.max), 32.0),
            _ => 1,
        };

        CallCost::new(cost)
    }

    fn list_traversal_cost(&self) -> CallCost {
        let size = self.size(0).max;
        let cost = match (self.item_type(0), self.item_size()) {
            (Some(Type::String | Type::Bytes), Some(item)) => {
                size.saturating_mul(traversal_cost(item.max) + 1)
            }
            (Some(_), _) => size,
            (None, _) => traversal_cost(size),
        };

        CallCost::new(cost)
    }

    fn size(&self, index: usize) -> Size {
        self.operands.get(index).map_or(Size::UNKNOWN, NodeEstimate::size)
    }

    fn item_type(&self, index: usize) -> Option<&Type> {
        self.expr.operands[index].ty.parameters().next()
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

/// The cost of a function that builds a list.
fn list_allocation_cost(factor: f64, size: Size) -> CallCost {
    CallCost::sized(scale_cost(size.max, factor).saturating_add(11), size)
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
