//! An agent with every feature restarts while the server is down: gracefully, and as after a power failure.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::RecordType;
use svcnet_e2e::lived_in::Variant;
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::together::svcnet;

/// Only n2, the node under test, announces addresses and has a BGP session.
const OBJECTS: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: bgp, namespace: metallb-system}
type: kubernetes.io/basic-auth
stringData: {password: a-secret}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: lived-in, namespace: metallb-system}
spec:
  myASN: 64500
  peerASN: 64501
  peerAddress: 172.30.0.100
  connectTime: 2s
  enableGracefulRestart: false
  passwordSecret: {name: bgp}
  nodeSelectors: [{matchLabels: {kubernetes.io/hostname: n2}}]
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lived-in, namespace: metallb-system}
spec: {ipAddressPools: [lived-in], nodeSelectors: [{matchLabels: {kubernetes.io/hostname: n2}}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  lan.server: |
    lab.home.arpa:53 {
      forward . 172.30.0.13:10053
    }
---
apiVersion: v1
kind: ConfigMap
metadata: {name: svcnet-acme, namespace: ingress-nginx}
data: {challenge.token: the-response}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: ingress-nginx-controller, namespace: ingress-nginx}
data: {global-allowed-response-headers: X-Team}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: team}, data: {X-Team: blue}}
---
{apiVersion: v1, kind: Secret, metadata: {name: users}, stringData: {auth: "anna:{PLAIN}word"}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: private
  annotations:
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: users
    nginx.ingress.kubernetes.io/custom-headers: team
spec:
  ingressClassName: nginx
  rules:
  - host: private.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: far, port: {number: 80}}}}]}
