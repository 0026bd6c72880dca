//! Kubernetes Events, which report to users what a role did or could not do. `kubectl describe` shows them.
//!
//! Roles do not wait for them. An Event is lost if the queue is full, if the server rejects it, or if the
//! server is down for some seconds. A repeated Event increments the count of the first one. Each object gets
//! a burst of 25 Events of each type, and then one every five minutes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, DefaultHasher, Hash, Hasher};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Resource;
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_text::terminal::printable;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::create;
use crate::reconcile::event_limit::EventLimit;

/// The maximum number of queued Events. When an ingress starts, there may be one for each Ingress.
const QUEUE_LENGTH: usize = 4096;
/// The maximum number of distinct Events that are cached for counting.
const CACHED_MAX: usize = 1024;
const ATTEMPTS: u32 = 5;
/// The delay before the first retry. It doubles with each further one.
const RETRY_FIRST: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
enum EventType {
    Normal,
    Warning,
}

/// An Event that has not been written yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Notice {
    pub about: ObjectReference,
    pub is_warning: bool,
    pub reason: &'static str,
    pub message: String,
}

/// Queues Events. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Recorder {
    component: &'static str,
    queue: mpsc::Sender<Notice>,
}

/// The queue of a [`Recorder`].
#[derive(Debug)]
pub struct Notices {
    component: &'static str,
    queue: mpsc::Receiver<Notice>,
}

/// The object that an Event is about.
pub fn reference<K: Resource<DynamicType = ()>>(key: &ObjectKey, uid: impl Into<String>) -> ObjectReference {
    ObjectReference {
        api_version: Some(K::api_version(&()).into_owned()),
        kind: Some(K::kind(&()).into_owned()),
        namespace: non_empty(key.namespace.clone()),
        name: Some(key.name.clone()),
        uid: non_empty(uid.into()),
        ..ObjectReference::default()
    }
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

impl Recorder {
    /// Creates a recorder and its queue. `component` is the source of the Events, as in `svcnet-proxy`.
    pub fn new(component: &'static str) -> (Self, Notices) {
        Self::with_source(component, component)
    }

    /// Like [`Recorder::new`], for Events with another source. Dropped ones count in the metric of `component`.
    pub fn with_source(component: &'static str, source: &'static str) -> (Self, Notices) {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        let notices = Notices {
            component: source,
            queue: receiver,
        };
        let recorder = Self {
            component,
            queue: sender,
        };
        (recorder, notices)
    }

    pub fn normal(&self, about: ObjectReference, reason: &'static str, message: impl Into<String>) {
        self.record(about, EventType::Normal, reason, message.into());
    }

    pub fn warning(&self, about: ObjectReference, reason: &'static str, message: impl Into<String>) {
        self.record(about, EventType::Warning, reason, message.into());
    }

    fn record(&self, about: ObjectReference, event_type: EventType, reason: &'static str, message: String) {
        let notice = Notice {
            about,
            is_warning: event_type == EventType::Warning,
            reason,
            message: printable(&message).into_owned(),
        };
        if self.queue.try_send(notice).is_err() {
            let component = self.component.replace('-', "_");
            metrics::counter!(format!("{component}_events_dropped_total")).increment(1);
        }
    }
}

impl Notices {
    /// Writes Events until the last recorder is dropped. `node` is the host that they come from.
    pub async fn write(mut self, client: kube::Client, node: Option<String>) {
        let mut writer = Writer {
            client,
            component: self.component,
            node,
            counts: HashMap::new(),
        };

        let mut limit = EventLimit::default();
        while let Some(notice) = self.queue.recv().await {
            if limit.try_acquire(&notice.about, notice.is_warning, Instant::now()) {
                writer.write(&notice).await;
            }
        }
    }

    /// Returns a queued notice without waiting.
    pub fn try_next(&mut self) -> Option<Notice> {
        self.queue.try_recv().ok()
    }
}

/// The fields of an Event that are set at its creation.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NewEvent<'a> {
    metadata: EventMetadata<'a>,
    involved_object: &'a ObjectReference,
    #[serde(rename = "type")]
    event_type: EventType,
    reason: &'a str,
    message: &'a str,
    count: i32,
    first_timestamp: &'a Time,
    last_timestamp: &'a Time,
    source: EventSource<'a>,
    reporting_component: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reporting_instance: Option<&'a str>,
}

