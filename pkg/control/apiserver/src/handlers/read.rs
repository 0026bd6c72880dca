//! Reads one object, or a list.

use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use serde_json::json;
use svcnet_api::selector::{FieldSelector, LabelSelector};
use svcnet_api::{ApiError, Kind, names};
use svcnet_store::Entry;

use super::list::{Lister, Output, Window, reached_revision};
use super::list_body::ListForm;
pub(super) use super::list_body::remove_type;
use super::selection::Selection;
use super::table;
use crate::budget::Allowance;
use crate::http::{Form, Query, RequestInfo, response};
use crate::object;
use crate::registry::Registry;
use crate::registry::catalog::CustomKind;

/// The value that the field selector of a list or watch requires of a field.
pub(crate) fn selected_value(kind: &Kind, query: &Query, field: &str) -> Option<String> {
    let selector = query.get("fieldSelector")?;
    let fields = FieldSelector::parse(selector, kind).ok()?;
    fields.required(field).map(str::to_string)
}

/// The name for which a list or watch is authorized, if it selects one. As in kube-apiserver, it has none if
/// an option does not parse (k8s.io/apiserver, pkg/endpoints/request).
pub(crate) fn selected_name(query: &Query) -> Option<String> {
    let selector = query.get("fieldSelector")?;
    let fields = FieldSelector::parse_any(selector).ok()?;
    let name = fields.required("metadata.name")?;
    if !names::path_segment(name).is_empty() {
        return None;
    }

    if let Some(labels) = query.get("labelSelector") {
        labels.parse::<LabelSelector>().ok()?;
    }
    for option in ["limit", "timeoutSeconds"] {
        if let Some(number) = query.all(option).next() {
            number.parse::<i64>().ok()?;
        }
    }
    Some(name.to_string())
}

/// Gets one object. The store must have reached the revision that the client specifies, if any.
pub(crate) async fn get(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
    query: &Query,
    form: Form,
) -> Result<Response, ApiError> {
    reached_revision(registry, query)?;
    let entry = get_entry(registry, info, custom).await?;
    if form != Form::Plain || info.kind.is_view() {
        registry.budget.job().prepare_read(&entry.value).await?;
    }
    render(info.kind, custom, 200, &entry.value, query, form)
}

/// The object that a request names. A custom resource is in the requested version.
pub(crate) async fn get_entry(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
) -> Result<Entry, ApiError> {
    let mut entry = registry
        .get(info.kind, &info.namespace, &info.name)
        .ok_or_else(|| ApiError::not_found(info.kind, &info.name))?;
    registry.serve(custom, std::slice::from_mut(&mut entry)).await?;
    Ok(entry)
}

/// A stored object in the form of a kind, which may be a view of the stored one.
pub(crate) fn served(kind: &Kind, stored: Bytes) -> Bytes {
    if !kind.is_view() {
        return stored;
    }

    let object = serde_json::from_slice(&stored).unwrap_or_default();
    kind.to_served(object).to_string().into()
}

/// A stored object in the representation that the client requests.
pub(crate) fn render(
    kind: &Kind,
    custom: Option<&CustomKind>,
    code: u16,
    stored: &Bytes,
    query: &Query,
    form: Form,
) -> Result<Response, ApiError> {
    let bytes = served(kind, stored.clone());
    let mut response = match form {
        Form::Plain => response::new(code, response::JSON, bytes),
        Form::Metadata => {
            let object = object::parse_bytes(&bytes)?;
            response::json(code, &table::metadata_only(&object))
        }
        Form::Table => {
            let object = object::parse_bytes(&bytes)?;
            let metadata = json!({"resourceVersion": object::meta_text(&object, "resourceVersion")});
            let include = table::include(query)?;
            let table = table::table(kind, custom, &object, include, &metadata);
            response::json(code, &table)
        }
    };

    response::response_info(&mut response).is_pretty = query.pretty();
    Ok(response)
}

pub(crate) async fn list(
    registry: &Registry,
    allowance: &Allowance,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let selection = Selection::of(info, query)?;
    let window = Window::of(registry, query)?;
    let form = ListForm::of(info.kind, custom, query, headers)?;

    let lister = Lister {
        registry,
        info,
        custom,
        selection: &selection,
        allowance,
        output: form.output(),
    };

    let (mut page, mut download) = lister.page(&window).await?;
    window.track_pagination(registry, &page);
    lister.serve(&mut page).await?;

    let metadata = page.metadata();
    let objects = page.entries.into_iter().map(|entry| entry.value).collect();
    let response = form.render(&registry.budget.job(), objects, &metadata).await?;
    if form.output() != Output::Stored {
        download.resize(response::length(&response));
    }
    Ok(response::hold(response, download))
}
