//! Keeps a copy of the objects that the picture depends on.
//!
//! The informers of the roles do not fit here: they log a refusal and wait, where a viewer must be told, and they drop the fields
//! that explain why a pod does not start.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{AsyncBufReadExt as _, StreamExt as _};
use serde_json::Value;
use svcnet_api::types::ObjectKey;
use svcnet_api::{Fields as _, meta};
use svcnet_runtime::lenient::{self, limit_nesting};
use svcnet_runtime::reason;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::kinds::{self, Kind, Object, WatchPriority};

const PAGE_LENGTH: usize = 500;
const RETRY_UNREACHABLE: Duration = Duration::from_secs(1);
/// Rights and kinds are seldom added, and each refusal is a line in the audit log.
const RETRY_REFUSED: Duration = Duration::from_secs(60);
/// The server checks the user's rights only when a watch begins.
const WATCH_SECONDS: u32 = 300;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The user may not read the kind.
    Refused(String),
    NotServed,
    /// The objects are the last known ones.
    Unreachable(String),
}

#[derive(Clone)]
pub(crate) struct Listing {
    pub(crate) kind: Kind,
    objects: BTreeMap<ObjectKey, Object>,
    pub(crate) is_listed: bool,
    pub(crate) failure: Option<Failure>,
}

#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) listings: Vec<Listing>,
    /// Counts the changes of kinds with [`WatchPriority::Balancing`].
    pub(crate) balancing_version: u64,
}

impl Snapshot {
    /// In the order of their keys.
    pub(crate) fn all<T: Any + Send + Sync>(&self) -> impl Iterator<Item = Arc<T>> {
        let listings = self.listings.iter();
        listings.flat_map(|listing| {
            listing
                .objects
                .values()
                .map_while(|object| object.clone().downcast().ok())
        })
    }

    pub(crate) fn failure(&self, plural: &str) -> Option<&Failure> {
        let mut listings = self.listings.iter();
        listings
            .find(|listing| listing.kind.plural == plural)?
            .failure
            .as_ref()
    }
}

struct Shared {
    snapshot: Mutex<Snapshot>,
    changed: Notify,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Snapshot> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The watches end when this is dropped.
pub(crate) struct Watches {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

impl Watches {
    pub(crate) fn start(client: &kube::Client) -> Self {
        let kinds = kinds::all();
        let listings = kinds.iter().map(|kind| Listing {
            kind: kind.clone(),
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
        let watches = kinds.into_iter().enumerate().map(|(place, kind)| Watch {
            client: client.clone(),
            shared: shared.clone(),
            place,
            kind,
        });
        Self {
            _tasks: watches.map(Watch::run).collect(),
            shared,
        }
    }

    /// Returns if something has changed since the last call.
    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// `None` until each kind is listed, or has failed.
    pub(crate) fn snapshot(&self) -> Option<Snapshot> {
        let snapshot = self.shared.lock();
        let mut listings = snapshot.listings.iter();
        let is_complete = listings.all(|listing| listing.is_listed || listing.failure.is_some());
        is_complete.then(|| snapshot.clone())
    }
}

struct Watch {
    client: kube::Client,
    shared: Arc<Shared>,
    /// Of its listing.
    place: usize,
    kind: Kind,
}

impl Watch {
    async fn run(self) {
        loop {
            let Err(error) = self.follow().await else { continue };
            let failure = match error.downcast_ref() {
                Some(kube::Error::Api(status)) if status.code == 404 => Failure::NotServed,
                Some(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => {
                    Failure::Refused(status.message.clone())
                }
                _ => Failure::Unreachable(reason(&*error)),
            };
            let is_passing = matches!(failure, Failure::Unreachable(_));
            self.update(|listing| {
                if !is_passing {
                    listing.objects.clear();
                }
                listing.failure = Some(failure);
            });
            tokio::time::sleep(if is_passing {
                RETRY_UNREACHABLE
            } else {
                RETRY_REFUSED
            })
            .await;
        }
    }

    /// Lists, and watches until the server no longer has the revision to continue from.
    async fn follow(&self) -> anyhow::Result<()> {
        let mut revision = self.list().await?;
        loop {
            let query = format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}");
            let request = self.request(&query, ("resourceVersion", &revision))?;
            let mut lines = std::pin::pin!(self.client.request_stream(request).await?.lines());
            while let Some(line) = lines.next().await {
                let mut event: Value = serde_json::from_str(&limit_nesting(&line?))?;
                let object = event["object"].take();
                revision = object["metadata"].text("resourceVersion").to_string();
                match event.text("type") {
                    "ADDED" | "MODIFIED" => {
                        if let (key, Some(object)) = self.decode(object) {
                            self.update(|listing| _ = listing.objects.insert(key, object));
                        }
                    }
                    "DELETED" => self.update(|listing| _ = listing.objects.remove(&key(&object))),
                    "ERROR" if object.number("code") == 410 => return Ok(()),
                    "ERROR" => anyhow::bail!("{}", object.text("message")),
                    _ => {}
                }
            }
            tokio::time::sleep(RETRY_UNREACHABLE).await;
        }
    }

    /// Returns the revision of the list.
    async fn list(&self) -> anyhow::Result<String> {
        let (mut objects, mut position) = (BTreeMap::new(), String::new());
        loop {
            let request = self.request(&format!("limit={PAGE_LENGTH}"), ("continue", &position))?;
            let text = self.client.request_text(request).await?;
            let mut page: Value = serde_json::from_str(&limit_nesting(&text))?;
            for item in page["items"].as_array_mut().into_iter().flatten() {
                let (key, object) = self.decode(item.take());
                let last_good = || self.shared.lock().listings[self.place].objects.get(&key).cloned();
                if let Some(object) = object.or_else(last_good) {
                    objects.insert(key, object);
                }
            }
            position = page["metadata"].text("continue").to_string();
            if position.is_empty() {
                self.update(|listing| {
                    (listing.objects, listing.is_listed, listing.failure) = (objects, true, None)
                });
                return Ok(page["metadata"].text("resourceVersion").to_string());
            }
        }
    }

    fn request(&self, query: &str, (name, value): (&str, &str)) -> http::Result<http::Request<Vec<u8>>> {
        let value: String = form_urlencoded::byte_serialize(value.as_bytes()).collect();
        http::Request::get(format!("{}?{query}&{name}={value}", self.kind.path)).body(Vec::new())
    }

    /// An undecodable object keeps its last good state. The agents report it.
    fn decode(&self, mut object: Value) -> (ObjectKey, Option<Object>) {
        // Half of an object's memory.
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        (
            key(&object),
            lenient::decode(&object.to_string(), self.kind.decode).ok(),
        )
    }

    fn update(&self, change: impl FnOnce(&mut Listing)) {
        let mut snapshot = self.shared.lock();
        let listing = &mut snapshot.listings[self.place];
        let was_listed = listing.is_listed;
        change(listing);
        snapshot.balancing_version += u64::from(self.kind.purpose == WatchPriority::Balancing);
        if self.kind.purpose != WatchPriority::Background || !was_listed {
            self.shared.changed.notify_one();
        }
    }
}

fn key(object: &Value) -> ObjectKey {
    ObjectKey::new(meta::namespace(object), meta::name(object))
}
