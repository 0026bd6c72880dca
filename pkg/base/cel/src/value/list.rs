//! Lists.

use std::rc::Rc;

use serde_json::Value as Json;

use super::Value;
use crate::budget::Meter;
use crate::error::{Result, fail};
use crate::types::{ListKind, Type};

#[derive(Clone)]
pub struct List<'a>(Storage<'a>);

#[derive(Clone)]
enum Storage<'a> {
    /// The type is that of the whole list, not of its items.
    Json(&'a Vec<Json>, &'a Type),
    Owned(Rc<OwnedList<'a>>),
}

struct OwnedList<'a> {
    items: Vec<Value<'a>>,
    kind: &'a ListKind,
    depth: u8,
}

impl<'a> List<'a> {
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Json(items, _) => items.len(),
            Storage::Owned(owned) => owned.items.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Identifies the list among those that exist.
    pub(super) fn address(&self) -> usize {
        match &self.0 {
            Storage::Json(items, _) => std::ptr::from_ref(*items).addr(),
            Storage::Owned(owned) => Rc::as_ptr(owned).addr(),
        }
    }

    pub(super) fn json(items: &'a Vec<Json>, declared: &'a Type) -> Self {
        Self(Storage::Json(items, declared))
    }

    pub(crate) fn build(items: Vec<Value<'a>>, kind: &'a ListKind) -> Result<Self> {
        let mut depth = 1;
        for item in &items {
            depth = item.enclosing_depth()?.max(depth);
        }

        Ok(Self(Storage::Owned(Rc::new(OwnedList { items, kind, depth }))))
    }

    pub(crate) fn new_value(items: Vec<Value<'a>>) -> Result<Value<'a>> {
        Self::build(items, &ListKind::Atomic).map(Value::List)
    }

    pub(crate) fn kind(&self) -> &'a ListKind {
        match &self.0 {
            Storage::Json(_, Type::List(_, kind)) => kind,
            Storage::Json(..) => &ListKind::Atomic,
            Storage::Owned(owned) => owned.kind,
        }
    }

    pub(crate) fn has_schema(&self) -> bool {
        matches!(self.0, Storage::Json(_, Type::List(..)))
    }

    pub(super) fn depth(&self) -> u8 {
        match &self.0 {
            Storage::Json(..) => 0,
            Storage::Owned(owned) => owned.depth,
        }
    }

    pub(crate) fn get(&self, index: usize, meter: &mut Meter) -> Result<Value<'a>> {
        meter.charge_step()?;
        if index >= self.len() {
            fail!("index out of bounds: {index}");
        }

        match &self.0 {
            Storage::Json(items, Type::List(declared, _)) => Value::read(&items[index], declared, meter),
            Storage::Json(items, _) => Ok(Value::json(&items[index])),
            Storage::Owned(owned) => Ok(owned.items[index].clone()),
        }
    }

    pub(crate) fn to_vec(&self, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
        meter.charge_items(self.len())?;
        let mut items = Vec::with_capacity(self.len());
        for index in 0..self.len() {
            items.push(self.get(index, meter)?);
        }

        Ok(items)
    }

    /// Appends in place if nothing else refers to the list, which keeps `map` and `filter` linear.
    pub(crate) fn push(&mut self, item: Value<'a>, meter: &mut Meter) -> Result<()> {
        if let Storage::Owned(owned) = &mut self.0
            && let Some(owned) = Rc::get_mut(owned)
        {
            meter.charge_items(1)?;
            owned.depth = item.enclosing_depth()?.max(owned.depth);
            owned.items.push(item);
            return Ok(());
        }

        let mut items = self.to_vec(meter)?;
        items.push(item);
        *self = Self::build(items, self.kind())?;
        Ok(())
    }
}
