//! One of two servers dies, or its host's address changes, in a network namespace with its own addresses:
//! agents switch to the other server, and the Service `kubernetes` routes to the live servers at their
//! current addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Endpoints, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::PostParams;
use serde_json::json;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_poll::future::wait_until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::etcd::Etcd;
use crate::servers::process::Server;

const NETWORK: [u8; 3] = [172, 31, 77];

pub(crate) fn address(host: u8) -> String {
    let [a, b, c] = NETWORK;
    Ipv4Addr::new(a, b, c, host).to_string()
}

/// An agent without the roles that need several hosts, or would conflict with a server's own agent.
pub(crate) struct Agent {
    child: Child,
}

impl Agent {
    pub(crate) fn start(dir: &Path, name: &str, servers: &str, token: &str) -> Self {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let log = std::fs::File::create(dir.join("log")).unwrap();

        let child = svcnet_e2e::command()
            .args(["agent", "--node-name", name, "--node-ip", &address(9)])
            .args(["--server", servers, "--token", token])
            .args(["--disable", "overlay,policy,cni,dns,announcer"])
            .arg("--data-dir")
            .arg(dir.join("data"))
            .arg("--run-dir")
            .arg(dir.join("run"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { child }
    }

    /// The number of Services that its proxy has programmed, once it reports one.
    pub(crate) async fn services() -> Option<u32> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, 10_249)).await.ok()?;
        let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.ok()?;

        let mut text = String::new();
        stream.read_to_string(&mut text).await.ok()?;
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("svcnet_proxy_services "))?;
        line.trim().parse().ok()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// The addresses behind the Service `kubernetes`, if its Endpoints and EndpointSlice agree.
pub(crate) async fn kubernetes_endpoints(client: &kube::Client) -> Option<BTreeSet<String>> {
    let endpoints: Api<Endpoints> = Api::namespaced(client.clone(), "default");
    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), "default");
    let endpoints = endpoints.get("kubernetes").await.ok()?;
    let slice = slices.get("kubernetes").await.ok()?;

    let endpoint_addresses: BTreeSet<String> = endpoints
        .subsets
        .unwrap_or_default()
        .into_iter()
        .flat_map(|subset| subset.addresses.unwrap_or_default())
        .map(|address| address.ip)
        .collect();
    let slice_addresses: BTreeSet<String> = slice
        .endpoints
        .unwrap_or_default()
        .into_iter()
        .flat_map(|endpoint| endpoint.addresses)
        .collect();

    (endpoint_addresses == slice_addresses).then_some(slice_addresses)
}

pub(crate) async fn create_service(client: &kube::Client, name: &str) {
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let service = json!({
        "metadata": {"name": name},
        "spec": {"ports": [{"port": 80}]},
    });
    services
        .create(&PostParams::default(), &serde_json::from_value(service).unwrap())
        .await
        .unwrap();
}

pub(crate) async fn renew_time(client: &kube::Client, node: &str) -> Option<jiff::Timestamp> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-node-lease");
    let lease = leases.get(node).await.ok()?;
    let renewed = lease.spec?.renew_time?;
    Some(renewed.0)
}

/// A server with an explicit address.
pub(crate) fn server(etcd: &Etcd, name: &str, host: u8) -> Server {
    let own = address(host);
    let args = arguments(etcd, &["--node-ip", &own, "--bind-address", &own]);
    Server::new(&etcd.file(name), name, &args)
}

/// All servers use one port, as in production: an EndpointSlice has the same port for all of its addresses.
pub(crate) fn arguments(etcd: &Etcd, extra_args: &[&str]) -> Vec<String> {
    let mut args = Server::etcd_args(etcd, "a-secret-of-our-own");
    args.push("--secure-port".to_string());
    args.push("6443".to_string());
    args.extend(extra_args.iter().map(ToString::to_string));
    args
}

/// Waits until the Service routes to exactly these addresses.
pub(crate) async fn await_endpoints(what: &str, client: &kube::Client, expected: &[&String]) {
    let expected: BTreeSet<String> = expected.iter().map(ToString::to_string).collect();
    wait_until(what, async || {
        kubernetes_endpoints(client).await.as_ref() == Some(&expected)
    })
    .await;
}

