//! The API of each server, and clients that keep writing to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use http::Method;
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_e2e::wait_until;
use tokio::runtime::Handle;

use super::cluster::kubeconfig;
use super::topology::{FIRST_SERVER, Name, Topology};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// An expired request proves nothing; callers poll.
const TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// This equals the interval of the heartbeats of `--api-address`.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The shortest stall that can delay such a heartbeat beyond its timeout of 1.7 seconds. Two successful
/// probes are at least that far apart then.
const STALL_MIN: Duration = Duration::from_millis(1300);
/// This is also how long after a stall its effect on the API address may appear.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A period without a successful `/readyz`.
struct Stall {
    server: Name,
    period: Range<Instant>,
}

type Stalls = Arc<Mutex<Vec<Stall>>>;

pub(crate) struct Api {
    runtime: Handle,
    /// By server, the names of the ConfigMaps whose creation it has acknowledged.
    acknowledged: BTreeMap<Name, Arc<Mutex<Vec<String>>>>,
    stalls: Stalls,
}

/// Connects for each request, so that no connection from before a fault delays the test.
async fn send(server: Name, method: Method, path: &str, body: &Value) -> Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let request = http::Request::builder()
        .method(&method)
        .uri(path)
        .header("content-type", "application/json")
        .body(body.into_bytes())
        .unwrap();

    let response = async {
        let client = svcnet_runtime::connect::client(&kubeconfig(server)).await?;
        anyhow::Ok(client.request(request).await?)
    };

    let response = tokio::time::timeout(TIMEOUT, response).await;
    let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
    response.with_context(|| format!("{method} {path} at {server}"))
}

async fn write_loop(server: Name, acknowledged: Arc<Mutex<Vec<String>>>) {
    for number in 0..u64::MAX {
        let name = format!("{server}-{number}");
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        if send(server, Method::POST, CONFIG_MAPS, &object).await.is_ok() {
            acknowledged.lock().unwrap().push(name);
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

async fn probe_loop(server: Name, stalls: Stalls) {
    let client = svcnet_runtime::connect::client(&kubeconfig(server))
        .await
        .unwrap();
    let mut last_ready = Instant::now();

    loop {
        let request = http::Request::get("/readyz").body(Vec::new()).unwrap();
        if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, client.request_text(request)).await {
            if last_ready.elapsed() >= STALL_MIN {
                stalls.lock().unwrap().push(Stall {
                    server,
                    period: last_ready..Instant::now() + PROBE_TIMEOUT,
                });
            }
            last_ready = Instant::now();
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

impl Api {
    pub(crate) fn start(runtime: &Handle, topology: &Topology) -> Self {
        let mut acknowledged = BTreeMap::new();
        let stalls = Stalls::default();
        // The clients of a host also run while it is not a server, so that none of its responses is missed.
        for server in topology.select(|host| host.is_server() || host.manages_etcd) {
            let names = Arc::<Mutex<_>>::default();
            runtime.spawn(write_loop(server.name, names.clone()));
            runtime.spawn(probe_loop(server.name, stalls.clone()));
            acknowledged.insert(server.name, names);
        }

        Self {
            runtime: runtime.clone(),
            acknowledged,
            stalls,
        }
    }

    /// Whether a server was unresponsive at that time, at its own address, for long enough to lose the API
    /// address.
    pub(crate) fn was_stalled(&self, server: Name, at: Instant) -> bool {
        let stalls = self.stalls.lock().unwrap();
        stalls
            .iter()
            .any(|stall| stall.server == server && stall.period.contains(&at))
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        self.runtime
            .block_on(send(FIRST_SERVER, Method::GET, path, &Value::Null))
    }

    /// Repeats the request until the object exists.
    pub(crate) fn create(&self, collection: &str, object: &Value) {
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
        wait_until(&format!("{path} exists"), || {
            let created = self
                .runtime
                .block_on(send(FIRST_SERVER, Method::POST, collection, object));
            // The response to an earlier attempt may have been lost.
            if let Err(error) = created
                && self.get(&path).is_err()
            {
                eprintln!("{error:#}");
                return false;
            }
            true
        });
    }

    /// The number of writes that each server has acknowledged.
    pub(crate) fn writes(&self) -> BTreeMap<Name, usize> {
        let counts = self.acknowledged.iter();
        counts
            .map(|(server, names)| (*server, names.lock().unwrap().len()))
            .collect()
    }

    /// The acknowledged writes that a server does not return.
    pub(crate) fn lost_writes(&self, server: Name) -> Result<Vec<String>> {
        let names = self.acknowledged.values();
        let mut names: Vec<String> = names.flat_map(|names| names.lock().unwrap().clone()).collect();

        let list = self
            .runtime
            .block_on(send(server, Method::GET, CONFIG_MAPS, &Value::Null))?;
        let items = list["items"].as_array().unwrap().iter();
        let stored: BTreeSet<&str> = items
            .filter_map(|item| item["metadata"]["name"].as_str())
            .collect();
        names.retain(|name| !stored.contains(name.as_str()));
        Ok(names)
    }

    /// Since when each object of a collection has the condition `Ready`; an error if one does not have it.
    pub(crate) fn ready_since(&self, collection: &str) -> Result<BTreeMap<String, String>> {
        let mut since = BTreeMap::new();
        for item in self.get(collection)?["items"].as_array().unwrap() {
            let name = item["metadata"]["name"].as_str().unwrap();
            let mut conditions = item["status"].list("conditions").iter();
            match conditions.find(|condition| condition["type"] == "Ready") {
                Some(ready) if ready["status"] == "True" => {
                    since.insert(name.to_string(), ready["lastTransitionTime"].to_string());
                }
                other => bail!("{name} is not ready: {}", other.unwrap_or(&Value::Null)),
            }
        }
        Ok(since)
    }
}
