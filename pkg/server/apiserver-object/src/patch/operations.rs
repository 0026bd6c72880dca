//! Applies the operations of a JSON patch with the behaviour and messages of kube-apiserver's library
//! (evanphx/json-patch v4). Unlike RFC 6902, it treats a missing member as null, and counts negative indices
//! from the end of a list.

use anyhow::{anyhow, bail};
use serde_json::Value;
use svcnet_api::Fields as _;

use crate::size::OBJECT_MEMORY_MAX;
use crate::weight;

/// Limit on the operations of a patch (kube-apiserver's).
const OPERATIONS_MAX: usize = 10_000;
/// Limit on the total bytes that a patch copies and moves (kube-apiserver's `AccumulatedCopySizeLimit`).
const COPIED_MAX: usize = 3 << 20;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    #[error("The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {0}")]
    TooMany(usize),
    /// A `test` has found another value.
    #[error("test failed")]
    Test,
    #[error("{0}")]
    Operation(anyhow::Error),
}

/// The total size of the values that a patch has copied so far.
#[derive(Default)]
struct CopyTotals {
    /// The length of the JSON, including that of moved values.
    bytes: usize,
    weight: usize,
}

#[derive(Clone, Copy)]
enum Transfer {
    Copy,
    Move,
}

/// The last segment of a path, and the object or list that it applies to. The member may not exist.
struct Location<'a> {
    container: &'a mut Value,
    key: String,
}

/// Applies the operations in order. A failure does not undo the earlier operations.
pub fn apply(operations: &[Value], document: &mut Value) -> Result<(), Failure> {
    if operations.len() > OPERATIONS_MAX {
        return Err(Failure::TooMany(operations.len()));
    }

    let mut copied = CopyTotals::default();
    for operation in operations {
        let path = operation.text("path");
        let value = &operation["value"];

        let result = match operation.text("op") {
            "add" => add(document, path, value),
            "remove" => remove(document, path),
            "replace" => replace(document, path, value),
            "copy" => transfer(
                document,
                Transfer::Copy,
                operation.text("from"),
                path,
                &mut copied,
            ),
            "move" => transfer(
                document,
                Transfer::Move,
                operation.text("from"),
                path,
                &mut copied,
            ),
            "test" => match test(document, path, value) {
                Ok(true) => Ok(()),
                Ok(false) => return Err(Failure::Test),
                Err(error) => Err(error),
            },
            other => Err(anyhow!("Unexpected kind: {other}")),
        };

        result.map_err(Failure::Operation)?;
    }

    Ok(())
}

fn add(document: &mut Value, path: &str, value: &Value) -> anyhow::Result<()> {
    check_depth(path, value)?;
    let location =
        Location::find(document, path).ok_or_else(|| missing_error("add", "path", &format!("\"{path}\"")))?;
    location
        .add(value.clone())
        .map_err(|error| operation_error("add", path, &error))
}

fn remove(document: &mut Value, path: &str) -> anyhow::Result<()> {
    let location = Location::find(document, path)
        .ok_or_else(|| missing_error("remove", "path", &format!("\"{path}\"")))?;
    location
        .remove()
        .map(drop)
        .map_err(|error| operation_error("remove", path, &error))
}

fn replace(document: &mut Value, path: &str, value: &Value) -> anyhow::Result<()> {
    check_depth(path, value)?;
    if path.is_empty() {
        *document = value.clone();
        return Ok(());
    }

    let location = Location::find(document, path).ok_or_else(|| missing_error("replace", "path", path))?;
    location
        .set(value.clone())
        .map_err(|_| missing_error("replace", "key", path))
}

/// Copies or moves a value.
fn transfer(
    document: &mut Value,
    mode: Transfer,
    from: &str,
    path: &str,
    copied: &mut CopyTotals,
) -> anyhow::Result<()> {
    let verb = match mode {
        Transfer::Copy => "copy",
        Transfer::Move => "move",
    };
    if from.is_empty() {
        bail!("{verb} operation failed to decode from: operation, missing from field: missing value");
    }

    let source = Location::find(document, from).ok_or_else(|| missing_error(verb, "from path", from))?;
    let value = match mode {
        Transfer::Move => {
            let key = source.key.clone();
            source
                .remove()
                .map_err(|error| operation_error(verb, &key, &error))?
        }

        Transfer::Copy => {
            let value = source
                .get()
                .map_err(|error| anyhow!("error in copy for from: '{from}': {error}"))?;

            copied.weight += weight::of(value);
            if copied.weight > OBJECT_MEMORY_MAX {
                bail!(
                    "Unable to complete the copy, the copies need more than {OBJECT_MEMORY_MAX} bytes of \
                     memory"
                );
            }

            value.clone()
        }
    };

    // A few operations that copy or move an object into itself could exhaust stack and memory.
    check_depth(path, &value)?;
    copied.bytes += value.to_string().len();
    if copied.bytes > COPIED_MAX {
        let copied = copied.bytes;
        bail!(
            "Unable to complete the copy, the accumulated size increase of copy is {copied}, exceeding the \
             limit {COPIED_MAX}"
        );
    }

    let target =
        Location::find(document, path).ok_or_else(|| missing_error(verb, "destination path", path))?;
    target.add(value).map_err(|error| match mode {
        Transfer::Move => operation_error(verb, path, &error),
        Transfer::Copy => anyhow!("error while adding value during copy: {error}"),
    })
}

