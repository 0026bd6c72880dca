//! Watches: streams the changes since a revision.
//!
//! A watch holds changes only while its client's allowance covers them. Otherwise they wait in the store's
//! history.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_store::{Entry, Event, ListError, Watcher};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::list::{self, Lister, Output, Window};
use super::selection::Selection;
use super::watch_events::{Encoder, EventType, error_event};
use super::{accounts, table};
use crate::auth::User;
use crate::budget::{Allowance, Download};
use crate::http::{Form, Query, RequestInfo, response};
use crate::node_watches::Subscription;
use crate::registry::catalog::CustomKind;
use crate::registry::{Location, Registry};
use crate::server::Server;

/// Interval of bookmarks, which report the revision that the watch has reached.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum duration of a watch for which the client sets no limit (kube-apiserver's --min-request-timeout).
const TIMEOUT_MIN_SECS: u64 = 1800;
/// Chunks queued for a slow client. Further changes wait in the store's history.
const CHUNKS_MAX: usize = 4;
/// The existing objects that are encoded at a time, in bytes.
const INITIAL_SLICE_BYTES: usize = 256 << 10;
/// The memory of an event besides its object.
const EVENT_BYTES: usize = 128;

/// The state of a watch.
struct Watch {
    server: Arc<Server>,
    watcher: Watcher,
    /// Set if the watch selects the pods of one node.
    subscription: Option<Subscription>,
    kind: &'static Kind,
    custom: Option<CustomKind>,
    location: Location,
    namespace: String,
    selection: Selection,
    bookmarks: bool,
    deadline: Instant,
    allowance: Allowance,
    encoder: Encoder,
    sender: Sender,
}

/// The client of a watch.
#[derive(Debug)]
pub(crate) struct Client {
    /// The watch is closed when the user's token or certificate becomes invalid.
    pub(crate) user: User,
    pub(crate) allowance: Allowance,
    pub(crate) form: Form,
    /// Closes the connection when cancelled.
    pub(crate) abort: CancellationToken,
    /// Ends the watch when cancelled.
    pub(crate) closing: CancellationToken,
}

/// The objects that exist when a watch starts, and the memory for sending them.
struct InitialEvents {
    entries: Vec<Entry>,
    download: Download,
    /// Whether a bookmark follows them.
    sends_end_bookmark: bool,
}

/// Some changes that may concern a watch, and the memory for sending them.
struct Batch {
    events: Vec<Arc<Event>>,
    download: Download,
    /// Whether more changes are available.
    more: bool,
}

/// Why a watch terminates.
enum Termination {
    /// The watch has timed out, its client has disconnected, or the server is shutting down.
    Closed,
    /// The client gets an event with this error.
    Failed(ApiError),
}

