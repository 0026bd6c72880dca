//! Nodes on one network.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use svcnet_e2e::chain::dir;
use svcnet_e2e::{CommandOutput, Lab, binary, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::wireguard::stream::{Connection, Stream, assert_transfer};
use crate::wireguard::{
    PathKind, WIREGUARD, assert_matrix, await_path, await_status_text, peer_status, pod_ips, reaches,
    replace_key, restart, shell, start_pods, status, svcnet_on,
};

/// Counts what leaves a node for the other nodes or for pods, apart from WireGuard, heartbeats and replies of
/// the API.
const CLEAR_TEXT: &str = "nft -f - <<EOF
table inet watch {
  chain out {
    type filter hook postrouting priority 200
    oifname eth0 meta l4proto { tcp, udp } th dport != { 6443, 7946, 51820 } counter
  }
}
EOF";

const ON_HOST: &str = "
apiVersion: v1
kind: Service
metadata: {name: host}
spec: {type: NodePort, ports: [{port: 7000, nodePort: 30700}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: host, labels: {kubernetes.io/service-name: host}}
addressType: IPv4
ports: [{name: '', port: 7000}]
endpoints: [{addresses: [172.30.0.13]}]
";

/// Sends each kind of message of the protocol from the lab's client, which knows no key.
fn assert_unknown_peers_get_no_response(lab: &Lab) {
    let client = NetNs::open(&lab.namespace("client")).unwrap();
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    for port in [51820, 51821] {
        for (kind, length) in [(1, 148), (2, 92), (3, 64), (4, 32), (4, 1400), (9, 4)] {
            let mut message = vec![7; length];
            message[..4].copy_from_slice(&[kind, 0, 0, 0]);
            socket.send_to(&message, ("172.30.0.12", port)).unwrap();
        }
    }

    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    assert!(socket.recv(&mut [0; 200]).is_err());
}

/// On a node whose agent is stopped, so that nothing repairs the routes.
fn assert_nothing_leaves_without_the_device(lab: &Lab, node: &str, pod: &str) {
    shell(lab, node, CLEAR_TEXT);
    let script = format!(
        "ip link delete svcnet-wg; ip route replace default via 172.30.0.11
        echo secret | nc -u -w 1 {pod} 9 || true
        nft list table inet watch; nft list table ip svcnet-wireguard"
    );
    let counters = shell(lab, node, &script);

    assert!(!has_matched(&counters, "51820"), "{counters}");
    assert!(has_matched(&counters, "would leave unencrypted"), "{counters}");
}

/// Whether the first rule that contains `text` has counted a packet.
fn has_matched(ruleset: &str, text: &str) -> bool {
    let rule = ruleset.lines().find(|line| line.contains(text)).unwrap();
    !rule.contains("counter packets 0 ")
}

/// The processes that hold WireGuard's port.
fn port_holders(lab: &Lab, node: &str) -> String {
    shell(lab, node, "ss -Hlunp 'sport = 51820' | grep -o 'pid=[0-9]*' || :")
}

/// In another mount namespace, as in a new container, the agent replaces the device's process as it does in
/// an upgrade.
fn upgrade(lab: &Lab, node: &str, is_in_kernel: bool) {
    let before = port_holders(lab, node);

    lab.lab(&["node", "stop"], &[node, "--keep-pods"]).text();
    let mut start = Command::new("unshare");
    start.args(["--mount", "--propagation=unchanged"]).arg(binary());
    start.args(["lab", "node", "start", "--name", lab.name(), node]);
    CommandOutput::from(start.output().unwrap()).text();

    assert_eq!(port_holders(lab, node) == before, is_in_kernel);
}

#[test]
fn pods_of_both_families_are_connected_and_lose_nothing_to_new_keys_and_restarts() {
    let lab = Lab::up(&[&WIREGUARD[..], &["--dual-stack"]].concat());
    let pods = start_pods(&lab, 3);
    shell(&lab, "n2", CLEAR_TEXT);

    assert_matrix(&lab, &pods);
    for address in pod_ips(&lab, "web3") {
        assert_transfer(&lab, "web2", "web3", &address);
    }
    assert_transfer(&lab, "web2", "n3", "172.30.0.13");
    let counters = shell(&lab, "n2", "nft list table inet watch");
    assert!(counters.contains("counter packets 0 "), "{counters}");

    for from in ["client", "web2"] {
        reaches(&lab, from, ("172.30.0.11", 30080), &pods);
    }

    // An endpoint on the network of a third node.
    lab.apply(ON_HOST);
    Connection::open(&lab, "web2", "172.30.0.11:30700", "n3", 7000).assert_works();
    assert!(!lab.exec("n2", &["ip", "link", "show", "svcnet.1"]).ok);

    assert_unknown_peers_get_no_response(&lab);
    let greeting = lab.lab(&["logs"], &["n1"]).out;
    assert!(
        greeting.contains("svcnet agent --overlay wireguard --server "),
        "{greeting}"
    );

    let peer = await_path(&lab, "n2", "n3", PathKind::Direct);
    assert_eq!(peer.path.endpoint, Some("172.30.0.13:51820".parse().unwrap()));
    assert_eq!(peer.mtu, Some(1420));

    let text = await_status_text(&lab, "n2", "n3: direct to 172.30.0.13:51820, handshake ");
    let is_in_kernel = status(&lab, "n2")["implementation"] == "kernel";
    assert_eq!(
        text.out.contains("userspace (no kernel module)"),
        !is_in_kernel,
        "{text:?}"
    );

    let why = svcnet_on(&lab, "n2", &["why", "web2", "web3:80"]);
    assert!(
        why.text().contains("in WireGuard, direct to 172.30.0.13:51820"),
        "{why:?}"
    );

    let streams = [("web2", "web3"), ("web1", "web2")].map(|(from, to)| Stream::start(&lab, from, to));
    for node in ["n2", "n1", "n2"] {
        replace_key(&lab, node);
        streams.iter().for_each(Stream::await_progress);
    }

    restart(&lab, "n2", &[]);
    await_path(&lab, "n2", "n3", PathKind::Direct);
    upgrade(&lab, "n2", is_in_kernel);
    streams.into_iter().for_each(Stream::assert_no_loss);

    // The agent repairs what others delete.
    shell(&lab, "n3", "ip link delete svcnet-wg");
    reaches(&lab, "web2", (&lab.pod_ip("web3"), 80), &["web3"]);

    lab.lab(&["node", "stop"], &["n3"]).text();
    assert_nothing_leaves_without_the_device(&lab, "n3", &lab.pod_ip("web2"));
    svcnet_on(&lab, "n3", &["cleanup"]).text();
    wait_until("nothing of WireGuard is left on n3", || {
        let remaining = shell(
            &lab,
            "n3",
            "ip link; ip rule; ip -6 rule; nft list tables; ss -uln",
        );
        !remaining.contains("svcnet") && !remaining.contains("5182")
    });
}

fn key_file(lab: &Lab, node: &str) -> PathBuf {
    dir(lab, node, "dataDir").join("wireguard/node.key")
}

fn block(lab: &Lab, member: &str, family: &str, hook: &str, packets: &str) {
    let chain = format!("chain in {{ type filter hook {hook} priority 0; {packets} drop; }}");
    shell(lab, member, &format!("nft 'table {family} wall {{ {chain}; }}'"));
}

#[track_caller]
fn assert_why_reports(lab: &Lab, cause: &str) {
    let why = svcnet_on(lab, "n2", &["why", "web2", "web3:80"]);
    let text = format!("not reached: n2 has no WireGuard path to n3: {cause}");
    assert!(!why.ok && why.out.contains(&text), "{why:?}");
}

/// All nodes of a lab have one clock. So n3, which does not answer, seems to have announced a later time, and
/// its agent corrects that.
fn assert_clock_skew_is_reported(lab: &Lab) {
    let announced = lab.value("node/n3", r"{.metadata.annotations.svcnet\.io/wireguard}");
    let mut announced: Value = serde_json::from_str(&announced.unwrap()).unwrap();
    announced["time"] = (announced["time"].as_i64().unwrap() + 3600).into();
    let later = format!("svcnet.io/wireguard={announced}");
    let cause = "its clock was set back by 3600 seconds";

    // n2 may read both changes at once.
    wait_until("n2 blames the clock of n3", || {
        lab.kubectl(&["annotate", "--overwrite", "node", "n3", &later])
            .text();

        for _ in 0..40 {
            std::thread::sleep(Duration::from_millis(50));
            let reported = peer_status(lab, "n2", "n3").and_then(|peer| peer.cause);
            if reported.is_some_and(|text| text.contains(cause)) {
                return true;
            }
        }
        false
    });

    await_status_text(lab, "n2", cause);
    assert_why_reports(lab, cause);
}

#[test]
fn slow_blocked_ports_clocks_and_cloned_keys_are_named() {
    let lab = Lab::up(&WIREGUARD);
    let pods = start_pods(&lab, 3);

    // On the lab's switch and on the relay, so that n2 and n3 find no fault of their own, and stay ready.
    block(
        &lab,
        "lan",
        "bridge",
        "forward",
        "ip saddr 172.30.0.12 ip daddr 172.30.0.13 udp dport 51820",
    );
    await_path(&lab, "n2", "n3", PathKind::Relayed);
    await_status_text(&lab, "n2", "no answer from UDP 172.30.0.13:51820");
    assert_transfer(&lab, "web2", "web3", &lab.pod_ip("web3"));

    block(&lab, "n1", "ip", "forward", "udp dport 51821");
    await_path(&lab, "n2", "n3", PathKind::None);
    assert_why_reports(
        &lab,
        "no answer directly or through the relay n1: see svcnet status on n1",
    );
    assert_clock_skew_is_reported(&lab);
    shell(&lab, "n1", "nft delete table ip wall");
    await_path(&lab, "n2", "n3", PathKind::Relayed);

    block(&lab, "n3", "ip", "input", "udp dport 51820");
    shell(&lab, "lan", "nft delete table bridge wall");
    let text = await_status_text(&lab, "n1", "n3: NO PATH");
    assert!(
        !text.ok && text.out.contains("a firewall or router blocks that port"),
        "{text:?}"
    );

    await_status_text(&lab, "n2", "the relay n1 has no path to n3");
    // It names the port, or the rule once n3 has found that.
    let why = svcnet_on(&lab, "n1", &["why", "web1", "web3:80"]);
    assert!(!why.ok && why.out.contains("51820"), "{why:?}");
    let check = svcnet_on(&lab, "n1", &["check"]);
    assert!(
        check.out.contains("path to n3") && check.out.contains("blocks that port"),
        "{check:?}"
    );

    shell(&lab, "n3", "nft delete table ip wall");
    await_path(&lab, "n2", "n3", PathKind::Direct);

    // Of two nodes with one key, the older keeps it; n1 is the oldest.
    std::fs::copy(key_file(&lab, "n1"), key_file(&lab, "n3")).unwrap();
    restart(&lab, "n3", &[]);
    await_status_text(&lab, "n3", "this node had the key of n1, as after cloning a disk");
    assert_ne!(status(&lab, "n3")["key"], status(&lab, "n1")["key"]);
    assert_matrix(&lab, &pods);

    let secret = std::fs::read_to_string(key_file(&lab, "n3")).unwrap();
    assert!(
        !lab.kubectl(&["get", "nodes", "-o", "json"])
            .text()
            .contains(secret.trim())
    );
}