---
apiVersion: v1
kind: Service
metadata: {name: far}
spec: {type: NodePort, clusterIP: 10.96.0.80, selector: {app: far}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: mapped}
spec: {nodeName: n2, containers: [{name: web, image: nginx, ports: [{containerPort: 80, hostPort: 8085}]}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: near}
spec: {podSelector: {matchLabels: {app: near}}, ingress: [{from: [{podSelector: {matchLabels: {app: far}}}]}]}
"#;

const CURL: &str = "curl -sSk --max-time 2 --noproxy '*'";
const DIG: &str = "dig +short +time=2 +tries=1";
/// The arguments of a request to the route with an ExternalAuth filter.
const MEMBERS: &str = "-H 'Host: front.lab.home.arpa' 172.30.0.168/members";
const ZONE_ADDRESS: &str = "172.30.0.12:10053";
/// Generous: slow is not wrong.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// What the kernel forgets at a reboot. The pods stay, because no pod starts without the API.
const FLUSH_KERNEL: &str = "nft flush ruleset && conntrack -F &&
for link in $(ip -o link | grep -o ' svcnet[^:@]*'); do ip link delete $link || :; done &&
ip address flush dev lo scope global && ip neighbour flush all";

/// Prints the addresses in the reply to a one-shot query (RFC 6762, section 5.1). dig rejects a reply whose
/// source is not the group.
const QUERY_MDNS: &str = r#"python3 -c 'import re, socket
client = socket.socket(type=socket.SOCK_DGRAM)
client.bind(("172.30.0.100", 0))
client.settimeout(2)
client.sendto(b"\0\1\0\0\0\1\0\0\0\0\0\0\4page\5local\0\0\1\0\1", ("224.0.0.251", 5353))
print(*map(socket.inet_ntoa, re.findall(b"(?s)\0\1\0\1.{4}\0\4(.{4})", client.recv(1500))))'"#;

/// A script for a member of the lab, and what it must print.
struct Check {
    member: &'static str,
    script: String,
    expected: &'static str,
}

impl Check {
    fn shell(member: &'static str, script: &str, expected: &'static str) -> Self {
        Self {
            member,
            script: script.to_string(),
            expected,
        }
    }

    fn curl(member: &'static str, arguments: &str, expected: &'static str) -> Self {
        Self::shell(member, &format!("{CURL} {arguments}"), expected)
    }

    fn dig(member: &'static str, arguments: &str, expected: &'static str) -> Self {
        Self::shell(member, &format!("{DIG} {arguments}"), expected)
    }
}

#[test]
fn every_feature_comes_back_without_the_api() {
    let lab = start(&[]);
    restart_twice(&lab, &checks(&lab, "172.30.0.12"));
}

#[test]
fn slow_wireguard_and_the_userspace_proxy_come_back_without_the_api() {
    let lab = start(&["--agent-arg=--overlay=wireguard", "--agent-arg=--wireguard-relay"]);
    lab.set_proxy_mode("userspace");
    connect_laptop(&lab);

    // In this mode the ingress does not get the node's ports 80 and 443, which ClusterIPs have too.
    let ingress = until("the Ingress has an address", || {
        lab.value("ingress/private", "{.status.loadBalancer.ingress[0].ip}")
    });
    let mut checks = checks(&lab, &ingress);
    checks.push(Check::curl("n2", "127.0.0.1:10249/proxyMode", "userspace"));
    checks.push(Check::curl("client", "10.96.0.80", "far"));
    restart_twice(&lab, &checks);
}

fn start(args: &[&str]) -> Lab {
    let common = ["--nodes=3", "--agent-arg=--cache-secrets-on-disk"];
    let lab = Lab::lived_in(Variant::Ingress, &[&common, args].concat());
    lab.pod("near", "n2", "app=near");
    lab.pod("far", "n3", "app=far");
    lab.apply(OBJECTS);

    let bird = format!("/run/svcnet/labs/{}/bird", lab.name());
    let require_password = format!(
        "sed -i 's/passive on;/& password \"a-secret\";/' {bird}.conf && birdc -s {bird}.ctl configure"
    );
    lab.exec("client", &["sh", "-c", &require_password]).text();
    lab
}

/// Makes the lab's client a VPN client of n2.
fn connect_laptop(lab: &Lab) {
    let config = svcnet(lab, "n1", "vpn add anna --node n2 -o config");
    let address = config
        .text()
        .lines()
        .find_map(|line| line.strip_prefix("Address = "));

    // The control socket of wireguard-go is in a directory of the host.
    let device = format!("w{}", lab.name());
    let script = format!(
        "wireguard-go {device} >/dev/null 2>&1
        wg setconf {device} /dev/stdin <<EOF\n{}\nEOF
        ip link set {device} up && ip address add {} dev {device} && ip route add 10.96.0.80 dev {device}",
        config.text().replace("Address", "#").replace("DNS =", "#"),
        address.unwrap()
    );
    lab.exec("client", &["sh", "-ec", &script]).text();
}

fn checks(lab: &Lab, ingress: &str) -> Vec<Check> {
    let near = lab.pod_ip("near");
    let private = format!("-H 'Host: private.test' -w ' %{{http_code}} %header{{x-team}}' {ingress}");

    vec![
        Check::curl("n2", "127.0.0.1:10249/readyz", "readyz check passed"),
        Check::curl("n2", "127.0.0.1:10249/status", "fast-path"),
        // Services, the overlay and a host port.
        Check::curl("near", "10.96.0.80", "far"),
        Check::curl("client", "172.30.0.12:30080", "far"),
        Check::curl(
            "client",
            "-f -o /dev/null -w '%{http_code}' 172.30.0.12:8085",
            "200",
        ),
        // NetworkPolicy: the status 28 is a timeout.
        Check::curl("far", &near, "near"),
        Check::curl("n3", &format!("{near}; echo status $?"), "status 28"),
        // Cluster DNS, a custom entry, and forwarding.
        Check::dig("near", "@10.96.0.10 far.default.svc.cluster.local", "10.96.0.80"),
        Check::dig("near", "@10.96.0.10 operator.lived-in.test", "172.30.0.11"),
        Check::dig("near", "@10.96.0.10 page.lab.home.arpa", "172.30.0.169"),
        // Layer 2, BGP, and the node's own address.
        Check::shell(
            "client",
            &format!("ip neighbour flush dev eth0 && {CURL} 172.30.0.169"),
            "lived-in",
        ),
        Check::shell("client", "ip route show 10.46.0.254", "via 172.30.0.12"),
        Check::curl("client", "10.46.0.254", "lived-in"),
        Check::curl("client", "172.30.0.12:9180", "lived-in"),
        // Ingresses, a Gateway, and ACME.
        Check::shell("client", &certificate("blog.lab.home.arpa", ingress), "Pebble"),
        Check::shell(
            "client",
            &certificate("front.lab.home.arpa", "172.30.0.168"),
            "Pebble",
        ),
        Check::curl("client", "172.30.0.168:9280", "lived-in"),
        Check::curl(
            "client",
            "-H 'Host: admin.lab.home.arpa' 172.30.0.167",
            "lived-in",
        ),
        Check::curl(
            "client",
            &format!("-H 'Host: admin.lab.home.arpa' {ingress}"),
            "404",
        ),
        Check::curl("client", MEMBERS, "members only"),
        Check::curl(
            "client",
            &format!("--oauth2-bearer lived-in {MEMBERS}"),
            "lived-in",
        ),
        Check::curl("client", &private, " 401"),
        Check::curl("client", &format!("-u anna:word {private}"), " 200 blue"),
        Check::curl(
            "client",
            &format!("{ingress}/.well-known/acme-challenge/token"),
            "the-response",
        ),
        // LAN names.
        Check::dig(
            "client",
            "@172.30.0.12 -p 10053 page.lab.home.arpa",
            "172.30.0.169",
        ),
        Check::shell("client", QUERY_MDNS, "172.30.0.169"),
    ]
}

/// A script that prints the issuer of a host's certificate, if the host serves the fixture's page.
fn certificate(host: &str, address: &str) -> String {
    format!(
        "text=$({CURL} -v --resolve {host}:443:{address} https://{host}/ 2>&1) &&
        echo \"$text\" | grep -q lived-in && echo \"$text\" | grep issuer"
    )
}

fn kill(lab: &Lab, node: &str) {
    lab.lab(&["node", "stop"], &[node, "--signal", "KILL", "--keep-pods"])
        .text();
}

fn restart_twice(lab: &Lab, checks: &[Check]) {
    await_checks(lab, "with the API", checks);

    kill(lab, "n1");
    // The agent cannot report this port in its Node, which must not keep it from becoming ready.
    let node = NetNs::open(&lab.namespace("n2")).unwrap();
    let _program = node.run(|| TcpListener::bind("0.0.0.0:31999")).unwrap().unwrap();

    while_querying_the_zone(lab, || {
        lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
        start_agent(lab);
        await_checks(lab, "after a restart", checks);
    });

    kill(lab, "n2");
    lab.exec("n2", &["sh", "-c", FLUSH_KERNEL]).text();
    empty_run_directory(lab);
    start_agent(lab);
    await_checks(lab, "after a power failure", checks);
}

/// Keeps the files of the lab's container runtime, because its pods keep running.
fn empty_run_directory(lab: &Lab) {
    let directory = format!("/run/svcnet/labs/{}/nodes/n2/run", lab.name());
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if ["kubelet", "containers"].iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            fs::remove_dir_all(path).unwrap();
        } else {
            fs::remove_file(path).unwrap();
        }
    }
}