pub(crate) async fn watch(
    server: &Arc<Server>,
    info: &RequestInfo,
    custom: Option<CustomKind>,
    query: &Query,
    client: Client,
) -> Result<Response, ApiError> {
    let registry = &server.registry;
    let selection = Selection::of(info, query)?;
    let mut from = list::number(query, "resourceVersion")?.unwrap_or_default();
    let duration = duration(query)?;
    let include = table::include(query)?;
    let encoder = Encoder::new(info.kind, custom.clone(), client.form, include);

    // A client without a revision needs the existing objects first.
    let sends_end_bookmark = query.flag("sendInitialEvents");
    let mut initial = None;
    if sends_end_bookmark || (from == 0 && !query.has("sendInitialEvents")) {
        let lister = Lister {
            registry,
            info,
            custom: custom.as_ref(),
            selection: &selection,
            allowance: &client.allowance,
            output: if encoder.is_rendered() {
                Output::Rendered
            } else {
                Output::Stored
            },
        };
        let (page, download) = match lister.page(&Window::default()).await {
            Ok(found) => found,
            Err(error) if error.reason == Reason::TooManyRequests => return Err(error),
            Err(error) => return Ok(response::events(Body::from(error_event(&error)))),
        };
        from = page.revision;
        initial = Some(Box::new(InitialEvents {
            entries: page.entries,
            download,
            sends_end_bookmark,
        }));
    } else if from == 0 {
        from = registry.store.revision();
    }

    let location = registry.location(info.kind);
    let watcher = match registry.store.watch(location.collection, from) {
        Ok(watcher) => watcher,
        // As in kube-apiserver, the only event is the error.
        Err(error) => return Ok(response::events(Body::from(error_event(&expired_error(error))))),
    };

    let mut subscription = None;
    if info.kind.kind == "Pod"
        && info.kind.defined.is_none()
        && let Some(node) = selection.node()
    {
        subscription = Some(
            server
                .node_watches
                .subscribe(&registry.store, location.collection, node),
        );
    }

    let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
    let mut watch = Watch {
        server: server.clone(),
        watcher,
        subscription,
        kind: info.kind,
        custom,
        location,
        namespace: info.namespace.clone(),
        selection,
        bookmarks: query.flag("allowWatchBookmarks"),
        deadline: Instant::now() + duration,
        allowance: client.allowance,
        encoder,
        sender: Sender {
            chunks,
            unread_max: server.config.limits.unread_max,
            abort: client.abort,
            closing: client.closing,
        },
    };

    // Borrowed, because the future of an `async fn` has room for two copies of each argument.
    let user = client.user;
    svcnet_runtime::task::spawn(async move { watch.run(&user, initial).await });
    Ok(response::events(response::stream(receiver)))
}

fn duration(query: &Query) -> Result<Duration, ApiError> {
    let seconds = match list::number(query, "timeoutSeconds")? {
        Some(seconds @ 1..) => seconds,
        // Random, so that the clients of a restarted server do not all reconnect at the same time.
        _ => TIMEOUT_MIN_SECS + rand::random::<u64>() % TIMEOUT_MIN_SECS,
    };
    Ok(Duration::from_secs(seconds.min(24 * 60 * 60)))
}

/// The error of a watch that cannot continue from its revision. A revision that the store has not reached
/// comes from another store, so it is reported as `Gone` too: the client then relists instead of retrying
/// forever.
fn expired_error(error: ListError) -> ApiError {
    let why = match error {
        ListError::Compacted(compacted) => compacted.to_string(),
        ListError::Future {
            asked: requested,
            current,
        } => format!("too old resource version: {requested} ({current})"),
    };
    ApiError::new(Reason::Expired, why)
}

/// Returns once the definition of a custom kind is changed or deleted.
async fn wait_for_redefinition(registry: &Registry, custom: Option<CustomKind>) {
    let Some(before) = custom.map(|custom| custom.installed) else {
        return std::future::pending().await;
    };
    while let Some(mut changes) = registry.catalog.changes() {
        let current = registry.catalog.installed(&before.definition.name);
        if !current.is_some_and(|current| current.serves_same_as(&before)) || changes.changed().await.is_err()
        {
            return;
        }
    }
}

impl Watch {
    async fn run(&mut self, user: &User, initial: Option<Box<InitialEvents>>) {
        let gauge = self.server.measurements.watches(self.kind);
        gauge.add(1.0);
        if let Err(Termination::Failed(error)) = self.serve(user, initial).await {
            self.encoder.error(&error);
            _ = self.flush(self.allowance.download()).await;
        }
        gauge.add(-1.0);
    }

    async fn serve(&mut self, user: &User, initial: Option<Box<InitialEvents>>) -> Result<(), Termination> {
        // Boxed, so that a watch does not keep the memory of this step.
        if let Some(initial) = initial {
            Box::pin(self.send_initial(*initial)).await?;
        }

        let server = self.server.clone();
        tokio::select! {
            // A change that follows a revocation must not be delivered.
            biased;
            () = invalidated(&server, user) => Ok(()),
            followed = self.follow() => followed,
        }
    }

