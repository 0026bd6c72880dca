use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use kube::client::Body;
use serde_json::{Value, json};
use svcnet_model::types::{ObjectKey, Pod, PodWithRequests};

use super::*;
use crate::cache::tests::Host;
use crate::watch::undecodable::{COMPONENT, Undecodable};
use crate::{Index, reported};

fn service(name: &str, port: Value) -> Value {
    json!({
        "metadata": {"namespace": "ns", "name": name, "resourceVersion": "1"},
        "spec": {"ports": [{"port": port}]},
    })
}

fn first_port(service: &Service) -> Option<i32> {
    Some(service.spec.as_ref()?.ports.as_ref()?[0].port)
}

fn undecodable(name: &str) -> Value {
    service(name, json!("eighty"))
}

fn event(type_: &str, object: Value) -> String {
    format!("{}\n", json!({"type": type_, "object": object}))
}

fn list(items: &[Value]) -> String {
    json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string()
}

/// Makes the watch list again.
fn expired() -> String {
    event(
        "ERROR",
        json!({"kind": "Status", "status": "Failure", "code": 410}),
    )
}

/// A subscriber to an API server that sends these responses, and then none.
struct Subscriber {
    changes: mpsc::Receiver<Change<Service>>,
    ports: Index<i32>,
    health: Health,
}

impl Subscriber {
    fn start(responses: Vec<String>, journal_dir: Option<PathBuf>) -> Self {
        let mut responses = responses.into_iter();
        let cache = journal_dir.map(|dir| Cache::unmanaged(dir.clone(), dir));
        Self::with_server(cache, move |_| responses.next())
    }

