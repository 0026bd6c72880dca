//! Equality and order, and the concatenation of lists that depends on them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::key::Key;
use super::{Extension, List, Map, Value};
use crate::budget::Meter;
use crate::error::{EvalError, Result};
use crate::types::ListKind;

/// Values of different types are unequal, except for numbers.
pub(crate) fn equal<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<bool> {
    meter.charge_step()?;
    Ok(match (left, right) {
        (Value::Null, Value::Null) | (Value::Optional(None), Value::Optional(None)) => true,
        (Value::Type(left), Value::Type(right)) => left == right,
        (Value::Optional(Some(left)), Value::Optional(Some(right))) => equal(left, right, meter)?,
        (Value::List(left), Value::List(right)) => equal_lists(left, right, meter)?,
        (Value::Map(left), Value::Map(right)) => equal_maps(left, right, meter)?,
        (Value::Extension(left), Value::Extension(right)) => {
            meter.charge_work(left.bytes().min(right.bytes()))?;
            equal_extensions(left, right)?
        }
        _ => partial_order(left, right, meter)? == Some(Ordering::Equal),
    })
}

pub(crate) fn order<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<Ordering> {
    match partial_order(left, right, meter)? {
        Some(ordering) => Ok(ordering),
        None if is_nan(left) || is_nan(right) => Err(EvalError::new("NaN values cannot be ordered")),
        None => Err(EvalError::no_overload()),
    }
}

/// The order in `min`, `max` and `isSorted`. Kubernetes ignores a comparison that fails because of NaN or
/// different types (library/lists.go).
pub(crate) fn lenient_order<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<Ordering> {
    if !has_order(left) || !has_order(right) {
        return Err(EvalError::no_overload());
    }
    Ok(partial_order(left, right, meter)?.unwrap_or(Ordering::Equal))
}

fn has_order(value: &Value<'_>) -> bool {
    use Value::{Bool, Bytes, Double, Duration, Int, String, Timestamp, Uint};

    matches!(
        value,
        Bool(_) | Bytes(_) | Double(_) | Duration(_) | Int(_) | String(_) | Timestamp(_) | Uint(_)
    )
}

fn is_nan(value: &Value<'_>) -> bool {
    matches!(value, Value::Double(value) if value.is_nan())
}

fn order_bytes(left: &[u8], right: &[u8], meter: &mut Meter) -> Result<Ordering> {
    meter.charge_scan(left.len().min(right.len()))?;
    Ok(left.cmp(right))
}

fn partial_order<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<Option<Ordering>> {
    use Value::{Bool, Bytes, Double, Duration, Int, String, Timestamp, Uint};

    Ok(match (left, right) {
        (Bool(left), Bool(right)) => Some(left.cmp(right)),
        (Int(left), Int(right)) | (Duration(left), Duration(right)) => Some(left.cmp(right)),
        (Uint(left), Uint(right)) => Some(left.cmp(right)),
        (Int(left), Uint(right)) => Some(i128::from(*left).cmp(&i128::from(*right))),
        (Uint(left), Int(right)) => Some(i128::from(*left).cmp(&i128::from(*right))),
        (Double(left), Double(right)) => left.partial_cmp(right),
        (Double(left), Int(right)) => left.partial_cmp(&(*right as f64)),
        (Double(left), Uint(right)) => left.partial_cmp(&(*right as f64)),
        (Int(left), Double(right)) => (*left as f64).partial_cmp(right),
        (Uint(left), Double(right)) => (*left as f64).partial_cmp(right),
        (String(left), String(right)) => Some(order_bytes(left.as_bytes(), right.as_bytes(), meter)?),
        (Bytes(left), Bytes(right)) => Some(order_bytes(left, right, meter)?),
        (Timestamp(left), Timestamp(right)) => Some(left.nanoseconds().cmp(&right.nanoseconds())),
        _ => None,
    })
}

fn equal_extensions(left: &Extension<'_>, right: &Extension<'_>) -> Result<bool> {
    Ok(match (left, right) {
        (Extension::Url(left), Extension::Url(right)) => left == right,
        (Extension::Quantity(left), Extension::Quantity(right)) => left.compare(right).is_eq(),
        (Extension::Ip(left), Extension::Ip(right)) => left == right,
        (Extension::Cidr(left), Extension::Cidr(right)) => left == right,
        (Extension::Semver(left), Extension::Semver(right)) => left.compare(right).is_eq(),
        (Extension::Format(left), Extension::Format(right)) => left == right,
        _ => return Err(EvalError::no_overload()),
    })
}

