//! Fields of ConfigMaps that are held as JSON.

use serde_json::Value;

use crate::fields::Fields as _;

/// An entry of `data`. Empty if missing.
pub fn entry<'a>(config_map: &'a Value, key: &str) -> &'a str {
    config_map["data"].text(key)
}

/// The ConfigMaps in a `ConfigMapList`.
pub fn items(list: &Value) -> &[Value] {
    list.list("items")
}
