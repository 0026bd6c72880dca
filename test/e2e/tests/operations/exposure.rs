//! What other hosts and unprivileged local users can reach and read on a node.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use svcnet_e2e::{Lab, until};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    protocol: String,
    port: u16,
    /// As written in `docs/exposure.md`.
    address: String,
}

/// A row of the first table in `docs/exposure.md`.
struct Row {
    protocols: Vec<String>,
    ports: RangeInclusive<u16>,
    address: String,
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

fn documented_rows() -> Vec<Row> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/exposure.md");
    let page = fs::read_to_string(page).unwrap();
    let rows = page.lines().skip_while(|line| !line.starts_with("|---"));
    let rows = rows.skip(1).take_while(|line| line.starts_with('|'));
    rows.map(Row::parse).collect()
}

/// The sockets a node listens on; `ss` includes kernel sockets such as VXLAN's.
fn listening_sockets(lab: &Lab, node: &str, address: &str) -> BTreeSet<Socket> {
    let list = lab.exec(node, &["ss", "-H", "-l", "-n", "-t", "-u"]);
    let socket = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (host, port) = words[4].rsplit_once(':').unwrap();
        let host = match host.split('%').next().unwrap() {
            "0.0.0.0" | "*" | "[::]" => "all",
            "127.0.0.1" | "[::1]" => "loopback",
            "10.96.0.10" => "cluster DNS",
            own if own == address => "node",
            other => other,
        };
        Socket {
            protocol: words[0].to_uppercase(),
            port: port.parse().unwrap(),
            address: host.to_string(),
        }
    };
    list.text().lines().map(socket).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn every_listening_socket_is_documented_and_what_a_node_remembers_is_private() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\nspec: {type: LoadBalancer, externalTrafficPolicy: Local, \
         selector: {app: nginx}, ports: [{port: 80}]}\n---\napiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: {name: \
         nginx}\nspec: {defaultBackend: {service: {name: nginx, port: {number: 80}}}}\n",
    );

    let rows = documented_rows();
    let row_of = |socket: &Socket| rows.iter().position(|row| row.matches(socket));
    let nodes = [("n1", "172.30.0.11"), ("n2", "172.30.0.12")];
    let mut last_reported = String::new();

    // Some sockets are open only briefly, and the Service's health check opens last.
    until("docs/exposure.md has a row for each socket, and no other", || {
        let all = nodes.map(|(node, address)| listening_sockets(&lab, node, address));
        let all: BTreeSet<&Socket> = all.iter().flatten().collect();
        let undocumented: Vec<_> = all.iter().filter(|socket| row_of(socket).is_none()).collect();
        let found: BTreeSet<usize> = all.iter().filter_map(|socket| row_of(socket)).collect();
        let closed: Vec<_> = (0..rows.len()).filter(|row| !found.contains(row)).collect();
        let differences = format!("without a row: {undocumented:?}; rows without a socket: {closed:?}");
        if last_reported != differences {
            eprintln!("{differences}");
            last_reported = differences;
        }
        (undocumented.is_empty() && closed.is_empty()).then_some(())
    });

    lab.apply(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: db, annotations: {example.com/a: hunter2}}\nspec: {nodeName: n2, \
         containers: [{name: db, image: db, env: [{name: PASSWORD, value: hunter2}]}]}\n",
    );
    let members = lab.state()["members"].clone();
    let member = members
        .as_array()
        .unwrap()
        .iter()
        .find(|member| member["name"] == "n2");
    let cache = Path::new(member.unwrap()["dataDir"].as_str().unwrap()).join("cache");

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
