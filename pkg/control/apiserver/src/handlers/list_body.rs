//! Renders a list one object at a time, so that only one is ever decoded.

use std::collections::VecDeque;

use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::{ApiError, Kind};

use super::list::Output;
use super::table;
use crate::budget::Job;
use crate::http::response::{self, ChunkedBody};
use crate::http::{Form, Query, negotiate, yaml};
use crate::registry::catalog::CustomKind;

/// The representation of a list that a client requests.
pub(super) struct ListForm<'a> {
    kind: &'a Kind,
    custom: Option<&'a CustomKind>,
    form: Form,
    include: IncludeObject,
    is_yaml: bool,
    is_pretty: bool,
    /// Items have no type in protobuf. Go's metadata client, which requests that, compares them with single
    /// objects, whose type it always clears.
    prefers_protobuf: bool,
}

impl<'a> ListForm<'a> {
    pub(super) fn of(
        kind: &'a Kind,
        custom: Option<&'a CustomKind>,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Self, ApiError> {
        let mut list = Self::plain(kind, headers);
        list.custom = custom;
        list.form = negotiate::form(headers);
        list.is_pretty = query.pretty();
        if list.form == Form::Table {
            list.include = table::include(query)?;
        }
        Ok(list)
    }

    /// A list of whole objects.
    pub(super) fn plain(kind: &'a Kind, headers: &HeaderMap) -> Self {
        Self {
            kind,
            custom: None,
            form: Form::Plain,
            include: IncludeObject::Metadata,
            is_yaml: negotiate::yaml(headers),
            is_pretty: false,
            prefers_protobuf: negotiate::protobuf(headers),
        }
    }

    pub(super) fn output(&self) -> Output {
        if self.is_yaml {
            Output::Yaml
        } else if self.form != Form::Plain || self.kind.is_view() {
            Output::Rendered
        } else {
            Output::Stored
        }
    }

    /// The response with these stored objects.
    pub(super) async fn render(
        &self,
        job: &Job,
        objects: Vec<Bytes>,
        metadata: &Value,
    ) -> Result<Response, ApiError> {
        let kind = self.kind;
        // See `object::template`.
        let stored_type = format!(
            r#"{{"apiVersion":"{}","kind":"{}","#,
            kind.api_version(),
            kind.kind
        );
        let is_rendered = self.output() != Output::Stored;
        let now = Timestamp::now().as_second();

        let mut chunks = VecDeque::with_capacity(3 * objects.len() + 2);
        chunks.push_back(self.head(metadata, objects.is_empty()).into());
        for (index, stored) in objects.into_iter().enumerate() {
            if index > 0 && !self.is_yaml {
                chunks.push_back(Bytes::from_static(b","));
            }

            if !is_rendered && kind.is_custom() {
                chunks.push_back(stored);
            } else if !is_rendered && stored.starts_with(stored_type.as_bytes()) {
                chunks.push_back(Bytes::from_static(b"{"));
                chunks.push_back(stored.slice(stored_type.len()..));
            } else {
                job.prepare_read(&stored).await?;
                let item = self.item(&stored, now)?;
                chunks.push_back(item.into_bytes().into_boxed_slice().into());
            }
        }

        if self.is_yaml {
            return Ok(response::new(200, yaml::MEDIA_TYPE, ChunkedBody::body(chunks)));
        }

        chunks.push_back(Bytes::from_static(b"]}"));
        let mut response = response::new(200, response::JSON, ChunkedBody::body(chunks));
        response::response_info(&mut response).is_pretty = self.is_pretty;
        Ok(response)
    }

    /// The text before the first item.
    fn head(&self, metadata: &Value, is_empty: bool) -> String {
        let (kind, api_version, field) = match self.form {
            Form::Plain => (self.kind.list_kind(), self.kind.api_version(), "items"),
            Form::Metadata => (
                "PartialObjectMetadataList".into(),
                "meta.k8s.io/v1".into(),
                "items",
            ),
            Form::Table => ("Table".into(), "meta.k8s.io/v1".into(), "rows"),
        };
        let mut rest = json!({"metadata": metadata});
        if self.form == Form::Table {
            rest["columnDefinitions"] = table::definitions(self.kind, self.custom);
        }

        if self.is_yaml {
            rest["kind"] = kind.into();
            rest["apiVersion"] = api_version.into();
            let empty = if is_empty { " []" } else { "" };
            return format!("{}{field}:{empty}\n", yaml::to_block_style(&rest));
        }

        let rest = rest.to_string();
        let fields = &rest[1..rest.len() - 1];
        format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}",{fields},"{field}":["#)
    }

    fn item(&self, stored: &[u8], now: i64) -> Result<String, ApiError> {
        let object = crate::object::parse_bytes(stored)?;
        let mut item = self.kind.to_served(object);
        match self.form {
            // As in Kubernetes, only custom resources have `apiVersion` and `kind` in a list.
            Form::Plain if self.kind.is_custom() => {}
            Form::Plain => remove_type(&mut item),
            Form::Table => item = table::row(self.kind, self.custom, &item, self.include, now),
            Form::Metadata => {
                item = table::metadata_only(&item);
                if self.prefers_protobuf {
                    remove_type(&mut item);
                }
            }
        }

        if self.is_yaml {
            return Ok(yaml::list_item(item));
        }
        Ok(item.to_string())
    }
}

pub(super) fn remove_type(item: &mut Value) {
    if let Some(fields) = item.as_object_mut() {
        fields.remove("apiVersion");
        fields.remove("kind");
    }
}