    async fn send_initial(&mut self, initial: InitialEvents) -> Result<(), Termination> {
        let download = Arc::new(initial.download);
        let mut entries = initial.entries.into_iter().peekable();
        while entries.peek().is_some() {
            let mut slice = Vec::new();
            let mut bytes = 0;
            while bytes < INITIAL_SLICE_BYTES
                && let Some(entry) = entries.next()
            {
                bytes += entry.value.len();
                slice.push(entry);
            }

            let job = self.allowance.job();
            job.run(pin!(self.encode_existing(slice))).await?;
            self.sender.send(self.encoder.take(), &download).await?;
        }

        if initial.sends_end_bookmark {
            self.encoder.initial_events_end(self.watcher.position());
        }
        self.sender.send(self.encoder.take(), &download).await
    }

    async fn encode_existing(&mut self, mut entries: Vec<Entry>) -> Result<(), ApiError> {
        let registry = &self.server.registry;
        if !self.selection.reads_content() {
            registry.serve(self.custom.as_ref(), &mut entries).await?;
        }

        let job = registry.budget.job();
        for entry in entries {
            self.encoder.event(&job, EventType::Added, &entry.value).await?;
        }
        Ok(())
    }

    async fn follow(&mut self) -> Result<(), Termination> {
        let mut bookmarks = svcnet_runtime::ticks::after_each(BOOKMARK_INTERVAL);
        let server = self.server.clone();
        let mut redefined = Box::pin(wait_for_redefinition(&server.registry, self.custom.clone()));
        let mut is_bookmark_due = false;
        let mut is_last = false;

        loop {
            let batch = self.next_batch().await?;
            if !batch.events.is_empty() {
                let job = self.allowance.job();
                job.run(Box::pin(self.encode_changes(batch.events)).as_mut())
                    .await?;
            }
            // Only now does the watcher's position match what was sent.
            if is_bookmark_due && !batch.more {
                self.encoder.bookmark(self.watcher.position());
                is_bookmark_due = false;
            }
            self.flush(batch.download).await?;

            if batch.more {
                tokio::task::consume_budget().await;
                continue;
            }
            if is_last {
                return Ok(());
            }

            tokio::select! {
                // One more pass sends the deletions of objects that preceded the deletion of their
                // definition.
                () = &mut redefined => is_last = true,
                result = changed(&mut self.watcher, self.subscription.as_ref()) => result?,
                _ = bookmarks.tick(), if self.bookmarks => is_bookmark_due = true,
                () = wait_for_close(&server, self.deadline, &self.sender) => return Ok(()),
            }
        }
    }

    /// Takes the next changes, once the client has room for them.
    async fn next_batch(&mut self) -> Result<Batch, Termination> {
        let mut download = self.allowance.download();
        loop {
            if let Some(subscription) = &mut self.subscription {
                subscription.skip(&mut self.watcher);
            }

            let position = self.watcher.position();
            let mut pending = self
                .watcher
                .pending()
                .map_err(|compacted| expired_error(ListError::Compacted(compacted)))?;
            pending.events.retain(|event| self.may_match(event));

            let bytes = pending
                .events
                .iter()
                .map(|event| event.value.len() + EVENT_BYTES)
                .sum();
            let cost = self.cost(&download, bytes);
            if download.try_reserve(cost) {
                return Ok(Batch {
                    events: pending.events,
                    download,
                    more: pending.more,
                });
            }

            drop(pending);
            let store = &self.server.registry.store;
            self.watcher = store
                .watch(self.location.collection, position)
                .map_err(expired_error)?;
            tokio::select! {
                // A watch never gets 429. It retries until its changes are compacted out of the history.
                _ = Box::pin(download.reserve(cost)) => {}
                () = wait_for_close(&self.server, self.deadline, &self.sender) => {
                    return Err(Termination::Closed);
                }
            }
        }
    }

