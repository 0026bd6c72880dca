//! Reads the metadata that identifies an object, even if the object does not decode.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// A field is `None` if it is missing or is not a string.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PartialMetadata {
    #[serde(deserialize_with = "string_or_none")]
    pub(crate) namespace: Option<String>,
    #[serde(deserialize_with = "string_or_none")]
    pub(crate) name: Option<String>,
    #[serde(deserialize_with = "string_or_none")]
    pub(crate) uid: Option<String>,
}

impl PartialMetadata {
    pub(crate) fn of(object: &Value) -> Self {
        #[derive(Deserialize)]
        struct Object {
            metadata: PartialMetadata,
        }

        Object::deserialize(object)
            .map(|object| object.metadata)
            .unwrap_or_default()
    }
}

fn string_or_none<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(Some(text)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_invalid_field_does_not_hide_the_others() {
        let object = json!({"metadata": {"name": "web", "namespace": 7}});

        let metadata = PartialMetadata::of(&object);
        assert_eq!(metadata.name.as_deref(), Some("web"));
        assert_eq!(metadata.namespace, None);
        assert_eq!(metadata.uid, None);
    }
}