    /// The argument of `respond` is whether the request is a watch.
    fn with_server(
        cache: Option<Cache>,
        mut respond: impl FnMut(bool) -> Option<String> + Send + 'static,
    ) -> Self {
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let response = respond(request.uri().to_string().contains("watch=true"));
            async move {
                match response {
                    Some(text) => Ok::<_, Infallible>(http::Response::new(Body::from(text.into_bytes()))),
                    None => std::future::pending().await,
                }
            }
        });

        let health = Health::default();
        let client = kube::Client::new(server, "ns");
        let mut informers = Informers::new(client, None, CancellationToken::new()).reporting_to(&health);
        if let Some(cache) = cache {
            informers = informers.with_cache(cache);
        }

        let changes = informers.subscribe(Scope::default());
        informers.start();
        Self {
            changes,
            ports: Index::default(),
            health,
        }
    }

    /// The name and port of each Service after the next change.
    async fn next(&mut self) -> Vec<(&str, i32)> {
        let change = tokio::time::timeout(Duration::from_secs(60), self.changes.recv()).await;

        self.ports.take(change.unwrap().unwrap(), first_port);

        self.ports
            .iter()
            .map(|(key, port)| (key.name.as_str(), *port))
            .collect()
    }

    fn reported(&self) -> Vec<String> {
        let objects: Undecodable = reported(&self.health.components(), COMPONENT).unwrap();
        objects.0.into_keys().collect()
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_keeps_its_last_good_state_and_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    for journal_dir in [None, Some(dir.path().to_path_buf())] {
        let mut incomplete = service("b", json!(81));
        incomplete["status"] = json!({"conditions": [{"type": "Checked", "lastTransitionTime": null}]});
        let responses = vec![
            list(&[service("a", json!(80))]),
            event("MODIFIED", undecodable("a")) + &event("ADDED", incomplete) + &expired(),
            list(&[undecodable("a"), undecodable("c")]),
        ];
        let mut subscriber = Subscriber::start(responses, journal_dir.clone());

        assert_eq!(subscriber.next().await, [("a", 80)]);
        assert_eq!(subscriber.next().await, [("a", 80), ("b", 81)]);
        assert_eq!(subscriber.reported(), ["services ns/a"]);
        assert_eq!(subscriber.next().await, [("a", 80)]);
        assert_eq!(subscriber.reported(), ["services ns/a", "services ns/c"]);
        let (is_ready, _) = subscriber.health.report();
        assert!(is_ready);

        match journal_dir {
            Some(dir) => assert_eq!(Subscriber::start(Vec::new(), Some(dir)).next().await, [("a", 80)]),
            None => assert!(subscriber.ports.is_unknown(&ObjectKey::new("ns", "c"))),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_can_be_deleted_or_corrected() {
    let responses = vec![
        list(&[service("a", json!(80)), undecodable("b")]),
        event("DELETED", undecodable("a")) + &event("MODIFIED", service("b", json!(81))),
    ];
    let mut subscriber = Subscriber::start(responses, None);

    assert_eq!(subscriber.next().await, [("a", 80)]);
    assert!(subscriber.next().await.is_empty());
    assert_eq!(subscriber.next().await, [("b", 81)]);
    assert_eq!(subscriber.reported(), [""; 0]);
    assert!(!subscriber.ports.is_unknown(&ObjectKey::new("ns", "b")));
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_missed_a_change_is_not_replayed_and_is_written_again() {
    let host = Host::new();
    let mut large = service("b", json!(81));
    large["metadata"]["labels"] = json!({"filler": "x".repeat(20_000)});
    let mut lists = [
        vec![service("a", json!(80))],
        vec![service("a", json!(80)), large.clone()],
    ]
    .into_iter();

    // The first watch fails, so that the change arrives after a delay.
    let failure = event(
        "ERROR",
        json!({"kind": "Status", "status": "Failure", "code": 500}),
    );
    let mut events = [failure, event("ADDED", large)].into_iter();

    let mut agent = Subscriber::with_server(Some(host.start()), move |is_watch| {
        if is_watch {
            events.next()
        } else {
            lists.next().map(|items| list(&items))
        }
    });
    assert_eq!(agent.next().await, [("a", 80)]);

    tokio::time::sleep(Duration::from_millis(1)).await;

    host.set_full(true);
    assert_eq!(agent.next().await, [("a", 80), ("b", 81)]);
    assert!(host.problems().contains("No space left"), "{}", host.problems());

    let mut restarted = Subscriber::with_server(Some(host.start()), |_| Some("not JSON".to_string()));
    let replayed = tokio::time::timeout(Duration::from_secs(60), restarted.changes.recv()).await;
    assert!(replayed.is_err());
    assert!(
        host.problems().contains("the cache lacks services"),
        "{}",
        host.problems()
    );

    host.set_full(false);
    assert_eq!(agent.next().await, [("a", 80), ("b", 81)]);

    let mut restarted = Subscriber::with_server(Some(host.start()), |_| None);
    assert_eq!(restarted.next().await, [("a", 80), ("b", 81)]);
}

#[tokio::test]
async fn both_types_of_pods_come_from_one_watch() {
    let pod = json!({"metadata": {"namespace": "ns", "name": "a", "resourceVersion": "1"}});

    // A second watch would get an event instead of a list.
    let mut responses = [list(std::slice::from_ref(&pod)), event("DELETED", pod)].into_iter();
    let server = tower::service_fn(move |_: http::Request<Body>| {
        let response = responses.next();
        async move {
            match response {
                Some(text) => Ok::<_, Infallible>(http::Response::new(Body::from(text.into_bytes()))),
                None => std::future::pending().await,
            }
        }
    });

    let informers = Informers::new(kube::Client::new(server, "ns"), None, CancellationToken::new());
    let mut plain = informers.subscribe::<Pod>(Scope::default());
    let mut with_requests = informers.subscribe::<PodWithRequests>(Scope::default());

    informers.start();

    let received = async {
        assert!(matches!(plain.recv().await, Some(Change::Reset(pods)) if pods.len() == 1));
        assert!(matches!(plain.recv().await, Some(Change::Delete(pod)) if pod.name_any() == "a"));
        assert!(matches!(with_requests.recv().await, Some(Change::Reset(pods)) if pods.len() == 1));
        assert!(matches!(with_requests.recv().await, Some(Change::Delete(_))));
    };
    tokio::time::timeout(Duration::from_secs(60), received)
        .await
        .unwrap();
}
