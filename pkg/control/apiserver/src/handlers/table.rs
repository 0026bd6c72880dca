//! Objects as rows of a Table, or only their metadata.

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::columns::{self, IncludeObject};
use svcnet_api::{ApiError, Kind};

use crate::http::Query;
use crate::registry::catalog::CustomKind;

/// `includeObject`: what a row contains of its object.
pub(crate) fn include(query: &Query) -> Result<IncludeObject, ApiError> {
    let text = query.get("includeObject").unwrap_or_default();
    IncludeObject::parse(text).ok_or_else(|| {
        ApiError::bad_request(format!(
            "includeObject: Invalid value: \"{text}\": must be 'Metadata', 'Object', 'None', or empty"
        ))
    })
}

/// A `meta.k8s.io/v1` Table.
pub(crate) fn table(
    kind: &Kind,
    custom: Option<&CustomKind>,
    objects: &[Value],
    include: IncludeObject,
    meta: &Value,
) -> Value {
    let now = Timestamp::now().as_second();
    let mut table = columns::table(kind, objects, meta, include, now);
    let Some(columns) = custom.map(|custom| &custom.version().columns) else {
        return table;
    };

    if let Some(definitions) = table["columnDefinitions"].as_array_mut() {
        definitions.extend(columns.iter().map(|column| {
            json!({
                "name": column.name, "type": column.type_, "format": column.format,
                "description": column.description, "priority": column.priority,
            })
        }));
    }
    let rows = table["rows"].as_array_mut().into_iter().flatten();
    for (cells, object) in rows.filter_map(|row| row["cells"].as_array_mut()).zip(objects) {
        cells.extend(columns.iter().map(|column| column.cell(object, now)));
    }
    table
}

/// The object as `PartialObjectMetadata`.
pub(crate) fn metadata_only(object: &Value) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object.get("metadata")})
}
