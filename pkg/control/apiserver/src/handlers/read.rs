//! Reads one object, or a list.

use std::collections::{BTreeMap, VecDeque};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::HeaderMap;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::selector::{FieldSelector, LabelSelector};
use svcnet_api::wellknown::ANNOTATION_NOT_FOR_KUBELETS;
use svcnet_api::{ApiError, Kind, Reason, names};
use svcnet_store::{Entry, ListError, Range, Snapshot};

use axum::response::Response;

use super::table;
use crate::http::response::{self, ChunkedBody};
use crate::http::{Form, Query, RequestInfo, negotiate};
use crate::object;
use crate::object::required_text::RequiredText;
use crate::registry::Registry;
use crate::registry::catalog::CustomKind;

const CONTINUE_EXPIRED: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list \
    without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. \
    Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted \
    between the time the first chunk was returned and now may show up in the list.";

/// The label and field selectors of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    labels: LabelSelector,
    fields: FieldSelector,
    required_text: Option<RequiredText>,
    /// The kind that the selectors refer to, if objects are stored as another one.
    view: Option<&'static Kind>,
    /// Whether to omit Pods that kubelets must not start.
    for_kubelet: bool,
}

impl Selection {
    pub(crate) fn of(info: &RequestInfo, query: &Query) -> Result<Self, ApiError> {
        let kind = info.kind;
        let labels = match query.get("labelSelector") {
            Some(text) => text
                .parse::<LabelSelector>()
                .map_err(|e| ApiError::bad_request(e.to_string()))?,
            None => LabelSelector::everything(),
        };
        let fields = match query.get("fieldSelector") {
            Some(text) => {
                FieldSelector::parse(text, kind).map_err(|e| ApiError::bad_request(e.to_string()))?
            }
            None => FieldSelector::everything(),
        };
        Ok(Self {
            labels,
            required_text: RequiredText::of(&fields, kind),
            fields,
            view: Some(kind).filter(|kind| kind.is_view()),
            for_kubelet: info.is_by_kubelet && kind.graceful,
        })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && !self.for_kubelet
    }

    /// Whether the selection may depend on the version and the defaults of an object.
    pub(crate) fn reads_content(&self) -> bool {
        !self.fields.is_everything()
    }

    pub(crate) fn matches(&self, object: &Value) -> bool {
        let annotations = &object["metadata"]["annotations"];
        let is_hidden = self.for_kubelet && !annotations[ANNOTATION_NOT_FOR_KUBELETS].is_null();
        self.labels.matches_object(object) && self.fields.matches(object) && !is_hidden
    }

    /// Whether a stored object matches. For label selectors, which are the most frequent, only its labels are
    /// parsed.
    pub(crate) fn matches_bytes(&self, bytes: &Bytes) -> bool {
        if self.is_everything() {
            return true;
        }
        if self.required_text.as_ref().is_some_and(|text| !text.is_in(bytes)) {
            return false;
        }
        if self.fields.is_everything() && !self.for_kubelet {
            let labels = serde_json::from_slice::<Labelled>(bytes);
            return labels.is_ok_and(|object| self.labels.matches_labels(object.metadata.labels.as_ref()));
        }
        serde_json::from_slice(bytes).is_ok_and(|object| match self.view {
            Some(kind) => self.matches(&kind.to_served(object)),
            None => self.matches(&object),
        })
    }
}

/// An object of which only the labels are parsed.
#[derive(Debug, Deserialize)]
struct Labelled {
    metadata: Labels,
}

#[derive(Debug, Deserialize)]
struct Labels {
    labels: Option<BTreeMap<String, String>>,
}

/// Where the next page of a list begins: at which revision (0: the current one), and after which path.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Continue {
    revision: u64,
    after: String,
}

impl Continue {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD
            .encode(json!({"v": "svcnet/v1", "rv": self.revision, "after": self.after}).to_string())
    }

    fn decode(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        Some(Self {
            revision: value.get("rv")?.as_u64()?,
            after: value.get("after")?.as_str()?.to_string(),
        })
    }
}

/// The value that the field selector of a list or watch requires of a field.
pub(crate) fn selected(kind: &Kind, query: &Query, field: &str) -> Option<String> {
    let fields = FieldSelector::parse(query.get("fieldSelector")?, kind).ok()?;
    fields.required(field).map(str::to_string)
}

