//! A server hangs, loses its etcd, or runs out of disk space: it reports that, and no node becomes NotReady.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Node};
use kube::Api;
use kube::api::{ListParams, PostParams};
use kube::client::Body;
use nix::sys::signal::Signal;
use svcnet_poll::future::wait_until;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::etcd::{Etcd, port};
use crate::servers::died::{
    Agent, address, arguments, await_endpoints, create_service, ip, kubernetes_endpoints, renew_time,
    run_in_namespace, server,
};
use crate::servers::process::Server;
use crate::servers::shared::controller_leader;

/// The mount point of a small disk, for the child process of a test.
const SMALL_DISK: &str = "SVCNET_E2E_SMALL_DISK";

/// Adds a route for Services, without which an agent's probe fails.
fn route_services() {
    ip(&format!("route add 10.96.0.0/12 dev lo src {}", address(1)));
}

/// `None` if the server does not respond.
async fn status(client: &kube::Client, path: &str) -> Option<StatusCode> {
    let request = http::Request::get(path).body(Body::empty()).unwrap();
    let response = client.send(request).await.ok()?;
    Some(response.status())
}

async fn until_server_is_ready(client: &kube::Client) {
    wait_until("the server is ready", async || {
        status(client, "/readyz").await == Some(StatusCode::OK)
    })
    .await;
}

async fn until_server_is_live_but_not_ready(client: &kube::Client) {
    wait_until("the server is not ready", async || {
        status(client, "/readyz").await == Some(StatusCode::INTERNAL_SERVER_ERROR)
    })
    .await;
    assert_eq!(status(client, "/livez").await, Some(StatusCode::OK));
}

async fn until_ready(client: &kube::Client, node: &str) {
    let nodes: Api<Node> = Api::all(client.clone());
    wait_until("the node is ready", async || {
        let node = nodes.get(node).await;
        node.is_ok_and(|node| svcnet_api::read::node::is_ready(&node))
    })
    .await;
}

/// Waits for longer than a Lease lasts, counted in renewals, and checks that the node was never marked as
/// down.
async fn assert_stayed_ready(client: &kube::Client, node: &str) {
    for _ in 0..4 {
        let before = renew_time(client, node).await;
        wait_until("the node renews its Lease", async || {
            renew_time(client, node).await > before
        })
        .await;
    }

    let events: Api<Event> = Api::all(client.clone());
    let marked = events
        .list(&ListParams::default().fields("reason=NodeNotReady"))
        .await;
    assert_eq!(marked.unwrap().items, []);
    until_ready(client, node).await;
}

async fn await_leadership(client: &kube::Client, server: &str) {
    let prefix = format!("{server}_");
    wait_until("the server runs the controllers", async || {
        controller_leader(client).await.starts_with(&prefix)
    })
    .await;
}

async fn hung_server_scenario() {
    route_services();
    let etcd = Etcd::start().await;
    let mut one = server(&etcd, "one", 1);
    let mut two = server(&etcd, "two", 2);
    let client = two.start().await;
    await_leadership(&client, "two").await;
    one.start().await;
    let first = address(1);
    let second = address(2);

    // The agent has to discover the second server.
    let dir = etcd.file("agents");
    let _agent = Agent::start(&dir, "n9", &format!("https://{first}:6443"), &one.token());
    until_ready(&client, "n9").await;
    let discovered = dir.join("n9/data/agent/kubeconfig.servers");
    wait_until("the agent knows both servers", async || discovered.exists()).await;
    wait_until("the agent has the built-in Services", async || {
        Agent::services().await == Some(2)
    })
    .await;

    one.signal(Signal::SIGSTOP);
    create_service(&client, "late").await;
    wait_until("the agent's watches have moved", async || {
        Agent::services().await == Some(3)
    })
    .await;
    await_endpoints("kubernetes routes only to the live server", &client, &[&second]).await;
    assert_stayed_ready(&client, "n9").await;

    one.signal(Signal::SIGCONT);
    await_endpoints("kubernetes routes to both again", &client, &[&first, &second]).await;

    one.stop();
    assert_eq!(kubernetes_endpoints(&client).await, Some([second].into()));
}

#[test]
fn agents_leave_a_hung_server_before_their_leases_expire() {
    run_in_namespace(&[1, 2, 9], hung_server_scenario);
}

/// Forwards connections to etcd. While `is_open` is false, it keeps them open and forwards nothing.
async fn relay(port: u16, etcd: String, is_open: watch::Receiver<bool>) {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    while let Ok((mut downstream, _)) = listener.accept().await {
        let mut upstream = TcpStream::connect(&etcd).await.unwrap();
        let mut is_open = is_open.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = is_open.wait_for(|is_open| !is_open) => {}
                _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => return,
            }
            _ = is_open.wait_for(|is_open| *is_open).await;
        });
    }
}

