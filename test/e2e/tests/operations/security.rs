//! Access control in a whole cluster: tokens from the command line with the audit log, short-lived
//! certificates renewed under running agents, how a node joins and is revoked, and whose heartbeats are
//! accepted.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::StatusCode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest as _, Sha256};
use svcnet_e2e::{Lab, binary, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::operations::lease_renewal;
use crate::operations::traffic::data_dir;

const NGINX: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  selector: {app: nginx}
  ports: [{port: 80}]
";

const ANNOUNCED_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  type: LoadBalancer
  selector: {app: nginx}
  ports: [{port: 80}]
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: p, namespace: metallb-system}
spec:
  addresses: [172.30.0.240-172.30.0.250]
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: p, namespace: metallb-system}
";

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// `svcnet token …` on the server's node.
fn token(lab: &Lab, args: &[&str]) -> svcnet_e2e::CommandOutput {
    let binary = binary();
    lab.exec("n1", &[&[binary.to_str().unwrap(), "token"], args].concat())
}

#[test]
fn tokens_are_created_and_revoked_on_the_command_line() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit.log");
    let lab = Lab::up(&[
        "--nodes",
        "1",
        &format!("--server-arg=--audit-log-path={}", audit.display()),
    ]);

    let config = dir.path().join("alice.yaml");
    let created = token(
        &lab,
        &[
            "create",
            "--role",
            "viewer",
            "--user",
            "alice",
            "-o",
            "kubeconfig",
        ],
    );
    std::fs::write(&config, created.text()).unwrap();

    let alice = |args: &[&str]| lab.kubectl(&[&["--kubeconfig", config.to_str().unwrap()], args].concat());
    assert!(alice(&["get", "nodes", "-o", "name"]).text().contains("node/"));
    assert_eq!(alice(&["auth", "can-i", "get", "secrets"]).out.trim(), "no");
    assert!(alice(&["auth", "whoami"]).text().contains("alice"));

    let refused = alice(&["create", "configmap", "m"]).err;
    let expected = "User \"alice\" cannot create resource \"configmaps\" in API group \"\" \
                    in the namespace \"default\"";
    assert!(refused.contains(expected), "{refused}");

    let log = until("the refusal is in the audit log", || {
        let log = std::fs::read_to_string(&audit).ok()?;
        let has_refusal = log
            .lines()
            .any(|line| line.contains("\"alice\"") && line.contains("configmaps") && line.contains("403"));
        has_refusal.then_some(log)
    });
    assert!(
        log.lines()
            .any(|line| line.contains("tokens") && line.contains("svcnet-admin")),
        "{log}"
    );

    // Every node would route that network to this one, although it belongs to others.
    let node = "{apiVersion: v1, kind: Node, metadata: {name: other}, spec: {podCIDR: 198.51.100.0/24}}";
    let refused = lab.try_apply(node).err;
    assert!(
        refused.contains("198.51.100.0/24") && refused.contains("10.244.0.0/16 (--cluster-cidr)"),
        "{refused}"
    );

    let listed = token(&lab, &["list"]);
    let line = listed
        .text()
        .lines()
        .find(|line| line.contains("alice"))
        .unwrap()
        .to_string();
    let id = line.split_whitespace().next().unwrap();

    assert_eq!(token(&lab, &["revoke", id]).text(), format!("token/{id} revoked"));
    let refused = alice(&["get", "nodes"]).err;
    assert!(
        refused.contains("You must be logged in to the server"),
        "{refused}"
    );

    let wrong = token(&lab, &["create", "--role", "node"]).err;
    assert!(
        wrong.contains("node: Required value") && wrong.contains("--node NAME"),
        "{wrong}"
    );
}

/// Copies the administrator's current certificate and key into one file.
fn copy_admin_identity(lab: &Lab, file: &Path) {
    let script = r#"awk '/client-(certificate|key)-data/ {print $2}' "$KUBECONFIG" |
        while read -r part; do echo "$part" | base64 -d; done > "$0""#;
    assert!(lab.exec("n1", &["sh", "-ec", script, file.to_str().unwrap()]).ok);
}

/// The status with which the kubelet port responds to a client certificate, if it responds.
fn kubelet_port_status(lab: &Lab, identity: &Path) -> Option<StatusCode> {
    let curl = [
        "curl",
        "-sk",
        "--noproxy",
        "*",
        "-m",
        "20",
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}",
        "--cert",
        identity.to_str().unwrap(),
        "https://127.0.0.1:10250/pods",
    ];
    lab.exec("n1", &curl).out.parse().ok()
}

#[test]
fn a_revoked_certificate_is_refused_on_the_kubelet_port() {
    let lab = Lab::up(&["--nodes", "1"]);
    let dir = tempfile::tempdir().unwrap();

    let leaked = dir.path().join("leaked.pem");
    copy_admin_identity(&lab, &leaked);
    wait_until("the port admits the administrator", || {
        kubelet_port_status(&lab, &leaked) == Some(StatusCode::OK)
    });

    assert!(token(&lab, &["revoke", "--user", "svcnet-admin"]).ok);
    assert_eq!(kubelet_port_status(&lab, &leaked), Some(StatusCode::FORBIDDEN));

    let renewed = dir.path().join("new.pem");
    wait_until("the port admits the new certificate", || {
        copy_admin_identity(&lab, &renewed);
        kubelet_port_status(&lab, &renewed) == Some(StatusCode::OK)
    });
    assert_eq!(kubelet_port_status(&lab, &leaked), Some(StatusCode::FORBIDDEN));
}