fn test(document: &mut Value, path: &str, value: &Value) -> anyhow::Result<bool> {
    if path.is_empty() {
        return Ok(document == value);
    }

    let location = Location::find(document, path)
        .ok_or_else(|| anyhow!("test operation does not apply: is missing path: {path}: missing value"))?;
    let found = location
        .get()
        .map_err(|error| operation_error("test", path, &error))?;
    Ok(found == value)
}

fn check_depth(path: &str, value: &Value) -> anyhow::Result<()> {
    let levels = crate::DEPTH_MAX.checked_sub(path.matches('/').count());
    if levels.is_none_or(|levels| crate::nests_deeper(value, levels)) {
        bail!("the object nests deeper than {} levels", crate::DEPTH_MAX);
    }
    Ok(())
}

fn missing_error(verb: &str, what: &str, path: &str) -> anyhow::Error {
    anyhow!("{verb} operation does not apply: doc is missing {what}: {path}: missing value")
}

fn operation_error(verb: &str, path: &str, error: &anyhow::Error) -> anyhow::Error {
    anyhow!("error in {verb} for path: '{path}': {error}")
}

impl<'a> Location<'a> {
    fn find(document: &'a mut Value, path: &str) -> Option<Self> {
        // The library ignores whatever precedes the first slash.
        let mut keys = path
            .split('/')
            .skip(1)
            .map(|segment| segment.replace("~1", "/").replace("~0", "~"));
        let mut location = Self {
            container: document,
            key: keys.next()?,
        };

        for key in keys {
            let container = match location.container {
                Value::Array(items) => {
                    let index = position(&location.key, items.len()).ok()?;
                    &mut items[index]
                }
                other => other.get_mut(&location.key)?,
            };
            location = Self { container, key };
        }

        if !location.container.is_object() && !location.container.is_array() {
            return None;
        }
        Some(location)
    }

    fn get(&self) -> anyhow::Result<&Value> {
        match &*self.container {
            Value::Array(items) => {
                let index = position(&self.key, items.len())?;
                Ok(&items[index])
            }
            object => Ok(&object[&self.key]),
        }
    }

    fn set(self, value: Value) -> anyhow::Result<()> {
        match self.container {
            Value::Array(items) => {
                let index = position(&self.key, items.len())?;
                items[index] = value;
            }
            object => object[self.key] = value,
        }
        Ok(())
    }

    fn add(self, value: Value) -> anyhow::Result<()> {
        let key = self.key;
        match self.container {
            Value::Array(items) if key == "-" => items.push(value),
            Value::Array(items) => {
                parse_index(&key)
                    .map_err(|error| anyhow!("value was not a proper array index: '{key}': {error}"))?;
                let index = position(&key, items.len() + 1)?;
                items.insert(index, value);
            }
            object => object[key] = value,
        }
        Ok(())
    }

    fn remove(self) -> anyhow::Result<Value> {
        let key = self.key;
        match self.container {
            Value::Array(items) => {
                let index = position(&key, items.len())?;
                Ok(items.remove(index))
            }
            object => object
                .as_object_mut()
                .and_then(|fields| fields.remove(&key))
                .ok_or_else(|| anyhow!("Unable to remove nonexistent key: {key}: missing value")),
        }
    }
}

/// The index that a key denotes in a list of this length.
fn position(key: &str, length: usize) -> anyhow::Result<usize> {
    let signed_index = parse_index(key)?;
    let index = match usize::try_from(signed_index) {
        Ok(index) => Some(index),
        Err(_) => length.checked_add_signed(signed_index),
    };

    match index {
        Some(index) if index < length => Ok(index),
        _ => bail!("Unable to access invalid index: {signed_index}: invalid index referenced"),
    }
}

fn parse_index(key: &str) -> anyhow::Result<isize> {
    key.parse()
        .map_err(|_| anyhow!("strconv.Atoi: parsing {key:?}: invalid syntax"))
}
