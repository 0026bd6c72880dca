//! Keeps a copy of the objects that the dashboard shows, with one kube-runtime watcher for each kind.
//!
//! The roles' informers are unsuitable here: they log a refusal and wait, whereas a viewer must see it, and
//! they drop the fields that explain why a pod does not start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kube::core::Status;
use kube::runtime::watcher::{self, Event};
use serde_json::Value;
use svcnet_model::meta;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{ResourceName, watch_text};
use svcnet_sync::Mutex;
use svcnet_why::gather::loader::{AnyObject, Failure, Listings};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::kinds::{self, OnChange, WatchedKind};

const RETRY_UNREACHABLE: Duration = Duration::from_secs(1);
/// Permissions and kinds rarely change, and each refusal is a line in the audit log.
const RETRY_REFUSED: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct Listing {
    pub(crate) kind: WatchedKind,
    objects: BTreeMap<ObjectKey, AnyObject>,
    pub(crate) is_listed: bool,
    /// While the API server is unreachable, the objects are the last known ones.
    pub(crate) failure: Option<Failure>,
}

#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) listings: Vec<Listing>,
    /// Counts the changes of kinds with [`OnChange::ReadBalancing`].
    pub(crate) balancing_version: u64,
}

impl Snapshot {
    /// The objects of a kind, ordered by key.
    pub(crate) fn all<K: Send + Sync + 'static>(&self, name: ResourceName) -> impl Iterator<Item = Arc<K>> {
        self.listing(name)
            .into_iter()
            .flat_map(|listing| listing.objects.values())
            .filter_map(|object| object.clone().downcast().ok())
    }

    pub(crate) fn failure(&self, name: ResourceName) -> Option<&Failure> {
        self.listing(name)?.failure.as_ref()
    }

    /// Converts the snapshot to the results of list requests. Of the failures, only 401 and 403 become
    /// errors.
    pub(crate) fn to_listings(&self) -> Listings {
        let mut listings = Listings::default();
        for listing in &self.listings {
            if listing.kind.on_change == OnChange::ReadBalancing {
                continue;
            }

            let objects = match &listing.failure {
                Some(Failure::Unauthorized(reason)) => {
                    let status = Status::failure(reason, "Unauthorized").with_code(401);
                    Err(kube::Error::Api(status.boxed()))
                }
                Some(Failure::Refused(reason)) => {
                    let status = Status::failure(reason, "Forbidden").with_code(403);
                    Err(kube::Error::Api(status.boxed()))
                }
                _ => Ok(listing.objects.values().cloned().collect()),
            };
            listings.insert(listing.kind.resource, objects);
        }
        listings
    }

    fn listing(&self, name: ResourceName) -> Option<&Listing> {
        self.listings
            .iter()
            .find(|listing| listing.kind.resource.name == name)
    }
}

struct Shared {
    snapshot: Mutex<Snapshot>,
    changed: Notify,
}

/// Dropping this stops the watches.
pub(crate) struct Watches {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

impl Watches {
    pub(crate) fn start(client: &kube::Client) -> Self {
        let kinds = kinds::all();
        let listings = kinds.iter().map(|kind| Listing {
            kind: *kind,
            objects: BTreeMap::new(),
            is_listed: false,
            failure: None,
        });

        let shared = Arc::new(Shared {
            snapshot: Mutex::new(Snapshot {
                listings: listings.collect(),
                balancing_version: 0,
            }),
            changed: Notify::new(),
        });

        let watches = kinds.into_iter().enumerate().map(|(index, kind)| Watch {
            client: client.clone(),
            shared: shared.clone(),
            index,
            kind,
        });
        Self {
            _tasks: watches.map(Watch::run).collect(),
            shared,
        }
    }

