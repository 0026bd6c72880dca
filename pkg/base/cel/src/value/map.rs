//! Maps and objects.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value as Json;

use super::key::{Key, MapKey};
use super::{Text, Value};
use crate::budget::Meter;
use crate::error::{EvalError, Result};
use crate::escape::{escape, unescape};
use crate::types::Type;

type JsonObject = serde_json::Map<String, Json>;

/// The fields of [`Value::lazy`].
pub trait Fields<'a> {
    fn names(&self) -> Vec<&'a str>;

    /// Called for each selection, so implementations should cache expensive results. It may evaluate other
    /// programs.
    fn field(&self, name: &str) -> Result<Option<Value<'a>>, EvalError>;
}

#[derive(Clone)]
pub struct Map<'a>(Storage<'a>);

#[derive(Clone)]
enum Storage<'a> {
    Json(&'a JsonObject, &'a Type),
    Owned(Rc<OwnedMap<'a>>),
    Lazy(Rc<dyn Fields<'a> + 'a>),
}

#[derive(Clone, Default)]
struct OwnedMap<'a> {
    entries: BTreeMap<MapKey<'a>, (Value<'a>, Value<'a>)>,
    depth: u8,
    /// Set for a message, as in `Object.spec`.
    type_name: Option<Arc<str>>,
}

impl<'a> Map<'a> {
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Json(entries, _) => entries.len(),
            Storage::Owned(owned) => owned.entries.len(),
            Storage::Lazy(fields) => fields.names().len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn empty() -> Self {
        Self(Storage::Owned(Rc::default()))
    }

    /// A message without fields.
    pub(crate) fn message(type_name: Arc<str>) -> Self {
        Self(Storage::Owned(Rc::new(OwnedMap {
            type_name: Some(type_name),
            ..OwnedMap::default()
        })))
    }

    pub(super) fn message_type(&self) -> Option<&str> {
        match &self.0 {
            Storage::Owned(owned) => owned.type_name.as_deref(),
            _ => None,
        }
    }

    pub(super) fn json(entries: &'a JsonObject, declared: &'a Type) -> Self {
        Self(Storage::Json(entries, declared))
    }

    pub(super) fn lazy(fields: Rc<dyn Fields<'a> + 'a>) -> Self {
        Self(Storage::Lazy(fields))
    }

    /// Identifies the map among those that exist.
    pub(super) fn address(&self) -> usize {
        match &self.0 {
            Storage::Json(entries, _) => std::ptr::from_ref(*entries).addr(),
            Storage::Owned(owned) => Rc::as_ptr(owned).addr(),
            Storage::Lazy(fields) => Rc::as_ptr(fields).addr(),
        }
    }

    pub(crate) fn has_schema(&self) -> bool {
        matches!(self.0, Storage::Json(_, Type::Map(..) | Type::Object(_)))
    }

    pub(super) fn depth(&self) -> u8 {
        match &self.0 {
            Storage::Owned(owned) => owned.depth,
            _ => 0,
        }
    }

    /// Looks up a key as an expression does: the fields of an object have escaped names.
    pub(crate) fn field(&self, name: &str, meter: &mut Meter) -> Result<Option<Value<'a>>> {
        match &self.0 {
            Storage::Json(entries, Type::Object(object)) => {
                meter.charge_work(name.len() / 2)?;
                let Some(declared) = object.field(name) else {
                    return Ok(None);
                };

                match unescape(name).and_then(|property| entries.get(&*property)) {
                    None | Some(Json::Null) => Ok(None),
                    Some(json) => Value::read(json, declared, meter).map(Some),
                }
            }
            Storage::Lazy(fields) => meter.suspend_for(|| fields.field(name)),
            _ => self.property(name, meter),
        }
    }

    /// Looks up a key as it is in JSON. This also finds null fields, and those that are not declared.
    pub(crate) fn property(&self, name: &str, meter: &mut Meter) -> Result<Option<Value<'a>>> {
        meter.charge_work(name.len() / 2)?;
        match &self.0 {
            Storage::Json(entries, declared) => {
                let Some(json) = entries.get(name) else {
                    return Ok(None);
                };

                let declared = match declared {
                    Type::Object(object) => escape(name).and_then(|field| object.field(&field)),
                    Type::Map(_, values) => Some(&**values),
                    _ => None,
                };

                Value::read(json, declared.unwrap_or(&Type::Dyn), meter).map(Some)
            }
            Storage::Owned(owned) => {
                let key = MapKey::Scalar(Key::String(Text::Shared(name.into())));
                Ok(owned.entries.get(&key).map(|(_, value)| value.clone()))
            }
            Storage::Lazy(fields) => meter.suspend_for(|| fields.field(name)),
        }
    }

    pub(crate) fn get(&self, key: &Value<'a>, meter: &mut Meter) -> Result<Option<Value<'a>>> {
        meter.charge_step()?;
        match (&self.0, key) {
            (Storage::Owned(owned), _) if owned.entries.is_empty() => Ok(None),
            (Storage::Owned(owned), _) => {
                let entry = owned.entries.get(&MapKey::of(key, meter)?);
                Ok(entry.map(|(_, value)| value.clone()))
            }
            (_, Value::String(name)) => self.field(name, meter),
            // In Kubernetes, only a map with a schema refuses other keys.
            (Storage::Json(_, Type::Map(..) | Type::Object(_)), _) => Err(EvalError::no_overload()),
            _ => Ok(None),
        }
    }

    /// The value for one of the results of [`Map::keys`], of this or another map.
    pub(crate) fn entry(&self, key: &Value<'a>, meter: &mut Meter) -> Result<Option<Value<'a>>> {
        match (&self.0, key) {
            (Storage::Json(..), Value::String(name)) => self.property(name, meter),
            (Storage::Json(..), _) => Ok(None),
            _ => self.get(key, meter),
        }
    }

    pub(crate) fn keys(&self, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
        meter.charge_items(self.len())?;
        Ok(match &self.0 {
            Storage::Json(entries, _) => entries.keys().map(|key| key.as_str().into()).collect(),
            Storage::Owned(owned) => owned.entries.values().map(|(key, _)| key.clone()).collect(),
            Storage::Lazy(fields) => fields.names().into_iter().map(Value::from).collect(),
        })
    }

    /// Sets a key of a map that [`Map::empty`] or [`Map::message`] created, and returns whether the key is
    /// new.
    pub(crate) fn insert(&mut self, key: Value<'a>, value: Value<'a>, meter: &mut Meter) -> Result<bool> {
        let Storage::Owned(owned) = &mut self.0 else {
            return Err(EvalError::no_overload());
        };
        let normalized = MapKey::of(&key, meter)?;

        // The first entry allocates a whole node of the tree.
        meter.charge_items(if owned.entries.is_empty() { 30 } else { 4 })?;

        let owned = Rc::make_mut(owned);
        owned.depth = key
            .enclosing_depth()?
            .max(value.enclosing_depth()?)
            .max(owned.depth);
        let previous = owned.entries.insert(normalized, (key, value));
        Ok(previous.is_none())
    }
}
