//! The ConfigMaps and Secrets that pods use. A node may not read other Secrets, so each object has its own
//! watch. The pods of this node share it, and it is closed when the last of them is removed.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::select_all;
use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::Request;
use serde::Deserialize;
use svcnet_runtime::backoff::Backoff;
use svcnet_sync::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::view::Source;

/// How long a pod waits for the first state of an object.
const FIRST_STATE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type Content = BTreeMap<String, Vec<u8>>;
pub(crate) type Sources = BTreeMap<Source, SourceState>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceState {
    Missing,
    Content(Content),
    Unreadable(String),
}

pub(crate) struct SourceWatches {
    client: kube::Client,
    watches: Mutex<HashMap<SourceKey, Weak<SourceWatch>>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct SourceKey {
    namespace: String,
    source: Source,
}

struct SourceWatch {
    /// `None` before the first state.
    state: watch::Receiver<Option<SourceState>>,
    _task: AbortOnDropHandle<()>,
}

/// The objects of one pod.
#[derive(Clone, Default)]
pub(crate) struct PodSources {
    sources: Vec<PodSource>,
}

#[derive(Clone)]
struct PodSource {
    source: Source,
    /// Whether the initial state has arrived. That does not count as a change: [`PodSources::all`] waits for
    /// it.
    is_synced: bool,
    state: watch::Receiver<Option<SourceState>>,
    _watch: Arc<SourceWatch>,
}

/// A ConfigMap or a Secret.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Object {
    #[serde(default)]
    data: BTreeMap<String, Text>,
    #[serde(default)]
    binary_data: BTreeMap<String, ByteString>,
}

/// Text in a ConfigMap, and base64 in a Secret.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
struct Text(String);

#[derive(Debug, Deserialize)]
struct Objects {
    metadata: ObjectMeta,
    items: Vec<Object>,
}

impl SourceWatches {
    pub(crate) fn new(client: kube::Client) -> Self {
        Self {
            client,
            watches: Mutex::default(),
        }
    }

    /// Watches the objects that a pod uses, as long as the result exists.
    pub(crate) fn of_pod(&self, namespace: &str, sources: impl IntoIterator<Item = Source>) -> PodSources {
        let mut watches = self.watches.lock();
        watches.retain(|_, watch| watch.strong_count() > 0);

        let mut all = Vec::new();
        for source in sources {
            let key = SourceKey {
                namespace: namespace.to_string(),
                source: source.clone(),
            };
            let watch = match watches.get(&key).and_then(Weak::upgrade) {
                Some(watch) => watch,
                None => {
                    let watch = Arc::new(self.start_watch(key.clone()));
                    watches.insert(key, Arc::downgrade(&watch));
                    watch
                }
            };

            let is_synced = watch.state.borrow().is_some();
            all.push(PodSource {
                source,
                is_synced,
                state: watch.state.clone(),
                _watch: watch,
            });
        }

        PodSources { sources: all }
    }

