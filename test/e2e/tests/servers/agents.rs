//! An agent is connected to one server, and a client queries it through another.

use std::fs;

use futures::future::join_all;
use svcnet_agent_api::{Agents, NoParameters, QueryError, Routes, serve_standby};
use svcnet_poll::future::wait_until;
use svcnet_runtime::{Context, Health, Informers, connect};

use crate::etcd::Etcd;
use crate::servers::process::Server;

/// What the agent of `n1` runs on, with a token of that server.
async fn agent_context(server: &Server) -> Context {
    let mut command = svcnet_e2e::command();
    command.args([
        "token",
        "create",
        "--role=node",
        "--node=n1",
        "-o",
        "kubeconfig",
        "--kubeconfig",
    ]);
    let created = command.arg(server.kubeconfig()).output().unwrap();

    let path = server.data_dir().join("n1.yaml");
    fs::write(&path, created.stdout).unwrap();
    let client = connect::client(&path).await.unwrap();

    let node = serde_json::json!({"metadata": {"name": "n1"}});
    svcnet_runtime::create::<k8s_openapi::api::core::v1::Node>(&client, node)
        .await
        .unwrap();

    Context {
        node_name: "n1".to_string(),
        informers: Informers::new(client.clone(), None, Default::default()),
        client,
        health: Health::default(),
        shutdown: Default::default(),
        data_dir: server.data_dir(),
        run_dir: server.data_dir(),
    }
}

async fn query(agents: &Agents) -> Result<String, QueryError> {
    agents.get("n1", "/inspect/name").await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_leads_to_an_agent() {
    let etcd = Etcd::start().await;
    let args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    let mut one = Server::new(&etcd.file("one"), "one", &args);
    let mut two = Server::new(&etcd.file("two"), "two", &args);
    let servers = [Agents::new(one.start().await), Agents::new(two.start().await)];

    let context = agent_context(&one).await;
    let routes = Routes::default();
    // Larger than all buffers on the way.
    let body = "n1".repeat(200_000);
    let served_body = body.clone();
    routes.add("/inspect/name", move |NoParameters {}| Ok(served_body.clone()));
    let agent = tokio::spawn(serve_standby(context, routes));

    wait_until("the other server finds the agent", async || {
        query(&servers[1]).await.is_ok()
    })
    .await;
    for response in join_all(servers.iter().cycle().take(8).map(query)).await {
        assert!(response.unwrap() == body);
    }

    agent.abort();
    for agents in &servers {
        wait_until("the agent is reported as gone", async || {
            matches!(query(agents).await, Err(QueryError::NoAgent { .. }))
        })
        .await;
    }
}
