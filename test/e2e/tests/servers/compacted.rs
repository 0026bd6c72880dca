//! etcd has compacted revisions that a server had not seen: the server's watches and paged lists report it,
//! and clients recover.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::{Arc, Mutex};

use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::client::Body;
use kube::runtime::watcher::{self, Event, watcher};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use svcnet_e2e::CommandOutput;
use svcnet_poll::future::wait_until;

use crate::etcd::{Etcd, SOON};
use crate::servers::process::Server;

/// An informer's state, built from its events.
#[derive(Debug, Default)]
struct InformerState {
    /// Names and their objects' revisions.
    objects: BTreeMap<String, String>,
    /// The list in progress.
    listed: BTreeMap<String, String>,
    lists: u32,
    /// Changes received as single events.
    changes: BTreeSet<(String, String)>,
}

fn name_and_revision(map: &ConfigMap) -> (String, String) {
    let meta = &map.metadata;
    (meta.name.clone().unwrap(), meta.resource_version.clone().unwrap())
}

impl InformerState {
    fn apply(&mut self, event: Event<ConfigMap>) {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(map) => {
                let (name, revision) = name_and_revision(&map);
                self.listed.insert(name, revision);
            }
            Event::InitDone => {
                self.objects = std::mem::take(&mut self.listed);
                self.lists += 1;
            }

            Event::Apply(map) => {
                let (name, revision) = name_and_revision(&map);
                assert!(
                    self.changes.insert((name.clone(), revision.clone())),
                    "{name} {revision} twice"
                );
                self.objects.insert(name, revision);
            }

            Event::Delete(map) => {
                let (name, revision) = name_and_revision(&map);
                assert!(
                    self.changes.insert((name.clone(), revision)),
                    "{name} is deleted twice"
                );
                self.objects.remove(&name);
            }
        }
    }
}

fn map(name: &str) -> ConfigMap {
    let map = json!({
        "metadata": {"name": name, "labels": {"test": "compacted"}},
    });
    serde_json::from_value(map).unwrap()
}

/// Compacts etcd up to a revision, through etcd's own API.
fn compact(etcd: &Etcd, revision: &str) {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail", "--max-time", "30", "--noproxy", "*"]);
    // All certificates share one name, so curl takes the server's for self-signed.
    curl.arg("--insecure");
    curl.arg("--cert").arg(etcd.file("client.crt"));
    curl.arg("--key").arg(etcd.file("client.key"));
    curl.args(["-d", &json!({"revision": revision, "physical": true}).to_string()]);

    let ran: CommandOutput = curl
        .arg(format!("{}/v3/kv/compaction", etcd.url()))
        .output()
        .unwrap()
        .into();
    assert!(ran.text().contains("revision"), "{ran:?}");
}

fn maps(client: kube::Client) -> Api<ConfigMap> {
    Api::<ConfigMap>::namespaced(client, "default")
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_pages_recover_after_etcd_compacts() {
    let mut etcd = Etcd::start().await;
    let args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    let mut one = Server::new(&etcd.file("one"), "one", &args);
    let mut two = Server::new(&etcd.file("two"), "two", &args);
    let first = maps(one.start().await);
    let second = maps(two.start().await);

    let post = PostParams::default();
    for turn in 0..10 {
        first.create(&post, &map(&format!("m{turn}"))).await.unwrap();
    }

    let selected = ListParams::default().labels("test=compacted");
    let page = first.list(&selected.clone().limit(4)).await.unwrap();
    let token = page.metadata.continue_.clone().unwrap();
    let listed = page.metadata.resource_version.clone().unwrap();

    let watched = first
        .watch(&WatchParams::default().labels("test=compacted"), &listed)
        .await
        .unwrap();
    let mut watched = Box::pin(watched);

    let state = Arc::new(Mutex::new(InformerState::default()));
    let informer_state = state.clone();
    let informer_api = first.clone();
    let informer = tokio::spawn(async move {
        let events = watcher(informer_api, watcher::Config::default().labels("test=compacted"));
        let mut events = Box::pin(events);
        // The watcher retries by itself after an error.
        while let Some(event) = events.next().await {
            if let Ok(event) = event {
                informer_state.lock().unwrap().apply(event);
            }
        }
    });

    wait_until("the informer has seen all objects", async || {
        state.lock().unwrap().objects.len() == 10
    })
    .await;

    first.create(&post, &map("told")).await.unwrap();
    wait_until("the informer gets a change", async || {
        state.lock().unwrap().changes.len() == 1
    })
    .await;

    // The server is stopped, its connection breaks meanwhile, and the changes are compacted before it
    // resumes.
    let pid = Pid::from_raw(i32::try_from(one.pid()).unwrap());
    kill(pid, Signal::SIGSTOP).unwrap();
    etcd.restart().await;
    wait_until("the other server is back", async || {
        second.list(&ListParams::default()).await.is_ok()
    })
    .await;

    for turn in 0..5 {
        let patch = Patch::Merge(json!({"data": {"x": "y"}}));
        second
            .patch(&format!("m{turn}"), &PatchParams::default(), &patch)
            .await
            .unwrap();
    }
    second.delete("m9", &DeleteParams::default()).await.unwrap();
    second.create(&post, &map("new")).await.unwrap();

    let all = second.list(&selected).await.unwrap();
    compact(&etcd, all.metadata.resource_version.as_ref().unwrap());
    kill(pid, Signal::SIGCONT).unwrap();

    let watch_error_code = async {
        loop {
            let event = watched.try_next().await.unwrap();
            match event.expect("the watch reports why it ends") {
                WatchEvent::Error(status) => return status.code,
                WatchEvent::Added(map) => assert_eq!(map.metadata.name.as_deref(), Some("told")),
                WatchEvent::Bookmark(_) => {}
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(tokio::time::timeout(SOON, watch_error_code).await.unwrap(), 410);

    let path = "/api/v1/namespaces/default/configmaps?labelSelector=test%3Dcompacted&limit=4";
    let request = http::Request::get(format!("{path}&continue={token}"))
        .body(Body::empty())
        .unwrap();
    let response = first.clone().into_client().send(request).await.unwrap();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let expired: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(expired["code"], 410);
    assert_eq!(expired["reason"], "Expired");

    // As the message says, the list can be continued from the token's position at the current revision.
    let fresh = expired["metadata"]["continue"]
        .as_str()
        .expect("a continue token");
    let next_page = selected.clone().limit(4).continue_token(fresh);
    let rest = first.list(&next_page).await.unwrap();
    let names: Vec<String> = rest
        .items
        .iter()
        .filter_map(|map| map.metadata.name.clone())
        .collect();
    assert_eq!(names, ["m4", "m5", "m6", "m7"]);

    let expected: BTreeMap<String, String> = all.items.iter().map(name_and_revision).collect();
    wait_until("the informer has caught up", async || {
        state.lock().unwrap().objects == expected
    })
    .await;

    // New changes still arrive, once each.
    first.create(&post, &map("last")).await.unwrap();
    wait_until("the informer keeps receiving changes", async || {
        state.lock().unwrap().objects.contains_key("last")
    })
    .await;
    assert_eq!(state.lock().unwrap().lists, 2, "it has listed again exactly once");
    informer.abort();
}