#[test]
fn agents_outlive_their_certificates() {
    let lab = Lab::up(&["--nodes", "2", "--server-arg=--cluster-signing-duration=20s"]);
    lab.pod("web1", "n2", "app=nginx");

    let started = now();
    // By then everything signed when the lab came up has expired, and much of what was signed later.
    wait_until("two certificate lifetimes have passed", || now() > started + 42);

    // The server's own agent, n2's agent and the controllers all keep working.
    let before = until("n2 has a Lease", || lease_renewal(&lab, "n2"));
    until("n2 refreshes its Lease", || {
        lease_renewal(&lab, "n2").filter(|time| *time != before)
    });
    for node in ["n1", "n2"] {
        let ready = "{.status.conditions[?(@.type=='Ready')].status}";
        wait_until("the node is ready", || {
            lab.value(&format!("node/{node}"), ready).as_deref() == Some("True")
        });
    }

    lab.apply(NGINX);
    let address = lab.cluster_ip("nginx");
    lab.reaches("n1", &format!("http://{address}/"), &["web1"]);
    lab.reaches("n2", &format!("http://{address}/"), &["web1"]);
}

/// An agent on the lab's client, set up as by `install.sh`: all of its settings are in a file.
struct Agent<'a> {
    lab: &'a Lab,
    dir: &'a Path,
    child: Option<Child>,
}

impl<'a> Agent<'a> {
    const COMMENT: &'static str = "# Rack 3, upper shelf\n";

    fn new(lab: &'a Lab, dir: &'a Path) -> Self {
        let agent = Self {
            lab,
            dir,
            child: None,
        };

        let comment = Self::COMMENT;
        let dir = dir.display();
        let settings = format!(
            "{comment}\
             node-name: extra\n\
             node-ip: 172.30.0.100\n\
             server: \"https://172.30.0.11:6443\"\n\
             data-dir: {dir}/data\n\
             run-dir: {dir}/run\n\
             disable: [overlay, policy, cni, proxy, dns, announcer]\n"
        );
        fs::write(agent.config(), settings).unwrap();
        agent
    }

    fn config(&self) -> PathBuf {
        self.dir.join("config.yaml")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap()
    }

    /// Stores a token as `install.sh agent` does with SVCNET_TOKEN.
    fn set_token(&self, token: &str) {
        let settings = fs::read_to_string(self.config()).unwrap();
        fs::write(self.config(), format!("{settings}token: \"{token}\"\n")).unwrap();
    }

    fn start(&mut self, variables: &[(&str, &str)]) {
        let binary = binary();
        let config = self.config();
        let command = [
            binary.to_str().unwrap(),
            "agent",
            "--config",
            config.to_str().unwrap(),
        ];

        let log = File::create(self.dir.join("log")).unwrap();
        let mut command = self.lab.exec_command("client", &command);
        command
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
            _ = kill(pid, Signal::SIGTERM);
            _ = child.wait();
        }
    }

    /// Waits until the agent renews its Lease: the server has accepted its certificate.
    fn await_lease_renewal(&self) {
        let before = lease_renewal(self.lab, "extra");
        until("the node renews its Lease", || {
            lease_renewal(self.lab, "extra").filter(|time| Some(time) != before.as_ref())
        });
    }
}

impl Drop for Agent<'_> {
    fn drop(&mut self) {
        self.stop();
    }
}