async fn server_failure_scenario() {
    let etcd = Etcd::start().await;
    let mut one = server(&etcd, "one", 1);
    let mut two = server(&etcd, "two", 2);
    one.start().await;
    let client = two.start().await;

    let first = address(1);
    let second = address(2);
    await_endpoints("both servers are endpoints", &client, &[&first, &second]).await;

    let dir = etcd.file("agents");
    let both = format!("https://{first}:6443,https://{second}:6443");
    let agent = Agent::start(&dir, "n9", &both, &one.token());
    wait_until("the agent's node has registered", async || {
        renew_time(&client, "n9").await.is_some()
    })
    .await;

    create_service(&client, "before").await;
    let mut service_count = 0;
    wait_until("the agent has programmed the Services", async || {
        service_count = Agent::services().await.unwrap_or_default();
        // `kubernetes`, `kube-dns` and this one.
        service_count == 3
    })
    .await;

    one.kill();
    let last_renewal = renew_time(&client, "n9").await;
    create_service(&client, "after").await;
    wait_until("the agent gets new Services from the other server", async || {
        Agent::services().await == Some(service_count + 1)
    })
    .await;
    wait_until("its Lease is renewed at the other server", async || {
        renew_time(&client, "n9").await > last_renewal
    })
    .await;

    // Another agent joins while the first server in its list is down.
    drop(agent);
    let _agent = Agent::start(&dir, "n10", &both, &two.token());
    let nodes: Api<Node> = Api::all(client.clone());
    wait_until("a node joins at the other server", async || {
        nodes.get("n10").await.is_ok()
    })
    .await;

    await_endpoints("kubernetes leads only to the live server", &client, &[&second]).await;
    one.start().await;
    await_endpoints("both are endpoints again", &client, &[&first, &second]).await;
}

/// Runs `ip` in this thread's namespace.
pub(crate) fn ip(words: &str) {
    let status = Command::new("ip").args(words.split(' ')).status().unwrap();
    assert!(status.success(), "ip {words}");
}

async fn address_change_scenario() {
    let first = address(1);
    let second = address(2);
    let new_address = address(22);
    ip("link add e0 type veth peer name e1");
    ip("link set e1 up");
    ip("link set e0 up");
    ip(&format!("address add {second}/24 dev e0"));

    let etcd = Etcd::start().await;
    let mut one = server(&etcd, "one", 1);
    let client = one.start().await;

    // The server must publish the address that it is reached at, not those it listens on.
    let args = arguments(&etcd, &["--bind-address", &format!("127.0.0.1,{second}")]);
    let mut two = Server::new(&etcd.file("two"), "two", &args).with_address_detection();
    two.start().await;
    await_endpoints("both servers are endpoints", &client, &[&first, &second]).await;

    ip(&format!("address add {new_address}/32 dev e0"));
    ip(&format!("address del {second}/24 dev e0"));
    await_endpoints(
        "the endpoint has the server's new address",
        &client,
        &[&first, &new_address],
    )
    .await;

    two.kill();
    await_endpoints("its address is removed", &client, &[&first]).await;
}

/// Runs the test on a single thread in a namespace with these addresses, which its child processes inherit.
pub(crate) fn run_in_namespace(hosts: &[u8], test: impl AsyncFnOnce() + Send) {
    let netns = OwnedNetNs::unique("servers").unwrap();
    let mut rtnl = Rtnl::open_in(&netns).unwrap();
    rtnl.set_loopback_up().unwrap();
    for host in hosts {
        let net = format!("{}/32", address(*host)).parse().unwrap();
        rtnl.replace_address(Address { link: 1, net }).unwrap();
    }

    netns
        .run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(test());
        })
        .unwrap();
}

#[test]
fn agents_switch_servers_and_the_service_kubernetes_follows() {
    run_in_namespace(&[1, 2, 9], server_failure_scenario);
}

#[test]
fn the_service_kubernetes_follows_the_address_of_the_server() {
    run_in_namespace(&[1], address_change_scenario);
}
