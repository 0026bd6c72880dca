//! Objects as rows of a Table, or only their metadata.

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::columns::{self, IncludeObject};
use svcnet_api::registry::SCALE;
use svcnet_api::{ApiError, Kind};

use crate::http::Query;
use crate::registry::catalog::CustomKind;

/// The query parameter `includeObject`: how much of its object a row contains.
pub(crate) fn include(query: &Query) -> Result<IncludeObject, ApiError> {
    let text = query.get("includeObject").unwrap_or_default();
    IncludeObject::parse(text).ok_or_else(|| {
        ApiError::bad_request(format!(
            "includeObject: Invalid value: \"{text}\": must be 'Metadata', 'Object', 'None', or empty"
        ))
    })
}

/// A `meta.k8s.io/v1` Table of one object.
pub(crate) fn table(
    kind: &Kind,
    custom: Option<&CustomKind>,
    object: &Value,
    include: IncludeObject,
    metadata: &Value,
) -> Value {
    let mut table = json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": metadata});
    table["columnDefinitions"] = definitions(kind, custom);
    table["rows"] = vec![row(kind, custom, object, include, Timestamp::now().as_second())].into();
    table
}

/// The `columnDefinitions` of a kind's Table.
pub(crate) fn definitions(kind: &Kind, custom: Option<&CustomKind>) -> Value {
    let mut definitions = columns::definitions(kind);
    let Some(custom) = custom else {
        return definitions;
    };
    let Some(all) = definitions.as_array_mut() else {
        return definitions;
    };

    if std::ptr::eq(kind, &SCALE) {
        // The Scale of a custom resource has its numbers of replicas between the name and the age.
        all[1]["type"] = "date".into();
        all.splice(
            1..1,
            [
                replicas_column("Desired", "desired"),
                replicas_column("Available", "actual"),
            ],
        );
    } else {
        all.extend(custom.version().columns.iter().map(|column| {
            json!({
                "name": column.name,
                "type": column.type_,
                "format": column.format,
                "description": column.description,
                "priority": column.priority,
            })
        }));
    }
    definitions
}

/// The row of an object. `now` is Unix time in seconds.
pub(crate) fn row(
    kind: &Kind,
    custom: Option<&CustomKind>,
    object: &Value,
    include: IncludeObject,
    now: i64,
) -> Value {
    let mut row = columns::row(kind, object, include, now);
    let Some(custom) = custom else {
        return row;
    };
    let Some(cells) = row["cells"].as_array_mut() else {
        return row;
    };

    if std::ptr::eq(kind, &SCALE) {
        let counts = ["spec", "status"].map(|part| object[part]["replicas"].as_i64().unwrap_or(0).into());
        cells.splice(1..1, counts);
    } else {
        cells.extend(
            custom
                .version()
                .columns
                .iter()
                .map(|column| column.cell(object, now)),
        );
    }
    row
}

fn replicas_column(name: &str, adjective: &str) -> Value {
    let description = format!("Number of {adjective} replicas");
    json!({"name": name, "type": "integer", "format": "", "description": description, "priority": 0})
}

/// The object as `PartialObjectMetadata`.
pub(crate) fn metadata_only(object: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": object.get("metadata"),
    })
}
