//! Ingresses and their backends change under load: no request fails, and the memory of the agent stays flat.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

use crate::churn::api::Api;
use crate::churn::env_count;

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
/// The node whose ingress the clients use. It has no server, whose memory depends on the number of objects.
const NODE: &str = "n2";
const NODE_ADDRESS: &str = "172.30.0.12:80";
const CLIENTS: usize = 4;
/// The pause between two requests of a client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Every so many changes, a new pod replaces the oldest.
const CHANGES_PER_ROLLOUT: usize = 20;
/// What the agent may grow by, in kB, from the second quarter of the changes to the last: the allocator keeps
/// pages.
const GROWTH_KB_MAX: u64 = 4096;

/// Sends requests on one connection until `stop` is set.
fn client(netns: &NetNs, stop: Arc<AtomicBool>) -> JoinHandle<io::Result<usize>> {
    let requests = move || {
        let stream = TcpStream::connect(NODE_ADDRESS)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut stream = BufReader::new(stream);

        let mut done = 0;
        while !stop.load(Ordering::SeqCst) {
            request(&mut stream)?;
            done += 1;
            std::thread::sleep(REQUEST_INTERVAL);
        }
        Ok(done)
    };
    // A thread stays in the network namespace that it was created in.
    netns.run(|| std::thread::spawn(requests)).unwrap()
}

fn request_once() -> io::Result<()> {
    let stream = TcpStream::connect(NODE_ADDRESS)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    request(&mut BufReader::new(stream))
}

fn request(stream: &mut BufReader<TcpStream>) -> io::Result<()> {
    stream
        .get_mut()
        .write_all(b"GET / HTTP/1.1\r\nHost: w.test\r\n\r\n")?;

    let mut head = String::new();
    let mut length = 0;
    while !head.ends_with("\r\n\r\n") {
        let start = head.len();
        if stream.read_line(&mut head)? == 0 {
            return Err(io::Error::other(format!("the connection ended after {head:?}")));
        }
        if let Some(value) = head[start..].to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
    }

    stream.read_exact(&mut vec![0; length])?;
    if head.starts_with("HTTP/1.1 200 ") {
        Ok(())
    } else {
        Err(io::Error::other(head))
    }
}

fn ingress(name: &str, host: &str, annotations: &Value) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "rules": [{
                "host": host,
                "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
            }],
        },
    })
}

/// Resident memory of a node's agent, in kB.
fn resident_kb(lab: &Lab, node: &str) -> u64 {
    let state = lab.state();
    let members = state["members"].as_array().unwrap();
    let member = members.iter().find(|member| member["name"] == node).unwrap();

    let status = std::fs::read_to_string(format!("/proc/{}/status", member["pid"])).unwrap();
    let resident = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    resident.trim().trim_end_matches(" kB").parse().unwrap()
}

fn median(samples: &[u64]) -> u64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}

#[test]
fn slow_no_request_fails_while_ingresses_and_their_pods_change() {
    // `test/soak` makes 100 changes a minute.
    let minutes = env_count("SVCNET_INGRESS_MINUTES", 0);
    let (changes, interval) = match minutes {
        0 => (2 * CHANGES_PER_ROLLOUT, Duration::ZERO),
        minutes => (100 * minutes, Duration::from_millis(600)),
    };

    let lab = Lab::up(&[]);
    lab.pod("web0", "n2", "app=web");
    lab.pod("web1", "n3", "app=web");
    assert!(
        lab.kubectl(&["create", "service", "clusterip", "web", "--tcp=80"])
            .ok
    );

    let api = Api::connect(&lab);
    api.apply(INGRESSES, &ingress("web", "w.test", &json!({})));
    let netns = NetNs::open(&lab.namespace("client")).unwrap();

    until("the ingress answers", || netns.run(request_once).unwrap().ok());

    let stop = Arc::<AtomicBool>::default();
    let clients: Vec<_> = (0..CLIENTS).map(|_| client(&netns, stop.clone())).collect();

    let mut samples = Vec::new();
    let started = Instant::now();
    for change in 0..changes {
        let other = format!("other{}", change / 3 % 50);
        match change % 3 {
            0 => {
                let timeout =
                    json!({"nginx.ingress.kubernetes.io/proxy-read-timeout": (60 + change).to_string()});
                api.apply(INGRESSES, &ingress("web", "w.test", &timeout));
            }
            1 => api.apply(INGRESSES, &ingress(&other, &format!("{other}.test"), &json!({}))),
            _ => api.delete(INGRESSES, &other),
        }

        if change % CHANGES_PER_ROLLOUT == CHANGES_PER_ROLLOUT - 1 {
            let generation = change / CHANGES_PER_ROLLOUT;
            let node = if generation.is_multiple_of(2) { "n2" } else { "n3" };
            lab.pod(&format!("web{}", generation + 2), node, "app=web");

            let old = format!("web{generation}");
            assert!(lab.kubectl(&["delete", "pod", &old, "--wait=false"]).ok);
        }

        samples.push(resident_kb(&lab, NODE));
        if clients.iter().any(JoinHandle::is_finished) {
            break;
        }

        let due = started + interval * u32::try_from(change + 1).unwrap();
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }

    stop.store(true, Ordering::SeqCst);
    for client in clients {
        let requests = client.join().unwrap().expect("a request failed");
        assert!(requests > 0);
    }

    let quarter = samples.len() / 4;
    let early = median(&samples[quarter..2 * quarter]);
    let late = median(&samples[3 * quarter..]);
    println!(
        "{} changes; the agent had {early} kB, then {late} kB",
        samples.len()
    );
    assert!(
        minutes == 0 || late < early + GROWTH_KB_MAX,
        "{early} kB, then {late} kB"
    );
}
