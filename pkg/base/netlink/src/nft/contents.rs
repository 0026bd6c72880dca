//! The elements of a table in the kernel's encoding. Desired and observed elements are compared as bytes, so
//! nothing has to be parsed back into types.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;

use nix::errno::Errno;

use super::batch::{Batch, Data, Element};
use super::concat::Concat;
use super::object::{Table, Verdict};
use super::socket::{Error, Socket};

/// An element's set or map, and its key.
pub type ElementKey = (Cow<'static, str>, Vec<u8>);

/// The value of a map's element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// The element of a set.
    None,
    Data(Vec<u8>),
    Verdict(Verdict),
}

/// Elements of the sets and maps of one table. Comments and the ends of ranges are not part of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents(pub BTreeMap<ElementKey, Value>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Delete(ElementKey),
    Add(ElementKey, Value),
}

impl Contents {
    pub fn add(&mut self, set: &'static str, key: Concat) {
        self.0.insert(element_key(set, key), Value::None);
    }

    pub fn map(&mut self, map: &'static str, key: Concat, value: Concat) {
        self.0
            .insert(element_key(map, key), Value::Data(value.as_bytes().to_vec()));
    }

    /// Whether a map holds this value for the key.
    pub fn maps(&self, map: &'static str, key: Concat, value: Concat) -> bool {
        matches!(self.0.get(&element_key(map, key)), Some(Value::Data(data)) if data == value.as_bytes())
    }

    /// Returns the changes from `observed` to these contents. Deletions come first, because replacing a value
    /// takes a deletion and an addition.
    pub fn changes_from(&self, observed: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (key, value) in &observed.0 {
            if self.0.get(key) != Some(value) {
                changes.push(Change::Delete(key.clone()));
            }
        }

        for (key, value) in &self.0 {
            if observed.0.get(key) != Some(value) {
                changes.push(Change::Add(key.clone(), value.clone()));
            }
        }

        changes
    }
}

fn element_key(set: &'static str, key: Concat) -> ElementKey {
    (set.into(), key.as_bytes().to_vec())
}

impl Batch {
    pub fn change(&mut self, table: &Table, change: &Change) {
        match change {
            Change::Delete((set, key)) => self.delete_element(table, set, key, None),
            Change::Add((set, key), value) => {
                let data = match value {
                    Value::None => Data::None,
                    Value::Data(data) => Data::Value(data),
                    Value::Verdict(verdict) => Data::Verdict(verdict),
                };
                let element = Element {
                    data,
                    ..Element::key(key)
                };
                self.add_element(table, set, &element);
            }
        }
    }
}

impl Socket {
    /// The elements of these sets and maps. A missing one has none.
    pub fn contents(&mut self, table: &Table, sets: &[&'static str]) -> Result<Contents, Error> {
        let mut contents = Contents::default();
        for set in sets {
            let found = RefCell::new(Vec::new());
            let read = self.elements(
                table,
                set,
                || found.borrow_mut().clear(),
                |element| {
                    let value = match (element.verdict(), element.value) {
                        (Some(verdict), _) => Value::Verdict(verdict),
                        (None, Some(data)) => Value::Data(data.to_vec()),
                        (None, None) => Value::None,
                    };
                    let key = (Cow::Borrowed(*set), element.key.to_vec());
                    found.borrow_mut().push((key, value));
                },
            );

            match read {
                Err(error) if error.errno() == Some(Errno::ENOENT) => {}
                other => other?,
            }
            contents.0.extend(found.into_inner());
        }

        Ok(contents)
    }
}
