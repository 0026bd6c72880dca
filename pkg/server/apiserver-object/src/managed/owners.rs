//! Reads and writes `metadata.managedFields` (apimachinery,
//! pkg/util/managedfields/internal/managedfields.go).

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use svcnet_api::Fields as _;

use super::set::{Set, SetError};
use super::shape::Shape;

/// How a manager came to own its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    /// Server-side apply: fields that the manager no longer applies are removed.
    Apply,
    /// Any other write.
    Update,
}

/// An owner of fields. Applies of one manager in several API versions are the same owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Manager {
    pub(crate) name: String,
    pub(crate) operation: Operation,
    /// Empty for [`Operation::Apply`].
    pub(crate) api_version: String,
    pub(crate) subresource: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ManagedFieldsEntry {
    pub(crate) fields: Set,
    pub(crate) api_version: String,
    /// When the fields last changed, if known.
    pub(crate) time: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Owners {
    pub(crate) entries: BTreeMap<Manager, ManagedFieldsEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OwnersError {
    #[error("managed fields must be a list of objects")]
    NotAList,
    #[error("managed fields entry {0} has fieldsType {1:?}, must be \"FieldsV1\"")]
    FieldsType(usize, String),
    #[error("managed fields entry {0} has operation {1:?}, must be `Apply` or `Update`")]
    Operation(usize, String),
    #[error("managed fields entry {0}: {1}")]
    Fields(usize, #[source] SetError),
}

/// The fields of another manager that an apply would change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Conflict {
    pub(crate) manager: Manager,
    pub(crate) fields: Set,
}

impl Operation {
    fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// Formats the manager as in conflict messages.
impl fmt::Display for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.name)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        if self.operation == Operation::Update {
            write!(f, " using {}", self.api_version)?;
        }
        Ok(())
    }
}

impl Owners {
    /// The owners in an object's metadata.
    pub(crate) fn of(object: &Value) -> Result<Self, OwnersError> {
        let mut owners = Self::default();
        let entries = match managed_fields(object) {
            None | Some(Value::Null) => return Ok(owners),
            Some(entries) => entries.as_array().ok_or(OwnersError::NotAList)?,
        };

        for (index, json) in entries.iter().enumerate() {
            let fields_type = json.text("fieldsType");
            if fields_type != "FieldsV1" {
                return Err(OwnersError::FieldsType(index, fields_type.to_string()));
            }

            let operation = match json.text("operation") {
                "Apply" => Operation::Apply,
                "Update" => Operation::Update,
                other => return Err(OwnersError::Operation(index, other.to_string())),
            };
            let fields = match json.get("fieldsV1") {
                Some(fields) => Set::decode(fields).map_err(|error| OwnersError::Fields(index, error))?,
                None => Set::default(),
            };
            let time = match json.text("time") {
                "" => None,
                time => Some(time.to_string()),
            };

            let api_version = json.text("apiVersion");
            let manager = Manager::new(
                json.text("manager"),
                operation,
                api_version,
                json.text("subresource"),
            );
            let entry = ManagedFieldsEntry {
                fields,
                api_version: api_version.to_string(),
                time,
            };
            owners.entries.insert(manager, entry);
        }

        Ok(owners)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Writes the owners into an object's metadata, in the order of Kubernetes: appliers first, each by time.
    pub(crate) fn write(&self, object: &mut Value) {
        if self.is_empty() {
            crate::metadata(object).remove("managedFields");
            return;
        }

        let mut sorted: Vec<(&Manager, &ManagedFieldsEntry)> = self.entries.iter().collect();
        sorted.sort_by_key(|(manager, entry)| {
            let order = (&manager.name, &manager.api_version, &manager.subresource);
            (manager.operation, entry.seconds(), order)
        });

        let entries = sorted
            .into_iter()
            .map(|(manager, entry)| manager.entry_json(entry))
            .collect();
        crate::metadata(object).insert("managedFields".to_string(), Value::Array(entries));
    }

    /// All fields that have an owner.
    pub(crate) fn fields(&self) -> Set {
        let mut all = Set::default();
        for entry in self.entries.values() {
            all.add_all(&entry.fields);
        }
        all
    }

    /// Removes fields from all managers but one, and drops managers without fields.
    pub(crate) fn remove_fields<'a>(
        &mut self,
        fields: &dyn Fn(&ManagedFieldsEntry) -> &'a Set,
        except: Option<&Manager>,
    ) {
        for (manager, entry) in &mut self.entries {
            if Some(manager) != except {
                let removed = fields(entry);
                entry.fields.remove_all(removed);
            }
        }
        self.entries.retain(|_, entry| !entry.fields.is_empty());
    }

    /// The subset of `fields` that other managers own.
    pub(crate) fn conflicts(
        &self,
        manager: &Manager,
        fields: impl Fn(&ManagedFieldsEntry) -> Set,
    ) -> Vec<Conflict> {
        self.entries
            .iter()
            .filter(|(other, _)| *other != manager)
            .map(|(other, entry)| Conflict {
                manager: other.clone(),
                fields: entry.fields.intersection(&fields(entry)),
            })
            .filter(|conflict| !conflict.fields.is_empty())
            .collect()
    }
}

impl Manager {
    pub(crate) fn new(name: &str, operation: Operation, api_version: &str, subresource: &str) -> Self {
        Self {
            name: name.to_string(),
            operation,
            api_version: match operation {
                Operation::Apply => String::new(),
                Operation::Update => api_version.to_string(),
            },
            subresource: subresource.to_string(),
        }
    }

    fn entry_json(&self, entry: &ManagedFieldsEntry) -> Value {
        let texts = [
            ("manager", self.name.as_str()),
            ("operation", self.operation.as_str()),
            ("apiVersion", &entry.api_version),
            ("time", entry.time.as_deref().unwrap_or_default()),
            ("fieldsType", "FieldsV1"),
            ("subresource", &self.subresource),
        ];

        let mut json = Map::new();
        for (name, value) in texts {
            if !value.is_empty() {
                json.insert(name.to_string(), value.into());
            }
        }

        json.insert("fieldsV1".to_string(), entry.fields.encode());
        Value::Object(json)
    }
}

impl ManagedFieldsEntry {
    fn seconds(&self) -> i64 {
        self.time
            .as_deref()
            .and_then(|time| time.parse::<Timestamp>().ok())
            .map_or(0, Timestamp::as_second)
    }

    /// The owned fields, including their parent structs.
    pub(crate) fn named_fields(&self, schema: Option<Shape>) -> Set {
        self.fields.with_named_members(schema)
    }
}

pub(crate) fn managed_fields(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get("managedFields")
}

/// Whether a client requests a reset of managed fields, with an empty list or a list of one empty entry.
pub(crate) fn is_reset(object: &Value) -> bool {
    match managed_fields(object)
        .and_then(Value::as_array)
        .map(Vec::as_slice)
    {
        Some([]) => true,
        Some([entry]) => *entry == json!({}),
        _ => false,
    }
}

/// Whether the managed fields of two objects are equal apart from their times.
pub(crate) fn equal_except_times(a: &Value, b: &Value) -> bool {
    without_times(a).is_some_and(|a| without_times(b) == Some(a))
}

fn without_times(object: &Value) -> Option<Owners> {
    let mut owners = Owners::of(object).ok()?;
    for entry in owners.entries.values_mut() {
        entry.time = None;
    }
    Some(owners)
}