    /// Waits until something has changed since the last call.
    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// Returns `None` until each kind has been listed or has failed.
    pub(crate) fn snapshot(&self) -> Option<Snapshot> {
        let snapshot = self.shared.snapshot.lock();
        let is_complete = snapshot
            .listings
            .iter()
            .all(|listing| listing.is_listed || listing.failure.is_some());
        if is_complete { Some(snapshot.clone()) } else { None }
    }
}

struct Watch {
    client: kube::Client,
    shared: Arc<Shared>,
    /// The index of this watch's listing in the snapshot.
    index: usize,
    kind: WatchedKind,
}

impl Watch {
    async fn run(self) {
        loop {
            // A resumed watch does not signal its recovery, so each error starts a new watcher. Its list
            // clears the failure.
            let Err(error) = self.list_and_watch().await else {
                continue;
            };
            let Some(failure) = classify_error(error) else {
                continue;
            };

            let is_transient = matches!(failure, Failure::Unreachable(_));
            self.update(|listing| {
                if !is_transient {
                    listing.objects.clear();
                }
                listing.failure = Some(failure);
            });

            let pause = if is_transient {
                RETRY_UNREACHABLE
            } else {
                RETRY_REFUSED
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Lists and watches until the first error. The watcher renews its request every five minutes, and the
    /// server then checks the user's permissions again.
    async fn list_and_watch(&self) -> watcher::Result<()> {
        let resource = &self.kind.resource;
        let mut events = watch_text(self.client.clone(), &resource.name.into(), resource.namespace);
        let mut listed = BTreeMap::new();

        while let Some(event) = events.try_next().await? {
            match event {
                Event::Init => listed.clear(),
                Event::InitApply(json) => {
                    let (key, object) = self.decode(&json);
                    if let Some(object) = object.or_else(|| self.last_good(&key)) {
                        listed.insert(key, object);
                    }
                }
                Event::InitDone => self.update(|listing| {
                    listing.objects = std::mem::take(&mut listed);
                    listing.is_listed = true;
                    listing.failure = None;
                }),
                Event::Apply(json) => {
                    if let (key, Some(object)) = self.decode(&json) {
                        self.update(|listing| {
                            listing.objects.insert(key, object);
                        });
                    }
                }
                Event::Delete(json) => {
                    let key = object_key(&json);
                    self.update(|listing| {
                        listing.objects.remove(&key);
                    });
                }
            }
        }

        Ok(())
    }

    fn last_good(&self, key: &ObjectKey) -> Option<AnyObject> {
        self.shared.snapshot.lock().listings[self.index]
            .objects
            .get(key)
            .cloned()
    }

    /// Decodes an event. An undecodable object is `None`: it keeps its last good state, and the agents report
    /// it.
    fn decode(&self, json: &str) -> (ObjectKey, Option<AnyObject>) {
        let object = if self.kind.on_change == OnChange::ReadBalancing {
            Some(Arc::new(()) as AnyObject)
        } else {
            self.kind.resource.decode(json).ok()
        };
        (object_key(json), object)
    }

    fn update(&self, change: impl FnOnce(&mut Listing)) {
        let mut snapshot = self.shared.snapshot.lock();
        let listing = &mut snapshot.listings[self.index];
        let was_listed = listing.is_listed;
        change(listing);

        if self.kind.on_change == OnChange::ReadBalancing {
            snapshot.balancing_version += 1;
        }
        if self.kind.on_change != OnChange::Ignore || !was_listed {
            self.shared.changed.notify_one();
        }
    }
}

/// Returns `None` for an expired resource version, which only requires a new list.
fn classify_error(error: watcher::Error) -> Option<Failure> {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => Some(Failure::of(&error)),
        watcher::Error::WatchError(status) if status.code == 410 => None,
        watcher::Error::WatchError(status) => Some(Failure::Unreachable(status.message)),
        watcher::Error::NoResourceVersion => Some(Failure::Unreachable(error.to_string())),
    }
}

fn object_key(json: &str) -> ObjectKey {
    let object: Value = serde_json::from_str(json).unwrap_or_default();
    ObjectKey::new(meta::namespace(&object), meta::name(&object))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::extract::State;
    use http::{StatusCode, Uri};
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;
    use svcnet_ingress::gateway_view::RouteKind;
    use svcnet_status::RoutingObjects;

    use super::*;

    fn service(name: &str, spec: &Value) -> Value {
        json!({"metadata": {"namespace": "default", "name": name, "resourceVersion": "1"}, "spec": spec})
    }

    fn resource_name(plural: &str) -> ResourceName {
        let mut names = kinds::all().into_iter().map(|kind| kind.resource.name);
        names.find(|name| name.plural == plural).unwrap()
    }

    fn status(code: u16) -> Value {
        json!({"kind": "Status", "status": "Failure", "code": code, "message": "not for you"})
    }

    fn valid_service(name: &str) -> Value {
        service(name, &json!({}))
    }

    fn list(items: &[Value]) -> String {
        json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string()
    }

    fn event(kind: &str, object: &Value) -> String {
        format!("{}\n", json!({"type": kind, "object": object}))
    }

    fn service_names(snapshot: &Snapshot) -> Vec<String> {
        snapshot
            .all::<Service>(resource_name("services"))
            .filter_map(|service| service.metadata.name.clone())
            .collect()
    }

    /// Serves only HTTPRoutes: a list of one, and a watch without events.
    async fn serve_routes(uri: Uri) -> (StatusCode, String) {
        if !uri.path().ends_with("/httproutes") {
            return (StatusCode::NOT_FOUND, status(404).to_string());
        }
        if uri.query().is_some_and(|query| query.contains("watch=true")) {
            std::future::pending::<()>().await;
        }

        (StatusCode::OK, list(&[valid_service("a")]))
    }

    /// Refuses Pods and serves only Services. Their first watch adds `b` and expires. In the second list,
    /// `a` is gone, `b` is undecodable and `c` is new. The second watch adds `d` and deletes `c`.
    async fn serve_services(State(requests): State<Arc<AtomicUsize>>, uri: Uri) -> (StatusCode, String) {
        match uri.path() {
            "/api/v1/services" => {}
            "/api/v1/pods" => return (StatusCode::FORBIDDEN, status(403).to_string()),
            _ => return (StatusCode::NOT_FOUND, status(404).to_string()),
        }

        let body = match requests.fetch_add(1, Ordering::Relaxed) {
            0 => list(&[valid_service("a")]),
            1 => event("ADDED", &valid_service("b")) + &event("ERROR", &status(410)),
            2 => list(&[service("b", &json!({"ports": "none"})), valid_service("c")]),
            3 => event("ADDED", &valid_service("d")) + &event("DELETED", &valid_service("c")),
            _ => std::future::pending().await,
        };
        (StatusCode::OK, body)
    }

    async fn first_snapshot(server: Router) -> Snapshot {
        let watches = Watches::start(&kube::Client::new(server, "default"));

        let listed = async {
            loop {
                watches.changed().await;
                if let Some(snapshot) = watches.snapshot() {
                    return snapshot;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), listed)
            .await
            .unwrap()
    }

    /// Why the Ingresses are unread if the API server responds to every request with `code`.
    async fn unread(code: StatusCode) -> String {
        let server = Router::new().fallback((code, status(code.as_u16()).to_string()));
        let snapshot = first_snapshot(server).await;

        RoutingObjects::take(&mut snapshot.to_listings()).unread.unwrap()
    }

    #[tokio::test]
    async fn rejected_credentials_differ_from_a_missing_permission() {
        let rejected = unread(StatusCode::UNAUTHORIZED).await;
        assert!(
            rejected.starts_with("the API server rejected the credentials"),
            "{rejected}"
        );

        let forbidden = unread(StatusCode::FORBIDDEN).await;
        assert_eq!(forbidden, "this user may not list Ingresses");
    }

    #[tokio::test]
    async fn routes_get_their_kind_from_their_list() {
        let snapshot = first_snapshot(Router::new().fallback(serve_routes)).await;

        let routes = RoutingObjects::take(&mut snapshot.to_listings()).routes;
        assert!(matches!(routes[..], [(RouteKind::Http, _)]));
    }

    #[tokio::test]
    async fn watches_follow_changes_keep_undecodable_objects_and_report_refusals() {
        let server: Router = Router::new().fallback(serve_services).with_state(Arc::default());
        let watches = Watches::start(&kube::Client::new(server, "default"));

        let converged = async {
            loop {
                watches.changed().await;
                if let Some(snapshot) = watches.snapshot()
                    && service_names(&snapshot) == ["b", "d"]
                {
                    return snapshot;
                }
            }
        };
        let snapshot = tokio::time::timeout(Duration::from_secs(60), converged)
            .await
            .unwrap();

        assert_eq!(snapshot.failure(resource_name("services")), None);
        assert_eq!(
            snapshot.failure(resource_name("pods")),
            Some(&Failure::Refused("not for you".into()))
        );
        assert_eq!(
            snapshot.failure(resource_name("nodes")),
            Some(&Failure::NotServed)
        );
    }
}