/// The name for which a list or watch is authorized, if it selects one. As in kube-apiserver, it has none if
/// an option does not parse (k8s.io/apiserver, pkg/endpoints/request).
pub(crate) fn selected_name(query: &Query) -> Option<String> {
    let fields = FieldSelector::parse_any(query.get("fieldSelector")?).ok()?;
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
    let entry = one(registry, info, custom).await?;
    render(info.kind, custom, 200, &entry.value, query, form)
}

/// The object that a request names. A custom resource is in the requested version.
pub(crate) async fn one(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
) -> Result<Entry, ApiError> {
    let entry = registry.get(info.kind, &info.namespace, &info.name);
    let mut entry = entry.ok_or_else(|| ApiError::not_found(info.kind, &info.name))?;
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
    let bytes = &served(kind, stored.clone());
    if form == Form::Plain && !query.pretty() {
        return Ok(response::new(code, response::JSON, bytes.clone()));
    }
    let object: Value = serde_json::from_slice(bytes).map_err(ApiError::internal)?;
    let value = match form {
        Form::Plain => object,
        Form::Metadata => table::metadata_only(&object),
        Form::Table => {
            let revision = object::meta_text(&object, "resourceVersion").to_string();
            table::table(
                kind,
                custom,
                &[object],
                table::include(query)?,
                &json!({"resourceVersion": revision}),
            )
        }
    };
    Ok(json(code, &value, query))
}

fn json(code: u16, value: &Value, query: &Query) -> Response {
    if query.pretty() {
        let text = serde_json::to_string_pretty(value).unwrap_or_default();
        return response::new(code, response::JSON, text + "\n");
    }
    response::json(code, value)
}

pub(crate) async fn list(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let selection = Selection::of(info, query)?;
    let (mut entries, meta) = page(registry, info, custom, query, &selection).await?;
    if !selection.reads_content() {
        registry.serve(custom, &mut entries).await?;
    }

    let kind = info.kind;
    if negotiate::form(headers) == Form::Plain && !query.pretty() {
        let values = entries.into_iter().map(|entry| entry.value);
        return Ok(plain_list(kind, values, &meta));
    }
    let mut objects = Vec::with_capacity(entries.len());
    for entry in &entries {
        objects.push(kind.to_served(object::parse(entry)?));
    }
    render_list(kind, custom, objects, &meta, query, headers)
}

/// A list of parsed objects in the representation that the client requests.
pub(crate) fn render_list(
    kind: &Kind,
    custom: Option<&CustomKind>,
    mut objects: Vec<Value>,
    meta: &Value,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let value = match negotiate::form(headers) {
        Form::Plain => {
            if !kind.is_custom() {
                objects.iter_mut().for_each(remove_type);
            }
            json!({"kind": kind.list_kind(), "apiVersion": kind.api_version(), "metadata": meta, "items": objects})
        }
        Form::Table => table::table(kind, custom, &objects, table::include(query)?, meta),
        Form::Metadata => {
            let mut items: Vec<Value> = objects.iter().map(table::metadata_only).collect();
            // Items have no type in protobuf. Go's metadata client, which requests that, compares them with
            // single objects, whose type it always clears.
            if negotiate::protobuf(headers) {
                items.iter_mut().for_each(remove_type);
            }
            json!({
                "kind": "PartialObjectMetadataList", "apiVersion": "meta.k8s.io/v1", "metadata": meta, "items": items,
            })
        }
    };
    Ok(json(200, &value, query))
}

pub(super) fn remove_type(item: &mut Value) {
    if let Some(fields) = item.as_object_mut() {
        fields.remove("apiVersion");
        fields.remove("kind");
    }
}

