//! Crashes, cut cables, killed processes: traffic on the remaining paths continues, and everything recovers
//! by itself.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use svcnet_e2e::{CommandOutput, Lab, binary, until, wait_until};

const NGINX: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  selector: {app: nginx}
  ports: [{port: 80, targetPort: 80}]
";

fn kill_and_start(lab: &Lab, node: &str) {
    let stop = lab.lab(&["node", "stop"], &[node, "--signal", "KILL", "--keep-pods"]);
    assert!(stop.ok, "{stop:?}");
    let start = lab.lab(&["node", "start"], &[node]);
    assert!(start.ok, "{start:?}");
}

/// Its pods keep running, so it must get back the pod network that their addresses are from.
#[test]
fn a_deleted_node_registers_again_with_its_pods() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    let url = format!("http://{}/", lab.pod_ip("web1"));

    let old_uid = lab.value("node/n2", "{.metadata.uid}");
    let old_cidr = lab.value("node/n2", "{.spec.podCIDR}");

    lab.kubectl(&["delete", "node", "n2"]).text();
    let new_cidr = until("the node has registered again, with a pod network", || {
        let uid = lab.value("node/n2", "{.metadata.uid}");
        if uid.is_none() || uid == old_uid {
            return None;
        }
        lab.value("node/n2", "{.spec.podCIDR}")
    });
    assert_eq!(Some(new_cidr), old_cidr);

    lab.reaches("n1", &url, &["web1"]);
    wait_until("all roles of the node are ready", || {
        let ready = lab.curl("n2", "http://127.0.0.1:10249/readyz");
        ready.ok && !ready.out.contains("[-]")
    });
}

fn log_lines(lab: &Lab, node: &str) -> Vec<String> {
    let logs = lab.lab(&["logs"], &[node]);
    logs.text().lines().map(str::to_string).collect()
}

/// The number of TCP connections that a node has failed to open.
fn failed_connections(lab: &Lab, node: &str) -> u64 {
    let counters = lab.exec(node, &["grep", "^Tcp:", "/proc/net/snmp"]);
    let (names, values) = counters.text().split_once('\n').unwrap();
    let mut pairs = names.split(' ').zip(values.split(' '));
    let (_, count) = pairs.find(|(name, _)| *name == "AttemptFails").unwrap();
    count.parse().unwrap()
}

/// An open connection survives while its node's agent dies and restarts; new ones work, too.
#[test]
fn a_killed_agent_breaks_no_connection() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(NGINX);
    let ip = lab.cluster_ip("nginx");
    let url = format!("http://{ip}/");
    lab.reaches("n2", &url, &["web1", "web2"]);

    let mut open = lab
        .exec_command("n2", &["nc", &ip, "80"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut requests = open.stdin.take().unwrap();
    let mut responses = BufReader::new(open.stdout.take().unwrap());
    let mut hostname = || {
        requests.write_all(b"hostname\n").unwrap();
        let mut line = String::new();
        responses.read_line(&mut line).unwrap();
        line.trim().to_string()
    };

    let first = hostname();
    assert!(first.starts_with("web"), "{first}");

    let rules = lab.exec("n2", &["nft", "list", "ruleset"]).text().to_string();
    kill_and_start(&lab, "n2");
    assert_eq!(hostname(), first, "the open connection survives");
    lab.reaches("n2", &url, &["web1", "web2"]);
    assert_eq!(
        lab.exec("n2", &["nft", "list", "ruleset"]).text(),
        rules,
        "the kernel state is unchanged"
    );
    assert_eq!(hostname(), first);

    // The restarted agent still follows changes.
    lab.pod("web3", "n1", "app=nginx");
    lab.reaches("n2", &url, &["web1", "web2", "web3"]);

    open.kill().unwrap();
    open.wait().unwrap();
}

/// The server dies: nodes continue with what they know. It comes back with every acknowledged write, and
/// nodes follow it again.
#[test]
fn a_killed_server_loses_nothing() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(NGINX);
    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    lab.reaches("n3", &url, &["web1", "web2"]);

    for n in 0..20 {
        assert!(
            lab.kubectl(&["create", "configmap", &format!("kept-{n}"), "--from-literal=a=b"])
                .ok
        );
    }

    let stop = lab.lab(&["node", "stop"], &["n1", "--signal", "KILL"]);
    assert!(stop.ok, "{stop:?}");
    for _ in 0..10 {
        assert!(
            lab.curl("n3", &url).text().starts_with("web"),
            "n3 keeps working without the server"
        );
    }
    let ip = lab.resolve_service("n3", "nginx");
    assert!(url.contains(&ip), "names still resolve");

    // An agent that starts while the server is down works from its last known state.
    let before = log_lines(&lab, "n2").len();
    let stop = lab.lab(&["node", "stop"], &["n2", "--signal", "KILL", "--keep-pods"]);
    assert!(stop.ok, "{stop:?}");
    let failed_before = failed_connections(&lab, "n2");
    let start = lab.lab(&["node", "start"], &["n2", "--no-wait"]);
    assert!(start.ok, "{start:?}");
    wait_until("the name resolves on n2", || {
        lab.resolve_service("n2", "nginx") == ip
    });

    // It reports the failure without repeating itself, although it retries dozens of times meanwhile.
    wait_until("the agent has tried to connect 60 times", || {
        failed_connections(&lab, "n2") >= failed_before + 60
    });
    let logged = log_lines(&lab, "n2");
    assert!(logged.len() - before < 50, "{:#?}", &logged[before..]);

    let start = lab.lab(&["node", "start"], &["n1"]);
    assert!(start.ok, "{start:?}");
    let kept = lab.kubectl(&["get", "configmap", "-o", "name"]);
    assert_eq!(kept.text().matches("configmap/kept-").count(), 20, "{kept:?}");

    lab.pod("web3", "n1", "app=nginx");
    lab.reaches("n3", &url, &["web1", "web2", "web3"]);
    lab.reaches("n2", &url, &["web1", "web2", "web3"]);
}

