//! Tests of the watch against an API that refuses requests.

use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use svcnet_model::cluster_policy::PLURAL;
use svcnet_runtime::{Health, Informers};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::*;

/// The response to discovery. All other requests are forbidden.
#[derive(Debug, Clone, Copy)]
enum Discovery {
    WithKind,
    WithoutKind,
    Forbidden,
}

async fn start_api(discovery: Discovery) -> kube::Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream, discovery));
        }
    });
    kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap()
}

async fn respond(mut stream: TcpStream, discovery: Discovery) {
    let mut is_discovery = false;
    let mut lines = BufReader::new(&mut stream).lines();
    while let Ok(Some(line)) = lines.next_line().await
        && !line.is_empty()
    {
        is_discovery |= line.contains(&format!("/{VERSION} "));
    }

    let code = match discovery {
        Discovery::WithKind if is_discovery => 200,
        Discovery::WithoutKind if is_discovery => 404,
        _ => 403,
    };
    let body = if code == 200 {
        json!({"groupVersion": VERSION, "resources": [{"name": PLURAL}]})
    } else {
        json!({"kind": "Status", "status": "Failure", "code": code, "message": "refused"})
    };
    let response = format!("HTTP/1.1 {code} -\r\nConnection: close\r\n\r\n{body}");
    _ = stream.write_all(response.as_bytes()).await;
}

/// A watch with a cache in `dir`. Without a state there, the node is a new one.
async fn watch(dir: &Path, discovery: Discovery) -> (Watch, mpsc::Receiver<PolicyUpdate>) {
    let client = start_api(discovery).await;
    let shutdown = CancellationToken::new();
    let (mut watch, updates) = Watch::subscribe(&Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown,
        data_dir: dir.into(),
        run_dir: dir.into(),
    });

    if watch.state == State::Upgraded {
        watch.state = State::Unknown;
    }
    (watch, updates)
}

fn definition(version: &str) -> Change<DynamicObject> {
    let object: Value = json!({
        "metadata": {"name": DEFINITION},
        "spec": {"versions": [{"name": version, "served": true}]},
        "status": {"conditions": [{"type": "Established", "status": "True"}]},
    });
    Change::Apply(Arc::new(serde_json::from_value(object).unwrap()))
}

/// What an informer delivers after a refusal.
fn refusal() -> Change<DynamicObject> {
    Change::Reset(Vec::new())
}

fn has_problem(watch: &Watch) -> bool {
    watch.report();
    watch.ctx.health.components().contains_key(COMPONENT)
}

fn has_empty_list(updates: &mut mpsc::Receiver<PolicyUpdate>) -> bool {
    while let Ok(update) = updates.try_recv() {
        if matches!(update, PolicyUpdate::Changed(Change::Reset(objects)) if objects.is_empty()) {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn a_served_kind_that_may_not_be_read_is_unknown_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut first, mut updates) = watch(dir.path(), Discovery::WithKind).await;

    first.observe_definition(refusal()).await;
    assert!(matches!(updates.try_recv(), Ok(PolicyUpdate::Unknown)));
    first.observe_policies(refusal()).await;
    assert!(has_problem(&first));
    assert!(!has_empty_list(&mut updates));

    let (second, _) = watch(dir.path(), Discovery::Forbidden).await;
    assert_eq!(second.state, State::Served);
}

#[tokio::test]
async fn a_node_that_may_read_nothing_waits_and_reports_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut watch, mut updates) = watch(dir.path(), Discovery::Forbidden).await;

    watch.observe_definition(refusal()).await;
    assert!(has_problem(&watch));
    assert!(watch.check_at.is_some());
    assert!(!has_empty_list(&mut updates));
}

#[tokio::test(start_paused = true)]
async fn an_api_that_hangs_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut watch, mut updates) = watch(dir.path(), Discovery::Forbidden).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    watch.ctx.client = kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap();

    let health = watch.ctx.health.clone();
    _ = tokio::time::timeout(REQUEST_TIMEOUT * 3, watch.run()).await;
    assert!(health.components().contains_key(COMPONENT));
    assert!(!has_empty_list(&mut updates));
}

#[tokio::test]
async fn older_permissions_suffice_until_the_kind_is_defined() {
    let dir = tempfile::tempdir().unwrap();
    let (mut first, mut updates) = watch(dir.path(), Discovery::WithoutKind).await;

    // The server may be starting.
    first.observe_definition(refusal()).await;
    assert!(!has_empty_list(&mut updates));
    first.undiscovered_since = Some(Instant::now() - CHECK_INTERVAL);
    first.check_definition().await;
    assert!(has_empty_list(&mut updates));
    assert!(!has_problem(&first));
    assert!(first.check_at.is_some());

    let (mut second, mut updates) = watch(dir.path(), Discovery::WithKind).await;
    assert_eq!(second.state, State::Absent);
    second.check_definition().await;
    assert!(matches!(updates.try_recv(), Ok(PolicyUpdate::Unlisted)));

    // NetworkPolicies must not wait for a list that the node may never get.
    let (mut third, mut updates) = watch(dir.path(), Discovery::WithKind).await;
    third.set_served().await;
    assert!(matches!(updates.try_recv(), Ok(PolicyUpdate::Unlisted)));

    let policy = Arc::new(DynamicObject::new("a", &RESOURCE.into()));
    third.observe_policies(Change::Reset(vec![policy])).await;
    let (mut fourth, mut updates) = watch(dir.path(), Discovery::WithKind).await;
    fourth.set_served().await;
    assert!(matches!(updates.try_recv(), Ok(PolicyUpdate::Unknown)));
}

#[tokio::test]
async fn an_unconfirmed_empty_list_removes_no_policy() {
    let dir = tempfile::tempdir().unwrap();
    let (mut watch, mut updates) = watch(dir.path(), Discovery::WithoutKind).await;
    watch.observe_definition(definition(VERSION)).await;

    watch.observe_policies(refusal()).await;
    assert!(has_problem(&watch));
    watch.observe_definition(refusal()).await;
    watch.check_definition().await;
    watch.observe_definition(definition("v1")).await;
    assert!(!has_empty_list(&mut updates));
}

#[tokio::test]
async fn a_node_without_policies_starts_with_a_definition_of_another_version() {
    let dir = tempfile::tempdir().unwrap();
    let (mut watch, mut updates) = watch(dir.path(), Discovery::WithoutKind).await;

    watch.observe_definition(definition("v1")).await;
    assert!(has_empty_list(&mut updates));
    assert!(has_problem(&watch));
}

#[tokio::test]
async fn an_empty_journal_counts_only_if_the_last_policy_was_deleted() {
    let policy = Arc::new(DynamicObject::new("a", &RESOURCE.into()));

    for is_deleted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (mut first, _updates) = watch(dir.path(), Discovery::Forbidden).await;
        first.observe_definition(definition(VERSION)).await;
        first.observe_policies(Change::Reset(vec![policy.clone()])).await;
        if is_deleted {
            first.observe_policies(Change::Delete(policy.clone())).await;
        }
        first.journal.store(Vec::new());

        let (mut second, mut updates) = watch(dir.path(), Discovery::Forbidden).await;
        second.set_served().await;
        second.observe_definition(definition("v1")).await;
        second.observe_policies(Change::Reset(Vec::new())).await;
        assert_eq!(has_empty_list(&mut updates), is_deleted);
    }
}
