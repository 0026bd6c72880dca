//! `--overlay wireguard` in labs. Where the kernel has no WireGuard, these tests run it in user space;
//! `test/vm/run wireguard` runs the kernel's.

mod ipv6_only;
mod one_network;
mod other_programs;
mod server_tunnel;
mod sites;
mod stream;
mod switching;

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use svcnet_e2e::{CommandOutput, Lab, binary, until};
use svcnet_netlink::netns::NetNs;

const WIREGUARD: [&str; 2] = [
    "--server-arg=--overlay=wireguard",
    "--agent-arg=--overlay=wireguard",
];
const SERVICE_IP: &str = "10.96.0.80";
const SERVICE_ADDRESS: (&str, u16) = (SERVICE_IP, 80);
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, clusterIP: 10.96.0.80, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";

/// What a node's `/status` says about another node.
#[derive(Deserialize)]
struct Peer {
    path: PeerPath,
    mtu: Option<u32>,
    /// Why there is no path, or no direct one.
    cause: Option<String>,
}

#[derive(Deserialize)]
struct PeerPath {
    kind: PathKind,
    endpoint: Option<SocketAddr>,
    relay: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum PathKind {
    Direct,
    Relayed,
    Unencrypted,
    Connecting,
    None,
}

fn svcnet_on(lab: &Lab, node: &str, args: &[&str]) -> CommandOutput {
    lab.exec(node, &[&[binary().to_str().unwrap()], args].concat())
}

/// The body of a response. The tests send hundreds of requests, too many to start curl for each.
fn get(lab: &Lab, member: &str, address: &str, port: u16, path: &str) -> Option<String> {
    let to = SocketAddr::new(address.parse().unwrap(), port);
    let timeout = Duration::from_secs(5);
    let netns = NetNs::open(&lab.namespace(member)).unwrap();
    let mut stream = netns
        .run(|| TcpStream::connect_timeout(&to, timeout))
        .unwrap()
        .ok()?;
    stream.set_read_timeout(Some(timeout)).ok()?;

    let request = format!("GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let response = std::io::read_to_string(stream).ok()?;
    let (_head, body) = response.split_once("\r\n\r\n")?;
    Some(body.trim().to_string())
}

/// Waits until each of these pods has answered a member at an address.
#[track_caller]
fn reaches(lab: &Lab, member: &str, to: (&str, u16), pods: &[impl AsRef<str>]) {
    let (address, port) = to;
    let mut missing: Vec<&str> = pods.iter().map(AsRef::as_ref).collect();
    until(&format!("{member} reaches {missing:?} at {to:?}"), || {
        let response = get(lab, member, address, port, "/")?;
        missing.retain(|pod| *pod != response);
        missing.is_empty().then_some(())
    });
}

/// WireGuard's part of a node's `/status`.
fn status(lab: &Lab, node: &str) -> Value {
    let status = get(lab, node, "127.0.0.1", 10249, "/status").unwrap_or_default();
    let status: Value = serde_json::from_str(&status).unwrap_or_default();
    status["overlay"]["facts"]["wireguard"].clone()
}

fn peer_status(lab: &Lab, from: &str, to: &str) -> Option<Peer> {
    serde_json::from_value(status(lab, from)["peers"][to].clone()).ok()
}

/// Waits for a path of this kind, and returns the peer's status.
#[track_caller]
fn await_path(lab: &Lab, from: &str, to: &str, kind: PathKind) -> Peer {
    until(&format!("the path from {from} to {to} is {kind:?}"), || {
        peer_status(lab, from, to).filter(|peer| peer.path.kind == kind)
    })
}

/// Waits until `svcnet status` on a node prints a text.
#[track_caller]
fn await_status_text(lab: &Lab, node: &str, text: &str) -> CommandOutput {
    until(&format!("svcnet status on {node} says {text:?}"), || {
        let status = svcnet_on(lab, node, &["status"]);
        status.out.contains(text).then_some(status)
    })
}

/// Starts the pod `webN` on each node `nN`, and their Service.
fn start_pods(lab: &Lab, nodes: usize) -> Vec<String> {
    let mut names = Vec::new();
    for number in 1..=nodes {
        let name = format!("web{number}");
        lab.pod(&name, &format!("n{number}"), "app=web");
        names.push(name);
    }

    lab.apply(SERVICE);
    names
}

/// The values at a JSONPath of an object.
fn values(lab: &Lab, object: &str, path: &str) -> Vec<String> {
    let text = lab.value(object, path).unwrap();
    text.split(' ').map(str::to_string).collect()
}

fn pod_ips(lab: &Lab, pod: &str) -> Vec<String> {
    values(lab, &format!("pod/{pod}"), "{.status.podIPs[*].ip}")
}

/// Every pod and node reaches every pod at each of its addresses, the Service and its name.
fn assert_matrix(lab: &Lab, pods: &[String]) {
    let addresses: Vec<Vec<String>> = pods.iter().map(|pod| pod_ips(lab, pod)).collect();

    for from in pods.iter().flat_map(|pod| [pod.clone(), pod.replace("web", "n")]) {
        for (pod, addresses) in pods.iter().zip(&addresses) {
            for address in addresses {
                reaches(lab, &from, (address, 80), &[pod]);
            }
        }
        reaches(lab, &from, SERVICE_ADDRESS, pods);
    }
    assert_eq!(lab.resolve_service(pods.last().unwrap(), "web"), SERVICE_IP);
}

/// Has a node replace its key, and waits until its peers use the new one.
fn replace_key(lab: &Lab, node: &str) {
    let former = status(lab, node)["key"].clone();
    lab.kubectl(&["annotate", "node", node, "svcnet.io/replace-wireguard-key=now"])
        .text();

    until(&format!("{node} has announced a new key"), || {
        let annotations = lab.value(&format!("node/{node}"), "{.metadata.annotations}")?;
        (!annotations.contains(former.as_str().unwrap()) && !annotations.contains("replace-wireguard-key"))
            .then_some(())
    });
}

fn restart(lab: &Lab, node: &str, args: &[&str]) {
    lab.lab(&["node", "stop"], &[node, "--keep-pods"]).text();
    lab.lab(&["node", "start"], &[&[node], args].concat()).text();
}

fn shell(lab: &Lab, member: &str, script: &str) -> String {
    lab.exec(member, &["sh", "-ec", script]).text().to_string()
}
