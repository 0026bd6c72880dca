//! The sizes and costs that the estimator derives for each expression.

use crate::types::Type;

#[derive(Clone, Copy)]
pub(super) struct NodeEstimate<'e> {
    pub(super) cost: u64,
    pub(super) size: Option<Size>,
    pub(super) entries: Option<Entries>,
    pub(super) path: Path<'e>,
}

#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) min: u64,
    pub(super) max: u64,
}

/// The sizes of the keys and values of a list or map that was built from literals.
#[derive(Clone, Copy)]
pub(super) struct Entries {
    pub(super) is_list: bool,
    pub(super) keys: Size,
    pub(super) values: Size,
}

/// The position of a value within the declared variables, which provides its size bound.
#[derive(Clone, Copy)]
pub(super) enum Path<'e> {
    None,
    /// Holds the declared type at the end of the path, or `None` if the path selects an undeclared field.
    To(Option<&'e Type>),
}

impl NodeEstimate<'_> {
    pub(super) fn with_cost(cost: u64) -> Self {
        Self {
            cost,
            size: None,
            entries: None,
            path: Path::None,
        }
    }

    pub(super) fn sized(cost: u64, size: usize) -> Self {
        Self {
            size: Some(Size::exactly(size as u64)),
            ..Self::with_cost(cost)
        }
    }

    pub(super) fn size(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }

    /// Derives a missing size from the path or the type.
    pub(super) fn infer_size(&mut self, ty: &Type) {
        self.size = self.size.or(self.path.size());
        if self.size.is_none() && is_scalar(ty) {
            self.size = Some(Size::exactly(1));
        }
    }
}

pub(super) fn is_scalar(ty: &Type) -> bool {
    match ty {
        Type::Optional(inner) => is_scalar(inner),
        other => matches!(
            other,
            Type::Bool | Type::Int | Type::Uint | Type::Double | Type::Duration | Type::Timestamp
        ),
    }
}

impl Size {
    pub(super) const UNKNOWN: Self = Self::up_to(u64::MAX);

    pub(super) const fn exactly(size: u64) -> Self {
        Self { min: size, max: size }
    }

    pub(super) const fn up_to(max: u64) -> Self {
        Self { min: 0, max }
    }

    /// The union of the sizes of every `stride`-th item.
    pub(super) fn of_all(items: &[NodeEstimate<'_>], stride: usize) -> Self {
        items
            .iter()
            .step_by(stride)
            .map(NodeEstimate::size)
            .reduce(Self::union)
            .unwrap_or(Self::exactly(0))
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            min: self.min.saturating_add(other.min),
            max: self.max.saturating_add(other.max),
        }
    }

    pub(super) fn times(self, other: Self) -> Self {
        Self {
            min: self.min.saturating_mul(other.min),
            max: self.max.saturating_mul(other.max),
        }
    }
}

impl Entries {
    pub(super) fn union(left: Option<Self>, right: Option<Self>) -> Option<Self> {
        let left = left?;
        let right = right?;

        Some(Self {
            keys: left.keys.union(right.keys),
            values: left.values.union(right.values),
            ..left
        })
    }
}

impl<'e> Path<'e> {
    pub(super) fn size(self) -> Option<Size> {
        match self {
            Self::To(Some(declared)) => Some(Size::up_to(declared.size_max())),
            _ => None,
        }
    }

    pub(super) fn field(self, name: &str, origin: Option<&'e Type>) -> Self {
        self.step(origin, &|declared| match declared {
            Type::Object(object) => object.field(name),
            _ => None,
        })
    }

    pub(super) fn items(self, origin: Option<&'e Type>) -> Self {
        self.step(origin, &|declared| match declared {
            Type::List(items, _) | Type::Map(_, items) => Some(items),
            _ => None,
        })
    }

    pub(super) fn keys(self, origin: Option<&'e Type>) -> Self {
        self.step(origin, &|declared| match declared {
            Type::Map(keys, _) => Some(keys),
            _ => None,
        })
    }

    fn step(self, origin: Option<&'e Type>, next: &dyn Fn(&'e Type) -> Option<&'e Type>) -> Self {
        match self {
            Self::None => Self::To(origin),
            Self::To(declared) => Self::To(declared.map(Type::unbounded).and_then(next)),
        }
    }
}
