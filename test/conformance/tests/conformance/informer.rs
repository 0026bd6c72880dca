//! kube-rs informers across server kills, expired watches and compaction: they see every acknowledged write
//! exactly once.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams, WatchEvent, WatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::reflector::{self, Store, store::Writer};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Config};
use svcnet_conformance::model::{Acknowledged, Object, Op, Seen, disagreements};
use svcnet_conformance::{END, Server, Writers, seen};
use tokio::sync::watch;

/// How long the informers may take to see the last object.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Size of an object, such that 60 of them exceed the server's watch history (8 MiB).
const LARGE_OBJECT_BYTES: usize = 200 << 10;

async fn client(kubeconfig: &Path) -> Client {
    let config = Kubeconfig::read_from(kubeconfig).unwrap();
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default())
        .await
        .unwrap();
    Client::try_from(config).unwrap()
}

/// The lists and events that an informer has received.
#[derive(Default)]
struct History {
    observations: Vec<Seen>,
    lists: u32,
}

/// An informer as the API documentation describes it: list, watch from that revision, resume from the last
/// event, and list again when the revision has expired. It starts no watch while `paused` is true.
async fn list_and_watch(api: Api<ConfigMap>, paused: watch::Receiver<bool>) -> History {
    let mut history = History::default();
    // Short watches, so that many are resumed.
    let params = WatchParams::default().timeout(1);

    'list: loop {
        let Ok(list) = api.list(&ListParams::default()).await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        history.lists += 1;

        let mut revision = list.metadata.resource_version.clone().unwrap();
        let objects: Vec<Object> = list
            .iter()
            .filter(|object| is_from_writer(object))
            .map(seen)
            .collect();

        let is_complete = objects.iter().any(|object| object.name == END);
        history.observations.push(Seen::List {
            revision: revision.parse().unwrap(),
            objects,
        });
        if is_complete {
            return history;
        }

        loop {
            paused.clone().wait_for(|is_paused| !is_paused).await.unwrap();
            let Ok(events) = api.watch(&params, &revision).await else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };

            let mut events = pin!(events);
            // An error means that the connection was closed: resume from the last event.
            while let Ok(Some(event)) = events.try_next().await {
                let object = match &event {
                    WatchEvent::Added(object)
                    | WatchEvent::Modified(object)
                    | WatchEvent::Deleted(object) => object,
                    WatchEvent::Bookmark(bookmark) => {
                        revision.clone_from(&bookmark.metadata.resource_version);
                        history.observations.push(Seen::Bookmark {
                            revision: revision.parse().unwrap(),
                        });
                        continue;
                    }
                    WatchEvent::Error(status) => {
                        assert_eq!(status.code, 410, "{status:?}");
                        continue 'list;
                    }
                };

                revision = object.metadata.resource_version.clone().unwrap();
                if !is_from_writer(object) {
                    continue;
                }

                let object = seen(object);
                let is_complete = object.name == END;
                history.observations.push(match event {
                    WatchEvent::Added(_) => Seen::Added(object),
                    WatchEvent::Modified(_) => Seen::Modified(object),
                    _ => Seen::Deleted {
                        name: object.name,
                        revision: object.revision,
                    },
                });
                if is_complete {
                    return history;
                }
            }
        }
    }
}

fn is_from_writer(object: &ConfigMap) -> bool {
    object
        .data
        .as_ref()
        .is_some_and(|data| data.contains_key("value"))
}

/// kube-rs's own informer, a reflector over a watcher. Returns its values once it has seen the last
/// object.
async fn run_reflector(api: Api<ConfigMap>) -> BTreeMap<String, u64> {
    let writer = Writer::<ConfigMap>::default();
    let store = writer.as_reader();
    let events = reflector::reflector(writer, watcher(api, watcher::Config::default())).default_backoff();
    let mut events = pin!(events);

    loop {
        // The watcher reports errors and retries by itself.
        _ = events.next().await.expect("a watcher does not end");

        let values = stored_values(&store);
        if values.contains_key(END) {
            return values;
        }
    }
}

