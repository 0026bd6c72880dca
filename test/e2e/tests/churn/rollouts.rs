//! Deployments roll out all at once, and no request through their Services fails.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::churn::env_count;

/// The pause between two requests of a client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long a deleted pod still serves. All nodes must learn of its deletion meanwhile, also on a busy
/// machine.
const PRE_STOP_SECONDS: u32 = 10;
/// A node runs 110 pods at most, and a rollout needs room for old and new ones.
const PODS_PER_NODE: usize = 50;

fn application(name: &str, replicas: usize) -> [Value; 2] {
    let container = json!({
        "name": "web",
        "image": "nginx",
        "readinessProbe": {"httpGet": {"port": 80}, "timeoutSeconds": 30},
        "lifecycle": {"preStop": {"sleep": {"seconds": PRE_STOP_SECONDS}}},
    });
    let labels = json!({"app": name});
    let metadata = json!({"name": name, "labels": {"shop": "yes"}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});

    [
        json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": metadata,
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template},
        }),
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {"type": "NodePort", "selector": labels, "ports": [{"port": 80}]},
        }),
    ]
}

fn request(to: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200 ") {
        Ok(())
    } else {
        Err(io::Error::other(format!("answered {response:?}")))
    }
}

/// Requests each address in turn until `stop`. Returns the number of requests.
fn request_until(stop: &AtomicBool, addresses: &[SocketAddr]) -> Result<usize> {
    let mut done = 0;
    while !stop.load(Ordering::SeqCst) {
        for address in addresses {
            request(*address).with_context(|| format!("request {done}, to {address}"))?;
            done += 1;
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }
    Ok(done)
}

/// Stops the clients, also if the test fails.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

fn wait_for_rollout(lab: &Lab) {
    let status = [
        "rollout",
        "status",
        "deployment",
        "--selector=shop",
        "--timeout=20m",
    ];
    lab.kubectl(&status).text();
}

/// The result of a JSONPath template for each Service.
fn service_addresses(lab: &Lab, template: &str) -> Vec<SocketAddr> {
    let output = format!("--output=jsonpath={{range .items[*]}}{template} {{end}}");
    let listed = lab.kubectl(&["get", "services", "--selector=shop", &output]);
    let words = listed.text().split_whitespace();
    words.map(|address| address.parse().unwrap()).collect()
}

fn pod_names(lab: &Lab) -> BTreeSet<String> {
    let listed = lab.kubectl(&["get", "pods", "--output=name"]);
    listed.text().lines().map(str::to_string).collect()
}

#[test]
fn slow_no_request_fails_while_deployments_roll_out() {
    let deployments = env_count("SVCNET_DEPLOYMENTS", 2);
    let replicas = env_count("SVCNET_REPLICAS", 2);
    let nodes = (deployments * replicas).div_ceil(PODS_PER_NODE).max(2);
    let lab = Lab::up(&["--nodes", &nodes.to_string()]);

    let names: Vec<String> = (0..deployments).map(|n| format!("shop-{n}")).collect();
    let items: Vec<Value> = names
        .iter()
        .flat_map(|name| application(name, replicas))
        .collect();
    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
    wait_for_rollout(&lab);

    let clients = [
        ("n2", service_addresses(&lab, "{.spec.clusterIP}:80")),
        (
            "client",
            service_addresses(&lab, "172.30.0.11:{.spec.ports[0].nodePort}"),
        ),
    ]
    .map(|(member, addresses)| (NetNs::open(&lab.namespace(member)).unwrap(), addresses));
    for (netns, addresses) in &clients {
        assert_eq!(addresses.len(), deployments);
        let request_all = || addresses.iter().try_for_each(|address| request(*address));
        until("all Services answer", || netns.run(request_all).unwrap().ok());
    }

    let old = pod_names(&lab);

    let stop = AtomicBool::new(false);
    let started = Instant::now();
    let requests: usize = std::thread::scope(|scope| {
        let stop_guard = StopGuard(&stop);
        let clients = clients
            .each_ref()
            .map(|(netns, addresses)| scope.spawn(|| netns.run(|| request_until(&stop, addresses)).unwrap()));

        lab.kubectl(&["rollout", "restart", "deployment", "--selector=shop"])
            .text();
        wait_for_rollout(&lab);
        wait_until("the old pods are gone", || {
            let now = pod_names(&lab);
            now.is_disjoint(&old)
        });

        drop(stop_guard);
        let counts = clients.map(|client| client.join().unwrap().unwrap());
        counts.iter().sum()
    });

    assert!(requests >= 2 * deployments);
    assert_eq!(pod_names(&lab).len(), deployments * replicas);
    println!("{requests} requests in {:.0?}", started.elapsed());
}
