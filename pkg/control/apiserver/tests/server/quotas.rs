//! ResourceQuotas: admission under concurrency, and their status.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::etcd::Etcd;
use crate::harness::TestServer;

const PODS: &str = "/api/v1/namespaces/default/pods";
const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

fn pod(name: &str) -> Value {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"memory": "1Gi"}}});
    json!({"metadata": {"name": name}, "spec": {"containers": [container]}})
}

async fn create_quota(server: &TestServer, spec: Value) {
    server
        .post(QUOTAS, &json!({"metadata": {"name": "q"}, "spec": spec}))
        .await
        .assert_code(201);
}

async fn patch(server: &TestServer, path: &str, patch: Value) -> u16 {
    let merge = "application/merge-patch+json";
    server
        .http(Method::PATCH, path, merge, patch.to_string())
        .await
        .code
}

async fn wait_for_status(server: &TestServer, hard: &Value, used: Value) {
    let status = json!({"hard": hard, "used": used});
    wait_until(&status.to_string(), async || {
        server.get(&format!("{QUOTAS}/q")).await.body["status"] == status
    })
    .await;
}

/// Sends more concurrent creates than a quota has room for, distributed over the servers.
async fn check_concurrent_admission(servers: &[TestServer]) {
    let hard = json!({"pods": "100", "requests.memory": "10Gi"});
    create_quota(&servers[0], json!({"hard": hard})).await;

    let creates = (0..30).map(async |index| {
        servers[index % servers.len()]
            .post(PODS, &pod(&format!("p{index}")))
            .await
    });
    let responses = futures::future::join_all(creates).await;
    let refused: Vec<_> = responses.iter().filter(|reply| reply.code != 201).collect();
    assert_eq!(refused.len(), 20, "{refused:?}");

    for reply in refused {
        let reason =
            "requested: requests.memory=1Gi, used: requests.memory=10Gi, limited: requests.memory=10Gi";
        assert!(reply.message().ends_with(reason), "{reply}");
    }

    wait_for_status(
        &servers[0],
        &hard,
        json!({"pods": "10", "requests.memory": "10Gi"}),
    )
    .await;

    assert_eq!(servers[0].delete(PODS).await.code, 200);
    assert_eq!(servers.last().unwrap().post(PODS, &pod("again")).await.code, 201);
    wait_for_status(&servers[0], &hard, json!({"pods": "1", "requests.memory": "1Gi"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creates_do_not_exceed_a_quota() {
    let server = TestServer::start().await;
    check_concurrent_admission(std::slice::from_ref(&server)).await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_on_one_etcd_do_not_exceed_a_quota() {
    let etcd = Etcd::start().await;
    let mut servers = Vec::new();
    for _ in 0..2 {
        let server = TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), |config| {
            config.datastore = Some(etcd.config("/svcnet"));
            config.token = Some("a-secret-of-our-own".to_string());
        });
        servers.push(server.await);
    }

    check_concurrent_admission(&servers).await;
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overwritten_status_is_corrected_and_never_trusted() {
    let server = TestServer::start().await;
    assert_eq!(server.post(PODS, &pod("a")).await.code, 201);

    let hard = json!({"pods": "1"});
    create_quota(&server, json!({"hard": hard})).await;
    wait_for_status(&server, &hard, json!({"pods": "1"})).await;

    for status in [
        json!({"hard": {"pods": "7"}}),
        json!({"used": {"pods": "0"}}),
        json!({"used": {"cpu": "1"}}),
    ] {
        assert_eq!(
            patch(&server, &format!("{QUOTAS}/q/status"), json!({"status": status})).await,
            200
        );
        assert_eq!(server.post(PODS, &pod("b")).await.code, 403);
        wait_for_status(&server, &hard, json!({"pods": "1"})).await;
    }

    server.stop().await;
}

/// Moves a pod into the scope `Terminating`.
async fn enter_scope(server: &TestServer, name: &str) -> u16 {
    patch(
        server,
        &format!("{PODS}/{name}"),
        json!({"spec": {"activeDeadlineSeconds": 600}}),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_follows_updates_of_pods() {
    let server = TestServer::start().await;
    let hard = json!({"pods": "1"});
    create_quota(&server, json!({"hard": hard, "scopes": ["Terminating"]})).await;
    for name in ["a", "b"] {
        assert_eq!(server.post(PODS, &pod(name)).await.code, 201);
    }

    wait_for_status(&server, &hard, json!({"pods": "0"})).await;

    assert_eq!(enter_scope(&server, "a").await, 200);
    assert_eq!(enter_scope(&server, "b").await, 403);

    let succeeded = json!({"status": {"phase": "Succeeded"}});
    assert_eq!(patch(&server, &format!("{PODS}/a/status"), succeeded).await, 200);
    assert_eq!(enter_scope(&server, "b").await, 200);

    server.stop().await;
}