/// A list of stored objects. As in Kubernetes, only custom resources have `apiVersion` and `kind` in a list.
/// Objects are neither parsed nor copied, except those of a view.
fn plain_list(kind: &Kind, values: impl ExactSizeIterator<Item = Bytes>, meta: &Value) -> Response {
    let api_version = kind.api_version();
    let head = format!(
        "{{\"kind\":\"{}\",\"apiVersion\":\"{api_version}\",\"metadata\":{meta},\"items\":[",
        kind.list_kind()
    );
    // See `object::template`.
    let stored_type = format!("{{\"apiVersion\":\"{api_version}\",\"kind\":\"{}\",", kind.kind);
    let is_custom = kind.is_custom();

    let mut pieces = VecDeque::with_capacity(3 * values.len() + 2);
    pieces.push_back(Bytes::from(head));
    for (index, value) in values.enumerate() {
        if index > 0 {
            pieces.push_back(Bytes::from_static(b","));
        }
        if is_custom {
            pieces.push_back(served(kind, value));
        } else if value.starts_with(stored_type.as_bytes()) {
            pieces.push_back(Bytes::from_static(b"{"));
            pieces.push_back(value.slice(stored_type.len()..));
        } else {
            let mut item = kind.to_served(serde_json::from_slice(&value).unwrap_or_default());
            remove_type(&mut item);
            pieces.push_back(item.to_string().into());
        }
    }
    pieces.push_back(Bytes::from_static(b"]}"));
    response::new(200, response::JSON, ChunkedBody::body(pieces))
}

/// A list of objects that were deleted.
pub(crate) fn deleted_list(kind: &Kind, values: Vec<Bytes>, revision: u64) -> Response {
    let meta = json!({"resourceVersion": revision.to_string()});
    plain_list(kind, values.into_iter(), &meta)
}

/// The selected objects, in the requested version.
pub(crate) async fn matching(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
    query: &Query,
) -> Result<Vec<Entry>, ApiError> {
    let selection = Selection::of(info, query)?;
    let (mut entries, _) = page(registry, info, custom, query, &selection).await?;
    if !selection.reads_content() {
        registry.serve(custom, &mut entries).await?;
    }
    Ok(entries)
}

/// One page of the selected objects, and the metadata of the list. Custom resources are in the requested version if
/// the selection [reads their content](Selection::reads_content).
async fn page(
    registry: &Registry,
    info: &RequestInfo,
    custom: Option<&CustomKind>,
    query: &Query,
    selection: &Selection,
) -> Result<(Vec<Entry>, Value), ApiError> {
    let limit = number(query, "limit")?
        .and_then(|l| usize::try_from(l).ok())
        .filter(|l| *l > 0);
    let (token, at) = position(registry, query)?;
    let before_matching = custom.filter(|_| selection.reads_content());
    let all = selection.is_everything();
    let mut range = Range {
        namespace: Some(info.namespace.clone()).filter(|n| !n.is_empty()),
        after: token.map(|t| t.after),
        limit: limit.filter(|_| all),
    };
    // A list of one name, as for `kubectl get -w NAME`, needs no scan.
    if let Some(name) = selection.fields.required("metadata.name")
        && (!info.namespace.is_empty() || !info.kind.namespaced)
        && at.is_none()
    {
        let meta = json!({"resourceVersion": registry.store.revision().to_string()});
        let mut found = registry.get(info.kind, &info.namespace, name);
        registry.serve(before_matching, found.as_mut_slice()).await?;
        let found = found.filter(|e| selection.matches_bytes(&e.value));
        return Ok((found.into_iter().collect(), meta));
    }
    let Snapshot {
        revision,
        entries,
        remaining,
    } = registry
        .list_at(&registry.place(info.kind), &range, at)
        .map_err(|e| list_error(e, range.after.as_deref()))?;
    range.after = None;
    let (paths, mut entries): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
    registry.serve(before_matching, &mut entries).await?;

    let mut meta = json!({"resourceVersion": revision.to_string()});
    let mut taken = Vec::new();
    let mut last = None;
    for (path, entry) in paths.into_iter().zip(entries) {
        if !all && !selection.matches_bytes(&entry.value) {
            continue;
        }
        if limit.is_some_and(|l| taken.len() == l) {
            let after = last.take().unwrap_or_default();
            meta["continue"] = Continue { revision, after }.encode().into();
            break;
        }
        if limit.is_some() {
            last = Some(path.to_string());
        }
        taken.push(entry);
    }
    if let Some(after) = last.filter(|_| remaining > 0) {
        meta["continue"] = Continue { revision, after }.encode().into();
        // Unknown for lists with selectors, as in kube-apiserver (etcd3/store.go, GetList).
        meta["remainingItemCount"] = remaining.into();
    }
    track_pagination(registry, query, revision, meta.get("continue").is_some());
    Ok((taken, meta))
}

