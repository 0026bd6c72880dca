//! Wakes a watch of one node's pods only for changes that may concern that node.
//!
//! Each kubelet has such a watch, so waking all of them would make the cost of a change grow with the
//! cluster. One task searches each change for node names instead. It forwards no events: a watch still reads
//! the store's history, and its subscription only reports how much of the history it can skip.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use memchr::memmem::Finder;
use svcnet_store::{Collection, Event, Store, Watcher};
use svcnet_sync::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// Precedes the name of the node in a stored pod, which is compact JSON. A match elsewhere, such as in the
/// labels, only causes a spurious wakeup.
static NODE_NAME: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(r#""nodeName":""#));

/// The watches that select pods by `spec.nodeName`.
#[derive(Debug, Default)]
pub(crate) struct NodeWatches(Mutex<Weak<Dispatcher>>);

/// The registration of one watch.
pub(crate) struct Subscription {
    dispatcher: Arc<Dispatcher>,
    node: Vec<u8>,
    signal: Arc<Signal>,
    /// The signal accounts for the changes after this revision.
    since: u64,
}

/// The task that follows the pods. It runs while there are subscriptions.
struct Dispatcher {
    index: Arc<Index>,
    _task: AbortOnDropHandle<()>,
}

struct Index {
    store: Store,
    pods: Collection,
    state: Mutex<State>,
}

struct State {
    /// The changes up to this revision have been signalled.
    position: u64,
    signals: BTreeMap<Vec<u8>, Vec<Arc<Signal>>>,
}

struct Signal {
    wake: Notify,
    /// The revision before the first signalled change, or `u64::MAX`. Used only while [`State`] is locked.
    skippable: AtomicU64,
}

impl NodeWatches {
    /// `node` must be a name that JSON does not escape.
    pub(crate) fn subscribe(&self, store: &Store, pods: Collection, node: &str) -> Subscription {
        let dispatcher = self.dispatcher(store, pods);
        let node = node.as_bytes().to_vec();
        let signal = Arc::new(Signal {
            wake: Notify::new(),
            skippable: AtomicU64::new(u64::MAX),
        });

        let mut state = dispatcher.index.state.lock();
        state
            .signals
            .entry(node.clone())
            .or_default()
            .push(signal.clone());
        let since = state.position;
        drop(state);

        Subscription {
            dispatcher,
            node,
            signal,
            since,
        }
    }

    fn dispatcher(&self, store: &Store, pods: Collection) -> Arc<Dispatcher> {
        let mut current = self.0.lock();
        if let Some(dispatcher) = current.upgrade() {
            return dispatcher;
        }

        let index = Arc::new(Index {
            store: store.clone(),
            pods,
            state: Mutex::new(State {
                position: store.revision(),
                signals: BTreeMap::new(),
            }),
        });
        let task = svcnet_runtime::task::spawn(index.clone().run());
        let dispatcher = Arc::new(Dispatcher {
            index,
            _task: AbortOnDropHandle::new(task),
        });
        *current = Arc::downgrade(&dispatcher);
        dispatcher
    }
}

impl Subscription {
    /// Advances a watcher past the changes that concern only other nodes, which may have been compacted by
    /// now.
    pub(crate) fn skip(&mut self, watcher: &mut Watcher) {
        let covers_watcher = self.covers(watcher);
        let index = &self.dispatcher.index;

        let state = index.state.lock();
        let skippable = self.signal.skippable.swap(u64::MAX, Ordering::Relaxed);
        let target = skippable.min(state.position);
        self.since = state.position;
        drop(state);

        // If the target is compacted, so is the watcher's position, and its next read reports that.
        if covers_watcher
            && target > watcher.position()
            && let Ok(moved) = index.store.watch(index.pods, target)
        {
            *watcher = moved;
        }
    }

    /// Whether the signal covers all changes of the node's pods that the watcher has not read yet.
    pub(crate) fn covers(&self, watcher: &Watcher) -> bool {
        watcher.position() >= self.since
    }

    /// Waits for a change that may concern the node.
    pub(crate) async fn signalled(&self) {
        self.signal.wake.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.dispatcher.index.state.lock();
        let Some(signals) = state.signals.get_mut(&self.node) else {
            return;
        };

        signals.retain(|signal| !Arc::ptr_eq(signal, &self.signal));
        if signals.is_empty() {
            state.signals.remove(&self.node);
        }
    }
}

impl Index {
    async fn run(self: Arc<Self>) {
        loop {
            let position = self.state.lock().position;
            if let Ok(mut watcher) = self.store.watch(self.pods, position) {
                while let Ok(pending) = watcher.next().await {
                    self.state.lock().dispatch(&pending.events, pending.revision);
                    drop(pending);
                    tokio::task::consume_budget().await;
                }
            }

            // The dispatcher has missed changes, which may concern any node. Each watch checks the history
            // itself.
            self.state.lock().signal_all(self.store.revision());
            tokio::task::yield_now().await;
        }
    }
}

impl State {
    fn dispatch(&mut self, events: &[Arc<Event>], revision: u64) {
        for event in events {
            self.signal_nodes_in(&event.value, event.revision);
            if let Some(previous) = &event.previous {
                self.signal_nodes_in(&previous.value, event.revision);
            }
        }

        self.position = revision;
    }

    fn signal_nodes_in(&self, pod: &[u8], revision: u64) {
        for start in NODE_NAME.find_iter(pod) {
            let rest = &pod[start + NODE_NAME.needle().len()..];
            if let Some(end) = memchr::memchr(b'"', rest)
                && let Some(signals) = self.signals.get(&rest[..end])
            {
                for signal in signals {
                    signal.raise(revision.saturating_sub(1));
                }
            }
        }
    }

    fn signal_all(&mut self, revision: u64) {
        for signal in self.signals.values().flatten() {
            signal.raise(self.position.min(revision));
        }

        self.position = revision;
    }
}

impl Signal {
    fn raise(&self, skippable: u64) {
        // A signal that is already raised has woken its watch, which has yet to read the history.
        if self.skippable.fetch_min(skippable, Ordering::Relaxed) == u64::MAX {
            self.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use serde_json::{Value, json};
    use svcnet_store::CollectionSpec;

    use super::*;
    use crate::records::Records;

    /// A store, and a watch of the node `n1`.
    struct Fixture {
        store: Store,
        watches: NodeWatches,
        subscription: Subscription,
        watcher: Watcher,
        _dir: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let spec = CollectionSpec {
                name: "pods".to_string(),
                volatile: true,
                encrypted: false,
            };
            let store = Store::open(dir.path(), &[spec]).unwrap();
            let pods = store.collection("pods").unwrap();
            let watches = NodeWatches::default();

            Self {
                subscription: watches.subscribe(&store, pods, "n1"),
                watcher: store.watch(pods, store.revision()).unwrap(),
                watches,
                store,
                _dir: dir,
            }
        }

        /// Writes a pod, and waits until the change is dispatched.
        async fn put(&self, name: &str, node: &str) {
            let pods = Records::new(&self.store, "pods");
            let revision = pods.get::<Value>(name).map(|(_, revision)| revision);
            let pod = json!({"metadata": {"labels": {"nodeName": "other"}}, "spec": {"nodeName": node}});
            pods.put(name, &pod, revision).await.unwrap();

            while self.subscription.dispatcher.index.state.lock().position < self.store.revision() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }

        fn is_woken(&self) -> bool {
            self.subscription.signalled().now_or_never().is_some()
        }

        /// The names of the changed pods, or `None` if the watch has expired.
        fn take(&mut self) -> Option<Vec<String>> {
            self.subscription.skip(&mut self.watcher);
            let pending = self.watcher.pending().ok()?;
            Some(
                pending
                    .events
                    .iter()
                    .map(|event| event.name().to_string())
                    .collect(),
            )
        }
    }

    #[tokio::test]
    async fn a_watch_is_woken_when_a_pod_enters_or_leaves_its_node() {
        let mut fixture = Fixture::new();
        for (node, is_affected) in [
            ("", false),
            ("n10", false),
            ("n1", true),
            ("n1", true),
            ("n2", true),
            ("n2", false),
        ] {
            fixture.put("web", node).await;
            assert_eq!(fixture.is_woken(), is_affected, "{node}");
            assert_eq!(fixture.take().unwrap().len(), usize::from(is_affected), "{node}");
            assert_eq!(fixture.watcher.position(), fixture.store.revision());
        }

        drop(fixture.subscription);
        assert!(fixture.watches.0.lock().upgrade().is_none());
    }

    #[tokio::test]
    async fn a_watch_expires_only_if_it_has_missed_a_change_of_its_node() {
        let mut fixture = Fixture::new();
        fixture.put("a", "n2").await;
        fixture.store.compact(fixture.store.revision());
        fixture.put("b", "n1").await;
        assert_eq!(fixture.take().unwrap(), ["b"]);

        fixture.put("c", "n1").await;
        fixture.store.compact(fixture.store.revision());
        fixture.put("d", "n2").await;
        assert_eq!(fixture.take(), None);
    }

    #[tokio::test]
    async fn a_watch_that_has_not_taken_its_changes_skips_nothing() {
        let mut fixture = Fixture::new();
        fixture.put("a", "n1").await;
        fixture.put("b", "n2").await;

        fixture.subscription.skip(&mut fixture.watcher);
        assert!(!fixture.subscription.covers(&fixture.watcher));
        assert_eq!(fixture.take().unwrap(), ["a", "b"]);
    }
}
