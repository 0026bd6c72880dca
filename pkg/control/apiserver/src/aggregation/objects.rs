//! Lists and watches the metadata of the objects that extension API servers store.
//!
//! As in kube-controller-manager, this covers the resources with the verbs `list`, `watch` and `delete`,
//! which leaves out metrics. While a backend is unavailable, its objects stay as they were last seen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::task::spawn;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::metadata::{
    Event, EventType, OBJECT_BYTES_MAX, PAGE_BYTES_MAX, Page, PrunedJson, Status, decode_object,
};
use super::remote::{Remote, set_identity};
use super::resource::Resource;
use super::{Aggregator, local};
use crate::auth::User;
use crate::object::meta_text;
use crate::outbound::forward::Reuse;
use crate::reconcile::{RETRY_MAX, RETRY_MIN, next_change};
use crate::registry::Registry;
use crate::registry::garbage_collector::{AggregatedKind, Backend, Meta};

/// How long the server waits at startup for the first lists. kube-controller-manager waits as long for its
/// caches.
const LOADING_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a change of an APIService, which allows the aggregator to load and probe it.
const CHANGE_DELAY: Duration = Duration::from_millis(250);
/// How often the resources that the probes have found are compared with the watched ones.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const WATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// Objects in one page of a list.
const PAGE_SIZE: usize = 500;
/// Limit on the pages of a list, in case a backend never sends the last one.
const PAGES_MAX: usize = 1000;
/// Limit on the metadata of all pages of a list: about 100,000 objects.
const LIST_BYTES_MAX: usize = 64 << 20;

const JSON: &str = "application/json";
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// One watched resource.
#[derive(Clone)]
struct WatchedResource {
    remote: Arc<Remote>,
    kind: Arc<AggregatedKind>,
}

struct RunningWatch {
    watched: WatchedResource,
    task: JoinHandle<Option<()>>,
}

/// Runs a watch for each aggregated resource until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, aggregator: Arc<Aggregator>, shutdown: CancellationToken) {
    let deadline = Instant::now() + LOADING_TIMEOUT;
    let mut running: BTreeMap<String, RunningWatch> = BTreeMap::new();

    let supervisor = async {
        loop {
            let changed = next_change(&registry, &[local::api_services()]);
            let remotes = aggregator.remotes();
            let is_probed = remotes
                .iter()
                .map(|remote| remote.observed())
                .all(|observed| observed.is_current || !observed.is_available);

            let mut desired = desired(&aggregator);
            for (resource, RunningWatch { watched, task }) in std::mem::take(&mut running) {
                let is_kept = match desired.get(&resource) {
                    Some(new) => new.is_same(&watched),
                    None => is_undiscovered(&aggregator, &watched.kind),
                };
                if is_kept {
                    desired.remove(&resource);
                    running.insert(resource, RunningWatch { watched, task });
                    continue;
                }

                task.abort();
                _ = task.await;
                // If the resource is still desired, its objects stay until the new list replaces them. A
                // dependent that is unknown while its owner is deleted with the policy `Orphan` would be
                // deleted later.
                if !desired.contains_key(&resource) {
                    registry.aggregated.remove(&watched.kind).await;
                }
            }

            for (resource, watched) in desired {
                let list_and_watch = watched.clone().follow(registry.clone());
                let task = spawn(shutdown.clone().run_until_cancelled_owned(list_and_watch));
                running.insert(resource, RunningWatch { watched, task });
            }

            if registry.aggregated.is_loading() {
                let is_listed = running
                    .values()
                    .all(|watch| registry.aggregated.is_listed(&watch.watched.kind));
                if !(is_probed && is_listed) && Instant::now() < deadline {
                    sleep(CHANGE_DELAY).await;
                    continue;
                }
                registry.aggregated.finish_loading().await;
            }

            if remotes.is_empty() {
                changed.await;
            } else {
                _ = timeout(DISCOVERY_INTERVAL, changed).await;
            }
            sleep(CHANGE_DELAY).await;
        }
    };
    shutdown.run_until_cancelled(supervisor).await;
}

