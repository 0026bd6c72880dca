//! Bounds the memory of Events, which otherwise stay for an hour: a large rollout leaves tens of thousands.
//!
//! Kubernetes guarantees no retention for Events ("best-effort, supplemental data"). Above a limit, the
//! oldest Events of the largest namespace are evicted, so that one tenant cannot displace the Events of
//! another. Warnings are evicted last.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use svcnet_api::registry::{by_resource, stored_kinds};
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_runtime::backoff::Backoff;
use svcnet_store::Range;
use tokio::time::Instant;

use crate::object::Verb;
use crate::registry::{DeleteOptions, Registry, WriteRequest};

/// The interval is short, because not all memory of a peak is returned to the kernel afterwards.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval of scans for the Events of deleted objects, while all Events are within their limit.
const SCAN_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum size of all Events, in bytes. An Event has about 1 KiB.
const ALL_BYTES_MAX: usize = 4 << 20;
/// The maximum size of the Events about objects that no longer exist.
const ORPHANED_BYTES_MAX: usize = 512 << 10;
/// Concurrent deletions, which share the store's flushes.
const DELETIONS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
struct StoredEvent {
    /// `NAMESPACE/NAME`.
    path: Arc<str>,
    revision: u64,
    bytes: usize,
    is_warning: bool,
    /// Whether the Event's `involvedObject` no longer exists.
    is_orphaned: bool,
}

/// The object that an Event is about.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct InvolvedObject {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
}

/// Deletes the Events beyond the limits. Never returns.
pub(crate) async fn run(registry: Arc<Registry>) {
    let Some(kind) = by_resource("", "v1", "events") else {
        return;
    };

    let mut failures = Backoff::default();
    let mut checks = svcnet_runtime::ticks::every(CHECK_INTERVAL);
    let mut last_scan = Instant::now();
    loop {
        checks.tick().await;
        let (_, bytes) = registry.store.size(registry.collection(kind));
        let is_scan_due = bytes > ORPHANED_BYTES_MAX && last_scan.elapsed() >= SCAN_INTERVAL;
        if bytes <= ALL_BYTES_MAX && !is_scan_due {
            continue;
        }
        last_scan = Instant::now();

        let scanned = registry.clone();
        let excess = svcnet_runtime::task::spawn_blocking(move || excess(stored_events(&scanned, kind)));
        let deletions = futures::stream::iter(excess.await.unwrap_or_default())
            .map(|event| delete(&registry, kind, event))
            .buffer_unordered(DELETIONS_MAX);
        match deletions.try_collect::<()>().await {
            Ok(()) => {
                failures.reset();
            }
            Err(error) => {
                failures.failed("cannot delete the oldest Events", &error.to_string());
            }
        }
    }
}

async fn delete(registry: &Registry, kind: &'static Kind, event: StoredEvent) -> Result<(), ApiError> {
    let (namespace, name) = event.namespace_and_name();
    let request = WriteRequest::internal(Verb::Delete, kind, namespace, name);
    let options = DeleteOptions {
        revision: event.revision.to_string(),
        ..DeleteOptions::default()
    };
    match registry.delete(request, &options).await {
        Err(error) if !matches!(error.reason, Reason::NotFound | Reason::Conflict) => Err(error),
        _ => Ok(()),
    }
}