/// Returns when the new process has replaced the keeper, whose answers would prove nothing.
fn start_agent(lab: &Lab) {
    lab.lab(&["node", "start"], &["n2", "--no-wait"]).text();
    wait_until("the agent is ready", || {
        let readiness = lab.curl("n2", "http://127.0.0.1:10249/readyz");
        eprintln!("{}", readiness.out);
        readiness.out.contains("readyz check passed")
    });

    wait_until("the agent has taken over the LAN zone", || {
        let sockets = lab.exec("n2", &["ss", "-Hulpn", "src", ZONE_ADDRESS]);
        let pids = sockets.text().split("pid=").skip(1);
        let pids: Vec<&str> = pids.filter_map(|rest| rest.split(',').next()).collect();

        let agent = lab.exec("n2", &["ss", "-Htlpn", "src", "127.0.0.1:10249"]);
        let are_all_the_agent = pids.iter().all(|pid| agent.out.contains(&format!("pid={pid},")));
        !pids.is_empty() && are_all_the_agent
    });
}

fn await_checks(lab: &Lab, when: &str, checks: &[Check]) {
    for Check {
        member,
        script,
        expected,
    } in checks
    {
        wait_until(
            &format!("{when}, `{script}` on {member} prints {expected:?}"),
            || {
                let ran = lab.exec(member, &["sh", "-c", script]);
                eprintln!("{script}: {}{}", ran.out, ran.err);
                ran.out.contains(expected)
            },
        );
    }
}

/// Runs `work`, during which every query to the LAN zone must get its answer.
fn while_querying_the_zone(lab: &Lab, work: impl FnOnce() + Send) {
    let client = NetNs::open(&lab.namespace("client")).unwrap();
    let is_done = AtomicBool::new(false);
    let query_until_done = || {
        while !is_done.load(Ordering::Relaxed) {
            query_the_zone();
            thread::sleep(Duration::from_millis(10));
        }
    };

    thread::scope(|scope| {
        let queries = scope.spawn(|| client.run(query_until_done).unwrap());
        let work_result = scope.spawn(work).join();
        is_done.store(true, Ordering::Relaxed);
        queries.join().unwrap();
        work_result.unwrap();
    });
}

/// Queries over UDP and TCP, without a retry.
fn query_the_zone() {
    let mut query = Message::query();
    query.add_query(Query::query(
        "page.lab.home.arpa.".parse().unwrap(),
        RecordType::A,
    ));
    let query = query.to_vec().unwrap();
    let mut reply = [0; 512];

    let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
    udp.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    udp.connect(ZONE_ADDRESS).unwrap();
    udp.send(&query).unwrap();
    let length = udp.recv(&mut reply).unwrap();
    assert_eq!(Message::from_vec(&reply[..length]).unwrap().answers.len(), 1);

    let mut tcp = TcpStream::connect(ZONE_ADDRESS).unwrap();
    tcp.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let prefix = u16::try_from(query.len()).unwrap().to_be_bytes();
    tcp.write_all(&[&prefix, query.as_slice()].concat()).unwrap();
    tcp.read_exact(&mut reply[..length + 2]).unwrap();
    assert_eq!(Message::from_vec(&reply[2..length + 2]).unwrap().answers.len(), 1);
}
