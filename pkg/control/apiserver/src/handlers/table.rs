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
    if std::ptr::eq(kind, &svcnet_api::registry::SCALE) {
        add_replicas(&mut table, objects);
        return table;
    }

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

/// The Scale of a custom resource has its numbers of replicas between the name and the age.
fn add_replicas(table: &mut Value, scales: &[Value]) {
    let column = |(name, which)| {
        let description = format!("Number of {which} replicas");
        json!({"name": name, "type": "integer", "format": "", "description": description, "priority": 0})
    };
    table["columnDefinitions"][1]["type"] = "date".into();
    if let Some(definitions) = table["columnDefinitions"].as_array_mut() {
        definitions.splice(
            1..1,
            [("Desired", "desired"), ("Available", "actual")].map(column),
        );
    }

    let rows = table["rows"].as_array_mut().into_iter().flatten();
    for (cells, scale) in rows.filter_map(|row| row["cells"].as_array_mut()).zip(scales) {
        let count = |part| scale[part]["replicas"].as_i64().unwrap_or(0).into();
        cells.splice(1..1, ["spec", "status"].map(count));
    }
}

/// The object as `PartialObjectMetadata`.
pub(crate) fn metadata_only(object: &Value) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object.get("metadata")})
}
