//! Writers of ConfigMaps that record which writes were acknowledged, even across server crashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use crate::model::{Acknowledged, Object, Op};

/// The name of the last object written.
pub const END: &str = "end";

/// Retry interval while the server is down.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a response. The server's own timeout is shorter, but a client future can hang across
/// server restarts without a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Number of names per writer.
const NAMES_PER_WRITER: u64 = 4;

/// Running writers.
pub struct Writers {
    tasks: JoinSet<Acknowledged>,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    client: Client,
}

impl Writers {
    /// Starts `count` writers, each with its own names.
    pub fn start(client: &Client, count: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicU64::new(0));

        let mut tasks = JoinSet::new();
        for number in 0..count {
            let writer = Writer {
                api: Api::default_namespaced(client.clone()),
                number,
                rng: StdRng::seed_from_u64(number),
                acknowledged: BTreeMap::new(),
                written: written.clone(),
            };
            tasks.spawn(writer.run(stop.clone()));
        }

        Self {
            tasks,
            stop,
            written,
            client: client.clone(),
        }
    }

    /// Number of writes acknowledged so far.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Stops the writers, writes [`END`], and returns the acknowledged writes.
    ///
    /// # Panics
    /// If a writer failed.
    pub async fn finish(mut self) -> Acknowledged {
        self.stop.store(true, Ordering::Relaxed);

        let mut all = Acknowledged::new();
        while let Some(result) = self.tasks.join_next().await {
            all.extend(result.unwrap_or_else(|error| panic!("a writer has failed: {error}")));
        }

        let mut last = Writer {
            api: Api::default_namespaced(self.client.clone()),
            number: u64::MAX / 1_000_000,
            rng: StdRng::seed_from_u64(0),
            acknowledged: BTreeMap::new(),
            written: self.written.clone(),
        };
        last.put(END, 0).await;
        all.extend(last.acknowledged);
        all
    }
}

struct Writer {
    api: Api<ConfigMap>,
    number: u64,
    rng: StdRng,
    acknowledged: Acknowledged,
    written: Arc<AtomicU64>,
}

impl Writer {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Acknowledged {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            count += 1;
            let name = format!("w{}-{}", self.number, self.rng.random_range(0..NAMES_PER_WRITER));
            let exists = matches!(self.ops(&name).last(), Some(Op::Put { .. }));
            if exists && self.rng.random_range(0..4) == 0 {
                self.delete(&name).await;
            } else {
                self.put(&name, self.number * 1_000_000 + count).await;
            }
        }
        self.acknowledged
    }

    fn ops(&mut self, name: &str) -> &mut Vec<Op> {
        self.acknowledged.entry(name.to_string()).or_default()
    }

    fn record(&mut self, name: &str, op: Op) {
        self.ops(name).push(op);
        self.written.fetch_add(1, Ordering::Relaxed);
    }

    async fn put(&mut self, name: &str, value: u64) {
        let object = ConfigMap {
            metadata: ObjectMeta {
                name: Some(name.to_string()),
                ..ObjectMeta::default()
            },
            data: Some(BTreeMap::from([("value".to_string(), value.to_string())])),
            ..ConfigMap::default()
        };

        let exists = matches!(self.ops(name).last(), Some(Op::Put { .. }));
        let params = PostParams::default();

        loop {
            let response = if exists {
                with_timeout(self.api.replace(name, &params, &object)).await
            } else {
                with_timeout(self.api.create(&params, &object)).await
            };

            let stored = match response {
                Ok(stored) => Some(stored),
                Err(error) => {
                    assert_transient(&error);
                    // The write may have succeeded before the server died. No other writer uses this name.
                    self.find(name)
                        .await
                        .filter(|found| stored_value(found) == Some(value))
                }
            };

            if let Some(stored) = stored {
                let revision = parse_revision(&stored.metadata);
                self.record(name, Op::Put { value, revision });
                return;
            }
        }
    }

    async fn delete(&mut self, name: &str) {
        loop {
            let is_deleted = match with_timeout(self.api.delete(name, &DeleteParams::default())).await {
                Ok(_) => true,
                Err(error) => {
                    assert_transient(&error);
                    self.find(name).await.is_none()
                }
            };
            if is_deleted {
                self.record(name, Op::Delete);
                return;
            }
        }
    }

    /// Reads the object, retrying until the server responds.
    async fn find(&self, name: &str) -> Option<ConfigMap> {
        loop {
            match with_timeout(self.api.get_opt(name)).await {
                Ok(found) => return found,
                Err(error) => assert_transient(&error),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Turns a timeout into an error, and logs it: the caller then checks whether the write took effect, as after
/// a crash.
async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
    let Ok(response) = tokio::time::timeout(REQUEST_TIMEOUT, request).await else {
        eprintln!("a request timed out after {REQUEST_TIMEOUT:?}");
        return Err(kube::Error::Service("no answer".into()));
    };
    response
}

/// Tolerates errors of a server that is down or stopping; panics on a rejected request.
fn assert_transient(error: &kube::Error) {
    if let kube::Error::Api(status) = error {
        let is_transient = status.code >= 500 || status.code == 429;
        assert!(is_transient, "refused: {error}");
    }
}

/// The value that a writer stored in the object.
pub(crate) fn stored_value(object: &ConfigMap) -> Option<u64> {
    object.data.as_ref()?.get("value")?.parse().ok()
}

fn parse_revision(metadata: &ObjectMeta) -> u64 {
    let revision = metadata.resource_version.as_deref().unwrap_or_default();
    revision
        .parse()
        .unwrap_or_else(|_| panic!("{revision:?} is not a revision"))
}

/// Name, value and revision of an object, as an informer sees it.
///
/// # Panics
/// If no writer made the object.
pub fn seen(object: &ConfigMap) -> Object {
    let name = object.metadata.name.clone().unwrap_or_default();
    let value = stored_value(object).unwrap_or_else(|| panic!("{name} has no value"));
    Object {
        name,
        value,
        revision: parse_revision(&object.metadata),
    }
}
