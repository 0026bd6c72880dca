//! The fields of ControllerRevisions that the controllers read.

use serde_json::{Value, json};
use svcnet_api::registry::by_kind;
use svcnet_api::{Fields as _, schema};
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

impl Entry for Revision {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Revision {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let number = decode(&mut meta, "revision", object.fields.get("revision"));
        let template = template_in(object).unwrap_or_else(|error| {
            meta.undecodable = Some(format!("data.spec.template: {error}").into());
            json!({})
        });

        let containers = template["spec"].list("containers");
        Self {
            meta,
            number,
            is_abbreviated: containers
                .iter()
                .any(|container| container["resources"].is_null()),
            template: Template::from(template),
        }
    }
}

/// The API server does not validate `data`, so it may be any JSON.
fn template_in(object: &WholeObject) -> Result<Value, String> {
    let template = object
        .fields
        .get("data")
        .and_then(|data| data.pointer("/spec/template"));
    let mut template = template
        .and_then(Value::as_object)
        .ok_or("not an object")?
        .clone();
    template.remove("$patch");

    let mut wrapped = json!({"template": template});
    let type_error = by_kind("v1", "PodTemplate").and_then(|kind| schema::check(kind, &wrapped).type_error);
    type_error.map_or_else(|| Ok(wrapped["template"].take()), Err)
}

impl Revision {
    pub(crate) fn template(&self) -> &Template {
        &self.template
    }
}
