//! Requests to agents through their standby connections.

use std::time::{Duration, Instant};

use kube::config::{KubeConfigOptions, Kubeconfig};
use svcnet_agent_api::{Agents, NoParameters, QueryError, Routes, serve_standby};
use svcnet_runtime::{Context, Health, Informers};
use tokio_util::sync::CancellationToken;

use crate::harness::{TIMEOUT, TestServer};

async fn client(server: &TestServer, kubeconfig: &str) -> kube::Client {
    _ = svcnet_tls::ring_provider().install_default();
    let kubeconfig = Kubeconfig::read_from(server.path(kubeconfig)).unwrap();
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
    let mut config = config.unwrap();
    config.proxy_url = None;
    config.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_query_agents_but_only_administrators_make_them_act() {
    let server = TestServer::start().await;
    let node = client(&server, "data/agent/kubeconfig.yaml").await;
    let admin = client(&server, "etc/kubeconfig.yaml").await;
    let routes = Routes::default();
    routes.add("/inspect/read", |NoParameters {}| Ok(1));
    routes.add_for_administrators("/inspect/act", |NoParameters {}| Ok(2));

    let shutdown = CancellationToken::new();
    let context = Context {
        node_name: "n1".to_string(),
        client: node.clone(),
        informers: Informers::new(node.clone(), None, shutdown.clone()),
        health: Health::default(),
        shutdown: shutdown.clone(),
        data_dir: server.path("data"),
        run_dir: server.path("run"),
    };
    tokio::spawn(serve_standby(context, routes));

    let node = Agents::new(node);
    let admin = Agents::new(admin);
    let start = Instant::now();
    while node.get::<u8>("n1", "/inspect/read").await != Ok(1) {
        assert!(start.elapsed() < TIMEOUT, "the agent does not connect");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let refused = node.get::<u8>("n1", "/inspect/act").await;
    assert!(
        matches!(&refused, Err(QueryError::Failed { why, .. }) if why.contains("only administrators")),
        "{refused:?}"
    );
    assert_eq!(admin.get::<u8>("n1", "/inspect/act").await, Ok(2));

    shutdown.cancel();

    server.stop().await;
}
