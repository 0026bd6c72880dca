//! Watches: streams the changes since a revision.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::{ApiError, Kind};
use svcnet_store::{Entry, Event, ListError, Range, Watcher};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};
use tokio_util::sync::CancellationToken;

use super::read::{self, Selection};
use super::{accounts, table};
use crate::auth::User;
use crate::http::{Form, Query, RequestInfo, response};
use crate::object;
use crate::registry::catalog::CustomKind;
use crate::registry::{Place, Registry};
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
    custom: Option<CustomKind>,
    place: Place,
    namespace: String,
    selection: Selection,
    form: Form,
    include: IncludeObject,
    /// Whether the client has the column definitions of its Table.
    columns_sent: bool,
    bookmarks: bool,
    closing: CancellationToken,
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
    /// Ends the watch when cancelled.
    pub(crate) closing: CancellationToken,
}

pub(crate) fn watch(
    server: &Arc<Server>,
    info: &RequestInfo,
    custom: Option<CustomKind>,
    query: &Query,
    client: Client,
) -> Result<Response, ApiError> {
    let store = &server.registry.store;
    let selection = Selection::of(info, query)?;
    let asked = read::number(query, "resourceVersion")?.unwrap_or_default();
    let place = server.registry.place(info.kind);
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
    let snapshot = send_initial.then(|| place.list(store, &range, None)).transpose();
    let snapshot = snapshot.map_err(|e| read::list_error(e, None))?;
    let from = match &snapshot {
        Some(snapshot) => snapshot.revision,
        None if asked == 0 => store.revision(),
        None => asked,
    };
    let watcher = match store.watch(place.collection, from) {
        Ok(watcher) => watcher,
        Err(error) => return Ok(gone(error)),
    };
    let seconds = read::number(query, "timeoutSeconds")?.filter(|s| *s > 0);
    // Random, so that the clients of a restarted server do not all reconnect at the same time.
    let seconds = seconds.unwrap_or_else(|| TIMEOUT_MIN_SECS + rand::random::<u64>() % TIMEOUT_MIN_SECS);
    let watch = Watch {
        watcher,
        kind: info.kind,
        custom,
        place,
        namespace: info.namespace.clone(),
        selection,
        form: client.form,
        include: table::include(query)?,
        columns_sent: false,
        bookmarks: query.flag("allowWatchBookmarks"),
        closing: client.closing,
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
    let entries = snapshot.map(|s| s.entries).unwrap_or_default();
    let initial = entries.into_iter().map(|(_, entry)| entry).collect();
    svcnet_runtime::task::spawn(watch.run(server, client.user, initial, marks_end, deadline, sender));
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
    response::events(Body::from(error_event(&expired(why))))
}

fn expired(why: String) -> ApiError {
    ApiError::new(svcnet_api::Reason::Expired, why)
}

fn error_event(error: &ApiError) -> String {
    format!("{{\"type\":\"ERROR\",\"object\":{}}}\n", error.to_status())
}

/// Returns once a custom kind is no longer served as it was.
async fn redefined(registry: &Registry, custom: Option<CustomKind>) {
    let Some(before) = custom.map(|custom| custom.installed) else {
        return std::future::pending().await;
    };
    while let Some(mut changes) = registry.catalog.changes() {
        let current = registry.catalog.installed(&before.definition.name);
        if !current.is_some_and(|current| current.is_like(&before)) || changes.changed().await.is_err() {
            return;
        }
    }
}

impl Watch {
    async fn run(
        mut self,
        server: Arc<Server>,
        user: User,
        initial: Vec<Entry>,
        marks_end: bool,
        deadline: Instant,
        sender: Sender,
    ) {
        metrics::gauge!("svcnet_apiserver_watches", "resource" => self.kind.plural).increment(1);
        if self
            .initial(&server.registry, initial, marks_end, &sender)
            .await
            .is_some()
        {
            tokio::select! {
                // A change that follows a revocation must not be delivered.
                biased;
                () = invalidated(&server, &user) => {}
                () = self.follow(&server, deadline, &sender) => {}
            }
        }
        metrics::gauge!("svcnet_apiserver_watches", "resource" => self.kind.plural).decrement(1);
    }

    /// Sends the existing objects. Returns `None` if the watch has ended.
    async fn initial(
        &mut self,
        registry: &Registry,
        mut entries: Vec<Entry>,
        marks_end: bool,
        sender: &Sender,
    ) -> Option<()> {
        if let Err(error) = registry.serve(self.custom.as_ref(), &mut entries).await {
            self.fail(&error, sender).await;
            return None;
        }
        for Entry { value, .. } in entries {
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

    async fn fail(&mut self, error: &ApiError, sender: &Sender) {
        self.chunk.extend_from_slice(error_event(error).as_bytes());
        self.flush(sender).await;
    }

    /// The changes of the watched objects, in the requested version.
    async fn own(
        &self,
        registry: &Registry,
        mut events: Vec<Arc<Event>>,
    ) -> Result<Vec<Arc<Event>>, ApiError> {
        events.retain(|event| self.place.concerns(event, &self.namespace));
        if self.custom.is_none() {
            return Ok(events);
        }

        // The previous states matter only to selectors. A deleted object may be older than its revision says.
        let selects = !self.selection.is_everything();
        let mut states = Vec::new();
        for event in &events {
            let revision = if event.deleted { 0 } else { event.revision };
            states.push(Entry {
                revision,
                value: event.value.clone(),
            });
            states.extend(event.previous.clone().filter(|_| selects));
        }
        registry.serve(self.custom.as_ref(), &mut states).await?;

        let mut states = states.into_iter();
        for event in events.iter_mut().map(Arc::make_mut) {
            event.value = states.next().map(|state| state.value).unwrap_or_default();
            if selects && event.previous.is_some() {
                event.previous = states.next();
            }
        }
        Ok(events)
    }

    async fn follow(&mut self, server: &Server, deadline: Instant, sender: &Sender) {
        let mut bookmarks = interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
        bookmarks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut redefined = Box::pin(redefined(&server.registry, self.custom.clone()));
        let (mut mark_due, mut is_last) = (false, false);
        loop {
            let pending = match self.watcher.pending() {
                Ok(pending) => pending,
                Err(compacted) => return self.fail(&expired(compacted.to_string()), sender).await,
            };
            let events = match self.own(&server.registry, pending.events).await {
                Ok(events) => events,
                Err(error) => return self.fail(&error, sender).await,
            };
            for event in &events {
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
            if is_last {
                return;
            }
            tokio::select! {
                // The deletions that preceded that of the definition are still sent.
                () = &mut redefined => is_last = true,
                changed = self.watcher.changed() => if changed.is_err() { return },
                _ = bookmarks.tick(), if self.bookmarks => mark_due = true,
                () = sleep_until(deadline) => return,
                () = server.shutdown.cancelled() => return,
                () = self.closing.cancelled() => return,
                () = sender.chunks.closed() => return,
            }
        }
    }

    /// Sends a change. An object that no longer matches the selectors is reported as deleted.
    fn change(&mut self, event: &Event) {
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
        let mut table = table::table(
            self.kind,
            self.custom.as_ref(),
            std::slice::from_ref(object),
            include,
            meta,
        );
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
