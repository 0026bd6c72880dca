//! Requests to one server's API, and clients that keep writing to it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::Method;
use serde_json::{Value, json};

use super::sandbox::poll;

pub(super) const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// An expired request proves nothing; callers poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// Reads the kubeconfig and connects for each request, so that it follows a renewal or a new address.
#[derive(Clone)]
pub(super) struct Api {
    kubeconfig: PathBuf,
}

/// Creates ConfigMaps through one server, whether that runs or not, and records the acknowledged ones.
pub(super) struct Writer {
    api: Api,
    acknowledged: Arc<Mutex<Vec<String>>>,
    last_error: Arc<Mutex<String>>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Api {
    pub(super) fn new(kubeconfig: PathBuf) -> Self {
        Self { kubeconfig }
    }

    pub(super) fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.send(Method::GET, path, Vec::new())
    }

    fn post(&self, collection: &str, object: &Value) -> anyhow::Result<Value> {
        self.send(Method::POST, collection, object.to_string().into_bytes())
    }

    /// Repeats the request until the object exists, and returns it.
    #[track_caller]
    pub(super) fn create(&self, collection: &str, object: &Value) -> Value {
        let path = format!("{collection}/{}", name_of(object));
        poll(&format!("{path} exists"), || {
            self.post(collection, object)
                .or_else(|error| self.get(&path).map_err(|_| error))
        })
    }

    #[track_caller]
    pub(super) fn list(&self, collection: &str) -> Vec<Value> {
        let list = poll(&format!("{collection} is listed"), || self.get(collection));
        list["items"].as_array().unwrap().clone()
    }

    #[track_caller]
    pub(super) fn config_map_names(&self) -> BTreeSet<String> {
        self.list(CONFIG_MAPS)
            .iter()
            .map(|map| name_of(map).to_string())
            .collect()
    }

    /// The current revision of the store.
    #[track_caller]
    pub(super) fn revision(&self) -> u64 {
        let list = poll("the revision is known", || {
            self.get(&format!("{CONFIG_MAPS}?limit=1"))
        });
        list["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    }

    fn send(&self, method: Method, path: &str, body: Vec<u8>) -> anyhow::Result<Value> {
        let request = http::Request::builder()
            .method(method.clone())
            .uri(path)
            .header("content-type", "application/json")
            .body(body)?;
        let exchange = async {
            let client = svcnet_runtime::connect::client(&self.kubeconfig).await?;
            let response = tokio::time::timeout(REQUEST_TIMEOUT, client.request::<Value>(request)).await??;
            anyhow::Ok(response)
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime
            .block_on(exchange)
            .with_context(|| format!("{method} {path} with {}", self.kubeconfig.display()))
    }
}

impl Writer {
    pub(super) fn start(api: Api) -> Self {
        let mut writer = Self {
            api: api.clone(),
            acknowledged: Arc::default(),
            last_error: Arc::default(),
            is_stopped: Arc::default(),
            thread: None,
        };

        let acknowledged = writer.acknowledged.clone();
        let last_error = writer.last_error.clone();
        let is_stopped = writer.is_stopped.clone();
        writer.thread = Some(std::thread::spawn(move || {
            static COUNT: AtomicUsize = AtomicUsize::new(0);
            while !is_stopped.load(SeqCst) {
                let name = format!("write-{}", COUNT.fetch_add(1, SeqCst));
                match api.post(CONFIG_MAPS, &config_map(&name)) {
                    Ok(_) => acknowledged.lock().unwrap().push(name),
                    Err(error) => *last_error.lock().unwrap() = format!("{error:#}"),
                }
                std::thread::sleep(WRITE_INTERVAL);
            }
        }));
        writer
    }

    pub(super) fn acknowledged(&self) -> Vec<String> {
        self.acknowledged.lock().unwrap().clone()
    }

    /// Waits until the server acknowledges a write that begins after this call.
    #[track_caller]
    pub(super) fn await_write(&self) {
        let before = self.acknowledged().len();
        poll(&format!("{} takes writes", self.api.kubeconfig.display()), || {
            // The first one may have begun earlier.
            let count = self.acknowledged().len();
            ensure!(count >= before + 2, "{}", self.last_error.lock().unwrap());
            Ok(())
        });
    }

    /// Asserts that a server has all acknowledged writes. The writer may be running.
    #[track_caller]
    pub(super) fn assert_stored(&self, api: &Api) {
        let mut lost = self.acknowledged();
        let stored = api.config_map_names();
        lost.retain(|name| !stored.contains(name));
        assert!(
            lost.is_empty(),
            "{} lacks {lost:?}, which {} has acknowledged",
            api.kubeconfig.display(),
            self.api.kubeconfig.display()
        );
    }

    /// Waits for the last request.
    pub(super) fn stop(&mut self) {
        self.is_stopped.store(true, SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.is_stopped.store(true, SeqCst);
    }
}

pub(super) fn config_map(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
    })
}

pub(super) fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}
