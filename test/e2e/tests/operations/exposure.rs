//! What other hosts and unprivileged local users can reach and read on a node.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use svcnet_e2e::{Lab, until, wait_until};

use crate::operations::traffic::data_dir;

const SERVICE_AND_INGRESS: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: nginx}
  ports: [{port: 80}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: nginx}
spec:
  defaultBackend: {service: {name: nginx, port: {number: 80}}}
";

const POD_WITH_PASSWORD: &str = "
apiVersion: v1
kind: Pod
metadata:
  name: db
  annotations: {example.com/a: hunter2}
spec:
  nodeName: n2
  containers:
  - name: db
    image: db
    env: [{name: PASSWORD, value: hunter2}]
";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    protocol: String,
    port: u16,
    /// As written in `docs/firewalls.md`.
    address: String,
}

/// A row of the first table in `docs/firewalls.md`.
struct Row {
    protocols: Vec<String>,
    ports: RangeInclusive<u16>,
    address: String,
}

/// Where the table and the nodes disagree.
#[derive(Debug, PartialEq)]
struct Differences {
    sockets_without_row: Vec<Socket>,
    /// Indices into the table.
    rows_without_socket: Vec<usize>,
}

impl Socket {
    /// Parses a line of `ss` on the node with this address.
    fn parse(line: &str, node_address: &str) -> Self {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (host, port) = words[4].rsplit_once(':').unwrap();
        let address = match host.split('%').next().unwrap() {
            "0.0.0.0" | "*" | "[::]" => "all",
            "127.0.0.1" | "[::1]" => "loopback",
            "10.96.0.10" => "cluster DNS",
            own if own == node_address => "node",
            other => other,
        };

        Self {
            protocol: words[0].to_uppercase(),
            port: port.parse().unwrap(),
            address: address.to_string(),
        }
    }
}

impl Row {
    fn parse(line: &str) -> Self {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let (first, last) = cells[2].split_once('-').unwrap_or((cells[2], cells[2]));
        Self {
            protocols: cells[1].split(", ").map(str::to_string).collect(),
            ports: first.parse().unwrap()..=last.parse().unwrap(),
            address: cells[3].to_string(),
        }
    }

    fn matches(&self, socket: &Socket) -> bool {
        self.protocols.contains(&socket.protocol)
            && self.ports.contains(&socket.port)
            && self.address == socket.address
    }
}

impl Differences {
    fn between(rows: &[Row], sockets: BTreeSet<Socket>) -> Self {
        let mut sockets_without_row = Vec::new();
        let mut rows_without_socket: Vec<usize> = (0..rows.len()).collect();
        for socket in sockets {
            match rows.iter().position(|row| row.matches(&socket)) {
                Some(found) => rows_without_socket.retain(|index| *index != found),
                None => sockets_without_row.push(socket),
            }
        }

        Self {
            sockets_without_row,
            rows_without_socket,
        }
    }

    fn is_empty(&self) -> bool {
        self.sockets_without_row.is_empty() && self.rows_without_socket.is_empty()
    }
}

fn documented_rows() -> Vec<Row> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/firewalls.md");
    let page = fs::read_to_string(page).unwrap();
    let rows = page.lines().skip_while(|line| !line.starts_with("|---"));
    let rows = rows.skip(1).take_while(|line| line.starts_with('|'));
    rows.map(Row::parse).collect()
}

/// The sockets a node listens on; `ss` includes kernel sockets such as VXLAN's.
fn listening_sockets(lab: &Lab, node: &str, address: &str) -> BTreeSet<Socket> {
    let list = lab.exec(node, &["ss", "-H", "-l", "-n", "-t", "-u"]);
    list.text()
        .lines()
        .map(|line| Socket::parse(line, address))
        .collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn every_listening_socket_is_documented_and_what_a_node_remembers_is_private() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(SERVICE_AND_INGRESS);

    let rows = documented_rows();
    let mut last_reported = None;
    // Some sockets are open only briefly, and the Service's health check opens last.
    wait_until("docs/firewalls.md lists each socket, and no other", || {
        let mut sockets = listening_sockets(&lab, "n1", "172.30.0.11");
        sockets.extend(listening_sockets(&lab, "n2", "172.30.0.12"));

        let differences = Differences::between(&rows, sockets);
        if differences.is_empty() {
            return true;
        }
        if last_reported.as_ref() != Some(&differences) {
            eprintln!("{differences:?}");
            last_reported = Some(differences);
        }
        false
    });

    lab.apply(POD_WITH_PASSWORD);
    let cache = data_dir(&lab, "n2").join("cache");
    let pods = until("the node has seen the pod", || {
        let pods = fs::read_to_string(cache.join("pods.journal")).ok()?;
        pods.contains("default/db").then_some(pods)
    });
    assert!(!pods.contains("hunter2"), "{pods}");

    assert_eq!(mode(&cache), 0o700);
    for file in fs::read_dir(&cache).unwrap() {
        let path = file.unwrap().path();
        assert_eq!(mode(&path), 0o600, "{}", path.display());
    }
}