    fn may_match(&self, event: &Event) -> bool {
        if !self.location.matches_event(event, &self.namespace) {
            return false;
        }
        let previous = event.previous.as_ref();
        self.selection.may_select(&event.value)
            || previous.is_some_and(|entry| self.selection.may_select(&entry.value))
    }

    fn cost(&self, download: &Download, bytes: usize) -> usize {
        if self.encoder.is_rendered() || self.custom.is_some() {
            return bytes;
        }
        download.cost_of_stored(bytes)
    }

    async fn encode_changes(&mut self, mut events: Vec<Arc<Event>>) -> Result<(), ApiError> {
        if self.custom.is_some() {
            self.convert(&mut events).await?;
        }

        let job = self.server.registry.budget.job();
        for event in events {
            self.encoder.change(&job, &self.selection, &event).await?;
        }
        Ok(())
    }

    /// Converts the changed custom resources to the requested version.
    async fn convert(&self, events: &mut [Arc<Event>]) -> Result<(), ApiError> {
        // The previous states matter only to selectors. A deleted object may be older than its revision
        // suggests.
        let has_selectors = !self.selection.is_everything();
        let mut states = Vec::new();
        for event in events.iter() {
            let revision = if event.deleted { 0 } else { event.revision };
            states.push(Entry {
                revision,
                value: event.value.clone(),
            });
            if has_selectors && let Some(previous) = &event.previous {
                states.push(previous.clone());
            }
        }

        self.server
            .registry
            .serve(self.custom.as_ref(), &mut states)
            .await?;

        let mut states = states.into_iter();
        for event in events.iter_mut().map(Arc::make_mut) {
            event.value = states.next().map(|state| state.value).unwrap_or_default();
            if has_selectors && event.previous.is_some() {
                event.previous = states.next();
            }
        }
        Ok(())
    }

    async fn flush(&mut self, mut download: Download) -> Result<(), Termination> {
        let chunks = self.encoder.take();
        if chunks.is_empty() {
            return Ok(());
        }
        download.resize(self.cost(&download, chunks.iter().map(Bytes::len).sum()));
        self.sender.send(chunks, &Arc::new(download)).await
    }
}

/// Waits for changes that may concern a watch.
async fn changed(watcher: &mut Watcher, subscription: Option<&Subscription>) -> Result<(), Termination> {
    match subscription {
        Some(subscription) if subscription.covers(watcher) => {
            subscription.signalled().await;
            Ok(())
        }
        _ => watcher.changed().await.map_err(|_| Termination::Closed),
    }
}

/// Returns when the watch must be closed, even if changes are pending.
async fn wait_for_close(server: &Server, deadline: Instant, sender: &Sender) {
    tokio::select! {
        () = sleep_until(deadline) => {}
        () = server.shutdown.cancelled() => {}
        () = sender.closing.cancelled() => {}
        () = sender.chunks.closed() => {}
    }
}

impl From<ApiError> for Termination {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

/// The stream to the client.
struct Sender {
    chunks: mpsc::Sender<Bytes>,
    unread_max: Duration,
    abort: CancellationToken,
    closing: CancellationToken,
}

impl Sender {
    /// A client that does not read is disconnected: other HTTP/2 streams could otherwise keep its connection,
    /// and the queued data, alive.
    async fn send(&self, chunks: Vec<Bytes>, download: &Arc<Download>) -> Result<(), Termination> {
        for chunk in chunks {
            let sending = self.chunks.send(download.attach(chunk));
            let Ok(sent) = tokio::time::timeout(self.unread_max, sending).await else {
                metrics::counter!("svcnet_apiserver_slow_readers_total").increment(1);
                self.abort.cancel();
                return Err(Termination::Closed);
            };
            sent.map_err(|_| Termination::Closed)?;
        }
        Ok(())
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
