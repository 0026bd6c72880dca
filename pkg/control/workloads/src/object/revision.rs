//! The fields of ControllerRevisions that the controllers read.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use svcnet_api::registry::by_kind;
use svcnet_api::schema;
use svcnet_runtime::WholeObject;

use super::meta::Meta;
use super::template::Template;
use super::{Entry, FromObject, decode};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Revision {
    pub(crate) meta: Meta,
    pub(crate) number: i64,
    pub(crate) template: Template,
    /// Whether `data` lacks the empty fields that Go writes, as in the revisions of earlier releases.
    pub(crate) is_abbreviated: bool,
}

/// `data`: the patch that restores a workload's template.
#[derive(Deserialize)]
struct Data {
    spec: DataSpec,
}

#[derive(Deserialize)]
struct DataSpec {
    template: Map<String, Value>,
}

/// The part of a template that shows whether it has Go's empty fields.
#[derive(Deserialize)]
struct StoredTemplate {
    spec: StoredSpec,
}

#[derive(Deserialize)]
struct StoredSpec {
    containers: Vec<StoredContainer>,
}

#[derive(Deserialize)]
struct StoredContainer {
    resources: Option<IgnoredAny>,
}

impl Entry for Revision {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Revision {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let number = decode(&mut meta, "revision", object.fields.get("revision"));
        let template = decode_template(&mut meta, object).unwrap_or_else(|| json!({}));
        let is_abbreviated = StoredTemplate::deserialize(&template).is_ok_and(|template| {
            template
                .spec
                .containers
                .iter()
                .any(|container| container.resources.is_none())
        });

        Self {
            meta,
            number,
            is_abbreviated,
            template: Template::from(template),
        }
    }
}

/// The API server does not validate `data`, so it may be any JSON. A failure is recorded in `meta`.
fn decode_template(meta: &mut Meta, object: &WholeObject) -> Option<Value> {
    let Some(Ok(data)) = object.fields.get("data").map(Data::deserialize) else {
        meta.undecodable = Some("data.spec.template: not an object".into());
        return None;
    };
    let mut template = data.spec.template;
    template.remove("$patch");

    let wrapped = json!({"template": template});
    if let Some(kind) = by_kind("v1", "PodTemplate")
        && let Some(error) = schema::check(kind, &wrapped).type_error
    {
        meta.undecodable = Some(format!("data.spec.template: {error}").into());
        return None;
    }
    Some(Value::Object(template))
}
