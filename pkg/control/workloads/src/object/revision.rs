//! The fields of ControllerRevisions that the controllers read.

use serde_json::{Value, json};
use svcnet_api::registry::by_kind;
use svcnet_api::schema;
use svcnet_model::Fields as _;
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
        let template = decode_template(&mut meta, object).unwrap_or_else(|| json!({}));
        let is_abbreviated = template.get("spec").is_some_and(|spec| {
            spec.list("containers")
                .iter()
                .any(|container| !container.has("resources"))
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
    let template = object
        .fields
        .get("data")
        .and_then(|data| data.pointer("/spec/template"));
    let Some(mut template) = template.and_then(Value::as_object).cloned() else {
        meta.undecodable = Some("data.spec.template: not an object".into());
        return None;
    };
    template.remove("$patch");

    let mut wrapped = json!({"template": template});
    if let Some(kind) = by_kind("v1", "PodTemplate")
        && let Some(error) = schema::check(kind, &wrapped).type_error
    {
        meta.undecodable = Some(format!("data.spec.template: {error}").into());
        return None;
    }
    wrapped.get_mut("template").map(Value::take)
}