#[derive(Serialize)]
struct EventMetadata<'a> {
    name: &'a str,
    namespace: &'a str,
}

#[derive(Serialize)]
struct EventSource<'a> {
    component: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<&'a str>,
}

struct Writer {
    client: kube::Client,
    component: &'static str,
    node: Option<String>,
    /// The count of each Event, by the hash of its name. Separately allocated names would keep pages all over
    /// the heap resident.
    counts: HashMap<u64, i32>,
}

impl Writer {
    async fn write(&mut self, notice: &Notice) {
        for attempt in 0..ATTEMPTS {
            match self.try_write(notice).await {
                Ok(()) => return,
                // The namespace is being deleted, for example: a retry would fail too.
                Err(kube::Error::Api(status)) if status.code < 500 => {
                    tracing::debug!(reason = notice.reason, %status, "the server refused an Event");
                    return;
                }
                Err(error) => {
                    tracing::debug!(reason = notice.reason, %error, attempt, "cannot write an Event");
                    tokio::time::sleep(RETRY_FIRST * (1 << attempt)).await;
                }
            }
        }
    }

    async fn try_write(&mut self, notice: &Notice) -> Result<(), kube::Error> {
        let name = self.event_name(notice);
        // Like client-go, put the Events of cluster-scoped objects in the namespace `default`.
        let namespace = notice.about.namespace.as_deref().unwrap_or("default");
        let event = self.event(notice, namespace, &name);
        let now = Time(Timestamp::now());

        let path = Event::url_path(&(), Some(namespace));
        let hash = self.counts.hasher().hash_one(&name);

        if let Some(count) = self.counts.get(&hash) {
            let increment = json!({"count": count.saturating_add(1), "lastTimestamp": now});
            match self.patch(&path, &name, increment).await {
                // The server deletes Events after a while.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(error),
                Ok(count) => {
                    self.counts.insert(hash, count);
                    return Ok(());
                }
            }
        }

        let count = match create::<Event>(&self.client, event).await {
            // Another server reports the same Event, or this process did before a restart.
            Err(kube::Error::Api(status)) if status.code == 409 => {
                self.patch(&path, &name, json!({"lastTimestamp": now})).await?
            }
            Err(error) => return Err(error),
            Ok(_) => 1,
        };

        if self.counts.len() >= CACHED_MAX {
            self.counts.clear();
        }
        self.counts.insert(hash, count);
        Ok(())
    }

    /// Patches an Event, and returns its new count.
    async fn patch(&self, path: &str, name: &str, change: Value) -> Result<i32, kube::Error> {
        #[derive(Deserialize)]
        struct EventCount {
            count: Option<i32>,
        }

        let request = Request::new(path)
            .patch(name, &PatchParams::default(), &Patch::Merge(change))
            .map_err(kube::Error::BuildRequest)?;
        let event: EventCount = self.client.request(request).await?;
        Ok(event.count.unwrap_or(1))
    }

    /// The name depends on the content, so that all processes that report the same problem write one Event.
    fn event_name(&self, notice: &Notice) -> String {
        let about = &notice.about;
        let mut hasher = DefaultHasher::new();
        about.kind.hash(&mut hasher);
        about.uid.hash(&mut hasher);
        self.node.hash(&mut hasher);
        notice.reason.hash(&mut hasher);
        notice.message.hash(&mut hasher);

        let object = about.name.as_deref().unwrap_or_default();
        format!("{object}.{:016x}", hasher.finish())
    }

