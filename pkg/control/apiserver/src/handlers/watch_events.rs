//! Encodes the events of a watch.

use bytes::Bytes;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::{ApiError, Kind};
use svcnet_store::Event;

use super::selection::Selection;
use super::{read, table};
use crate::budget::Job;
use crate::http::Form;
use crate::object;
use crate::registry::catalog::CustomKind;

/// Approximate size of a chunk in bytes. A longer object is sent as it is stored, without a copy.
const CHUNK: usize = 64 << 10;

/// The type of an event that has a changed object.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventType {
    Added,
    Modified,
    Deleted,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

/// Collects events until they are sent.
pub(super) struct Encoder {
    kind: &'static Kind,
    custom: Option<CustomKind>,
    form: Form,
    include: IncludeObject,
    /// Whether the client has the column definitions of its Table.
    columns_sent: bool,
    full_chunks: Vec<Bytes>,
    chunk: Vec<u8>,
}

pub(super) fn error_event(error: &ApiError) -> String {
    format!("{{\"type\":\"ERROR\",\"object\":{}}}\n", error.to_status())
}

impl Encoder {
    pub(super) fn new(
        kind: &'static Kind,
        custom: Option<CustomKind>,
        form: Form,
        include: IncludeObject,
    ) -> Self {
        Self {
            kind,
            custom,
            form,
            include,
            columns_sent: false,
            full_chunks: Vec::new(),
            chunk: Vec::new(),
        }
    }

    /// Whether objects are decoded and written again.
    pub(super) fn is_rendered(&self) -> bool {
        self.form != Form::Plain || self.kind.is_view()
    }

    /// The events that were added since the last call.
    pub(super) fn take(&mut self) -> Vec<Bytes> {
        self.end_chunk();
        std::mem::take(&mut self.full_chunks)
    }

    /// Adds a change. An object that no longer matches the selectors is reported as deleted.
    pub(super) async fn change(
        &mut self,
        job: &Job,
        selection: &Selection,
        event: &Event,
    ) -> Result<(), ApiError> {
        let is_selected = !event.deleted && selection.selects(job, &event.value).await?;
        let mut selected_before = None;
        if let Some(previous) = &event.previous
            && selection.selects(job, &previous.value).await?
        {
            selected_before = Some(&previous.value);
        }

        match (selected_before, is_selected) {
            (None, true) => self.event(job, EventType::Added, &event.value).await,
            (Some(_), true) => self.event(job, EventType::Modified, &event.value).await,
            (Some(_), false) if event.deleted => self.event(job, EventType::Deleted, &event.value).await,
            (Some(previous), false) => {
                // Send the previous state, at the revision of the change.
                job.prepare_read(previous).await?;
                let last = with_revision(previous, event.revision)?;
                self.event(job, EventType::Deleted, &last).await
            }
            (None, false) => Ok(()),
        }
    }

    pub(super) async fn event(
        &mut self,
        job: &Job,
        event_type: EventType,
        stored: &Bytes,
    ) -> Result<(), ApiError> {
        if self.is_rendered() {
            job.prepare_read(stored).await?;
        }
        let served = read::served(self.kind, stored.clone());
        let object = match self.form {
            Form::Plain => served,
            Form::Metadata => table::metadata_only(&object::parse_bytes(&served)?)
                .to_string()
                .into(),
            Form::Table => {
                let object = object::parse_bytes(&served)?;
                let metadata = json!({"resourceVersion": object::meta_text(&object, "resourceVersion")});
                self.table(&object, self.include, &metadata).to_string().into()
            }
        };

        self.write(format!("{{\"type\":\"{}\",\"object\":", event_type.as_str()).as_bytes());
        if object.len() < CHUNK {
            self.write(&object);
        } else {
            self.end_chunk();
            self.full_chunks.push(object);
        }
        self.write(b"}\n");
        if self.chunk.len() >= CHUNK {
            self.end_chunk();
        }
        Ok(())
    }

    pub(super) fn bookmark(&mut self, revision: u64) {
        self.write_bookmark(revision, None);
    }

    /// Adds the bookmark that follows the initial events.
    pub(super) fn initial_events_end(&mut self, revision: u64) {
        self.write_bookmark(revision, Some(json!({"k8s.io/initial-events-end": "true"})));
    }

    fn write_bookmark(&mut self, revision: u64, annotations: Option<Value>) {
        let mut meta = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if let Some(annotations) = annotations {
            meta["annotations"] = annotations;
        }

        let object = match self.form {
            Form::Plain => {
                json!({"kind": self.kind.kind, "apiVersion": self.kind.api_version(), "metadata": meta})
            }
            Form::Metadata => table::metadata_only(&json!({"metadata": meta})),
            // Clients look for the annotation in the object of a row.
            Form::Table => {
                let object = json!({"metadata": meta});
                let list = json!({"resourceVersion": revision.to_string()});
                self.table(&object, IncludeObject::Metadata, &list)
            }
        };

        self.write(format!("{{\"type\":\"BOOKMARK\",\"object\":{object}}}\n").as_bytes());
    }

    pub(super) fn error(&mut self, error: &ApiError) {
        self.write(error_event(error).as_bytes());
    }

    /// A Table of one row. Only the first one defines the columns.
    fn table(&mut self, object: &Value, include: IncludeObject, meta: &Value) -> Value {
        let mut table = table::table(self.kind, self.custom.as_ref(), object, include, meta);
        if self.columns_sent {
            table["columnDefinitions"] = Value::Null;
        }
        self.columns_sent = true;
        table
    }

    fn write(&mut self, bytes: &[u8]) {
        self.chunk.extend_from_slice(bytes);
    }

    fn end_chunk(&mut self) {
        if !self.chunk.is_empty() {
            let chunk = std::mem::take(&mut self.chunk);
            self.full_chunks.push(chunk.into_boxed_slice().into());
        }
    }
}

fn with_revision(stored: &[u8], revision: u64) -> Result<Bytes, ApiError> {
    let mut object = object::parse_bytes(stored)?;
    object::metadata(&mut object).insert("resourceVersion".to_string(), revision.to_string().into());
    Ok(object.to_string().into())
}
