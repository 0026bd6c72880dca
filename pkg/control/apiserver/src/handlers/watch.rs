//! Watches: streams the changes since a revision.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::{ApiError, Kind};
use svcnet_store::{Event, ListError, Range, Watcher};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};
use tokio_util::sync::CancellationToken;

use super::read::{self, Selection};
use super::{accounts, table};
use crate::auth::User;
use crate::http::{Form, Query, RequestInfo, response};
use crate::object;
use crate::server::Server;

/// Interval of bookmarks, which tell the client the revision that it has reached.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum duration of a watch for which the client sets no limit (kube-apiserver's --min-request-timeout).
const TIMEOUT_MIN_SECS: u64 = 1800;
/// Chunks queued for a slow client. Further changes wait in the store's history.
const CHUNKS_MAX: usize = 4;
/// Approximate size of a chunk in bytes.
const CHUNK: usize = 64 << 10;

/// The state of a watch.
struct Watch {
    watcher: Watcher,
    kind: &'static Kind,
    namespace: String,
    selection: Selection,
    form: Form,
    include: IncludeObject,
    /// Whether the client has the column definitions of its Table.
    columns_sent: bool,
    bookmarks: bool,
    chunk: Vec<u8>,
}

/// The client of a watch.
#[derive(Debug)]
pub(crate) struct Client {
    /// The watch is closed when the user's token or certificate becomes invalid.
    pub(crate) user: User,
    pub(crate) form: Form,
    /// Closes the connection when cancelled.
    pub(crate) abort: CancellationToken,
}

pub(crate) fn watch(
    server: &Arc<Server>,
    info: &RequestInfo,
    query: &Query,
    client: Client,
) -> Result<Response, ApiError> {
    let store = &server.registry.store;
    let selection = Selection::of(info, query)?;
    let asked = read::number(query, "resourceVersion")?.unwrap_or_default();
    let collection = server.registry.collection(info.kind);
    // A client without a revision needs the existing objects first.
    let send_initial = if query.has("sendInitialEvents") {
        query.flag("sendInitialEvents")
    } else {
        asked == 0
    };
    let range = Range {
        namespace: Some(info.namespace.clone()).filter(|n| !n.is_empty()),
        ..Range::default()
    };
    let snapshot = send_initial
        .then(|| store.list(collection, &range, None))
        .transpose();
    let snapshot = snapshot.map_err(|e| read::list_error(e, None))?;
    let from = match &snapshot {
        Some(snapshot) => snapshot.revision,
        None if asked == 0 => store.revision(),
        None => asked,
    };
    let watcher = match store.watch(collection, from) {
        Ok(watcher) => watcher,
        Err(error) => return Ok(gone(error)),
    };
    let seconds = read::number(query, "timeoutSeconds")?.filter(|s| *s > 0);
    // Random, so that the clients of a restarted server do not all reconnect at the same time.
    let seconds = seconds.unwrap_or_else(|| TIMEOUT_MIN_SECS + rand::random::<u64>() % TIMEOUT_MIN_SECS);
    let mut watch = Watch {
        watcher,
        kind: info.kind,
        namespace: info.namespace.clone(),
        selection,
        form: client.form,
        include: table::include(query)?,
        columns_sent: false,
        bookmarks: query.flag("allowWatchBookmarks"),
        chunk: Vec::new(),
    };
    let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
    let sender = Sender {
        chunks,
        unread_max: server.config.limits.unread_max,
        abort: client.abort,
    };
    let (server, marks_end) = (server.clone(), query.flag("sendInitialEvents"));
    let deadline = Instant::now() + Duration::from_secs(seconds.min(24 * 60 * 60));
    svcnet_runtime::task::spawn(async move {
        metrics::gauge!("svcnet_apiserver_watches", "resource" => watch.kind.plural).increment(1);
        let entries = snapshot.map(|s| s.entries).unwrap_or_default();
        let initial = entries.into_iter().map(|(_, entry)| entry.value);
        if watch.initial(initial, marks_end, &sender).await.is_some() {
            tokio::select! {
                // A change that follows a revocation must not be delivered.
                biased;
                () = invalidated(&server, &client.user) => {}
                () = watch.follow(&server, deadline, &sender) => {}
            }
        }
        metrics::gauge!("svcnet_apiserver_watches", "resource" => watch.kind.plural).decrement(1);
    });
    Ok(response::events(response::stream(receiver)))
}

/// The response to a watch that cannot start. As in kube-apiserver, its only event is the error. A revision
/// that the store has not reached comes from another store: a client that gets `Gone` relists, while one that
/// is told to wait would wait forever.
fn gone(error: ListError) -> Response {
    let why = match error {
        ListError::Compacted(compacted) => compacted.to_string(),
        ListError::Future { asked, current } => format!("too old resource version: {asked} ({current})"),
    };
    response::events(Body::from(error_event(&why)))
}

fn error_event(why: &str) -> String {
    let status = ApiError::new(svcnet_api::Reason::Expired, why).to_status();
    format!("{{\"type\":\"ERROR\",\"object\":{status}}}\n")
}

impl Watch {
    /// Sends the existing objects. Returns `None` if the client has disconnected.
    async fn initial(
        &mut self,
        values: impl Iterator<Item = Bytes>,
        marks_end: bool,
        sender: &Sender,
    ) -> Option<()> {
        for value in values {
            if self.selection.matches_bytes(&value) {
                self.event("ADDED", &value);
            }
            if self.chunk.len() >= CHUNK {
                self.flush(sender).await?;
            }
        }
        if marks_end {
            self.bookmark(true);
        }
        self.flush(sender).await
    }

