//! The label and field selectors of a list or watch.

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::selector::{FieldSelector, LabelSelector};
use svcnet_api::wellknown::ANNOTATION_NOT_FOR_KUBELETS;
use svcnet_api::{ApiError, Kind};

use crate::budget::Job;
use crate::http::{Query, RequestInfo};
use crate::object::projection::Projection;
use crate::object::required_text::RequiredText;

/// The label and field selectors of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    labels: LabelSelector,
    fields: FieldSelector,
    required_text: Option<RequiredText>,
    projection: Projection,
    /// The kind that the selectors refer to, if objects are stored as another one.
    view: Option<&'static Kind>,
    /// Whether to omit Pods that kubelets must not start.
    for_kubelet: bool,
}

impl Selection {
    pub(crate) fn of(info: &RequestInfo, query: &Query) -> Result<Self, ApiError> {
        let kind = info.kind;
        let labels = label_selector(query)?;
        let fields = field_selector(query, kind)?;
        let for_kubelet = info.is_from_kubelet && kind.graceful;

        Ok(Self {
            projection: projection(kind, &labels, &fields, for_kubelet),
            labels,
            required_text: RequiredText::of(&fields, kind),
            fields,
            view: kind.is_view().then_some(kind),
            for_kubelet,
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

    /// The name that the selection requires, if any.
    pub(crate) fn name(&self) -> Option<&str> {
        self.fields.required("metadata.name")
    }

    /// The node that the selection requires, if its name is stored without escapes.
    pub(crate) fn node(&self) -> Option<&str> {
        // For a selector on `spec.nodeName`, `required_text` is set only if the name needs no escapes.
        self.required_text.as_ref()?;
        self.fields.required("spec.nodeName")
    }

    /// A fast prefilter that searches the JSON text: false if a stored object certainly does not match.
    pub(crate) fn may_select(&self, stored: &[u8]) -> bool {
        self.required_text.as_ref().is_none_or(|text| text.is_in(stored))
    }

    /// Whether a stored object matches.
    pub(crate) async fn selects(&self, job: &Job, stored: &Bytes) -> Result<bool, ApiError> {
        if self.is_everything() {
            return Ok(true);
        }
        if !self.may_select(stored) {
            return Ok(false);
        }

        job.prepare_read(stored).await?;
        Ok(self.matches_bytes(stored))
    }

    fn matches_bytes(&self, bytes: &Bytes) -> bool {
        let Ok(object) = self.projection.decode(bytes) else {
            return false;
        };
        match self.view {
            Some(kind) => self.matches(&kind.to_served(object)),
            None => self.matches(&object),
        }
    }
}

pub(super) fn label_selector(query: &Query) -> Result<LabelSelector, ApiError> {
    match query.get("labelSelector") {
        Some(text) => text
            .parse::<LabelSelector>()
            .map_err(|error| ApiError::bad_request(error.to_string())),
        None => Ok(LabelSelector::everything()),
    }
}

pub(super) fn field_selector(query: &Query, kind: &Kind) -> Result<FieldSelector, ApiError> {
    match query.get("fieldSelector") {
        Some(text) => {
            FieldSelector::parse(text, kind).map_err(|error| ApiError::bad_request(error.to_string()))
        }
        None => Ok(FieldSelector::everything()),
    }
}

/// The stored fields that a selection depends on.
fn projection(kind: &Kind, labels: &LabelSelector, fields: &FieldSelector, for_kubelet: bool) -> Projection {
    // A view has other field names than the stored kind.
    if kind.is_view() {
        return Projection::Everything;
    }

    let mut projection = Projection::of_paths(fields.paths());
    if !labels.is_everything() {
        projection.add(&["metadata", "labels"]);
    }
    if for_kubelet {
        projection.add(&["metadata", "annotations", ANNOTATION_NOT_FOR_KUBELETS]);
    }
    projection
}