    fn event(&self, notice: &Notice, namespace: &str, name: &str) -> Value {
        let now = Time(Timestamp::now());
        let event_type = if notice.is_warning {
            EventType::Warning
        } else {
            EventType::Normal
        };

        let event = NewEvent {
            metadata: EventMetadata { name, namespace },
            involved_object: &notice.about,
            event_type,
            reason: notice.reason,
            message: &notice.message,
            count: 1,
            first_timestamp: &now,
            last_timestamp: &now,
            source: EventSource {
                component: self.component,
                host: self.node.as_deref(),
            },
            reporting_component: self.component,
            reporting_instance: self.node.as_deref(),
        };
        json!(event)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http::{Method, Request, Response, StatusCode};
    use http_body_util::BodyExt;
    use k8s_openapi::api::core::v1::{Node, Service};
    use kube::client::Body;

    use super::*;

    /// The Events of an API server.
    type Stored = Arc<Mutex<BTreeMap<String, Value>>>;

    async fn respond(stored: Stored, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let (parts, body) = request.into_parts();
        let body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();

        let mut stored = stored.lock().unwrap();
        let name = match parts.method {
            Method::POST => body["metadata"]["name"].as_str().unwrap(),
            _ => parts.uri.path().rsplit('/').next().unwrap(),
        };

        let (status, object) = match (parts.method, stored.get_mut(name)) {
            (Method::POST, None) => {
                stored.insert(name.to_string(), body.clone());
                (StatusCode::CREATED, body)
            }
            (Method::PATCH, Some(event)) => {
                let changes = body.as_object().unwrap().clone();
                event.as_object_mut().unwrap().extend(changes);
                (StatusCode::OK, event.clone())
            }
            (_, existing) => {
                let code = if existing.is_some() { 409 } else { 404 };
                let status = json!({"kind": "Status", "status": "Failure", "code": code});
                (StatusCode::from_u16(code).unwrap(), status)
            }
        };

        let response = Response::builder().status(status);
        Ok(response.body(object.to_string().into_bytes().into()).unwrap())
    }

    /// Reports the same Event `times` times from a new recorder. Returns the count of the only Event.
    async fn report(stored: &Stored, times: usize) -> Value {
        let (recorder, notices) = Recorder::new("svcnet-test");
        for _ in 0..times {
            let about = reference::<Service>(&ObjectKey::new("default", "web"), "u");
            recorder.warning(about, "AddressInUse", "192.0.2.1 is taken");
        }
        drop(recorder);

        let shared = stored.clone();
        let server = tower::service_fn(move |request| respond(shared.clone(), request));
        let client = kube::Client::new(server, "default");
        notices.write(client, Some("n1".to_string())).await;

        let stored = stored.lock().unwrap();
        assert_eq!(stored.len(), 1, "{stored:?}");

        stored.values().next().unwrap()["count"].clone()
    }

    #[tokio::test]
    async fn repeated_events_are_counted() {
        let stored = Stored::default();
        assert_eq!(report(&stored, 3).await, 3);
        assert_eq!(report(&stored, 1).await, 3, "another process reports the same");
        assert_eq!(report(&stored, 2).await, 4);

        let (_, event) = stored.lock().unwrap().pop_first().unwrap();
        assert_eq!(event["involvedObject"]["kind"], "Service");
        assert_eq!(event["source"], json!({"component": "svcnet-test", "host": "n1"}));
        assert_eq!(event["type"], "Warning");
        assert_eq!(report(&stored, 1).await, 1, "the server deleted it");

        stored.lock().unwrap().clear();
        assert_eq!(report(&stored, 100).await, 25, "the rate is limited");
    }

    #[test]
    fn objects_of_the_cluster_have_no_namespace() {
        let about = reference::<Node>(&ObjectKey::new("", "n1"), "");
        assert_eq!(about.namespace, None);
        assert_eq!(about.uid, None);
    }

    #[test]
    fn messages_contain_no_control_characters() {
        let (recorder, mut notices) = Recorder::new("svcnet-test");
        recorder.warning(ObjectReference::default(), "Invalid", "a\u{1b}[2J\nb");
        assert_eq!(notices.try_next().unwrap().message, r"a\u{1b}[2J\nb");
    }
}
