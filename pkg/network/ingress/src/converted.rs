//! Converts watched objects on a blocking thread. Conversion compiles their regular expressions, which can
//! take seconds, and the threads of the runtime also renew Leases and answer health checks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kube::Resource;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, Index, Update};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinHandle;

/// Maximum number of changes that are converted together and then applied by one sync.
const BATCH_MAX: usize = 256;

type Convert<K, V> = Arc<dyn Fn(&K) -> Option<V> + Send + Sync>;

/// A watch whose changes arrive in order, with their objects converted.
pub(crate) struct ConvertedWatch<K, V> {
    changes: Receiver<Change<K>>,
    convert: Convert<K, V>,
    conversion: Option<JoinHandle<VecDeque<ConvertedChange<K, V>>>>,
    ready: VecDeque<ConvertedChange<K, V>>,
}

pub(crate) struct ConvertedChange<K, V> {
    change: Change<K>,
    entries: BTreeMap<ObjectKey, V>,
}

impl<K: Resource + Send + Sync + 'static, V: Send + 'static> ConvertedWatch<K, V> {
    /// `convert` returns `None` to skip an object, as in [`Index::take`].
    pub(crate) fn new(
        changes: Receiver<Change<K>>,
        convert: impl Fn(&K) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        Self {
            changes,
            convert: Arc::new(convert),
            conversion: None,
            ready: VecDeque::new(),
        }
    }

    /// Returns `None` once the watch or the runtime has stopped. This method is cancel safe.
    pub(crate) async fn recv(&mut self) -> Option<ConvertedChange<K, V>> {
        loop {
            if let Some(converted) = self.ready.pop_front() {
                return Some(converted);
            }

            if let Some(conversion) = &mut self.conversion {
                let result = conversion.await;
                self.conversion = None;
                self.ready = match result {
                    Ok(batch) => batch,
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => return None,
                };
                continue;
            }

            let mut batch = Vec::new();
            if self.changes.recv_many(&mut batch, BATCH_MAX).await == 0 {
                return None;
            }

            let convert = self.convert.clone();
            self.conversion = Some(svcnet_runtime::task::spawn_blocking(move || {
                batch
                    .into_iter()
                    .map(|change| ConvertedChange::of(change, &convert))
                    .collect()
            }));
        }
    }
}

impl<K: Resource, V> ConvertedChange<K, V> {
    fn of(change: Change<K>, convert: &Convert<K, V>) -> Self {
        let objects = match &change {
            Change::Reset(objects) => &objects[..],
            Change::Apply(object) => std::slice::from_ref(object),
            Change::Delete(_) => &[],
        };
        let entries = objects
            .iter()
            .filter_map(|object| {
                let converted = convert(object)?;
                Some((ObjectKey::of(object.meta()), converted))
            })
            .collect();
        Self { change, entries }
    }

    pub(crate) fn apply_to(self, index: &mut Index<V>) -> Vec<Update<V>>
    where
        V: PartialEq,
    {
        let entries = std::cell::RefCell::new(self.entries);
        index.take(self.change, |object| {
            entries.borrow_mut().remove(&ObjectKey::of(object.meta()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use futures::FutureExt as _;
    use k8s_openapi::api::core::v1::Namespace;
    use serde_json::json;

    use super::*;

    fn namespace(name: &str) -> Arc<Namespace> {
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}})).unwrap())
    }

    #[tokio::test]
    async fn a_slow_conversion_neither_blocks_the_runtime_nor_loses_changes() {
        let (proceed, gate) = mpsc::channel::<()>();
        let gate = Mutex::new(gate);
        let (sender, changes) = tokio::sync::mpsc::channel(4);
        let mut watch = ConvertedWatch::new(changes, move |object: &Namespace| {
            _ = gate.lock().unwrap().recv();
            object.metadata.name.clone()
        });

        sender
            .try_send(Change::Reset(vec![namespace("a"), namespace("b")]))
            .unwrap();
        assert!(watch.recv().now_or_never().is_none());

        sender.try_send(Change::Delete(namespace("a"))).unwrap();
        sender.try_send(Change::Apply(namespace("c"))).unwrap();
        drop(sender);
        drop(proceed);

        let mut index = Index::default();
        while let Some(converted) = watch.recv().await {
            converted.apply_to(&mut index);
        }

        assert!(index.is_synced());
        assert_eq!(index.iter().map(|(_, name)| name).collect::<Vec<_>>(), ["b", "c"]);
    }
}
