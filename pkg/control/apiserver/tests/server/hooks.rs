//! Admission hooks: an allocator's state must match the store under concurrent and failing writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use svcnet_api::{Admission, ApiError, Kind, Operation, Request, Reservation};

use crate::harness::TestServer;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Gives each ConfigMap the number in `data.number`, or the lowest free one. Each number has one owner.
#[derive(Default)]
struct NumberAllocator {
    allocated: Arc<Mutex<BTreeMap<u64, String>>>,
}

struct NumberReservation {
    allocated: Arc<Mutex<BTreeMap<u64, String>>>,
    new: Option<u64>,
    old: Option<u64>,
    committed: bool,
}

impl Reservation for NumberReservation {
    fn commit(mut self: Box<Self>) {
        self.committed = true;
        if let Some(old) = self.old
            && self.new != Some(old)
        {
            self.allocated.lock().unwrap().remove(&old);
        }
    }
}

impl Drop for NumberReservation {
    fn drop(&mut self) {
        if !self.committed
            && let Some(new) = self.new
            && self.old != Some(new)
        {
            self.allocated.lock().unwrap().remove(&new);
        }
    }
}

fn number(object: &Value) -> Option<u64> {
    object["data"]["number"].as_str()?.parse().ok()
}

impl Admission for NumberAllocator {
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        if request.kind.kind != "ConfigMap" || request.namespace != "default" {
            return Ok(None);
        }

        let old = request.old.and_then(number);
        let mut allocated = self.allocated.lock().unwrap();
        let number = match new {
            None => None,
            Some(new) => {
                let free = (1..).find(|n| !allocated.contains_key(n)).unwrap();
                let requested = number(new).or(old).unwrap_or(free);

                if old != Some(requested) {
                    if allocated.contains_key(&requested) {
                        return Err(ApiError::forbidden(
                            request.kind,
                            request.name,
                            "the number is taken",
                        ));
                    }
                    allocated.insert(requested, request.name.to_string());
                }

                new["data"]["number"] = requested.to_string().into();
                Some(requested)
            }
        };

        drop(allocated);
        assert_eq!(request.operation == Operation::Delete, number.is_none());

        let reservation = NumberReservation {
            allocated: self.allocated.clone(),
            new: number,
            old,
            committed: false,
        };
        Ok(Some(Box::new(reservation)))
    }

    fn restore(&self, kind: &'static Kind, object: &Value) {
        if let ("ConfigMap", Some(number)) = (kind.kind, number(object)) {
            let name = object["metadata"]["name"].as_str().unwrap().to_string();
            self.allocated.lock().unwrap().insert(number, name);
        }
    }
}

fn map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

async fn stored_numbers(server: &TestServer) -> BTreeMap<u64, String> {
    let list = server.get(MAPS).await.body;
    let items = list["items"].as_array().unwrap().iter();
    items
        .map(|item| {
            (
                number(item).unwrap(),
                item["metadata"]["name"].as_str().unwrap().to_string(),
            )
        })
        .collect()
}

/// Sends a mix of successful, failing and dry-run writes.
async fn write_config_maps(server: Arc<TestServer>, writer: u64) {
    for turn in 0..40 {
        // There are few names, so that writers collide.
        let name = format!("m{}", (writer * 7 + turn) % 5);
        let path = format!("{MAPS}/{name}");

        match (writer + turn) % 7 {
            0 => server.delete(&path).await,
            1 => {
                let data = json!({"number": (turn % 9 + 1).to_string()});
                server.put(&path, &map(&name, &data)).await
            }
            2 => {
                let dry_run = format!("{MAPS}?dryRun=All");
                server.post(&dry_run, &map(&name, &json!({}))).await
            }
            3 => {
                // Validation refuses this key after the hooks have run.
                let invalid = map(&format!("bad{writer}"), &json!({"no/key": "x"}));
                server.post(MAPS, &invalid).await
            }
            4 => {
                let data = json!({"turn": turn.to_string()});
                server.put(&path, &map(&name, &data)).await
            }
            _ => server.post(MAPS, &map(&name, &json!({}))).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hooks_always_match_the_stored_objects() {
    let allocator = Arc::new(NumberAllocator::default());
    let server = Arc::new(
        TestServer::start_with(Arc::new(tempfile::tempdir().unwrap()), vec![allocator.clone()]).await,
    );
    let tasks: Vec<_> = (0..8)
        .map(|writer| tokio::spawn(write_config_maps(server.clone(), writer)))
        .collect();

    for task in tasks {
        task.await.unwrap();
    }

    let in_store = stored_numbers(&server).await;
    assert_eq!(*allocator.allocated.lock().unwrap(), in_store);

    let refused = server.post(MAPS, &map("x", &json!({"number": "1"}))).await;
    if refused.code != 201 {
        assert_eq!(
            refused.body["message"],
            "configmaps \"x\" is forbidden: the number is taken"
        );
    }

    let before = stored_numbers(&server).await;
    let Ok(server) = Arc::try_unwrap(server) else {
        panic!("all tasks have ended")
    };

    let dir = server.stop().await;
    let allocator = Arc::new(NumberAllocator::default());
    let server = TestServer::start_with(dir, vec![allocator.clone()]).await;
    assert_eq!(
        *allocator.allocated.lock().unwrap(),
        before,
        "a restart tells the hooks what is stored"
    );

    server.stop().await;
}