fn stored_values(store: &Store<ConfigMap>) -> BTreeMap<String, u64> {
    let mut values = BTreeMap::new();
    for object in store.state() {
        if is_from_writer(&object) {
            let Object { name, value, .. } = seen(&object);
            values.insert(name, value);
        }
    }
    values
}

/// Writes enough for the server to drop its earlier watch history.
async fn compact(api: &Api<ConfigMap>) {
    let mut object = ConfigMap {
        metadata: ObjectMeta {
            name: Some("large".to_string()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    };

    for round in 0..60 {
        let text = format!("{round}{}", "x".repeat(LARGE_OBJECT_BYTES));
        object.data = Some(BTreeMap::from([("large".to_string(), text)]));
        if round == 0 {
            api.create(&PostParams::default(), &object).await.unwrap();
        } else {
            api.replace("large", &PostParams::default(), &object)
                .await
                .unwrap();
        }
    }

    api.delete("large", &DeleteParams::default()).await.unwrap();
}

async fn wait_for_writes(writers: &Writers, count: u64) {
    let start = Instant::now();
    while writers.written() < count {
        assert!(
            start.elapsed() < TIMEOUT,
            "{} of {count} writes are acknowledged",
            writers.written()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn final_values(acknowledged: &Acknowledged) -> BTreeMap<String, u64> {
    let mut values = BTreeMap::new();
    for (name, ops) in acknowledged {
        if let Some(Op::Put { value, .. }) = ops.last() {
            values.insert(name.clone(), *value);
        }
    }
    values
}

/// Kills the server `kills` times and compacts its history once, while writers and informers run.
async fn check_informers(kills: u64) {
    let mut server = Server::start(&[]);
    let client = client(&server.kubeconfig()).await;
    let api: Api<ConfigMap> = Api::default_namespaced(client.clone());

    let (pause, paused) = watch::channel(false);
    let informer = tokio::spawn(list_and_watch(api.clone(), paused));
    let reflector = tokio::spawn(run_reflector(api.clone()));
    let writers = Writers::start(&client, 3);

    for kill in 0..kills {
        wait_for_writes(&writers, (kill + 1) * 40).await;
        // Kill the server while the writers are active.
        tokio::time::sleep(Duration::from_millis(kill * 37 % 100)).await;
        tokio::task::block_in_place(|| {
            server.kill();
            server.begin();
        });
    }

    wait_for_writes(&writers, (kills + 1) * 40).await;
    pause.send(true).unwrap();
    // Wait until the current watch has expired.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    compact(&api).await;
    pause.send(false).unwrap();

    wait_for_writes(&writers, writers.written() + 40).await;
    let acknowledged = writers.finish().await;

    let History { observations, lists } = tokio::time::timeout(TIMEOUT, informer)
        .await
        .expect("the end is seen")
        .unwrap();
    let errors = disagreements(&acknowledged, &observations);
    assert!(errors.is_empty(), "{errors:#?}");
    assert!(lists >= 2, "nothing was compacted: {lists} lists");

    let events = observations
        .iter()
        .filter(|observation| !matches!(observation, Seen::List { .. } | Seen::Bookmark { .. }))
        .count();
    assert!(events > 20, "{events} events");

    let reflected = tokio::time::timeout(TIMEOUT, reflector)
        .await
        .expect("the end is reflected")
        .unwrap();
    assert_eq!(reflected, final_values(&acknowledged));

    println!(
        "{} writes, {kills} kills: {lists} lists, {events} events",
        acknowledged.values().map(Vec::len).sum::<usize>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn informers_see_each_event_once() {
    check_informers(3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes: test/conformance/run"]
async fn informers_see_each_event_once_while_servers_are_killed() {
    check_informers(40).await;
}