#[test]
fn a_node_keeps_no_token_and_a_revoked_one_needs_one_of_its_own() {
    let lab = Lab::up(&["--nodes", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let mut agent = Agent::new(&lab, dir.path());

    let server_token = fs::read_to_string(data_dir(&lab, "n1").join("token"))
        .unwrap()
        .trim()
        .to_string();
    let binary = binary();
    let status = |member: &str| lab.exec(member, &[binary.to_str().unwrap(), "status"]);

    // As in clusters of earlier releases, with the token in the environment, which the agent cannot change.
    agent.start(&[("SVCNET_TOKEN", &server_token)]);
    agent.await_lease_renewal();

    let note = "Note: SVCNET_TOKEN (--token) still contains the server's own token";
    wait_until("status names the token", || status("client").out.contains(note));
    let server_status = status("n1");
    assert!(
        server_status
            .out
            .contains("the server's own token, which admits any node: extra"),
        "{server_status:?}"
    );
    wait_until("a note is no failure", || status("n1").ok);

    agent.stop();

    let revoked = token(&lab, &["revoke", "--node", "extra"]);
    let command = "svcnet token create --role join --node extra";
    assert!(
        revoked.text().contains(command) && revoked.out.contains("token revoke server"),
        "{revoked:?}"
    );
    assert!(revoked.out.contains("kubectl delete node extra"), "{revoked:?}");

    // A new host of that name, with the token that admits any other node.
    fs::remove_dir_all(dir.path().join("data")).unwrap();
    agent.set_token(&server_token);
    agent.start(&[]);
    assert!(!agent.child.as_mut().unwrap().wait().unwrap().success());
    assert!(
        agent.log().contains("was revoked") && agent.log().contains(command),
        "{}",
        agent.log()
    );

    let create = [
        "create",
        "--role",
        "join",
        "--node",
        "extra",
        "--description",
        "a\u{1b}[2Jb",
    ];
    let node_token = token(&lab, &create).text().to_string();
    let listed = token(&lab, &["list"]);
    assert!(listed.text().contains("a\\u{1b}[2Jb"), "{listed:?}");

    let settings = fs::read_to_string(agent.config())
        .unwrap()
        .replace(&server_token, &node_token);
    fs::write(agent.config(), settings).unwrap();
    agent.start(&[]);
    agent.await_lease_renewal();

    let settings = fs::read_to_string(agent.config()).unwrap();
    assert!(
        settings.starts_with(Agent::COMMENT) && settings.contains("server: "),
        "{settings}"
    );
    assert!(!settings.contains("token"), "{settings}");
    assert!(agent.log().contains("removed the token from"), "{}", agent.log());
    assert!(!status("client").out.contains("Note:"));

    agent.stop();
    agent.start(&[]);
    agent.await_lease_renewal();
    agent.stop();

    // Revoked again: a new token yields a new certificate, although the old one still exists.
    assert!(token(&lab, &["revoke", "--node", "extra"]).ok);
    agent.set_token(token(&lab, &create).text());
    agent.start(&[]);
    agent.await_lease_renewal();
}

/// A heartbeat as any node could have sent it before heartbeats were authenticated: "this node has just
/// started, and announces nothing".
fn unsigned_heartbeat(node: &str) -> Vec<u8> {
    let mut data = b"svca\x01\x00".to_vec();
    data.push(u8::try_from(node.len()).unwrap());
    data.extend(node.as_bytes());
    // Incarnation and number exceed all others, so the node's own messages would look outdated.
    data.extend([0xff; 16]);
    data.extend([0; 18]);

    let inner = Sha256::new()
        .chain_update([0x36; 64])
        .chain_update(&data)
        .finalize();
    let outer = Sha256::new()
        .chain_update([0x5c; 64])
        .chain_update(inner)
        .finalize();
    data.extend(&outer[..16]);
    data
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Node {
    name: &'static str,
    address: &'static str,
}

const N1: Node = Node {
    name: "n1",
    address: "172.30.0.11",
};
const N2: Node = Node {
    name: "n2",
    address: "172.30.0.12",
};

/// The node that announces the only Service.
fn announcer(lab: &Lab) -> Option<Node> {
    let path = "jsonpath={.items[*].status.node}";
    let output = lab.kubectl(&["get", "servicel2statuses", "-n", "metallb-system", "-o", path]);
    [N1, N2].into_iter().find(|node| node.name == output.out.trim())
}

/// How many heartbeats the node has dropped because they were not authentic.
fn rejected_heartbeats(lab: &Lab, node: Node) -> u64 {
    let series = "svcnet_announcer_heartbeats_rejected_total{reason=\"authentication\"}";
    let metrics = lab.curl(node.name, "http://127.0.0.1:10249/metrics").out;
    let line = metrics.lines().find(|line| line.starts_with(series));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .unwrap_or_default()
}

fn peer_down_count(lab: &Lab, node: Node) -> usize {
    let logs = lab.lab(&["logs"], &[node.name]);
    logs.text().matches("peer is down").count()
}

#[test]
fn forged_heartbeats_take_no_address_from_a_node() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(ANNOUNCED_SERVICE);

    for node in ["n1", "n2"] {
        until("the node signs its heartbeats", || {
            lab.value(
                &format!("node/{node}"),
                "{.metadata.annotations.svcnet\\.io/heartbeats}",
            )
        });
    }

    let owner = until("a node announces the Service", || announcer(&lab));
    let other = if owner == N1 { N2 } else { N1 };
    let before = peer_down_count(&lab, other);

    // A pod's datagrams reach other nodes with the source address of the pod's node.
    let netns = NetNs::open(&lab.namespace(owner.name)).unwrap();
    let socket = netns
        .run(|| UdpSocket::bind((owner.address, 0)).unwrap())
        .unwrap();
    let heartbeat = unsigned_heartbeat(owner.name);
    wait_until("the other node has dropped some forged heartbeats", || {
        for _ in 0..50 {
            socket.send_to(&heartbeat, (other.address, 7946)).unwrap();
            std::thread::sleep(Duration::from_millis(20));
        }
        rejected_heartbeats(&lab, other) > 50
    });

    assert_eq!(
        peer_down_count(&lab, other),
        before,
        "the node that spoke for itself was heard all the time"
    );
    assert_eq!(announcer(&lab), Some(owner));
}
