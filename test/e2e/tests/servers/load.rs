//! Services created and deleted by concurrent writers, and what the server acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Service;
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::json;
use svcnet_poll::future::wait_until;
use tokio::task::JoinSet;

const WRITERS: usize = 8;

/// What the server allocated for a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allocation {
    address: String,
    port: i32,
}

/// The writes that the server has acknowledged.
#[derive(Debug, Default)]
pub(crate) struct WriteLog {
    /// Services that must exist.
    existing: Mutex<BTreeMap<String, Allocation>>,
    /// Services that must not exist.
    deleted: Mutex<BTreeSet<String>>,
    /// Services that may exist or not: their deletion was not acknowledged.
    deleting: Mutex<BTreeSet<String>>,
    /// The highest acknowledged revision.
    revision: Mutex<u64>,
    pub(crate) acknowledged: AtomicUsize,
}

/// Running writers.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts the writers. A write that fails because a server is down is followed by one with another name.
    pub(crate) fn start(client: &kube::Client, writes: &Arc<WriteLog>, prefix: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS {
            let client = client.clone();
            let writes = writes.clone();
            let stop = stop.clone();
            let prefix = format!("{prefix}-{writer}");
            tasks.spawn(async move {
                let services: Api<Service> = Api::namespaced(client, "default");
                for turn in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }

                    let name = format!("{prefix}-{turn}");
                    let should_delete = turn % 3 == 2;
                    if write(&services, &writes, &name, should_delete).await.is_none() {
                        // Back off while the server is down.
                        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                    }
                }
            });
        }
        Self { stop, tasks }
    }

    pub(crate) async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(task) = self.tasks.join_next().await {
            task.unwrap();
        }
    }
}

/// Creates a Service, and deletes it again if `should_delete` is set. Returns `None` if the server did not
/// respond.
async fn write(services: &Api<Service>, writes: &WriteLog, name: &str, should_delete: bool) -> Option<()> {
    let service: Service = serde_json::from_value(json!({
        "metadata": {"name": name},
        "spec": {"type": "NodePort", "selector": {"app": name}, "ports": [{"port": 80}]},
    }))
    .unwrap();

    let created = response_if_available(services.create(&PostParams::default(), &service).await)?;
    record_write(writes, &created);
    writes
        .existing
        .lock()
        .unwrap()
        .insert(name.to_string(), allocation(&created));
    if !should_delete {
        return Some(());
    }

    writes.deleting.lock().unwrap().insert(name.to_string());
    writes.existing.lock().unwrap().remove(name);
    response_if_available(services.delete(name, &DeleteParams::default()).await)?;
    writes.deleting.lock().unwrap().remove(name);
    writes.deleted.lock().unwrap().insert(name.to_string());
    writes.acknowledged.fetch_add(1, Ordering::Relaxed);
    Some(())
}

fn record_write(writes: &WriteLog, created: &Service) {
    let revision: u64 = created
        .metadata
        .resource_version
        .as_ref()
        .unwrap()
        .parse()
        .unwrap();
    let mut highest = writes.revision.lock().unwrap();
    *highest = revision.max(*highest);
    writes.acknowledged.fetch_add(1, Ordering::Relaxed);
}

/// The response, or `None` if the server is down. Panics on a rejected request: the fault is the test's or
/// the server's.
fn response_if_available<T>(result: Result<T, kube::Error>) -> Option<T> {
    match result {
        Ok(response) => Some(response),
        Err(kube::Error::Api(status)) if status.code < 500 => panic!("refused: {status:?}"),
        Err(_) => None,
    }
}

fn allocation(service: &Service) -> Allocation {
    let spec = service.spec.as_ref().unwrap();
    Allocation {
        address: spec.cluster_ip.clone().unwrap(),
        port: spec.ports.as_ref().unwrap()[0].node_port.unwrap(),
    }
}

impl WriteLog {
    pub(crate) fn revision(&self) -> u64 {
        *self.revision.lock().unwrap()
    }

    /// Waits until more than `count` further writes are acknowledged.
    pub(crate) async fn await_writes(&self, what: &str, count: usize) {
        let initial_count = self.acknowledged.load(Ordering::Relaxed);
        wait_until(what, async || {
            self.acknowledged.load(Ordering::Relaxed) > initial_count + count
        })
        .await;
    }

    /// Checks that every acknowledged write holds, and that nothing is allocated twice. Returns the list's
    /// revision. Writers may be running.
    pub(crate) async fn verify(&self, client: &kube::Client) -> u64 {
        let services: Api<Service> = Api::namespaced(client.clone(), "default");
        let existing = self.existing.lock().unwrap().clone();
        let deleted = self.deleted.lock().unwrap().clone();

        let before = self.revision();
        let list = services.list(&ListParams::default()).await.unwrap();
        let found: BTreeMap<String, Allocation> = list
            .items
            .iter()
            .filter(|service| service.spec.as_ref().unwrap().type_.as_deref() == Some("NodePort"))
            .map(|service| (service.metadata.name.clone().unwrap(), allocation(service)))
            .collect();

        for (name, allocation) in &existing {
            // It may have been deleted since.
            if self.existing.lock().unwrap().contains_key(name) {
                assert_eq!(found.get(name), Some(allocation), "{name} was acknowledged");
            }
        }
        for name in &deleted {
            assert!(!found.contains_key(name), "{name} was deleted");
        }

        let mut addresses = BTreeSet::new();
        let mut ports = BTreeSet::new();
        for (name, allocation) in &found {
            assert!(
                addresses.insert(&allocation.address),
                "{name}: {allocation:?} is allocated twice"
            );
            assert!(
                ports.insert(allocation.port),
                "{name}: {allocation:?} is allocated twice"
            );
        }

        let revision: u64 = list.metadata.resource_version.unwrap().parse().unwrap();
        assert!(revision >= before, "revisions go back");
        revision
    }

    /// Deletes all Services, so that ports do not run out.
    pub(crate) async fn clear(&self, client: &kube::Client) {
        let services: Api<Service> = Api::namespaced(client.clone(), "default");
        let params = ListParams::default();
        for service in services.list(&params).await.unwrap().items {
            let name = service.metadata.name.unwrap();
            if name != "kubernetes" {
                services.delete(&name, &DeleteParams::default()).await.unwrap();
                self.deleted.lock().unwrap().insert(name);
            }
        }
        self.existing.lock().unwrap().clear();
        self.deleting.lock().unwrap().clear();
    }
}