/// A node's cable is cut: its pods leave the Service, and return with the node.
#[test]
fn slow_a_cut_node_is_left_out_until_it_heals() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(NGINX);
    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    lab.reaches("n1", &url, &["web1", "web2"]);

    assert!(lab.lab(&["node", "cut"], &["n3"]).ok);
    wait_until("n3 is not ready", || {
        let ready = lab.value("node/n3", "{.status.conditions[?(@.type==\"Ready\")].status}");
        ready.is_some_and(|status| status != "True")
    });
    wait_until("the pod on n3 is not ready", || {
        let not_ready = lab.value(
            "endpoints/nginx",
            "{.subsets[0].notReadyAddresses[0].targetRef.name}",
        );
        not_ready.as_deref() == Some("web2")
    });
    wait_until("ten requests in a row are answered", || {
        (0..10).all(|_| lab.curl("n1", &url).out.trim() == "web1")
    });

    assert!(lab.lab(&["node", "heal"], &["n3"]).ok);
    lab.reaches("n1", &url, &["web1", "web2"]);
    lab.reaches("n3", &url, &["web1", "web2"]);
}

/// An operator flushes the node's rules and deletes its overlay link: both are restored.
#[test]
fn damage_by_other_programs_is_repaired() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(NGINX);
    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    lab.reaches("n2", &url, &["web1", "web2"]);

    assert!(lab.exec("n2", &["nft", "flush", "ruleset"]).ok);
    lab.reaches("n2", &url, &["web1", "web2"]);

    assert!(lab.exec("n2", &["ip", "link", "del", "svcnet.1"]).ok);
    lab.reaches("n2", &url, &["web1", "web2"]);
}

/// An agent on the host n3 that runs as node n2.
struct ClonedAgent<'a> {
    lab: &'a Lab,
    dir: &'a Path,
    process: Child,
}

impl<'a> ClonedAgent<'a> {
    /// Starts the agent with the configuration and the data in `dir`.
    fn start(lab: &'a Lab, dir: &'a Path) -> Self {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(dir.join("log"))
            .unwrap();

        let process = lab
            .exec_command("n3", &[&binary().to_string_lossy(), "agent"])
            .arg("--config")
            .arg(dir.join("config.yaml"))
            .arg("--data-dir")
            .arg(dir.join("data"))
            .arg("--run-dir")
            .arg(dir.join("run"))
            .args(["--node-name", "n2", "--node-ip", "172.30.0.13"])
            .stderr(log)
            .spawn()
            .unwrap();
        Self { lab, dir, process }
    }

    /// If the API answers late, the agent's roles start, and it exits when it sees the other host. systemd
    /// would start it again.
    fn keep_running(&mut self) {
        if self.process.try_wait().unwrap().is_some() {
            *self = Self::start(self.lab, self.dir);
        }
    }

    /// The output of `svcnet status`, if it reports the original.
    fn reported_conflict(&mut self) -> Option<CommandOutput> {
        self.keep_running();

        let status = self.lab.exec("n3", &[&binary().to_string_lossy(), "status"]);
        let conflict = "another host (172.30.0.12) runs as node \"n2\"";
        status.out.contains(conflict).then_some(status)
    }
}

fn address_of_n2(lab: &Lab) -> Option<String> {
    lab.value("node/n2", "{.status.addresses[0].address}")
}

/// A clone has the name, the certificate and the data of its original.
#[test]
fn a_cloned_machine_waits_until_its_original_has_stopped() {
    let lab = Lab::up(&[]);
    assert!(lab.lab(&["node", "stop"], &["n3"]).ok);

    let dir = tempfile::tempdir().unwrap();
    let original = format!("/run/svcnet/labs/{}/nodes/n2/data", lab.name());
    wait_until("nothing changes while the data is copied", || {
        let copied = Command::new("cp")
            .args(["-aT", &original])
            .arg(dir.path().join("data"))
            .status();
        copied.unwrap().success()
    });
    std::fs::write(dir.path().join("config.yaml"), "{}").unwrap();

    let mut agent = ClonedAgent::start(&lab, dir.path());
    let status = until("the clone names its original", || agent.reported_conflict());
    assert!(!status.ok, "{status:?}");
    assert_eq!(address_of_n2(&lab).as_deref(), Some("172.30.0.12"));
    let roles = lab.curl("n3", "http://127.0.0.1:10249/readyz").out;
    assert!(!roles.contains("overlay"), "{roles}");

    // The server forgets the Leases. The original creates its own again.
    assert!(lab.lab(&["node", "stop"], &["n1"]).ok);
    assert!(lab.lab(&["node", "start"], &["n1"]).ok);
    wait_until("the original has a Lease", || {
        let lease = ["get", "lease", "n2", "-n", "kube-node-lease"];
        lab.kubectl(&lease).ok
    });
    until("the clone still waits", || agent.reported_conflict());
    assert_eq!(address_of_n2(&lab).as_deref(), Some("172.30.0.12"));

    assert!(lab.lab(&["node", "stop"], &["n2", "--signal", "KILL"]).ok);
    wait_until("the clone is the node", || {
        agent.keep_running();
        address_of_n2(&lab).as_deref() == Some("172.30.0.13")
    });

    agent.process.kill().unwrap();
    agent.process.wait().unwrap();
}