/// The resources to watch by `PLURAL.GROUP`, each in the most preferred version that has it.
fn desired(aggregator: &Aggregator) -> BTreeMap<String, WatchedResource> {
    let mut desired = BTreeMap::new();
    for api in aggregator.apis(&[]) {
        let Some(remote) = aggregator.remote(&api.group, &api.version) else {
            continue;
        };

        for resource in remote.observed().resources.iter() {
            if !is_collectable(resource) {
                continue;
            }

            let kind = Arc::new(AggregatedKind {
                group: api.group.clone(),
                version: api.version.clone(),
                plural: resource.name.clone(),
                kind: resource.kind.clone(),
                namespaced: resource.namespaced,
                backend: remote.clone(),
            });
            let remote = remote.clone();
            desired
                .entry(kind.resource())
                .or_insert(WatchedResource { remote, kind });
        }
    }
    desired
}

/// Whether the APIService of a kind exists, but its last probe returned no resources.
fn is_undiscovered(aggregator: &Aggregator, kind: &AggregatedKind) -> bool {
    aggregator
        .remote(&kind.group, &kind.version)
        .is_some_and(|remote| !remote.observed().is_current)
}

fn is_collectable(resource: &Resource) -> bool {
    !resource.name.contains('/')
        && ["delete", "list", "watch"]
            .iter()
            .all(|verb| resource.verbs.iter().any(|own| own == verb))
}

impl WatchedResource {
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.remote, &other.remote)
            && self.kind.kind == other.kind.kind
            && self.kind.namespaced == other.kind.namespaced
    }

    async fn follow(self, registry: Arc<Registry>) {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let message = format!(
            "cannot watch {} for garbage collection, retrying",
            self.kind.resource()
        );

        loop {
            let mut revision_result = self.list(&registry).await.map(Some);
            while let Ok(Some(revision)) = revision_result {
                revision_result = self.watch(&registry, revision).await;
                if matches!(revision_result, Ok(Some(_))) {
                    backoff.reset();
                    // Bounds the requests to a backend that closes each watch at once.
                    sleep(RETRY_MIN).await;
                }
            }

            let delay = match revision_result {
                Ok(_) => backoff.next_delay(),
                Err(error) => backoff.failed(&message, &error.message),
            };
            sleep(delay).await;
        }
    }

    fn path(&self) -> String {
        format!("/{}/{}", self.remote.api.path(), self.kind.plural)
    }

    /// Replaces the known objects, and returns the revision of the list.
    async fn list(&self, registry: &Registry) -> Result<String, ApiError> {
        let mut objects = Vec::new();
        let mut bytes = 0;
        let mut path = format!("{}?limit={PAGE_SIZE}", self.path());

        for _ in 0..PAGES_MAX {
            let pruned = timeout(REQUEST_TIMEOUT, self.read_page(registry, &path))
                .await
                .map_err(|_| timed_out())??;
            let page = Page::decode(&pruned).map_err(backend_error)?;

            for item in pruned.objects() {
                bytes += item.len() + size_of::<Meta>();
                if bytes > LIST_BYTES_MAX {
                    let why = format!("the list has more than {LIST_BYTES_MAX} bytes of metadata");
                    return Err(backend_error(why));
                }
                if let Ok(object) = decode_object(item)
                    && let Some(meta) = Meta::of(&object)
                {
                    objects.push(meta);
                }
            }

            let token = page.metadata.continue_token.unwrap_or_default();
            if token.is_empty() {
                registry.aggregated.replace(&self.kind, objects).await;
                return Ok(page.metadata.resource_version.unwrap_or_default());
            }

            let token = utf8_percent_encode(&token, NON_ALPHANUMERIC);
            let next = format!("{}?limit={PAGE_SIZE}&continue={token}", self.path());
            if next == path {
                return Err(backend_error("the list repeats a page"));
            }
            path = next;
        }

        Err(backend_error(format!("the list has more than {PAGES_MAX} pages")))
    }

    async fn read_page(&self, registry: &Registry, path: &str) -> Result<PrunedJson, ApiError> {
        let request = Request::get(path)
            .header(ACCEPT, METADATA_LIST)
            .body(Body::empty())
            .map_err(ApiError::internal)?;
        let body = open(&self.remote, registry, request).await?;

        let _permit = self.remote.page_permits.acquire().await;
        prune(body, PAGE_BYTES_MAX).await
    }

    /// Applies changes until the backend closes the watch. Returns the revision to continue from, or `None`
    /// if that has expired.
    async fn watch(&self, registry: &Registry, mut revision: String) -> Result<Option<String>, ApiError> {
        let path = format!(
            "{}?watch=true&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            self.path(),
            WATCH_TIMEOUT.as_secs(),
            utf8_percent_encode(&revision, NON_ALPHANUMERIC)
        );
        let request = Request::get(&path)
            .header(ACCEPT, METADATA)
            .body(Body::empty())
            .map_err(ApiError::internal)?;
        let body = timeout(REQUEST_TIMEOUT, open(&self.remote, registry, request))
            .await
            .map_err(|_| timed_out())??;

        let mut chunks = body.into_data_stream();
        let mut line = PrunedJson::new(OBJECT_BYTES_MAX);
        while let Ok(Some(chunk)) = timeout(WATCH_TIMEOUT + REQUEST_TIMEOUT, chunks.next()).await {
            let chunk = chunk.map_err(backend_error)?;
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                line.extend(part).map_err(backend_error)?;
                if !part.ends_with(b"\n") {
                    continue;
                }

                let complete = std::mem::replace(&mut line, PrunedJson::new(OBJECT_BYTES_MAX));
                let event: Event = serde_json::from_slice(complete.text()).map_err(backend_error)?;
                let text = complete.objects().next().unwrap_or_default();
                if event.event_type() == EventType::Error {
                    let status: Status = serde_json::from_slice(text).unwrap_or_default();
                    return match status.code {
                        410 => Ok(None),
                        _ => Err(backend_error(status.message)),
                    };
                }

                let Ok(object) = decode_object(text) else {
                    continue;
                };
                match (event.event_type(), Meta::of(&object)) {
                    (EventType::Changed, Some(meta)) => registry.aggregated.upsert(&self.kind, meta).await,
                    (EventType::Deleted, Some(meta)) => registry.aggregated.delete(&self.kind, meta).await,
                    _ => {}
                }
                revision = meta_text(&object, "resourceVersion").to_string();
            }
        }

        Ok(Some(revision))
    }
}