fn stored_events(registry: &Registry, kind: &Kind) -> Vec<StoredEvent> {
    let listed = registry
        .location(kind)
        .list(&registry.store, &Range::default(), None);
    let mut events = Vec::new();
    for (path, entry) in listed.map(|snapshot| snapshot.entries).unwrap_or_default() {
        events.push(StoredEvent {
            path,
            revision: entry.revision,
            bytes: entry.value.len(),
            is_warning: memchr::memmem::find(&entry.value, br#""type":"Warning""#).is_some(),
            is_orphaned: InvolvedObject::of(&entry.value).is_some_and(|object| object.is_deleted(registry)),
        });
    }
    events
}

/// The Events to delete.
fn excess(mut events: Vec<StoredEvent>) -> Vec<StoredEvent> {
    let mut orphaned = events.extract_if(.., |event| event.is_orphaned).collect();
    let mut excess = evict_above(&mut orphaned, ORPHANED_BYTES_MAX);

    events.append(&mut orphaned);
    excess.extend(evict_above(&mut events, ALL_BYTES_MAX));
    excess
}

/// Removes the oldest Event of the largest namespace, Warnings last, until the rest fits. Returns the removed
/// ones.
fn evict_above(events: &mut Vec<StoredEvent>, bytes_max: usize) -> Vec<StoredEvent> {
    let mut total: usize = events.iter().map(|event| event.bytes).sum();
    if total <= bytes_max {
        return Vec::new();
    }

    events.sort_by_key(|event| (event.is_warning, event.revision));
    let mut by_namespace: BTreeMap<String, VecDeque<StoredEvent>> = BTreeMap::new();
    for event in events.drain(..) {
        let (namespace, _) = event.namespace_and_name();
        by_namespace
            .entry(namespace.to_string())
            .or_default()
            .push_back(event);
    }

    let mut namespaces: Vec<_> = by_namespace.into_values().collect();
    let mut sizes: BinaryHeap<(usize, usize)> = BinaryHeap::new();
    for (index, events) in namespaces.iter().enumerate() {
        sizes.push((events.iter().map(|event| event.bytes).sum(), index));
    }

    let mut removed = Vec::new();
    while total > bytes_max {
        let Some((bytes, index)) = sizes.pop() else {
            break;
        };
        let Some(oldest) = namespaces[index].pop_front() else {
            break;
        };

        total -= oldest.bytes;
        sizes.push((bytes - oldest.bytes, index));
        removed.push(oldest);
    }

    events.extend(namespaces.into_iter().flatten());
    removed
}

impl StoredEvent {
    fn namespace_and_name(&self) -> (&str, &str) {
        self.path.split_once('/').unwrap_or_default()
    }
}

impl InvolvedObject {
    /// Parses only this field of a stored Event, because all Events are read at each check.
    fn of(event: &[u8]) -> Option<Self> {
        const FIELD: &[u8] = br#""involvedObject":{"#;

        let brace = memchr::memmem::find(event, FIELD)? + FIELD.len() - 1;
        Self::deserialize(&mut serde_json::Deserializer::from_slice(&event[brace..])).ok()
    }

    /// Whether the object has been deleted. False for kinds that this server does not store.
    fn is_deleted(&self, registry: &Registry) -> bool {
        let (group, _) = self.api_version.split_once('/').unwrap_or_default();
        let built_in = stored_kinds().find(|kind| kind.kind == self.kind && kind.group == group);
        let Some(kind) = built_in.or_else(|| self.custom_kind(registry)) else {
            return false;
        };

        let namespace = if kind.namespaced { &self.namespace } else { "" };
        registry.get(kind, namespace, &self.name).is_none()
    }

    fn custom_kind(&self, registry: &Registry) -> Option<&'static Kind> {
        registry
            .catalog
            .by_kind(&self.api_version, &self.kind)
            .filter(|kind| kind.defined.is_some())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Events of 1 KiB.
    fn events(namespace: &str, revisions: std::ops::Range<u64>, is_orphaned: bool) -> Vec<StoredEvent> {
        revisions
            .map(|revision| StoredEvent {
                path: format!("{namespace}/{revision}").into(),
                revision,
                bytes: 1 << 10,
                is_warning: false,
                is_orphaned,
            })
            .collect()
    }

    #[test]
    fn the_oldest_events_of_deleted_objects_go_first() {
        let all = [events("a", 0..3000, false), events("a", 5000..6000, true)];
        assert_eq!(excess(all.concat()), events("a", 5000..5488, true));
        assert_eq!(excess(events("a", 0..512, true)), []);
    }

    #[test]
    fn normal_events_do_not_displace_warnings() {
        let mut all = events("a", 0..514, true);
        all[0].is_warning = true;
        assert_eq!(excess(all), events("a", 1..3, true));
    }

    #[test]
    fn a_flood_displaces_only_the_events_of_its_namespace() {
        let quiet = [events("quiet", 0..100, true), events("quiet", 100..384, false)];
        let all = [quiet.concat(), events("flood", 1000..21_000, false)];
        assert_eq!(excess(all.concat()), events("flood", 1000..17_288, false));

        let all = [events("quiet", 0..100, true), events("flood", 1000..2000, true)];
        assert_eq!(excess(all.concat()), events("flood", 1000..1588, true));
    }

    #[test]
    fn text_does_not_pass_for_the_subject() {
        let event = json!({
            "action": r#""involvedObject":{"name":"other"}"#,
            "involvedObject": {"kind": "Pod", "name": "web", "uid": "u"},
            "message": "}",
        });
        let expected = InvolvedObject {
            kind: "Pod".to_string(),
            name: "web".to_string(),
            ..InvolvedObject::default()
        };

        assert_eq!(InvolvedObject::of(event.to_string().as_bytes()), Some(expected));
        assert_eq!(InvolvedObject::of(b"{}"), None);
    }
}