fn equal_maps<'a>(left: &Map<'a>, right: &Map<'a>, meter: &mut Meter) -> Result<bool> {
    if left.len() != right.len() || left.message_type() != right.message_type() {
        return Ok(false);
    }

    for key in left.keys(meter)? {
        match (left.entry(&key, meter)?, right.entry(&key, meter)?) {
            (Some(left), Some(right)) if equal(&left, &right, meter)? => {}
            _ => return Ok(false),
        }
    }

    Ok(true)
}

fn equal_lists<'a>(left: &List<'a>, right: &List<'a>, meter: &mut Meter) -> Result<bool> {
    if left.len() != right.len() {
        return Ok(false);
    }

    let unordered = match left.kind() {
        ListKind::Atomic => None,
        _ => Some(ItemIndex::new(left, meter)?),
    };

    for position in 0..right.len() {
        let item = right.get(position, meter)?;
        let counterpart = match &unordered {
            None => left.get(position, meter)?,
            Some(index) => match index.find(&item, meter)? {
                Some(found) => index.items[found].clone(),
                None => return Ok(false),
            },
        };

        if !equal(&counterpart, &item, meter)? {
            return Ok(false);
        }
    }

    Ok(true)
}

/// `left + right`, according to the [`ListKind`] of `left`.
pub(crate) fn concatenate<'a>(left: &List<'a>, right: &List<'a>, meter: &mut Meter) -> Result<List<'a>> {
    // The schema decides whether the result is a zero value.
    if left.is_empty() && right.is_empty() {
        return Ok(if left.has_schema() { left } else { right }.clone());
    }

    let added = right.to_vec(meter)?;
    if *left.kind() == ListKind::Atomic {
        let mut items = left.to_vec(meter)?;
        items.extend(added);
        return List::build(items, left.kind());
    }

    let mut index = ItemIndex::new(left, meter)?;
    for item in added {
        match index.find(&item, meter)? {
            Some(position) => index.items[position] = item,
            None => index.push(item, meter)?,
        }
    }

    List::build(index.items, left.kind())
}

/// The items of a set or map list, which can be found by their identity: the item itself, or its key
/// properties.
struct ItemIndex<'a> {
    kind: &'a ListKind,
    items: Vec<Value<'a>>,
    by_hash: BTreeMap<u64, Vec<usize>>,
}

impl<'a> ItemIndex<'a> {
    fn new(list: &List<'a>, meter: &mut Meter) -> Result<Self> {
        let mut index = Self {
            kind: list.kind(),
            items: Vec::new(),
            by_hash: BTreeMap::new(),
        };
        for item in list.to_vec(meter)? {
            index.push(item, meter)?;
        }

        Ok(index)
    }

    fn push(&mut self, item: Value<'a>, meter: &mut Meter) -> Result<()> {
        meter.charge_items(2)?;
        let hash = hash(&self.identity(&item, meter)?, meter)?;
        self.by_hash.entry(hash).or_default().push(self.items.len());
        self.items.push(item);
        Ok(())
    }

    fn find(&self, item: &Value<'a>, meter: &mut Meter) -> Result<Option<usize>> {
        let identity = self.identity(item, meter)?;
        let Some(candidates) = self.by_hash.get(&hash(&identity, meter)?) else {
            return Ok(None);
        };

        'candidates: for position in candidates {
            let known = self.identity(&self.items[*position], meter)?;
            for (left, right) in known.iter().zip(&identity) {
                if !equal(left, right, meter)? {
                    continue 'candidates;
                }
            }
            return Ok(Some(*position));
        }

        Ok(None)
    }

    fn identity(&self, item: &Value<'a>, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
        let ListKind::Map(keys) = self.kind else {
            return Ok(vec![item.clone()]);
        };
        let Value::Map(object) = item else {
            return Ok(vec![item.clone()]);
        };

        let mut identity = Vec::new();
        for key in keys.iter() {
            meter.charge_step()?;
            identity.push(object.property(key, meter)?.unwrap_or(Value::Null));
        }

        Ok(identity)
    }
}

/// Values that are not scalars all have the same hash.
fn hash(identity: &[Value<'_>], meter: &mut Meter) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    for value in identity {
        Key::of(value, meter)?.hash(&mut hasher);
    }
    Ok(hasher.finish())
}