async fn etcd_outage_scenario() {
    route_services();
    let etcd = Etcd::start().await;
    let mut two = server(&etcd, "two", 2);
    let client = two.start().await;
    await_leadership(&client, "two").await;

    let first = address(1);
    let second = address(2);
    let port = port::reserve().unwrap();
    let with_agent = [
        "--disable-agent=false",
        "--disable",
        "overlay,policy,cni,dns,announcer,ingress",
    ];
    let mut args = arguments(&etcd, &["--node-ip", &first, "--bind-address", &first]);
    args.extend(with_agent.map(String::from));
    let endpoint = args.iter_mut().find(|arg| **arg == etcd.url()).unwrap();
    *endpoint = format!("https://127.0.0.1:{port}");

    let mut one = Server::new(&etcd.file("one"), "one", &args);
    one.spawn();
    wait_until("the server waits for etcd", async || {
        one.log().contains("waiting for etcd")
    })
    .await;

    let is_open = watch::Sender::new(true);
    tokio::spawn(relay(
        port,
        etcd.url().replace("https://", ""),
        is_open.subscribe(),
    ));
    until_ready(&client, "one").await;
    let discovered = one.data_dir().join("agent/kubeconfig.servers");
    wait_until("its agent knows both servers", async || discovered.exists()).await;
    let own = svcnet_runtime::connect::client(&one.kubeconfig()).await.unwrap();
    until_server_is_ready(&own).await;

    is_open.send_replace(false);
    until_server_is_live_but_not_ready(&own).await;
    await_endpoints("kubernetes routes only to the ready server", &client, &[&second]).await;
    assert_stayed_ready(&client, "one").await;

    is_open.send_replace(true);
    until_server_is_ready(&own).await;
    await_endpoints("kubernetes routes to both again", &client, &[&first, &second]).await;
}

#[test]
fn a_server_without_etcd_waits_is_not_ready_and_its_agent_uses_another() {
    run_in_namespace(&[1, 2], etcd_outage_scenario);
}

async fn paused_server_scenario() {
    route_services();
    let dir = tempfile::tempdir().unwrap();
    let own = address(1);
    let args = ["--node-ip", &own, "--bind-address", &own, "--secure-port", "6443"].map(String::from);
    let mut one = Server::new(&dir.path().join("one"), "one", &args);
    let client = one.start().await;
    let _agent = Agent::start(dir.path(), "n9", &format!("https://{own}:6443"), &one.token());
    until_ready(&client, "n9").await;

    // Longer than a node's Lease, and than the deadline for renewing the controllers' Lease.
    one.signal(Signal::SIGSTOP);
    tokio::time::sleep(Duration::from_secs(12)).await;
    one.signal(Signal::SIGCONT);

    assert_stayed_ready(&client, "n9").await;
    assert_eq!(
        one.log().matches("this process runs the controllers").count(),
        1,
        "{}",
        one.log()
    );
}

#[test]
fn a_paused_single_server_keeps_its_controllers_and_its_nodes() {
    run_in_namespace(&[1, 9], paused_server_scenario);
}

/// Runs on the small disk, and does nothing by itself.
#[tokio::test]
async fn child_fills_the_disk() {
    let Ok(disk) = std::env::var(SMALL_DISK) else {
        return;
    };

    let mut server = Server::new(&Path::new(&disk).join("one"), "one", &[]).without_controllers();
    let client = server.start().await;
    until_server_is_ready(&client).await;

    let ballast = Path::new(&disk).join("ballast");
    std::fs::write(&ballast, vec![1; 52 << 20]).unwrap();
    until_server_is_live_but_not_ready(&client).await;

    std::fs::remove_file(ballast).unwrap();
    until_server_is_ready(&client).await;

    // Without inodes, a write fails after the store has checked the space. A large value needs its own file.
    let files: Vec<_> = (0..)
        .map(|number| Path::new(&disk).join(number.to_string()))
        .take_while(|path| std::fs::write(path, "").is_ok())
        .collect();
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "default");
    let mut large = ConfigMap::default();
    large.metadata.generate_name = Some("large-".to_string());
    large.data = Some([("text".to_string(), "x".repeat(900_000))].into());
    let error = maps.create(&PostParams::default(), &large).await.unwrap_err();
    assert!(error.to_string().contains("No space left"), "{error}");
    until_server_is_live_but_not_ready(&client).await;

    for file in files {
        std::fs::remove_file(file).unwrap();
    }
    wait_until("the server accepts writes again", async || {
        maps.create(&PostParams::default(), &large).await.is_ok()
    })
    .await;
}

#[test]
fn a_server_with_a_full_disk_is_live_but_not_ready() {
    let disk = tempfile::tempdir().unwrap();
    let script = format!(r#"mount -t tmpfs -o size=64m,nr_inodes=500 tmpfs "${SMALL_DISK}" && exec "$@""#);
    let output = Command::new("unshare")
        .args(["--map-root-user", "--mount", "sh", "-c", &script, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "servers::faults::child_fills_the_disk"])
        .env(SMALL_DISK, disk.path())
        .output()
        .unwrap();

    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
}