impl Backend for Remote {
    fn request<'a>(
        &'a self,
        registry: &'a Registry,
        method: Method,
        path: &'a str,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        let media = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            JSON
        };
        let body = body.map_or_else(Body::empty, |body| body.to_string().into());
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, JSON)
            .header(CONTENT_TYPE, media)
            .body(body);

        Box::pin(async move {
            let request = request.map_err(ApiError::internal)?;
            exchange(self, registry, request).await
        })
    }
}

/// Sends a request whose response is an object, and returns that with its metadata only.
async fn exchange(remote: &Remote, registry: &Registry, request: Request<Body>) -> Result<Value, ApiError> {
    let exchanging = async {
        let body = open(remote, registry, request).await?;
        let pruned = prune(body, OBJECT_BYTES_MAX).await?;
        decode_object(pruned.text()).map_err(backend_error)
    };
    timeout(REQUEST_TIMEOUT, exchanging)
        .await
        .map_err(|_| timed_out())?
}

/// Sends a request as this server, and returns the body of a successful response.
async fn open(remote: &Remote, registry: &Registry, mut request: Request<Body>) -> Result<Body, ApiError> {
    if remote.cancellation.is_cancelled() || !remote.observed().is_available {
        return Err(backend_error(format!(
            "the APIService {} is unavailable",
            remote.api.name()
        )));
    }

    let user = User::apiserver();
    set_identity(
        request.headers_mut(),
        &json!({"username": user.name, "groups": user.groups}),
    )?;

    let response = remote
        .send(registry, request, Reuse::Allowed)
        .await
        .map_err(backend_error)?;
    let code = response.status();
    let body = Body::new(response.into_body());
    if code.is_success() {
        return Ok(body);
    }

    // Only a 404 with a Status body means that the object is gone. Any other may come from a backend that is
    // starting.
    let pruned = prune(body, OBJECT_BYTES_MAX).await.unwrap_or_default();
    let status = Status::decode(&pruned).unwrap_or_default();
    let reason = match status.reason.as_str() {
        "NotFound" => Reason::NotFound,
        "Conflict" => Reason::Conflict,
        _ => Reason::ServiceUnavailable,
    };
    let message = format!("{} responded with {code}: {}", remote.api.name(), status.message);
    Err(ApiError::new(reason, message))
}

async fn prune(body: Body, bytes_max: usize) -> Result<PrunedJson, ApiError> {
    let mut chunks = body.into_data_stream();
    let mut pruned = PrunedJson::new(bytes_max);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(backend_error)?;
        pruned.extend(&chunk).map_err(backend_error)?;
    }
    Ok(pruned)
}

fn backend_error(why: impl ToString) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, why.to_string())
}

fn timed_out() -> ApiError {
    backend_error(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))
}
