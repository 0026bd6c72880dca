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
    Json(&'a [Json], &'a Type),
    Built(Rc<Built<'a>>),
}

struct Built<'a> {
    items: Vec<Value<'a>>,
    kind: &'a ListKind,
    depth: u8,
}

impl<'a> List<'a> {
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Json(items, _) => items.len(),
            Storage::Built(built) => built.items.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn json(items: &'a [Json], declared: &'a Type) -> Self {
        Self(Storage::Json(items, declared))
    }

    pub(crate) fn build(items: Vec<Value<'a>>, kind: &'a ListKind) -> Result<Self> {
        let mut depth = 1;
        for item in &items {
            depth = item.enclosing_depth()?.max(depth);
        }

        Ok(Self(Storage::Built(Rc::new(Built { items, kind, depth }))))
    }

    pub(crate) fn value(items: Vec<Value<'a>>) -> Result<Value<'a>> {
        Self::build(items, &ListKind::Atomic).map(Value::List)
    }

    pub(crate) fn kind(&self) -> &'a ListKind {
        match &self.0 {
            Storage::Json(_, Type::List(_, kind)) => kind,
            Storage::Json(..) => &ListKind::Atomic,
            Storage::Built(built) => built.kind,
        }
    }

    pub(super) fn depth(&self) -> u8 {
        match &self.0 {
            Storage::Json(..) => 0,
            Storage::Built(built) => built.depth,
        }
    }

    pub(crate) fn get(&self, index: usize, meter: &mut Meter) -> Result<Value<'a>> {
        meter.step()?;
        if index >= self.len() {
            fail!("index out of bounds: {index}");
        }

        match &self.0 {
            Storage::Json(items, Type::List(declared, _)) => Value::read(&items[index], declared, meter),
            Storage::Json(items, _) => Ok(Value::json(&items[index])),
            Storage::Built(built) => Ok(built.items[index].clone()),
        }
    }

    pub(crate) fn to_vec(&self, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
        meter.items(self.len())?;
        let mut items = Vec::with_capacity(self.len());
        for index in 0..self.len() {
            items.push(self.get(index, meter)?);
        }

        Ok(items)
    }

    /// Appends in place if nothing else refers to the list, which keeps `map` and `filter` linear.
    pub(crate) fn push(&mut self, item: Value<'a>, meter: &mut Meter) -> Result<()> {
        if let Storage::Built(built) = &mut self.0
            && let Some(built) = Rc::get_mut(built)
        {
            meter.items(1)?;
            built.depth = item.enclosing_depth()?.max(built.depth);
            built.items.push(item);
            return Ok(());
        }

        let mut items = self.to_vec(meter)?;
        items.push(item);
        *self = Self::build(items, self.kind())?;
        Ok(())
    }
}