/// Keeps the history for the next pages of a list. Clients ask for a single object to learn whether there are
/// any, and rarely continue.
fn track_pagination(registry: &Registry, query: &Query, revision: u64, has_more: bool) {
    if query.get("limit") == Some("1") {
        return;
    }
    match (query.get("continue"), has_more) {
        (None, true) => registry.unfinished_lists.begin(revision),
        (Some(_), false) => registry.unfinished_lists.finish(revision),
        _ => {}
    }
}

/// Where a page begins, and at which revision.
fn position(registry: &Registry, query: &Query) -> Result<(Option<Continue>, Option<u64>), ApiError> {
    if query.get("continue").is_some() && query.get("resourceVersion").is_some_and(|r| r != "0") {
        let why = "specifying resource version is not allowed when using continue";
        return Err(ApiError::bad_request(why));
    }
    let token = query.get("continue").map(|text| {
        Continue::decode(text)
            .ok_or_else(|| ApiError::bad_request("continue key is not valid: this server did not issue it"))
    });
    let token = token.transpose()?;
    let at = match &token {
        Some(token) => Some(token.revision).filter(|r| *r > 0),
        None => exact_revision(registry, query)?,
    };
    Ok((token, at))
}

/// A parameter that is a non-negative integer.
pub(crate) fn number(query: &Query, name: &str) -> Result<Option<u64>, ApiError> {
    let parse = |text: &str| {
        let why = || {
            ApiError::bad_request(format!(
                "{name}: Invalid value: \"{text}\": must be a non-negative integer"
            ))
        };
        text.parse().map_err(|_| why())
    };
    query.get(name).map(parse).transpose()
}

/// The revision that a list must have exactly ("Resource versions", Kubernetes API concepts). Otherwise the
/// current one is served, which is not older than any that a client has seen.
fn exact_revision(registry: &Registry, query: &Query) -> Result<Option<u64>, ApiError> {
    let revision = reached_revision(registry, query)?;
    // A paginated list has exactly the specified revision, unless the client requests otherwise.
    let pages = number(query, "limit")?.is_some_and(|limit| limit > 0);
    let exact = match query.get("resourceVersionMatch") {
        Some(matching) => matching == "Exact",
        None => pages,
    };
    Ok(revision.filter(|_| exact))
}

/// The revision that the client specifies. The store must have reached it.
fn reached_revision(registry: &Registry, query: &Query) -> Result<Option<u64>, ApiError> {
    let revision = number(query, "resourceVersion")?.filter(|r| *r > 0);
    let current = registry.store.revision();
    match revision.filter(|asked| *asked > current) {
        Some(asked) => Err(list_error(ListError::Future { asked, current }, None)),
        None => Ok(revision),
    }
}

/// The response to a list that failed. `after` is where the page was to begin.
pub(crate) fn list_error(error: ListError, after: Option<&str>) -> ApiError {
    match (error, after) {
        (ListError::Compacted(_), Some(after)) => {
            let mut expired = ApiError::new(Reason::Expired, CONTINUE_EXPIRED);
            let here = Continue {
                revision: 0,
                after: after.to_string(),
            };
            expired.continue_at = Some(here.encode());
            expired
        }
        (ListError::Compacted(compacted), None) => ApiError::new(Reason::Expired, compacted.to_string()),
        (error @ ListError::Future { .. }, _) => {
            let mut timeout = ApiError::new(Reason::Timeout, error.to_string());
            let cause = json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
            timeout.details = Some(json!({"causes": [cause], "retryAfterSeconds": 1}));
            timeout
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_are_read_back_and_others_refused() {
        let token = Continue {
            revision: 7,
            after: "default/web".to_string(),
        };
        assert_eq!(Continue::decode(&token.encode()), Some(token));
        for foreign in ["", "x", "eyJ2IjoibWV0YS5rOHMuaW8vdjEifQ", "////"] {
            assert_eq!(Continue::decode(foreign), None, "{foreign}");
        }
    }
}