    fn start_watch(&self, key: SourceKey) -> SourceWatch {
        let (sender, state) = watch::channel(None);
        let task = svcnet_runtime::task::spawn(watch_source(self.client.clone(), key, sender));
        SourceWatch {
            state,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

impl PodSources {
    /// The state of all objects.
    pub(crate) async fn all(&self) -> Sources {
        let mut all = Sources::new();
        for PodSource { source, state, .. } in &self.sources {
            let mut receiver = state.clone();
            let initial = match timeout(FIRST_STATE_TIMEOUT, receiver.wait_for(Option::is_some)).await {
                Ok(Ok(state)) => state.clone(),
                _ => None,
            };
            let state = initial
                .unwrap_or_else(|| SourceState::Unreadable("the API server is not responding".to_string()));
            all.insert(source.clone(), state);
        }

        all
    }

    /// Waits for the next change.
    pub(crate) async fn changed(&mut self) {
        if self.sources.is_empty() {
            return std::future::pending().await;
        }

        loop {
            let changes = self
                .sources
                .iter_mut()
                .map(|source| Box::pin(source.state.changed()));
            let (changed, index, _) = select_all(changes).await;
            if changed.is_err() {
                // The watch has panicked.
                return std::future::pending().await;
            }

            let source = &mut self.sources[index];
            if source.is_synced {
                return;
            }
            source.is_synced = true;
        }
    }

    /// Marks the current states as seen.
    pub(crate) fn mark_seen(&mut self) {
        for source in &mut self.sources {
            source.state.mark_unchanged();
        }
    }
}

impl Object {
    fn content(self, source: &Source) -> SourceState {
        let mut content: Content = self
            .binary_data
            .into_iter()
            .map(|(key, ByteString(bytes))| (key, bytes))
            .collect();

        for (key, Text(text)) in self.data {
            let value = match source {
                Source::ConfigMap(_) => text.into_bytes(),
                Source::Secret(name) => match serde_json::from_value::<ByteString>(text.into()) {
                    Ok(ByteString(bytes)) => bytes,
                    Err(error) => {
                        return SourceState::Unreadable(format!("secret {name:?}, key {key}: {error}"));
                    }
                },
            };
            content.insert(key, value);
        }

        SourceState::Content(content)
    }
}

/// Lists and watches one object, and publishes each of its states.
async fn watch_source(client: kube::Client, key: SourceKey, sender: watch::Sender<Option<SourceState>>) {
    let SourceKey { namespace, source } = key;
    let (plural, name) = match &source {
        Source::ConfigMap(name) => ("configmaps", name),
        Source::Secret(name) => ("secrets", name),
    };
    let request = Request::new(format!("/api/v1/namespaces/{namespace}/{plural}"));
    let fields = format!("metadata.name={name}");
    let mut backoff = Backoff::default();

    loop {
        match list(&client, &request, &fields).await {
            Ok(listed) => {
                let object = listed.items.into_iter().next();
                publish(&sender, state_of(object, &source));

                let version = listed.metadata.resource_version.unwrap_or_default();
                backoff.reset();
                let watched = watch_from(&client, &request, &fields, &version, |object| {
                    publish(&sender, state_of(object, &source));
                });
                if let Err(error) = watched.await {
                    tracing::debug!(
                        object.name = name,
                        %error,
                        "the watch of a pod's ConfigMap or Secret was closed"
                    );
                }
            }
            Err(kube::Error::Api(status)) if status.is_forbidden() => {
                publish(&sender, SourceState::Unreadable(status.message))
            }
            Err(error) => {
                tracing::debug!(object.name = name, %error, "cannot read a pod's ConfigMap or Secret")
            }
        }
        tokio::time::sleep(backoff.next_jittered_delay()).await;
    }
}

fn state_of(object: Option<Object>, source: &Source) -> SourceState {
    object.map_or(SourceState::Missing, |object| object.content(source))
}

/// Notifies the pods, unless the state is unchanged.
fn publish(sender: &watch::Sender<Option<SourceState>>, state: SourceState) {
    sender.send_if_modified(|current| {
        let is_new = current.as_ref() != Some(&state);
        if is_new {
            *current = Some(state);
        }
        is_new
    });
}

async fn list(client: &kube::Client, request: &Request, fields: &str) -> Result<Objects, kube::Error> {
    let request = request
        .list(&ListParams::default().fields(fields))
        .map_err(kube::Error::BuildRequest)?;
    client.request(request).await
}

async fn watch_from(
    client: &kube::Client,
    request: &Request,
    fields: &str,
    version: &str,
    send: impl Fn(Option<Object>),
) -> Result<(), kube::Error> {
    let request = request
        .watch(&WatchParams::default().fields(fields), version)
        .map_err(kube::Error::BuildRequest)?;

    let mut events = std::pin::pin!(client.request_events::<Object>(request).await?);
    while let Some(event) = events.next().await {
        match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => send(Some(object)),
            WatchEvent::Deleted(_) => send(None),
            WatchEvent::Bookmark(_) => {}
            WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
        }
    }

    Ok(())
}