    async fn follow(&mut self, server: &Server, deadline: Instant, sender: &Sender) {
        let mut bookmarks = interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
        bookmarks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut mark_due = false;
        loop {
            let pending = match self.watcher.pending() {
                Ok(pending) => pending,
                Err(compacted) => {
                    self.chunk
                        .extend_from_slice(error_event(&compacted.to_string()).as_bytes());
                    self.flush(sender).await;
                    return;
                }
            };
            for event in &pending.events {
                self.change(event);
                if self.chunk.len() >= CHUNK && self.flush(sender).await.is_none() {
                    return;
                }
            }
            // Only now does the watcher's position match what was sent.
            if mark_due && !pending.more {
                self.bookmark(false);
                mark_due = false;
            }
            if self.flush(sender).await.is_none() {
                return;
            }
            if pending.more {
                continue;
            }
            tokio::select! {
                changed = self.watcher.changed() => if changed.is_err() { return },
                _ = bookmarks.tick(), if self.bookmarks => mark_due = true,
                () = sleep_until(deadline) => return,
                () = server.shutdown.cancelled() => return,
                () = sender.chunks.closed() => return,
            }
        }
    }

    /// Sends a change. An object that no longer matches the selectors is reported as deleted.
    fn change(&mut self, event: &Event) {
        if !self.namespace.is_empty() && event.namespace() != self.namespace {
            return;
        }
        let is = !event.deleted && self.selection.matches_bytes(&event.value);
        let was = event
            .previous
            .as_ref()
            .is_some_and(|p| self.selection.matches_bytes(&p.value));
        match (was, is) {
            (false, true) => self.event("ADDED", &event.value),
            (true, true) => self.event("MODIFIED", &event.value),
            (true, false) if event.deleted => self.event("DELETED", &event.value),
            (true, false) => {
                // Send the previous state, at the revision of the change.
                let previous = event
                    .previous
                    .as_ref()
                    .map(|p| p.value.clone())
                    .unwrap_or_default();
                let mut last: Value = serde_json::from_slice(&previous).unwrap_or_default();
                object::metadata(&mut last)
                    .insert("resourceVersion".to_string(), event.revision.to_string().into());
                self.event("DELETED", &Bytes::from(last.to_string()));
            }
            (false, false) => {}
        }
    }

    fn event(&mut self, what: &str, stored: &Bytes) {
        let value = &read::served(self.kind, stored.clone());
        let head = format!("{{\"type\":\"{what}\",\"object\":");
        self.chunk.extend_from_slice(head.as_bytes());
        match self.form {
            Form::Plain => self.chunk.extend_from_slice(value),
            Form::Metadata => {
                let object: Value = serde_json::from_slice(value).unwrap_or_default();
                self.chunk
                    .extend_from_slice(table::metadata_only(&object).to_string().as_bytes());
            }
            Form::Table => {
                let object: Value = serde_json::from_slice(value).unwrap_or_default();
                let meta = json!({"resourceVersion": object::meta_text(&object, "resourceVersion")});
                let table = self.table(&object, self.include, &meta);
                self.chunk.extend_from_slice(table.to_string().as_bytes());
            }
        }
        self.chunk.extend_from_slice(b"}\n");
    }

    fn bookmark(&mut self, ends_initial: bool) {
        let revision = self.watcher.position();
        let mut meta = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if ends_initial {
            meta["annotations"] = json!({"k8s.io/initial-events-end": "true"});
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
        self.chunk
            .extend_from_slice(format!("{{\"type\":\"BOOKMARK\",\"object\":{object}}}\n").as_bytes());
    }

    /// A Table of one row. Only the first one defines the columns.
    fn table(&mut self, object: &Value, include: IncludeObject, meta: &Value) -> Value {
        let mut table = table::table(self.kind, std::slice::from_ref(object), include, meta);
        if std::mem::replace(&mut self.columns_sent, true) {
            table["columnDefinitions"] = Value::Null;
        }
        table
    }

    async fn flush(&mut self, sender: &Sender) -> Option<()> {
        if self.chunk.is_empty() {
            return Some(());
        }
        sender.send(std::mem::take(&mut self.chunk).into()).await
    }
}

/// The stream to the client.
struct Sender {
    chunks: mpsc::Sender<Bytes>,
    unread_max: Duration,
    abort: CancellationToken,
}

impl Sender {
    /// Returns `None` if the client has disconnected. A client that does not read is disconnected: other
    /// HTTP/2 streams could otherwise keep its connection, and the queued data, alive.
    async fn send(&self, chunk: Bytes) -> Option<()> {
        let Ok(sent) = tokio::time::timeout(self.unread_max, self.chunks.send(chunk)).await else {
            metrics::counter!("svcnet_apiserver_slow_readers_total").increment(1);
            self.abort.cancel();
            return None;
        };
        sent.ok()
    }
}

/// Returns once the user's token or certificate has expired or is revoked.
pub(super) async fn invalidated(server: &Server, user: &User) {
    match &user.token {
        Some(token) => tokio::select! {
            () = server.tokens.invalidated(token) => {}
            () = accounts::invalidated(server, token) => {}
        },
        None => server.tokens.certificate_revoked(user).await,
    }
}
